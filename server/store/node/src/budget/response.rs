//! Memory reserved for a response, from before encoding until its last byte is written to the socket.

use super::{ConnectionClass, ConnectionMemory, MemoryBudget, MemoryGuard, Permit, Pool, lock};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Responses up to this size need no memory reservation: the fixed overhead counted per call or connection covers them.
const MAX_UNRESERVED_BYTES: usize = 4 << 10;

/// Responses up to this size do not queue behind other connections' large responses, provided their own
/// connection uses little memory.
const SMALL_RESPONSE_BYTES: usize = 128 << 10;
const LOW_CONNECTION_MEMORY_BYTES: usize = 1 << 20;

/// When memory is scarce, a client is disconnected unless it reads a response within this time, plus 1 ms per
/// `MIN_READ_BYTES_PER_MS` unsent bytes.
const READ_GRACE_PERIOD: Duration = Duration::from_secs(2);
const MIN_READ_BYTES_PER_MS: usize = 4 << 10;

/// While a response waits for memory, how often to look for slow clients to disconnect.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Encoded but unsent responses that hold memory from the response pool, oldest first.
#[derive(Debug, Default)]
pub(super) struct UnsentResponses {
    responses: BTreeMap<u64, (Instant, usize, Arc<ConnectionMemory>)>,
    /// When connections were last checked for slow readers: `[unauthenticated only, all]`.
    checked: [Option<Instant>; 2],
}

#[derive(Debug)]
pub(crate) enum Reservation {
    Free,
    Charged(MemoryGuard),
    /// Memory reserved from both the connection's quota and the shared response pool.
    Pooled(Arc<ConnectionMemory>, [Permit; 2]),
}

/// The buffer behind a response's [`Bytes`]. Dropping it releases the response's memory reservation, so the
/// HTTP and gRPC layers need no memory accounting.
struct ReservedBuffer {
    bytes: Vec<u8>,
    reservation: Reservation,
    id: u64,
}

impl ConnectionMemory {
    /// Reserves memory for a response, or returns `None` if that would require waiting.
    pub(crate) fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        if bytes <= MAX_UNRESERVED_BYTES || self.connection_class() == ConnectionClass::Host {
            return Some(Reservation::Free);
        }
        let budget = &self.budget;
        if bytes <= SMALL_RESPONSE_BYTES
            && self.bytes() < LOW_CONNECTION_MEMORY_BYTES
            && budget.accounts.bytes() < budget.shares.connections / 4 * 3
            && !self.is_closed()
        {
            return Some(Reservation::Charged(self.track_memory(bytes)));
        }
        let permits = [
            self.quota().responses.try_take(bytes)?,
            budget.responses.try_take(bytes)?,
        ];
        Some(Reservation::Pooled(Arc::clone(self), permits))
    }

    /// Reserves memory for a response, waiting if none is free. The wait always ends, because other clients
    /// either read their responses or are disconnected.
    pub(crate) async fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        match self.try_reserve(bytes) {
            Some(reservation) => reservation,
            None => {
                // The caller keeps the values it read from the store in memory during the wait, so count them
                // in the memory budget.
                let _values = self.pin_store_version(bytes as u64);
                self.reserve_before_read(bytes).await
            }
        }
    }

    /// Like `reserve`, for a caller that has not read from the store yet and so keeps no values alive while it waits.
    pub(crate) async fn reserve_before_read(self: &Arc<Self>, bytes: usize) -> Reservation {
        Box::pin(self.wait_for_capacity(bytes)).await
    }

    async fn wait_for_capacity(self: &Arc<Self>, bytes: usize) -> Reservation {
        let (budget, allowance) = (&self.budget, &self.quota().responses);
        let own = match self.connection_class() {
            ConnectionClass::Unauthenticated => budget.acquire_closing_slow_readers(allowance, bytes, false).await,
            ConnectionClass::User | ConnectionClass::Container | ConnectionClass::Host => allowance.take(bytes).await,
        };
        let shared = budget
            .acquire_closing_slow_readers(&budget.responses, bytes, true)
            .await;
        Reservation::Pooled(Arc::clone(self), [own, shared])
    }
}

impl MemoryBudget {
    async fn acquire_closing_slow_readers(&self, pool: &Pool, bytes: usize, closes_users: bool) -> Permit {
        let mut taking = std::pin::pin!(pool.take(bytes));
        loop {
            match timeout(CHECK_INTERVAL, &mut taking).await {
                Ok(permit) => return permit,
                Err(_) => self.close_slow_readers(closes_users),
            }
        }
    }

    fn close_slow_readers(&self, closes_users: bool) {
        let (mut unsent, now) = (lock(&self.unsent), Instant::now());
        let checked = &mut unsent.checked[usize::from(closes_users)];
        if checked.is_some_and(|checked| now < checked + CHECK_INTERVAL) {
            return;
        }
        *checked = Some(now);
        let mut deadlines = BTreeMap::new();
        for (since, bytes, account) in unsent.responses.values() {
            let (deadline, _) = deadlines
                .entry(account.id)
                .or_insert((*since + READ_GRACE_PERIOD, account));
            *deadline += Duration::from_millis((bytes / MIN_READ_BYTES_PER_MS) as u64);
        }
        for (deadline, account) in deadlines.into_values() {
            if now > deadline && (closes_users || account.connection_class() == ConnectionClass::Unauthenticated) {
                account.close();
            }
        }
    }
}

impl Reservation {
    /// Ties this memory reservation to an encoded response. The unused part is released now, and the rest
    /// when the returned `Bytes` is dropped.
    pub(crate) fn attach_to_buffer(mut self, mut bytes: Vec<u8>) -> Bytes {
        let mut id = 0;
        match &mut self {
            Reservation::Free => return bytes.into(),
            _ if bytes.capacity() <= MAX_UNRESERVED_BYTES => return bytes.into(),
            Reservation::Charged(charge) => charge.set(bytes.capacity()),
            Reservation::Pooled(account, permits) => {
                bytes.shrink_to_fit();
                permits.iter_mut().for_each(|permit| permit.shrink_to(bytes.len()));
                id = account.budget.new_id();
                lock(&account.budget.unsent)
                    .responses
                    .insert(id, (Instant::now(), bytes.len(), Arc::clone(account)));
            }
        }
        Bytes::from_owner(ReservedBuffer {
            bytes,
            reservation: self,
            id,
        })
    }
}

impl AsRef<[u8]> for ReservedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for ReservedBuffer {
    fn drop(&mut self) {
        if let Reservation::Pooled(account, _) = &self.reservation {
            lock(&account.budget.unsent).responses.remove(&self.id);
        }
    }
}

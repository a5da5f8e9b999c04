//! Maintains a set of v3 keys on one lease. The store can list a lease's keys, so no state is needed across
//! engine restarts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_etcd3::Done;
use berth_etcd3::kv::{Compare, CompareTarget, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use berth_etcd3::lease::{LeaseGrantRequest, LeaseId, LeaseResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use berth_sdk::{EtcdClient, V3Error};

/// Maximum keys per transaction. The store allows 128 operations, including those of nested transactions.
const MAX_TXN_WRITES: usize = 100;

/// The v3 keys that should exist, with their values.
pub(super) type DesiredValues<'a> = BTreeMap<&'a str, &'a str>;

/// A key and its new value; `None` deletes the key.
type Write<'a> = (String, Option<&'a str>);

#[derive(Debug)]
pub(super) struct LeasedKeys {
    store: EtcdClient,
    ttl: i64,
    lease: i64,
    state: LeaseState,
    /// The keys on the lease, each with its value if that is known.
    written: BTreeMap<String, Option<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaseState {
    /// The lease may still exist from a previous engine run.
    Inherited,
    /// A store request failed with an unknown outcome, so the lease's state is unknown.
    Unknown,
    Absent,
    /// The lease was granted or renewed at this time.
    Renewed(Instant),
}

impl LeasedKeys {
    pub(super) fn new(store: EtcdClient, ttl: u64) -> Self {
        Self {
            store,
            ttl: i64::try_from(ttl).unwrap_or(i64::MAX),
            lease: 0,
            state: LeaseState::Inherited,
            written: BTreeMap::new(),
        }
    }

    /// Ensures that exactly these keys are attached to the lease, and renews it if the last renewal is at
    /// least `renew_after` old. Revokes the lease if there are no keys.
    pub(super) async fn sync(
        &mut self,
        lease: i64,
        wanted: &DesiredValues<'_>,
        renew_after: Duration,
    ) -> Result<(), V3Error> {
        if std::mem::replace(&mut self.lease, lease) != lease {
            self.state = LeaseState::Inherited;
            self.written.clear();
        }
        let mut result = self.try_sync(wanted, renew_after).await;
        if result.as_ref().is_err_and(V3Error::is_lease_missing) {
            self.mark_lease_absent();
            result = self.try_sync(wanted, renew_after).await;
        }
        if result.is_err() && self.state != LeaseState::Inherited {
            self.state = LeaseState::Unknown;
        }
        result
    }

    async fn try_sync(&mut self, wanted: &DesiredValues<'_>, renew_after: Duration) -> Result<(), V3Error> {
        if wanted.is_empty() {
            return self.revoke().await;
        }
        match self.state {
            LeaseState::Absent => {}
            LeaseState::Renewed(at) if at.elapsed() < renew_after => {}
            LeaseState::Inherited | LeaseState::Unknown | LeaseState::Renewed(_) => self.renew().await?,
        }
        if self.state == LeaseState::Absent {
            self.grant().await?;
        }
        let writes = self.plan_writes(wanted);
        let mut result = Ok(());
        // Write the SkyDNS and Traefik keys in separate transactions, since the store user may have
        // permission for only one of them. The first byte of a key tells them apart.
        let layouts = writes.chunk_by(|(a, _), (b, _)| a.bytes().next() == b.bytes().next());
        for writes in layouts
            .flat_map(|writes| writes.chunks(MAX_TXN_WRITES))
            .collect::<Vec<_>>()
        {
            match self.write(writes).await {
                Err(error) if error.may_pass() || error.is_lease_missing() => return Err(error),
                written => result = result.and(written),
            }
        }
        result
    }

    /// The puts and deletes needed to reach the desired state, sorted by key.
    fn plan_writes<'a>(&self, wanted: &DesiredValues<'a>) -> Vec<Write<'a>> {
        let is_current = |key: &str, value: &str| self.written.get(key).and_then(Option::as_deref) == Some(value);
        let puts = wanted.iter().filter(|(key, value)| !is_current(key, value));
        let puts = puts.map(|(key, value)| ((*key).to_owned(), Some(*value)));
        let gone = self.written.keys().filter(|key| !wanted.contains_key(key.as_str()));
        let mut writes: Vec<_> = puts.chain(gone.map(|key| (key.clone(), None))).collect();
        writes.sort();
        writes
    }

    async fn write(&mut self, writes: &[Write<'_>]) -> Result<(), V3Error> {
        for (key, _) in writes {
            self.written.insert(key.clone(), None);
        }
        let operations = writes.iter().map(|(key, value)| match value {
            Some(value) => put_with_lease(key, value, self.lease),
            None => delete_if_on_lease(key, self.lease),
        });
        let request = TxnRequest {
            success: operations.collect(),
            ..Default::default()
        };
        let _: Done = self.store.v3("kv/txn", &request).await?;
        for (key, value) in writes {
            match value {
                Some(value) => self.written.insert(key.clone(), Some((*value).to_owned())),
                None => self.written.remove(key),
            };
        }
        Ok(())
    }

    /// Renews the lease and lists its keys, which detects keys that another client deleted or overwrote.
    async fn renew(&mut self) -> Result<(), V3Error> {
        let (id, now) = (self.lease, Instant::now());
        let request = LeaseId { id };
        let renewed: LeaseResponse = self.store.v3("lease/keepalive", &request).await?;
        if renewed.ttl <= 0 {
            self.mark_lease_absent();
            return Ok(());
        }
        if self.state == LeaseState::Inherited && renewed.ttl != self.ttl {
            return self.revoke().await;
        }
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let listed: LeaseTimeToLiveResponse = self.store.v3("lease/timetolive", &request).await?;
        let mut before = std::mem::take(&mut self.written);
        for key in listed.keys.iter().filter_map(|key| str::from_utf8(key).ok()) {
            self.written.insert(key.to_owned(), before.remove(key).flatten());
        }
        self.state = LeaseState::Renewed(now);
        Ok(())
    }

    async fn grant(&mut self) -> Result<(), V3Error> {
        let (id, ttl, now) = (self.lease, self.ttl, Instant::now());
        let request = LeaseGrantRequest { ttl, id };
        let _: Done = self.store.v3("lease/grant", &request).await?;
        self.state = LeaseState::Renewed(now);
        Ok(())
    }

    async fn revoke(&mut self) -> Result<(), V3Error> {
        if self.state == LeaseState::Absent {
            return Ok(());
        }
        let request = LeaseId { id: self.lease };
        match self.store.v3::<Done>("lease/revoke", &request).await {
            Err(error) if !error.is_lease_missing() => return Err(error),
            Ok(_) | Err(_) => self.mark_lease_absent(),
        }
        Ok(())
    }

    fn mark_lease_absent(&mut self) {
        self.state = LeaseState::Absent;
        self.written.clear();
    }
}

fn put_with_lease(key: &str, value: &str, lease: i64) -> RequestOp {
    RequestOp::from(PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease,
        ..PutRequest::default()
    })
}

/// Deletes the key only if it is on this lease: a moved container's new host writes the same key under its own lease.
fn delete_if_on_lease(key: &str, lease: i64) -> RequestOp {
    let is_own = Compare {
        key: key.to_owned().into(),
        target: CompareTarget::Lease as i32,
        lease: Some(lease),
        ..Compare::default()
    };
    let delete = DeleteRangeRequest {
        key: is_own.key.clone(),
        ..DeleteRangeRequest::default()
    };
    RequestOp::from(TxnRequest {
        compare: vec![is_own],
        ..TxnRequest::with_single_operation(delete)
    })
}

//! The service `Watch`: many watches on one stream. Events, progress and news leave in one order, so a progress answer never
//! overtakes an event.

use super::call::Call;
use super::failure::RpcFailure;
use super::inbound::Inbound;
use super::outbound::{Encoding, Reply};
use crate::budget::Charge;
use crate::metrics::Metrics;
use crate::v3_shared::WatchNotifier;
use berth_etcd3::watch::{Filter, WatchCreateRequest, WatchRequest, WatchResponse};
use berth_etcd3::{Error, Message as _};
use berth_grpc::Code;
use berth_mvcc::{Batch, Change, EventEncoder, Keyspace, WatchCompacted, WatchSlot, WatchSpec};
use berth_store::{Access, Caller, CallerPermissions};
use bytes::Bytes;
use futures_util::stream;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// The id of an answer that is about no watch, or about all.
const NO_WATCH: i64 = -1;

/// The watches of a member. Another one is refused.
const MAX_WATCHES: usize = 1_000_000;

/// The same for different ranges that are no prefix: the event loop compares each change with each of them.
const MAX_RANGES: usize = 4_096;

/// What a watch is charged beside its keys. Ranges overlap at will, and each may queue the same changes.
const WATCH_BYTES: usize = 1 << 10;
const QUEUE_BYTES: usize = 16 << 10;

/// What the events of one answer count at most, unless one revision has more. Python's and Java's gRPC refuse more than 4 MiB.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;

/// What the events count that are taken and encoded ahead of the connection, unless one answer has more.
const CHUNK_BYTES: u64 = 1 << 20;

/// Watches that take their changes in one turn. The event loop may be waiting meanwhile.
const MAX_WATCHES_PER_PASS: usize = 256;

/// A turn also ends when watches that are behind have read the history for this long.
const MAX_SCAN_TIME: Duration = Duration::from_millis(2);

/// The runtime's timers count in milliseconds.
const MIN_BATCH_DELAY: Duration = Duration::from_millis(1);

pub(super) fn watch(call: Call, inbound: Inbound) -> Reply {
    let call = Arc::new(call);
    let period = call.shared().limits.v3.progress_interval;
    let mut progress = tokio::time::interval_at(Instant::now() + period, period);
    progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let watches = WatchStream {
        call: Arc::clone(&call),
        inbound: Some(inbound),
        buffer: call.account().charge(0),
        notifier: Arc::default(),
        open: BTreeMap::new(),
        next_id: 0,
        ready: VecDeque::new(),
        responses: VecDeque::new(),
        progress,
        wants_progress: false,
        auth_version: 0,
        batch_until: None,
    };
    call.respond_streaming(stream::try_unfold(watches, async |mut watches| {
        Ok(Some((watches.next().await?, watches)))
    }))
}

struct Watch {
    slot: WatchSlot,
    _charge: Charge,
    interest: WatchSpec,
    caller: Caller,
    with_previous: bool,
    in_fragments: bool,
    notifies_progress: bool,
    /// It has had no event since progress was last due.
    is_quiet: bool,
    /// Progress is due as soon as it is up to date.
    progress_due: bool,
}

/// What waits to be sent. Changes are encoded only when the connection has room for them.
enum QueuedResponse {
    Control(WatchResponse),
    Events {
        id: i64,
        batch: Batch,
        with_previous: bool,
        in_fragments: bool,
    },
}

impl QueuedResponse {
    /// About its length, or more.
    fn bytes(&self, encoding: Encoding) -> usize {
        encoding.estimate(match self {
            QueuedResponse::Control(control) => control.encoded_len(),
            QueuedResponse::Events { batch, .. } if batch.bytes <= MAX_RESPONSE_BYTES => {
                usize::try_from(batch.bytes).unwrap_or(0)
            }
            QueuedResponse::Events {
                batch, with_previous, ..
            } => {
                let versions = batch.changes.iter().flat_map(|change| {
                    change
                        .previous
                        .iter()
                        .filter(|_| *with_previous)
                        .chain([&change.version])
                });
                // In JSON each becomes a message first.
                let overhead = if encoding == Encoding::Json { 256 } else { 8 };
                versions.map(|version| version.message_len() + overhead).sum()
            }
        })
    }

    /// Its part of the list of changes, which the watches of a span share.
    fn own_bytes(&self) -> usize {
        match self {
            QueuedResponse::Control(_) => 0,
            QueuedResponse::Events { batch, .. } => {
                batch.changes.len() * size_of::<Change>() / Arc::strong_count(&batch.changes)
            }
        }
    }
}

struct WatchStream {
    call: Arc<Call>,
    /// None when the client has sent all; its watches go on.
    inbound: Option<Inbound>,
    buffer: Charge,
    notifier: Arc<WatchNotifier>,
    open: BTreeMap<i64, Watch>,
    next_id: i64,
    /// Watches that may have something to take.
    ready: VecDeque<i64>,
    responses: VecDeque<QueuedResponse>,
    progress: Interval,
    wants_progress: bool,
    /// The state of users and roles that last permitted all watches.
    auth_version: u64,
    /// After events that many watch, the next ones wait until then and go out together; see [`crate::send_cost::SendCost`].
    batch_until: Option<Instant>,
}

impl WatchStream {
    /// The next answers.
    async fn next(&mut self) -> Result<Bytes, RpcFailure> {
        while self.responses.is_empty() {
            let request = async {
                match &mut self.inbound {
                    Some(inbound) => inbound.next::<WatchRequest>(&mut self.buffer).await,
                    None => std::future::pending().await,
                }
            };
            let changes = async {
                if let Some(until) = self.batch_until {
                    tokio::time::sleep_until(until).await;
                }
                self.notifier.notified().await;
            };
            tokio::select! {
                request = request => self.handle_request(request?).await,
                () = changes => self.batch_until = None,
                _ = self.progress.tick() => self.schedule_progress(),
                () = tokio::task::yield_now(), if !self.ready.is_empty() => {}
            }
            self.collect_events();
        }
        let account = self.call.account();
        let bytes = self
            .responses
            .iter()
            .map(|response| response.bytes(self.call.encoding))
            .sum();
        let reservation = match account.try_reserve(bytes) {
            Some(reservation) => reservation,
            None => {
                let _lists = account.charge(self.responses.iter().map(QueuedResponse::own_bytes).sum());
                account.reserve(bytes).await
            }
        };
        let mut chunk = Vec::new();
        while let Some(response) = self.responses.pop_front() {
            let is_first = chunk.is_empty();
            self.encode(response, &mut chunk);
            if is_first {
                // The other watches mostly have as much; growing would copy the piece again and again.
                chunk.reserve((chunk.len() * self.responses.len()).min(bytes));
            }
        }
        Ok(reservation.attach(chunk))
    }

    async fn handle_request(&mut self, request: Option<WatchRequest>) {
        let Some(request) = request else {
            self.inbound = None;
            return;
        };
        if let Some(create) = request.create_request {
            if let Err(cancel_reason) = self.create(create).await {
                self.queue_control(NO_WATCH, None, |control| {
                    (control.created, control.canceled, control.cancel_reason) = (true, true, cancel_reason);
                });
            }
        } else if let Some(cancel) = request.cancel_request {
            self.cancel(cancel.watch_id, String::new());
        } else if request.progress_request.is_some() {
            self.wants_progress = true;
        }
    }

    /// Opens a watch, or gives the reason why not in etcd's words.
    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), String> {
        let mut interest = WatchSpec {
            // The request's own bytes are a part of the connection's buffer.
            key: Bytes::copy_from_slice(if request.key.is_empty() {
                b"\0"
            } else {
                &request.key
            }),
            end: Bytes::copy_from_slice(&request.range_end),
            start: request.start_revision,
            no_puts: request.filters.contains(&(Filter::NoPut as i32)),
            no_deletes: request.filters.contains(&(Filter::NoDelete as i32)),
        };
        let may_read = |permissions: &CallerPermissions<'_>, _: &Keyspace| {
            permissions.check(interest.span(), Access::Read)
        };
        let (caller, published) = self
            .call
            .authorize(may_read)
            .await
            .map_err(|failure| reason(&failure))?;
        if interest.span().is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        if self.open.contains_key(&request.watch_id) && request.watch_id != 0 || request.watch_id < 0 {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        }
        let revision = published.view.v3().revision();
        if interest.start == 0 {
            interest.start = revision + 1;
        }
        let id = if request.watch_id == 0 {
            self.free_id()
        } else {
            request.watch_id
        };
        let slot = {
            let mut watches = self.call.shared().v3.watches();
            if watches.count() >= MAX_WATCHES || interest.is_range() && watches.range_count() >= MAX_RANGES {
                return Err(reason(&Error::TooManyRequests.into()));
            }
            watches.open(interest.clone(), (Arc::clone(&self.notifier), id))
        };
        let queue_bytes = if interest.is_range() { QUEUE_BYTES } else { 0 };
        let watch = Watch {
            _charge: self
                .call
                .account()
                .charge(WATCH_BYTES + queue_bytes + interest.key.len() + interest.end.len()),
            slot,
            interest,
            caller,
            with_previous: request.prev_kv,
            in_fragments: request.fragment,
            notifies_progress: request.progress_notify,
            is_quiet: true,
            progress_due: false,
        };
        self.open.insert(id, watch);
        self.ready.push_back(id);
        self.queue_control(id, Some(revision), |control| control.created = true);
        Ok(())
    }

    fn free_id(&mut self) -> i64 {
        while self.open.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn cancel(&mut self, id: i64, cancel_reason: String) {
        if let Some(watch) = self.open.remove(&id) {
            self.call.shared().v3.watches().close(watch.slot);
            self.queue_control(id, None, |control| {
                (control.canceled, control.cancel_reason) = (true, cancel_reason)
            });
        }
    }

    /// Adds an answer without events, at a revision or at the newest.
    fn queue_control(&mut self, id: i64, revision: Option<i64>, fill: impl FnOnce(&mut WatchResponse)) {
        let mut control = WatchResponse {
            header: revision.map_or_else(
                || self.call.header(),
                |revision| Some(self.call.header_at(revision)),
            ),
            watch_id: id,
            ..WatchResponse::default()
        };
        fill(&mut control);
        self.responses.push_back(QueuedResponse::Control(control));
    }

    fn schedule_progress(&mut self) {
        for (id, watch) in self.open.iter_mut().filter(|(_, watch)| watch.notifies_progress) {
            if std::mem::replace(&mut watch.is_quiet, true) {
                watch.progress_due = true;
                self.ready.push_back(*id);
            }
        }
    }

    /// Ends the watches whose client may not see their keys any more, by the users that are published now.
    fn recheck_permissions(&mut self) {
        let published = self.call.shared().published.load_full();
        let users = published.view.auth();
        if std::mem::replace(&mut self.auth_version, users.fingerprint()) == users.fingerprint() {
            return;
        }
        let denied = self.open.iter().filter_map(|(id, watch)| {
            let permissions = users.caller_permissions(&watch.caller);
            let error = permissions
                .and_then(|permissions| permissions.check(watch.interest.span(), Access::Read))
                .err()?;
            Some((*id, error))
        });
        for (id, error) in denied.collect::<Vec<_>>() {
            self.responses
                .retain(|response| !matches!(response, QueuedResponse::Events { id: of, .. } if *of == id));
            self.cancel(id, reason(&error.into()));
        }
    }

    /// Takes what the watches have. Nothing changes meanwhile, so with none of them left, all are at one revision.
    fn collect_events(&mut self) {
        let shared = Arc::clone(self.call.shared());
        let mut watches = shared.v3.watches();
        self.ready.extend(self.notifier.take());
        let (mut bytes, mut scanning_since) = (0, None::<Instant>);
        for _ in 0..self.ready.len().min(MAX_WATCHES_PER_PASS) {
            if bytes >= CHUNK_BYTES || scanning_since.is_some_and(|since| since.elapsed() > MAX_SCAN_TIME) {
                break;
            }
            let Some(id) = self.ready.pop_front() else { break };
            let Some(slot) = self.open.get(&id).map(|watch| watch.slot) else {
                continue;
            };
            match watches.next_batch(slot, MAX_RESPONSE_BYTES) {
                Ok(batch) => {
                    bytes += batch.bytes;
                    if batch.fanout == 0 {
                        scanning_since.get_or_insert_with(Instant::now);
                    }
                    self.deliver(id, batch);
                }
                Err(WatchCompacted(compacted)) => {
                    watches.close(slot);
                    self.open.remove(&id);
                    // A client would go on from the revision in the header.
                    self.queue_control(id, Some(0), |control| {
                        (control.canceled, control.compact_revision) = (true, compacted)
                    });
                }
            }
        }
        let revision = watches.keyspace().revision();
        drop(watches);
        self.cancel_oversized();
        if self.ready.is_empty() && std::mem::take(&mut self.wants_progress) {
            // The client of a watch that begins in the future would go on from too early.
            if self
                .open
                .values()
                .all(|watch| watch.interest.start <= revision + 1)
            {
                self.queue_control(NO_WATCH, Some(revision), |_| {});
            }
        }
        self.recheck_permissions();
    }

    /// Ends a watch whose next revision does not fit into a response. It is the last answer, since it fills a piece.
    fn cancel_oversized(&mut self) {
        let limit = self.call.shared().budget.shares.max_response;
        if let Some(last @ &QueuedResponse::Events { id, .. }) = self.responses.back()
            && last.bytes(self.call.encoding) > limit
        {
            self.responses.pop_back();
            let text = format!("the events of one revision have more than {} MiB", limit >> 20);
            self.cancel(id, reason(&RpcFailure::new(Code::ResourceExhausted, text)));
        }
    }

    fn deliver(&mut self, id: i64, batch: Batch) {
        let Some(watch) = self.open.get_mut(&id) else {
            return;
        };
        if batch.more {
            self.ready.push_back(id);
        }
        if !batch.changes.is_empty() {
            (watch.is_quiet, watch.progress_due) = (false, false);
            let audience = u32::try_from(batch.fanout).unwrap_or(u32::MAX);
            let pause = self.call.shared().send_cost.batch_delay(audience);
            if pause >= MIN_BATCH_DELAY {
                self.batch_until = Some(Instant::now() + pause);
            }
            self.responses.push_back(QueuedResponse::Events {
                id,
                batch,
                with_previous: watch.with_previous,
                in_fragments: watch.in_fragments,
            });
        } else if !batch.more
            && std::mem::take(&mut watch.progress_due)
            && watch.interest.start <= batch.through + 1
        {
            self.queue_control(id, Some(batch.through), |_| {});
        }
    }

    fn encode(&self, response: QueuedResponse, out: &mut Vec<u8>) {
        let (call, shared) = (&self.call, self.call.shared());
        let (id, batch, with_previous, in_fragments) = match response {
            QueuedResponse::Control(control) => return call.encoding.append(&control, out),
            QueuedResponse::Events {
                id,
                batch,
                with_previous,
                in_fragments,
            } => (id, batch, with_previous, in_fragments),
        };
        Metrics::add(&shared.v3.counts.events, batch.changes.len() as u64);
        let mut response = WatchResponse {
            header: Some(call.header_at(batch.through)),
            watch_id: id,
            ..WatchResponse::default()
        };
        if call.encoding == Encoding::Grpc && !in_fragments {
            let (mut common, mut own) = (shared.v3.encoder(), EventEncoder::default());
            let encoder = common.as_deref_mut().unwrap_or(&mut own);
            return berth_grpc::append_with(&response, out, |out| {
                encoder.append(batch.changes, with_previous, out);
            });
        }
        response.fragment = true;
        let mut bytes = 0;
        for event in batch.changes.iter().map(|change| change.event(with_previous)) {
            let more = if in_fragments { event.encoded_len() } else { 0 };
            if bytes > 0 && bytes + more > shared.limits.v3.request_bytes {
                call.encoding.append(&response, out);
                response.events.clear();
                bytes = 0;
            }
            bytes += more;
            response.events.push(event);
        }
        response.fragment = false;
        call.encoding.append(&response, out);
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let mut watches = self.call.shared().v3.watches();
        self.open.values().for_each(|watch| watches.close(watch.slot));
    }
}

/// A failure as Go prints it, which is what clients compare a watch's reason with.
fn reason(failure: &RpcFailure) -> String {
    let code = usize::try_from(failure.code)
        .ok()
        .and_then(|code| crate::v3_shared::CODES.get(code));
    format!(
        "rpc error: code = {} desc = {}",
        code.unwrap_or(&"Unknown"),
        failure.text
    )
}

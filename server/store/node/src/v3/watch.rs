//! The `Watch` service, which multiplexes watches on one stream. All responses share one queue, so a progress
//! notification never overtakes an event.

use super::call::Call;
use super::failure::RpcFailure;
use super::inbound::RpcRequestBody;
use super::outbound::{Encoding, Reply};
use crate::budget::MemoryGuard;
use crate::metrics::Metrics;
use crate::v3_shared::WatchNotifier;
use berth_etcd3::watch::{Filter, WatchCreateRequest, WatchRequest, WatchResponse};
use berth_etcd3::{Error, Message as _};
use berth_grpc::Code;
use berth_mvcc::{Batch, Change, EventEncoder, HiddenKeys, Keyspace, WatchCompacted, WatchSlot, WatchSpec};
use berth_store::{Access, Caller, CallerPermissions};
use bytes::Bytes;
use futures_util::stream;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// The watch ID for responses that are not about one specific watch.
const NO_WATCH_ID: i64 = -1;

/// Maximum watches per member.
const MAX_WATCHES: usize = 1_000_000;

/// Maximum distinct watched key ranges that are neither a single key nor a prefix, since the event loop
/// compares every change against each one.
const MAX_RANGES: usize = 4_096;

/// Memory counted per watch, excluding its keys. A watch on a key range also counts `CHANGE_QUEUE_OVERHEAD_BYTES` for its
/// change queue, since overlapping ranges may each queue the same changes.
const WATCH_OVERHEAD_BYTES: usize = 1 << 10;
const CHANGE_QUEUE_OVERHEAD_BYTES: usize = 16 << 10;

/// Maximum event bytes per response; a single revision may exceed it. Python and Java gRPC clients reject
/// messages over 4 MiB.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;

/// Maximum event bytes collected and encoded at a time before they are written to the connection. A single
/// response may exceed it.
const MAX_EVENT_BYTES_PER_WRITE: u64 = 1 << 20;

/// Maximum watches to collect events for per acquisition of the watch registry lock, so that the event loop
/// is not kept waiting for that lock.
const MAX_WATCHES_PER_PASS: usize = 256;

/// Maximum time that lagging watches may scan the history before the watch registry lock is released.
const MAX_SCAN_TIME: Duration = Duration::from_millis(2);

/// Tokio's timer resolution; shorter delays are skipped.
const MIN_BATCH_DELAY: Duration = Duration::from_millis(1);

pub(super) fn watch(call: Call, inbound: RpcRequestBody) -> Reply {
    let call = Arc::new(call);
    let period = call.shared().limits.v3.progress_interval;
    let mut progress = tokio::time::interval_at(Instant::now() + period, period);
    progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let watches = WatchStream {
        call: Arc::clone(&call),
        inbound: Some(inbound),
        buffer: call.connection_memory().track_memory(0),
        notifier: Arc::default(),
        open: BTreeMap::new(),
        next_id: 0,
        watches_with_events: VecDeque::new(),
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
    _charge: MemoryGuard,
    _permit: Option<tokio::sync::OwnedSemaphorePermit>,
    interest: WatchSpec,
    hidden: HiddenKeys,
    caller: Caller,
    with_previous: bool,
    in_fragments: bool,
    notifies_progress: bool,
    /// Whether no event was sent during the current progress notification interval.
    is_quiet: bool,
    /// Send a progress notification as soon as the watch has caught up.
    progress_due: bool,
}

/// A queued response. Events are encoded only once memory is reserved for them.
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
    /// A conservative estimate of the encoded length.
    fn bytes(&self, encoding: Encoding) -> usize {
        encoding.estimate_encoded_len(match self {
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
                // JSON needs more memory per key-value, because each is first converted to a protobuf message struct.
                let overhead = if encoding == Encoding::Json { 256 } else { 8 };
                versions.map(|version| version.message_len() + overhead).sum()
            }
        })
    }

    /// The memory counted for this response: the size of its change list, divided evenly among all that
    /// reference the list, since watches on the same range share it.
    fn attributed_memory_bytes(&self) -> usize {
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
    /// The client's request stream. `None` after the client half-closes it; existing watches keep running.
    inbound: Option<RpcRequestBody>,
    buffer: MemoryGuard,
    notifier: Arc<WatchNotifier>,
    open: BTreeMap<i64, Watch>,
    next_id: i64,
    /// Watches that may have pending events.
    watches_with_events: VecDeque<i64>,
    responses: VecDeque<QueuedResponse>,
    progress: Interval,
    wants_progress: bool,
    /// The version of the users and roles when the permissions of this stream's watches were last checked.
    auth_version: u64,
    /// After an event with many watchers, further events are held until this time and sent together; see
    /// [`crate::send_cost::EventSendTimeAverage`].
    batch_until: Option<Instant>,
}

impl WatchStream {
    /// Waits for the next responses and encodes them.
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
                () = tokio::task::yield_now(), if !self.watches_with_events.is_empty() => {}
            }
            self.collect_events();
        }

        let account = self.call.connection_memory();
        let bytes = self
            .responses
            .iter()
            .map(|response| response.bytes(self.call.encoding))
            .sum();
        let reservation = match account.try_reserve(bytes) {
            Some(reservation) => reservation,
            None => {
                let _queued_response_memory =
                    account.track_memory(self.responses.iter().map(QueuedResponse::attributed_memory_bytes).sum());
                account.reserve(bytes).await
            }
        };

        let mut chunk = Vec::new();
        while let Some(response) = self.responses.pop_front() {
            let is_first = chunk.is_empty();
            self.encode(response, &mut chunk);
            if is_first {
                // The remaining queued responses are usually about as large as this one, so preallocate for
                // them to avoid repeated copying.
                chunk.reserve((chunk.len() * self.responses.len()).min(bytes));
            }
        }
        Ok(reservation.attach_to_buffer(chunk))
    }

    async fn handle_request(&mut self, request: Option<WatchRequest>) {
        let Some(request) = request else {
            self.inbound = None;
            return;
        };
        if let Some(create) = request.create_request {
            if let Err(cancel_reason) = self.create(create).await {
                self.queue_control_response(NO_WATCH_ID, None, |control| {
                    control.created = true;
                    control.canceled = true;
                    control.cancel_reason = cancel_reason;
                });
            }
        } else if let Some(cancel) = request.cancel_request {
            self.cancel(cancel.watch_id, String::new());
        } else if request.progress_request.is_some() {
            self.wants_progress = true;
        }
    }

    /// Creates a watch, or returns an etcd-compatible cancel reason.
    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), String> {
        let mut interest = WatchSpec {
            // Copy the keys: they are slices of the connection's read buffer, which would otherwise stay
            // allocated as long as the watch.
            key: Bytes::copy_from_slice(if request.key.is_empty() { b"\0" } else { &request.key }),
            end: Bytes::copy_from_slice(&request.range_end),
            start: request.start_revision,
            no_puts: request.filters.contains(&(Filter::NoPut as i32)),
            no_deletes: request.filters.contains(&(Filter::NoDelete as i32)),
        };

        self.call.client.pace_streamed_request().await;
        self.call.client.narrow_prefix(&mut interest.key, &mut interest.end);
        let may_read = |permissions: &CallerPermissions<'_>, _: &Keyspace| permissions.check_listing(interest.span());
        let (caller, published) = self
            .call
            .authorize(may_read)
            .await
            .map_err(|failure| format_cancel_reason(&failure))?;

        if interest.span().is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        // ID 0 asks the server to choose one.
        let is_duplicate = request.watch_id != 0 && self.open.contains_key(&request.watch_id);
        if is_duplicate || request.watch_id < 0 {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        }

        let permit = self.call.client.try_open_call();
        let permit = permit.map_err(|_| format_cancel_reason(&berth_etcd3::Error::TooManyRequests.into()))?;
        let revision = published.view.v3().revision();
        if interest.start == 0 {
            interest.start = revision + 1;
        }
        let id = if request.watch_id == 0 {
            self.next_unused_watch_id()
        } else {
            request.watch_id
        };

        let slot = {
            let mut watches = self.call.shared().v3.watches();
            if watches.count() >= MAX_WATCHES || (interest.is_range() && watches.range_count() >= MAX_RANGES) {
                return Err(format_cancel_reason(&Error::TooManyRequests.into()));
            }
            watches.open(interest.clone(), (Arc::clone(&self.notifier), id))
        };

        let queue_bytes = if interest.is_range() {
            CHANGE_QUEUE_OVERHEAD_BYTES
        } else {
            0
        };
        let watch = Watch {
            _charge: self
                .call
                .connection_memory()
                .track_memory(WATCH_OVERHEAD_BYTES + queue_bytes + interest.key.len() + interest.end.len()),
            _permit: permit,
            slot,
            interest,
            hidden: self.call.hidden_keys(&caller, &published),
            caller,
            with_previous: request.prev_kv,
            in_fragments: request.fragment,
            notifies_progress: request.progress_notify,
            is_quiet: true,
            progress_due: false,
        };
        self.open.insert(id, watch);
        self.watches_with_events.push_back(id);
        self.queue_control_response(id, Some(revision), |control| control.created = true);
        Ok(())
    }

    fn next_unused_watch_id(&mut self) -> i64 {
        while self.open.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn cancel(&mut self, id: i64, cancel_reason: String) {
        if let Some(watch) = self.open.remove(&id) {
            self.call.shared().v3.watches().close(watch.slot);
            self.queue_control_response(id, None, |control| {
                control.canceled = true;
                control.cancel_reason = cancel_reason;
            });
        }
    }

    /// Queues a response without events, at `revision` or the current one.
    fn queue_control_response(&mut self, id: i64, revision: Option<i64>, fill: impl FnOnce(&mut WatchResponse)) {
        let mut control = WatchResponse {
            header: revision.map_or_else(|| self.call.header(), |revision| Some(self.call.header_at(revision))),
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
                self.watches_with_events.push_back(*id);
            }
        }
    }

    /// Cancels watches whose client has lost read permission in the published auth state.
    fn recheck_permissions(&mut self) {
        let published = self.call.shared().published.load_full();
        let users = published.view.auth();
        if std::mem::replace(&mut self.auth_version, users.fingerprint()) == users.fingerprint() {
            return;
        }
        // The watches of a stream normally share one caller, whose permissions are looked up once.
        let mut cached = None;
        let denied = self.open.iter().filter_map(|(id, watch)| {
            cached.take_if(|(caller, _)| *caller != &watch.caller);
            let error = match &cached
                .get_or_insert_with(|| (&watch.caller, users.caller_permissions(&watch.caller)))
                .1
            {
                Ok(permissions) => permissions.check(watch.interest.span(), Access::Read).err()?,
                Err(error) => *error,
            };
            Some((*id, error))
        });
        for (id, error) in denied.collect::<Vec<_>>() {
            self.responses
                .retain(|response| !matches!(response, QueuedResponse::Events { id: of, .. } if *of == id));
            self.cancel(id, format_cancel_reason(&error.into()));
        }
    }

    /// Queues responses for the watches with pending events. The watch registry stays locked meanwhile, so if
    /// no events remain pending, all watches have reached the same revision.
    fn collect_events(&mut self) {
        let shared = Arc::clone(self.call.shared());
        let mut watches = shared.v3.watches();
        self.watches_with_events.extend(self.notifier.take());

        let mut bytes = 0;
        let mut scanning_since = None::<Instant>;
        for _ in 0..self.watches_with_events.len().min(MAX_WATCHES_PER_PASS) {
            let is_scan_overdue = || scanning_since.is_some_and(|since| since.elapsed() > MAX_SCAN_TIME);
            if bytes >= MAX_EVENT_BYTES_PER_WRITE || is_scan_overdue() {
                break;
            }

            let Some(id) = self.watches_with_events.pop_front() else {
                break;
            };
            let Some(slot) = self.open.get(&id).map(|watch| watch.slot) else {
                continue;
            };
            match watches.next_batch(slot, MAX_RESPONSE_BYTES) {
                Ok(batch) => {
                    bytes += batch.bytes;
                    // A fanout of 0 means that the watch lags, so its batch came from a scan of the history.
                    if batch.fanout == 0 {
                        scanning_since.get_or_insert_with(Instant::now);
                    }
                    self.queue_event_batch(id, batch);
                }
                Err(WatchCompacted(compacted)) => {
                    watches.close(slot);
                    self.open.remove(&id);
                    // Put revision 0 in the header of the "compacted" response. Clients resume from the
                    // header's revision, so the current one would make them skip events.
                    self.queue_control_response(id, Some(0), |control| {
                        control.canceled = true;
                        control.compact_revision = compacted;
                    });
                }
            }
        }

        let revision = watches.keyspace().revision();
        drop(watches);

        self.cancel_oversized();
        if self.watches_with_events.is_empty() && std::mem::take(&mut self.wants_progress) {
            // Skip the progress notification if a watch starts at a future revision. Its client would
            // otherwise resume from a revision before the one it asked for.
            if self.open.values().all(|watch| watch.interest.start <= revision + 1) {
                self.queue_control_response(NO_WATCH_ID, Some(revision), |_| {});
            }
        }
        self.recheck_permissions();
    }

    /// Cancels a watch if the events of a single revision exceed the response size limit. Only the last
    /// queued response needs checking, because collecting stops after one that large.
    fn cancel_oversized(&mut self) {
        let limit = self.call.shared().budget.shares.max_response;
        if let Some(last @ &QueuedResponse::Events { id, .. }) = self.responses.back()
            && last.bytes(self.call.encoding) > limit
        {
            self.responses.pop_back();
            let text = format!("the events of one revision have more than {} MiB", limit >> 20);
            self.cancel(
                id,
                format_cancel_reason(&RpcFailure::new(Code::ResourceExhausted, text)),
            );
        }
    }

    fn queue_event_batch(&mut self, id: i64, mut batch: Batch) {
        let Some(watch) = self.open.get_mut(&id) else {
            return;
        };
        batch.omit(watch.hidden);
        if batch.more {
            self.watches_with_events.push_back(id);
        }
        if !batch.changes.is_empty() {
            watch.is_quiet = false;
            watch.progress_due = false;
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
        } else if !batch.more && std::mem::take(&mut watch.progress_due) && watch.interest.start <= batch.through + 1 {
            self.queue_control_response(id, Some(batch.through), |_| {});
        }
    }

    /// Appends a response to `out`. For a watch that asked for fragments, events are split at the request size limit.
    fn encode(&self, response: QueuedResponse, out: &mut Vec<u8>) {
        let call = &self.call;
        let shared = call.shared();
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
            let mut shared_encoder = shared.v3.try_lock_event_encoder();
            let mut fallback_encoder = EventEncoder::default();
            let encoder = shared_encoder.as_deref_mut().unwrap_or(&mut fallback_encoder);
            return berth_grpc::append_with_extra_fields(&response, out, |out| {
                encoder.append(batch.changes, with_previous, out);
            });
        }

        response.fragment = true;
        let mut bytes = 0;
        for event in batch.changes.iter().map(|change| change.event(with_previous)) {
            let event_bytes = if in_fragments { event.encoded_len() } else { 0 };
            if bytes > 0 && bytes + event_bytes > shared.limits.v3.request_bytes {
                call.encoding.append(&response, out);
                response.events.clear();
                bytes = 0;
            }
            bytes += event_bytes;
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

/// Formats an error as grpc-go does, since clients match on a watch's cancel reason.
fn format_cancel_reason(failure: &RpcFailure) -> String {
    let code = usize::try_from(failure.code)
        .ok()
        .and_then(|code| crate::v3_shared::GRPC_CODE_NAMES.get(code));
    format!(
        "rpc error: code = {} desc = {}",
        code.unwrap_or(&"Unknown"),
        failure.text
    )
}

//! The service `Watch`: many watches on one stream. Events, progress and news leave in one order, so a progress answer never
//! overtakes an event.

use super::call::Call;
use super::failure::Failure;
use super::inbound::Inbound;
use super::outbound::{Encoding, Reply};
use crate::budget::Charge;
use crate::metrics::Metrics;
use crate::v3_shared::Bell;
use berth_etcd3::watch::{Filter, WatchCreateRequest, WatchRequest, WatchResponse};
use berth_etcd3::{Error, Message as _};
use berth_grpc::Code;
use berth_mvcc::{Batch, Change, EventEncoder, Interest, Keyspace, Overtaken, WatchSlot};
use berth_store::{Access, Caller, Rights};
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
const ANSWER_BYTES: u64 = 1 << 20;

/// What the events count that are taken and encoded ahead of the connection, unless one answer has more.
const PIECE_BYTES: u64 = 1 << 20;

/// Watches that take their changes in one turn. The event loop may be waiting meanwhile.
const WATCHES_AT_A_TIME: usize = 256;

/// A turn also ends when watches that are behind have read the history for this long.
const MAX_SCAN_TIME: Duration = Duration::from_millis(2);

/// The runtime's timers count in milliseconds.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);

pub(super) fn watch(call: Call, inbound: Inbound) -> Reply {
    let call = Arc::new(call);
    let period = call.shared().limits.v3.progress_interval;
    let mut progress = tokio::time::interval_at(Instant::now() + period, period);
    progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let watches = WatchStream {
        call: Arc::clone(&call),
        inbound: Some(inbound),
        buffer: call.account().charge(0),
        bell: Arc::default(),
        open: BTreeMap::new(),
        next_id: 0,
        ready: VecDeque::new(),
        answers: VecDeque::new(),
        progress,
        wants_progress: false,
        users_seen: 0,
        gathers_until: None,
    };
    call.open(stream::try_unfold(watches, async |mut watches| {
        Ok(Some((watches.next().await?, watches)))
    }))
}

struct Watch {
    slot: WatchSlot,
    _charge: Charge,
    interest: Interest,
    caller: Caller,
    with_previous: bool,
    in_fragments: bool,
    notifies_progress: bool,
    /// It has had no event since progress was last due.
    is_quiet: bool,
    /// Progress is due as soon as it is up to date.
    owes_progress: bool,
}

/// What waits to be sent. Changes are encoded only when the connection has room for them.
enum Answer {
    News(WatchResponse),
    Events {
        id: i64,
        batch: Batch,
        with_previous: bool,
        in_fragments: bool,
    },
}

impl Answer {
    /// About its length, or more.
    fn bytes(&self, encoding: Encoding) -> usize {
        encoding.estimate(match self {
            Answer::News(news) => news.encoded_len(),
            Answer::Events { batch, .. } if batch.bytes <= ANSWER_BYTES => {
                usize::try_from(batch.bytes).unwrap_or(0)
            }
            Answer::Events {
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
            Answer::News(_) => 0,
            Answer::Events { batch, .. } => {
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
    bell: Arc<Bell>,
    open: BTreeMap<i64, Watch>,
    next_id: i64,
    /// Watches that may have something to take.
    ready: VecDeque<i64>,
    answers: VecDeque<Answer>,
    progress: Interval,
    wants_progress: bool,
    /// The state of users and roles that last permitted all watches.
    users_seen: u64,
    /// After events that many watch, the next ones wait until then and go out together; see [`crate::send_cost::SendCost`].
    gathers_until: Option<Instant>,
}

impl WatchStream {
    /// The next answers.
    async fn next(&mut self) -> Result<Bytes, Failure> {
        while self.answers.is_empty() {
            let request = async {
                match &mut self.inbound {
                    Some(inbound) => inbound.next::<WatchRequest>(&mut self.buffer).await,
                    None => std::future::pending().await,
                }
            };
            let changes = async {
                if let Some(until) = self.gathers_until {
                    tokio::time::sleep_until(until).await;
                }
                self.bell.heard().await;
            };
            tokio::select! {
                request = request => self.take(request?).await,
                () = changes => self.gathers_until = None,
                _ = self.progress.tick() => self.owe_progress(),
                () = tokio::task::yield_now(), if !self.ready.is_empty() => {}
            }
            self.gather();
        }
        let account = self.call.account();
        let bytes = self
            .answers
            .iter()
            .map(|answer| answer.bytes(self.call.encoding))
            .sum();
        let reservation = match account.try_reserve(bytes) {
            Some(reservation) => reservation,
            None => {
                let _lists = account.charge(self.answers.iter().map(Answer::own_bytes).sum());
                account.reserve(bytes).await
            }
        };
        let mut piece = Vec::new();
        while let Some(answer) = self.answers.pop_front() {
            let is_first = piece.is_empty();
            self.encode(answer, &mut piece);
            if is_first {
                // The other watches mostly have as much; growing would copy the piece again and again.
                piece.reserve((piece.len() * self.answers.len()).min(bytes));
            }
        }
        Ok(reservation.attach(piece))
    }

    async fn take(&mut self, request: Option<WatchRequest>) {
        let Some(request) = request else {
            self.inbound = None;
            return;
        };
        if let Some(create) = request.create_request {
            if let Err(cancel_reason) = self.create(create).await {
                self.tell(NO_WATCH, None, |news| {
                    (news.created, news.canceled, news.cancel_reason) = (true, true, cancel_reason);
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
        let mut interest = Interest {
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
        let may_read = |rights: &Rights<'_>, _: &Keyspace| rights.check(interest.span(), Access::Read);
        let (caller, published) = self
            .call
            .permit(may_read)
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
            watches.open(interest.clone(), (Arc::clone(&self.bell), id))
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
            owes_progress: false,
        };
        self.open.insert(id, watch);
        self.ready.push_back(id);
        self.tell(id, Some(revision), |news| news.created = true);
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
            self.tell(id, None, |news| {
                (news.canceled, news.cancel_reason) = (true, cancel_reason)
            });
        }
    }

    /// Adds an answer without events, at a revision or at the newest.
    fn tell(&mut self, id: i64, revision: Option<i64>, say: impl FnOnce(&mut WatchResponse)) {
        let mut news = WatchResponse {
            header: revision.map_or_else(
                || self.call.header(),
                |revision| Some(self.call.header_at(revision)),
            ),
            watch_id: id,
            ..WatchResponse::default()
        };
        say(&mut news);
        self.answers.push_back(Answer::News(news));
    }

    fn owe_progress(&mut self) {
        for (id, watch) in self.open.iter_mut().filter(|(_, watch)| watch.notifies_progress) {
            if std::mem::replace(&mut watch.is_quiet, true) {
                watch.owes_progress = true;
                self.ready.push_back(*id);
            }
        }
    }

    /// Ends the watches whose client may not see their keys any more, by the users that are published now.
    fn check_rights(&mut self) {
        let published = self.call.shared().published.load_full();
        let users = published.view.auth();
        if std::mem::replace(&mut self.users_seen, users.mark()) == users.mark() {
            return;
        }
        let refused = self.open.iter().filter_map(|(id, watch)| {
            let rights = users.rights(&watch.caller);
            let refusal = rights
                .and_then(|rights| rights.check(watch.interest.span(), Access::Read))
                .err()?;
            Some((*id, refusal))
        });
        for (id, refusal) in refused.collect::<Vec<_>>() {
            self.answers
                .retain(|answer| !matches!(answer, Answer::Events { id: of, .. } if *of == id));
            self.cancel(id, reason(&refusal.into()));
        }
    }

    /// Takes what the watches have. Nothing changes meanwhile, so with none of them left, all are at one revision.
    fn gather(&mut self) {
        let shared = Arc::clone(self.call.shared());
        let mut watches = shared.v3.watches();
        self.ready.extend(self.bell.take());
        let (mut bytes, mut scanning_since) = (0, None::<Instant>);
        for _ in 0..self.ready.len().min(WATCHES_AT_A_TIME) {
            if bytes >= PIECE_BYTES || scanning_since.is_some_and(|since| since.elapsed() > MAX_SCAN_TIME) {
                break;
            }
            let Some(id) = self.ready.pop_front() else { break };
            let Some(slot) = self.open.get(&id).map(|watch| watch.slot) else {
                continue;
            };
            match watches.take(slot, ANSWER_BYTES) {
                Ok(batch) => {
                    bytes += batch.bytes;
                    if batch.audience == 0 {
                        scanning_since.get_or_insert_with(Instant::now);
                    }
                    self.deliver(id, batch);
                }
                Err(Overtaken(compacted)) => {
                    watches.close(slot);
                    self.open.remove(&id);
                    // A client would go on from the revision in the header.
                    self.tell(id, Some(0), |news| {
                        (news.canceled, news.compact_revision) = (true, compacted)
                    });
                }
            }
        }
        let revision = watches.keyspace().revision();
        drop(watches);
        self.refuse_oversized();
        if self.ready.is_empty() && std::mem::take(&mut self.wants_progress) {
            // The client of a watch that begins in the future would go on from too early.
            if self
                .open
                .values()
                .all(|watch| watch.interest.start <= revision + 1)
            {
                self.tell(NO_WATCH, Some(revision), |_| {});
            }
        }
        self.check_rights();
    }

    /// Ends a watch whose next revision does not fit into a response. It is the last answer, since it fills a piece.
    fn refuse_oversized(&mut self) {
        let most = self.call.shared().budget.shares.max_response;
        if let Some(last @ &Answer::Events { id, .. }) = self.answers.back()
            && last.bytes(self.call.encoding) > most
        {
            self.answers.pop_back();
            let text = format!("the events of one revision have more than {} MiB", most >> 20);
            self.cancel(id, reason(&Failure::new(Code::ResourceExhausted, text)));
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
            (watch.is_quiet, watch.owes_progress) = (false, false);
            let audience = u32::try_from(batch.audience).unwrap_or(u32::MAX);
            let pause = self.call.shared().send_cost.pause(audience);
            if pause >= SHORTEST_PAUSE {
                self.gathers_until = Some(Instant::now() + pause);
            }
            self.answers.push_back(Answer::Events {
                id,
                batch,
                with_previous: watch.with_previous,
                in_fragments: watch.in_fragments,
            });
        } else if !batch.more
            && std::mem::take(&mut watch.owes_progress)
            && watch.interest.start <= batch.through + 1
        {
            self.tell(id, Some(batch.through), |_| {});
        }
    }

    fn encode(&self, answer: Answer, out: &mut Vec<u8>) {
        let (call, shared) = (&self.call, self.call.shared());
        let (id, batch, with_previous, in_fragments) = match answer {
            Answer::News(news) => return call.encoding.append(&news, out),
            Answer::Events {
                id,
                batch,
                with_previous,
                in_fragments,
            } => (id, batch, with_previous, in_fragments),
        };
        Metrics::add(&shared.v3.counts.events, batch.changes.len() as u64);
        let mut answer = WatchResponse {
            header: Some(call.header_at(batch.through)),
            watch_id: id,
            ..WatchResponse::default()
        };
        if call.encoding == Encoding::Grpc && !in_fragments {
            let (mut common, mut own) = (shared.v3.encoder(), EventEncoder::default());
            let encoder = common.as_deref_mut().unwrap_or(&mut own);
            return berth_grpc::append_with(&answer, out, |out| {
                encoder.append(batch.changes, with_previous, out);
            });
        }
        answer.fragment = true;
        let mut bytes = 0;
        for event in batch.changes.iter().map(|change| change.event(with_previous)) {
            let more = if in_fragments { event.encoded_len() } else { 0 };
            if bytes > 0 && bytes + more > shared.limits.v3.request_bytes {
                call.encoding.append(&answer, out);
                answer.events.clear();
                bytes = 0;
            }
            bytes += more;
            answer.events.push(event);
        }
        answer.fragment = false;
        call.encoding.append(&answer, out);
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let mut watches = self.call.shared().v3.watches();
        self.open.values().for_each(|watch| watches.close(watch.slot));
    }
}

/// A failure as Go prints it, which is what clients compare a watch's reason with.
fn reason(failure: &Failure) -> String {
    let code = usize::try_from(failure.code)
        .ok()
        .and_then(|code| crate::v3_shared::CODES.get(code));
    format!(
        "rpc error: code = {} desc = {}",
        code.unwrap_or(&"Unknown"),
        failure.text
    )
}

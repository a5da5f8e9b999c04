//! An outbound peer connection: connects, sends messages, checks liveness and reconnects.

use crate::clock::unix_time_ms;
use crate::peers::frame::{
    self, FrameError, FrameKind, HandshakeAccepted, HandshakeRejected, PROTOCOL_VERSION_RANGE, RejectReason, StreamKind,
};
use crate::peers::in_flight::EntriesInFlight;
use crate::peers::outbox::{OutboxReceiver, Outgoing};
use crate::peers::wire::{self, PeerStream};
use crate::peers::{Cluster, Link, cluster_info, locked, log_space};
use crate::tls::HandshakeError;
use berth_futures::pace::Backoff;
use berth_replica::{Input, MessageType, encode_message};
use berth_wire::failure::chain;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{BufReader, ReadHalf};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

/// Timeout for the handshake response. The kernel still accepts TCP connections for a stopped process.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// It starts short because the first retry detects a dead peer process, which can trigger an election.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
/// How often to ask other peers for an unreachable member's address.
const ADDRESS_LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The connection is dropped after this long without a pong. A silently broken connection would otherwise
/// hold messages in TCP retransmission backoff.
const PONG_TIMEOUT: Duration = Duration::from_secs(2);
/// A write that takes longer continues only while pongs arrive.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Queued messages are batched into one write up to this size.
const MAX_WRITE_BATCH_BYTES: usize = 256 << 10;
/// Buffer capacity retained between batches.
const RETAINED_BUFFER_BYTES: usize = 512 << 10;

/// Why an outbound peer connection failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("the peer has no usable URL")]
    NoUrl,
    #[error("cannot connect to {url}")]
    Connect { url: String, source: io::Error },
    #[error("no response")]
    Timeout,
    #[error("rejected by the peer: {0}")]
    Refused(RejectReason),
    #[error("rejected locally: {0}")]
    RejectedLocally(RejectReason),
    #[error("broken connection")]
    Frame(#[from] FrameError),
    #[error("broken connection")]
    Io(#[from] io::Error),
    #[error("its URL is https, but this member has no --peer-cert-file")]
    NoTls,
    #[error("TLS handshake failed")]
    Tls(#[from] HandshakeError),
    #[error("the peer rejected the snapshot: {0}")]
    Snapshot(String),
    #[error("another snapshot is being sent")]
    Busy,
}

impl LinkError {
    /// Whether the peer closed or reset the connection, as opposed to a local timeout.
    fn is_closed_by_peer(&self) -> bool {
        let (LinkError::Io(error) | LinkError::Frame(FrameError::Io(error))) = self else {
            return false;
        };
        matches!(
            error.kind(),
            ErrorKind::UnexpectedEof
                | ErrorKind::ConnectionReset
                | ErrorKind::ConnectionAborted
                | ErrorKind::BrokenPipe
        )
    }

    /// Whether connecting failed with `ECONNREFUSED`.
    fn is_connection_refused(&self) -> bool {
        matches!(self, LinkError::Connect { source, .. } if source.kind() == ErrorKind::ConnectionRefused)
    }
}

/// Sends queued messages until the queue is closed. Messages queued while disconnected are dropped.
pub(crate) async fn run(cluster: Arc<Cluster>, link: Arc<Link>, stream: StreamKind, mut outbox_rx: OutboxReceiver) {
    let mut backoff = RECONNECT_BACKOFF;
    // Whether the peer, rather than this member, closed the previous connection.
    let mut closed_by_peer = false;
    let mut next_lookup = Instant::now() + ADDRESS_LOOKUP_INTERVAL;
    loop {
        match connect(&cluster, &link, stream).await {
            Ok(socket) => {
                backoff.reset();
                link.log_recovery();
                locked(&cluster.discovered_urls).remove(&link.id);
                link.connected_flag(stream).store(true, Ordering::Relaxed);
                let result = write_loop(socket, &cluster, &link, stream, &mut outbox_rx).await;

                outbox_rx.disable_direct_writes();
                link.mark_disconnected(stream);
                link.has_dropped.store(true, Ordering::Relaxed);
                match result {
                    Ok(()) => return,
                    Err(error) => {
                        closed_by_peer = error.is_closed_by_peer();
                        tracing::debug!(member = %format_args!("{:x}", link.id), ?stream, %error, "connection ended")
                    }
                }
            }
            Err(error) => {
                if matches!(error, LinkError::Refused(RejectReason::Removed)) {
                    cluster.inbox.push(Input::Removed { by: link.id }, None);
                }

                // The peer's process is gone if it closed the last connection, no longer listens, and has no
                // connection to this member.
                let is_down = closed_by_peer && error.is_connection_refused() && !cluster.inbound.is_connected(link.id);
                if is_down {
                    cluster.inbox.push(Input::PeerDown { peer: link.id }, None);
                }
                link.has_dropped.store(true, Ordering::Relaxed);
                link.log_connect_error(&chain(&error));

                let may_have_moved = cluster.dynamic_addresses && backoff.is_at_max_delay();
                if may_have_moved && stream == StreamKind::Control && next_lookup <= Instant::now() {
                    next_lookup = Instant::now() + ADDRESS_LOOKUP_INTERVAL;
                    berth_futures::spawn(cluster_info::discover_peer_urls(Arc::clone(&cluster), link.id));
                }
            }
        }

        if discard_queued_messages(&cluster, &link, &mut outbox_rx, backoff.next_delay())
            .await
            .is_err()
        {
            return;
        }
    }
}

/// The queue's sender was dropped.
struct QueueClosed;

/// For the next `duration`, drops all messages queued for the peer. Forwarded writes are instead handed back
/// to the local event loop.
async fn discard_queued_messages(
    cluster: &Cluster,
    link: &Link,
    outbox_rx: &mut OutboxReceiver,
    duration: Duration,
) -> Result<(), QueueClosed> {
    let deadline = Instant::now() + duration;
    loop {
        tokio::select! {
            outgoing = outbox_rx.recv() => match outgoing {
                Some(Outgoing::Message(message, bytes)) => {
                    link.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
                    if message.get_msg_type() == MessageType::MsgPropose {
                        cluster.inbox.push(Input::Message(*message), None);
                    } else {
                        link.record_drop();
                    }
                }
                Some(Outgoing::Remainder(_, bytes)) => {
                    link.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
                    link.record_drop();
                }
                Some(Outgoing::Removed) => {}
                None => return Err(QueueClosed),
            },
            () = sleep_until(deadline) => return Ok(()),
        }
    }
}

/// Tries a member's URLs in order until a handshake succeeds. Reports `ECONNREFUSED` only if every URL was refused.
pub(crate) async fn connect(cluster: &Arc<Cluster>, link: &Link, stream: StreamKind) -> Result<PeerStream, LinkError> {
    let mut failure = LinkError::NoUrl;
    for url in cluster.peer_urls(link.id) {
        match PeerStream::connect(&url, cluster.tls.as_ref()).await {
            Err(error) if error.is_connection_refused() && !matches!(failure, LinkError::NoUrl) => {}
            Err(error) => failure = error,
            Ok(socket) => match timeout(HANDSHAKE_TIMEOUT, handshake(socket, cluster, link.id, stream)).await {
                Err(_) => failure = LinkError::Timeout,
                Ok(Err(error)) => failure = error,
                Ok(Ok(socket)) => return Ok(socket),
            },
        }
    }
    Err(failure)
}

/// Sends this member's hello to the member `id`, and verifies and records its response.
async fn handshake(
    mut socket: PeerStream,
    cluster: &Arc<Cluster>,
    id: u64,
    stream: StreamKind,
) -> Result<PeerStream, LinkError> {
    let mut bytes = Vec::new();
    frame::append_json_frame(&mut bytes, FrameKind::Hello, &cluster.build_hello(id, stream));
    wire::send(&mut socket, &bytes).await?;

    let kind = frame::read(&mut socket, &mut bytes).await?;
    if kind == FrameKind::Refuse {
        let refuse: HandshakeRejected = serde_json::from_slice(&bytes).map_err(FrameError::Document)?;
        return Err(LinkError::Refused(refuse.reason));
    }
    if kind != FrameKind::Accept {
        return Err(FrameError::Unexpected(kind).into());
    }
    let accept: HandshakeAccepted = serde_json::from_slice(&bytes).map_err(FrameError::Document)?;
    if accept.version < PROTOCOL_VERSION_RANGE.0 || accept.version > PROTOCOL_VERSION_RANGE.1 {
        return Err(LinkError::RejectedLocally(RejectReason::Version));
    }

    let cluster = Arc::clone(cluster);
    let registered = berth_futures::spawn_blocking(move || cluster.register_peer(id, accept.birth, accept.about));
    // Registration runs on the blocking pool because it may write the peer's data directory ID to disk. A
    // join error means that the process is shutting down.
    registered
        .await
        .unwrap_or(Err(RejectReason::Busy))
        .map_err(LinkError::RejectedLocally)?;
    Ok(socket)
}

/// Times in microseconds since the connection was opened.
#[derive(Debug, Default)]
struct LastPong {
    received_at: AtomicU64,
    /// The peer has read everything that was sent before this time.
    ping_sent_at: AtomicU64,
}

impl LastPong {
    fn require_recent(&self, now: u64) -> Result<(), LinkError> {
        if now.saturating_sub(self.received_at.load(Ordering::Relaxed)) > duration_to_micros(PONG_TIMEOUT) {
            return Err(LinkError::Timeout);
        }
        Ok(())
    }
}

/// Aborts the pong reader task on drop.
struct PongReader(JoinHandle<FrameError>);

impl Drop for PongReader {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Writes queued messages and pings until the queue is closed.
pub(super) async fn write_loop(
    socket: PeerStream,
    cluster: &Arc<Cluster>,
    link: &Arc<Link>,
    stream: StreamKind,
    outbox_rx: &mut OutboxReceiver,
) -> Result<(), LinkError> {
    let direct_socket = socket.duplicate()?.map(Arc::new);
    let (reader, mut writer) = tokio::io::split(socket);
    let origin = Instant::now();
    let last_pong = Arc::new(LastPong::default());
    let pongs = read_pongs(reader, Arc::clone(link), stream, origin, Arc::clone(&last_pong));
    let now = || duration_to_micros(origin.elapsed());

    let mut in_flight = EntriesInFlight::default();
    let mut encode = |bytes: &mut Vec<u8>, mut outgoing: Outgoing| {
        if let Outgoing::Message(message, size) = &mut outgoing {
            in_flight.trim(message, *size, now(), last_pong.ping_sent_at.load(Ordering::Relaxed));
        }
        encode_outgoing(bytes, link, &outgoing);
    };

    let mut pong_reader = PongReader(berth_futures::spawn(pongs));
    let mut pings = interval(PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        bytes.shrink_to(RETAINED_BUFFER_BYTES);
        if let Some(socket) = &direct_socket {
            outbox_rx.enable_direct_writes(socket);
        }

        let mut ping_time = None;
        tokio::select! {
            outgoing = outbox_rx.recv() => match outgoing {
                Some(outgoing) => encode(&mut bytes, outgoing),
                None => return Ok(()),
            },
            _ = pings.tick() => {
                last_pong.require_recent(now())?;
                ping_time = Some(now());
                pings.reset_after(until_next_ping(unix_time_ms()));
            }
            joined = &mut pong_reader.0 => {
                return Err(joined.map_or(LinkError::Timeout, LinkError::Frame));
            }
        }

        outbox_rx.disable_direct_writes();
        while bytes.len() < MAX_WRITE_BATCH_BYTES
            && let Some(outgoing) = outbox_rx.try_recv()
        {
            encode(&mut bytes, outgoing);
        }
        // Append the ping after the queued data. That data may be the rest of a partially written frame,
        // which must not be interrupted.
        if let Some(now) = ping_time {
            let number = cluster.log_space.get().to_ping(now);
            frame::append_frame(&mut bytes, FrameKind::Ping, &number.to_be_bytes());
        }

        let mut write = std::pin::pin!(wire::send(&mut writer, &bytes));
        loop {
            match timeout(WRITE_TIMEOUT, &mut write).await {
                Ok(written) => break written?,
                Err(_) => last_pong.require_recent(now())?,
            }
        }
        link.record_sent(bytes.len());
        tracing::trace!(member = %format_args!("{:x}", link.id), bytes = bytes.len(), "sent");
    }
}

/// Pings are aligned to the wall clock, so an idle member wakes up once for all its connections.
fn until_next_ping(wall_ms: i64) -> Duration {
    let (now, period) = (u128::from(wall_ms.unsigned_abs()), PING_INTERVAL.as_millis());
    let passed = Duration::from_millis(u64::try_from(now % period).unwrap_or(0));
    PING_INTERVAL.saturating_sub(passed).max(PING_INTERVAL / 10)
}

fn encode_outgoing(bytes: &mut Vec<u8>, link: &Link, outgoing: &Outgoing) {
    match outgoing {
        Outgoing::Message(message, size) => {
            frame::append_frame(bytes, FrameKind::Message, &encode_message(message));
            link.queued_bytes.fetch_sub(*size, Ordering::Relaxed);
        }
        Outgoing::Remainder(rest, size) => {
            bytes.extend_from_slice(rest);
            link.queued_bytes.fetch_sub(*size, Ordering::Relaxed);
        }
        Outgoing::Removed => frame::append_frame(bytes, FrameKind::Removed, &[]),
    }
}

/// Records pongs and round-trip times until an error occurs, and returns the error.
async fn read_pongs(
    reader: ReadHalf<PeerStream>,
    link: Arc<Link>,
    stream: StreamKind,
    origin: Instant,
    last_pong: Arc<LastPong>,
) -> FrameError {
    let mut reader = BufReader::new(reader);
    let mut payload = Vec::new();
    loop {
        match frame::read(&mut reader, &mut payload).await {
            Ok(FrameKind::Pong) => {
                let now = duration_to_micros(origin.elapsed());
                last_pong.received_at.store(now, Ordering::Relaxed);
                let Ok(ping) = payload.as_slice().try_into() else {
                    continue;
                };
                let sent = log_space::ping_timestamp(u64::from_be_bytes(ping));
                last_pong.ping_sent_at.store(sent, Ordering::Relaxed);
                if stream == StreamKind::Control {
                    let took = now.saturating_sub(sent);
                    locked(&link.stats).record_round_trip(Duration::from_micros(took));
                }
            }
            Ok(other) => return FrameError::Unexpected(other),
            Err(error) => return error,
        }
    }
}

fn duration_to_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

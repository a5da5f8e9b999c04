//! One connection to another member that messages are sent on: made, fed, watched, and made again when it breaks.

use crate::clock::wall_ms;
use crate::peers::frame::{self, Accept, FrameError, Kind, Reason, Refuse, Stream, VERSIONS};
use crate::peers::outbox::{Outgoing, Outlet};
use crate::peers::wire::{self, PeerStream};
use crate::peers::{Cluster, Link, inquiry, locked, room};
use crate::tls::Refused;
use berth_replica::{Input, MessageType, encode_message};
use berth_wire::failure::chain;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{BufReader, ReadHalf};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

/// A member says whether it takes a call in this time. One that was stopped has the connection taken by its kernel.
const HELLO_TIME: Duration = Duration::from_secs(2);
/// Pauses between two tries to connect: the first, doubled each time, and the longest. Short, since the first try tells
/// whether a member's process is gone, and an election may wait for that; each is drawn anew from its upper half, so that
/// members do not call in step.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How often the other members are asked for the address of one that cannot be reached.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often the other side is asked whether it is there.
const PING: Duration = Duration::from_millis(500);
/// Without an answer for so long the connection is given up: one that broke without a word would keep its messages back in
/// the kernel's ever longer retries.
const SILENCE: Duration = Duration::from_secs(2);
/// What is written has to leave in this time.
const WRITE_TIME: Duration = Duration::from_secs(5);
/// Messages that wait together are written together, up to this size.
const BATCH_BYTES: usize = 256 << 10;
/// Room that is kept from one batch to the next.
const KEPT_BYTES: usize = 512 << 10;

/// Why a connection is not there, or no longer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("it has no usable URL")]
    NoUrl,
    #[error("cannot connect to {url}")]
    Connect { url: String, source: io::Error },
    #[error("no answer")]
    Silent,
    #[error("refused by it: {0}")]
    Refused(Reason),
    #[error("refused here: {0}")]
    Unfit(Reason),
    #[error("broken connection")]
    Frame(#[from] FrameError),
    #[error("broken connection")]
    Io(#[from] io::Error),
    #[error("its URL is https, but this member has no --peer-cert-file")]
    NoTls,
    #[error("no TLS")]
    Tls(#[from] Refused),
    #[error("it could not use the snapshot: {0}")]
    Snapshot(String),
    #[error("another snapshot is on its way to it")]
    Busy,
}

impl LinkError {
    /// Whether the other host closed a connection, not a silence here.
    fn is_end(&self) -> bool {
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

    /// Whether the other host says that nobody listens there.
    fn is_refusal(&self) -> bool {
        matches!(self, LinkError::Connect { source, .. } if source.kind() == ErrorKind::ConnectionRefused)
    }
}

/// Sends what comes through the queue, until that is closed. What comes while there is no connection is dropped.
pub(crate) async fn run(cluster: Arc<Cluster>, link: Arc<Link>, stream: Stream, mut outlet: Outlet) {
    let mut pause = FIRST_PAUSE;
    // The last connection was closed by the other host.
    let mut ended = false;
    let mut next_inquiry = Instant::now() + INQUIRY_INTERVAL;
    loop {
        match connect(&cluster, &link, stream).await {
            Ok(socket) => {
                pause = FIRST_PAUSE;
                link.log_recovery();
                locked(&cluster.looked_up).remove(&link.id);
                link.up(stream).store(true, Ordering::Relaxed);
                let fed = feed(socket, &cluster, &link, stream, &mut outlet).await;
                outlet.take_back();
                link.up(stream).store(false, Ordering::Relaxed);
                link.lost.store(true, Ordering::Relaxed);
                match fed {
                    Ok(()) => return,
                    Err(error) => {
                        ended = error.is_end();
                        tracing::debug!(member = %format_args!("{:x}", link.id), ?stream, %error, "connection ended")
                    }
                }
            }
            Err(error) => {
                if matches!(error, LinkError::Refused(Reason::Removed)) {
                    cluster.inbox.push(Input::Removed { by: link.id }, None);
                }
                if ended && error.is_refusal() && !cluster.callers.has(link.id) {
                    cluster.inbox.push(Input::Gone { peer: link.id }, None);
                }
                link.lost.store(true, Ordering::Relaxed);
                link.log_trouble(&chain(&error));
                if cluster.members_move
                    && stream == Stream::Control
                    && pause == LONGEST_PAUSE
                    && next_inquiry <= Instant::now()
                {
                    next_inquiry = Instant::now() + INQUIRY_INTERVAL;
                    tokio::spawn(inquiry::look_up(Arc::clone(&cluster), link.id));
                }
            }
        }
        if discard(&cluster, &link, &mut outlet, jittered(pause))
            .await
            .is_err()
        {
            return;
        }
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// The queue is closed: nobody sends there any more.
struct QueueClosed;

/// Drops what comes, for a while; but writes that were to be forwarded go back to where they came from.
async fn discard(
    cluster: &Cluster,
    link: &Link,
    outlet: &mut Outlet,
    time: Duration,
) -> Result<(), QueueClosed> {
    let end = Instant::now() + time;
    loop {
        tokio::select! {
            outgoing = outlet.recv() => match outgoing {
                Some(Outgoing::Message(message, bytes)) => {
                    link.waiting.fetch_sub(bytes, Ordering::Relaxed);
                    if message.get_msg_type() == MessageType::MsgPropose {
                        cluster.inbox.push(Input::Message(*message), None);
                    } else {
                        link.drop_one();
                    }
                }
                Some(Outgoing::Remainder(_, bytes)) => {
                    link.waiting.fetch_sub(bytes, Ordering::Relaxed);
                    link.drop_one();
                }
                Some(Outgoing::Removed) => {}
                None => return Err(QueueClosed),
            },
            () = sleep_until(end) => return Ok(()),
        }
    }
}

fn jittered(pause: Duration) -> Duration {
    // Without random numbers all pauses are the longest.
    let random = crate::random::random().unwrap_or(0) % 512;
    pause - pause.mul_f64(f64::from(u32::try_from(random).unwrap_or(0)) / 1_024.0)
}

/// Connects to the first of a member's URLs that answers, and is let in. Fails with a refusal only if all refuse.
pub(crate) async fn connect(
    cluster: &Arc<Cluster>,
    link: &Link,
    stream: Stream,
) -> Result<PeerStream, LinkError> {
    let mut failure = LinkError::NoUrl;
    for url in cluster.peer_urls(link.id) {
        match PeerStream::connect(&url, cluster.tls.as_ref()).await {
            Err(error) if error.is_refusal() && !matches!(failure, LinkError::NoUrl) => {}
            Err(error) => failure = error,
            Ok(socket) => match timeout(HELLO_TIME, introduce(socket, cluster, link.id, stream)).await {
                Err(_) => failure = LinkError::Silent,
                Ok(Err(error)) => failure = error,
                Ok(Ok(socket)) => return Ok(socket),
            },
        }
    }
    Err(failure)
}

async fn introduce(
    mut socket: PeerStream,
    cluster: &Arc<Cluster>,
    id: u64,
    stream: Stream,
) -> Result<PeerStream, LinkError> {
    let mut bytes = Vec::new();
    frame::put_document(&mut bytes, Kind::Hello, &cluster.hello(id, stream));
    wire::send(&mut socket, &bytes).await?;
    let kind = frame::read(&mut socket, &mut bytes).await?;
    if kind == Kind::Refuse {
        let refuse: Refuse = serde_json::from_slice(&bytes).map_err(FrameError::Document)?;
        return Err(LinkError::Refused(refuse.reason));
    }
    if kind != Kind::Accept {
        return Err(FrameError::Unexpected(kind).into());
    }
    let accept: Accept = serde_json::from_slice(&bytes).map_err(FrameError::Document)?;
    if accept.version < VERSIONS.0 || accept.version > VERSIONS.1 {
        return Err(LinkError::Unfit(Reason::Version));
    }
    let cluster = Arc::clone(cluster);
    let met =
        tokio::task::spawn_blocking(move || cluster.meet(id, accept.birth, accept.version, accept.about));
    // The first meeting is written to the disk; a task that is gone is a process that ends.
    met.await.unwrap_or(Err(Reason::Busy)).map_err(LinkError::Unfit)?;
    Ok(socket)
}

/// Ends with what it stands for.
struct AnswerReader(JoinHandle<FrameError>);

impl Drop for AnswerReader {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Writes what comes until the queue is closed.
pub(super) async fn feed(
    socket: PeerStream,
    cluster: &Arc<Cluster>,
    link: &Arc<Link>,
    stream: Stream,
    outlet: &mut Outlet,
) -> Result<(), LinkError> {
    let direct = socket.duplicate()?.map(Arc::new);
    let (reader, mut writer) = tokio::io::split(socket);
    let origin = Instant::now();
    let heard = Arc::new(AtomicU64::new(0));
    let pongs = read_pongs(reader, Arc::clone(link), stream, origin, Arc::clone(&heard));
    let mut answers = AnswerReader(tokio::spawn(pongs));
    let mut pings = interval(PING);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        bytes.shrink_to(KEPT_BYTES);
        if let Some(socket) = &direct {
            outlet.lend(socket);
        }
        let mut ping = None;
        tokio::select! {
            outgoing = outlet.recv() => match outgoing {
                Some(outgoing) => put(&mut bytes, link, &outgoing),
                None => return Ok(()),
            },
            _ = pings.tick() => {
                let now = micros(origin.elapsed());
                if now.saturating_sub(heard.load(Ordering::Relaxed)) > micros(SILENCE) {
                    return Err(LinkError::Silent);
                }
                ping = Some(now);
                pings.reset_after(until_next_ping(wall_ms()));
            }
            ended = &mut answers.0 => {
                return Err(ended.map_or(LinkError::Silent, LinkError::Frame));
            }
        }
        outlet.take_back();
        while bytes.len() < BATCH_BYTES
            && let Some(outgoing) = outlet.try_recv()
        {
            put(&mut bytes, link, &outgoing);
        }
        // Behind what waits, which may be the remainder of a frame.
        if let Some(now) = ping {
            let number = cluster.room.get().mark(now);
            frame::put(&mut bytes, Kind::Ping, &number.to_be_bytes());
        }
        match timeout(WRITE_TIME, wire::send(&mut writer, &bytes)).await {
            Ok(written) => written?,
            Err(_) => return Err(LinkError::Silent),
        }
        link.sent(bytes.len());
        tracing::trace!(
            member = %format_args!("{:x}", link.id),
            cluster = cluster.identity.cluster,
            bytes = bytes.len(),
            "sent"
        );
    }
}

/// All members ping at the same moments of the wall clock, so an idle one wakes once for all of its connections.
fn until_next_ping(wall_ms: i64) -> Duration {
    let (now, period) = (u128::from(wall_ms.unsigned_abs()), PING.as_millis());
    let passed = Duration::from_millis(u64::try_from(now % period).unwrap_or(0));
    PING.saturating_sub(passed).max(PING / 10)
}

fn put(bytes: &mut Vec<u8>, link: &Link, outgoing: &Outgoing) {
    match outgoing {
        Outgoing::Message(message, size) => {
            frame::put(bytes, Kind::Message, &encode_message(message));
            link.waiting.fetch_sub(*size, Ordering::Relaxed);
        }
        Outgoing::Remainder(rest, size) => {
            bytes.extend_from_slice(rest);
            link.waiting.fetch_sub(*size, Ordering::Relaxed);
        }
        Outgoing::Removed => frame::put(bytes, Kind::Removed, &[]),
    }
}

/// Notes the answers to pings; gives why there are no more.
async fn read_pongs(
    reader: ReadHalf<PeerStream>,
    link: Arc<Link>,
    stream: Stream,
    origin: Instant,
    heard: Arc<AtomicU64>,
) -> FrameError {
    let mut reader = BufReader::new(reader);
    let mut payload = Vec::new();
    loop {
        match frame::read(&mut reader, &mut payload).await {
            Ok(Kind::Pong) => {
                let now = micros(origin.elapsed());
                heard.store(now, Ordering::Relaxed);
                if let (Stream::Control, Ok(sent)) = (stream, payload.as_slice().try_into()) {
                    let took = now.saturating_sub(room::time(u64::from_be_bytes(sent)));
                    locked(&link.figures).took(Duration::from_micros(took));
                }
            }
            Ok(other) => return FrameError::Unexpected(other),
            Err(error) => return error,
        }
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

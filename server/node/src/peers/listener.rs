//! The port for other members: calls are judged, and what comes on those that are taken goes to the event loop.

use crate::host_access::HostAccess;
use crate::listen::BoundListener;
use crate::peers::frame::{self, Accept, FrameError, Hello, Kind, MemberAttributes, Reason, Refuse, Stream};
use crate::peers::wire::{self, PeerStream};
use crate::peers::{Cluster, LogRoom, call, http, inquiry, locked, snapshot};
use crate::tls::{Refused, Tls};
use berth_replica::{CodecError, Input, Message, MessageType, decode_message};
use berth_tls::{Probation, Unidentified};
use futures_util::future::OptionFuture;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;

/// Connections at a time: three for each member of the largest cluster. One more is closed.
const MAX_CONNECTIONS: usize = 128;
/// Beside those, as many may be unidentified, and this many of one address. A host of members has few at a time.
const MAX_UNKNOWN: usize = 48;
/// Who connects says who he is in this time.
const HELLO_TIME: Duration = Duration::from_secs(5);
/// A connection on which nothing comes for so long is given up; a sender that is there pings far more often.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// An answer has to leave in this time.
const WRITE_TIME: Duration = Duration::from_secs(5);
/// What a member may have waiting for the event loop, in units of [`UNIT_BYTES`]; its connection is not read on beyond.
const SHARE_UNITS: usize = 16 << 10;
/// The unit.
const UNIT_BYTES: usize = 1 << 10;
/// Pause after an accept that failed for want of descriptors or memory: some come free meanwhile.
const BACK_OFF: Duration = Duration::from_millis(100);
/// Members whose share is kept from one connection to the next; beyond, all begin with a new one.
const MAX_SHARES: usize = 64;
/// Callers whose last refusal is remembered, so that each is logged once; beyond, all are forgotten.
const MAX_REFUSALS: usize = 256;

/// The port being served.
#[derive(Debug)]
pub(crate) struct PeerServing {
    stop: watch::Sender<bool>,
    /// Closed when the last task is gone.
    alive: mpsc::Receiver<()>,
}

impl PeerServing {
    /// All connections end now.
    pub(crate) fn cut(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until nothing is served any more.
    pub(crate) async fn ended(&mut self) {
        while self.alive.recv().await.is_some() {}
    }
}

struct Port {
    cluster: Arc<Cluster>,
    tls: Option<Arc<Tls>>,
    connections: Arc<Semaphore>,
    /// In a cluster of hosts.
    access: Option<HostAccess>,
    /// One snapshot at a time: there is one leader.
    snapshots: Semaphore,
    /// What each member may have waiting, on each of its streams.
    shares: Mutex<BTreeMap<(u64, bool), Arc<Semaphore>>>,
    /// The last refusal of each caller.
    refusals: Mutex<BTreeMap<u64, Reason>>,
}

/// Serves other members until it is told to end.
pub(crate) fn serve(
    listeners: Vec<BoundListener>,
    tls: Option<Arc<Tls>>,
    cluster: Arc<Cluster>,
    access: Option<HostAccess>,
) -> PeerServing {
    let (stop, stopped) = watch::channel(false);
    let (life, alive) = mpsc::channel(1);
    let port = Arc::new(Port {
        cluster,
        tls,
        connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        access,
        snapshots: Semaphore::new(1),
        shares: Mutex::default(),
        refusals: Mutex::default(),
    });
    for listener in listeners {
        let (listener, _) = listener.parts();
        tokio::spawn(accept(life.clone(), listener, Arc::clone(&port), stopped.clone()));
    }
    PeerServing { stop, alive }
}

/// `life` goes last: the address is free when it has gone.
async fn accept(
    life: mpsc::Sender<()>,
    listener: TcpListener,
    port: Arc<Port>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut unidentified = Unidentified::new(MAX_UNKNOWN, MAX_CONNECTIONS);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stopped.wait_for(|stop| *stop) => return,
        };
        let (socket, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a member's connection was not taken");
                tokio::time::sleep(BACK_OFF).await;
                continue;
            }
        };
        let probation = unidentified.admit(address.ip());
        let revoked = OptionFuture::from(port.access.as_ref().map(HostAccess::revoked));
        let (port, mut stopped, life) = (Arc::clone(&port), stopped.clone(), life.clone());
        tokio::spawn(async move {
            let _kept = life;
            tokio::select! {
                served = connection(socket, &port, probation) => {
                    if let Err(error) = served {
                        tracing::debug!(error = &error as &dyn std::error::Error, "a member's connection ended");
                    }
                }
                _ = stopped.wait_for(|stop| *stop) => {}
                Some(()) = revoked => {}
            }
        });
        // A connection gets its first turn before the next ones can displace it.
        tokio::task::yield_now().await;
    }
}

/// Why a connection is closed from here.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("{0}")]
    Refused(Reason),
    #[error("no TLS")]
    Tls(#[from] Refused),
    #[error("broken connection")]
    Frame(#[from] FrameError),
    #[error("broken connection")]
    Io(#[from] std::io::Error),
    #[error("nothing came, or nothing could be sent, in time")]
    Slow,
    #[error("a message cannot be read")]
    Message(#[from] CodecError),
    #[error("a message names other members than those of its connection")]
    Foreign,
}

/// A frame, in time.
pub(crate) async fn next(
    socket: &mut (impl AsyncRead + Unpin),
    payload: &mut Vec<u8>,
    time: Duration,
) -> Result<Kind, CallError> {
    match timeout(time, frame::read(socket, payload)).await {
        Ok(read) => Ok(read?),
        Err(_) => Err(CallError::Slow),
    }
}

/// Sends, in time.
pub(crate) async fn answer(socket: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), CallError> {
    match timeout(WRITE_TIME, wire::send(socket, bytes)).await {
        Ok(written) => Ok(written?),
        Err(_) => Err(CallError::Slow),
    }
}

/// Reads the first frame. None if that was a question, which has been answered.
async fn read_hello(socket: TcpStream, port: &Port) -> Result<Option<(PeerStream, Hello)>, CallError> {
    let mut socket = PeerStream::accept(socket, port.tls.as_ref()).await?;
    let mut payload = Vec::new();
    let first = timeout(HELLO_TIME, frame::read_first(&mut socket, &mut payload)).await;
    let first = first.map_or(Err(CallError::Slow), |read| read.map_err(CallError::from));
    if let Some((access, host)) = port.access.as_ref().zip(socket.common_name())
        && access.is_removed(&host)
    {
        let (mut frame, reason) = (Vec::new(), Reason::Removed);
        frame::put_document(&mut frame, Kind::Refuse, &Refuse { reason });
        answer(&mut socket, &frame).await?;
        return Err(CallError::Refused(reason));
    }
    match first {
        Ok(Kind::Hello) => {
            return Ok(Some((
                socket,
                serde_json::from_slice(&payload).map_err(FrameError::Document)?,
            )));
        }
        Ok(Kind::Question) => inquiry::answer(&mut socket, &port.cluster, &payload).await?,
        Ok(other) => return Err(FrameError::Unexpected(other).into()),
        Err(CallError::Frame(FrameError::Http)) => http::serve(&mut socket, &port.cluster, payload).await?,
        Err(error) => return Err(error),
    }
    Ok(None)
}

async fn connection(socket: TcpStream, port: &Port, probation: Probation) -> Result<(), CallError> {
    let Some((socket, hello)) = probation
        .run(read_hello(socket, port))
        .await
        .ok_or(CallError::Slow)??
    else {
        return Ok(());
    };
    let _permit = port
        .connections
        .try_acquire()
        .map_err(|_| CallError::Refused(Reason::Busy))?;
    let host = socket.common_name();
    let removed = port
        .access
        .as_ref()
        .zip(host.as_deref())
        .map(|(access, host)| access.removed(host));
    tokio::select! {
        served = serve_member(socket, port, hello) => served,
        Some(()) = OptionFuture::from(removed) => Err(CallError::Refused(Reason::Removed)),
    }
}

async fn serve_member(mut socket: PeerStream, port: &Port, hello: Hello) -> Result<(), CallError> {
    let (from, stream) = (hello.from, hello.stream);
    let cluster = Arc::clone(&port.cluster);
    // The first meeting is written to the disk; a task that is gone is a process that ends.
    let judged = tokio::task::spawn_blocking(move || cluster.judge(hello)).await;
    let mut payload = Vec::new();
    match judged.unwrap_or(Err(Reason::Busy)) {
        Ok(version) => {
            locked(&port.refusals).remove(&from);
            let accept = Accept {
                version,
                birth: port.cluster.birth,
                about: MemberAttributes::of(&port.cluster.own),
            };
            frame::put_document(&mut payload, Kind::Accept, &accept);
            answer(&mut socket, &payload).await?;
        }
        Err(reason) => {
            port.log_refusal(from, reason);
            frame::put_document(&mut payload, Kind::Refuse, &Refuse { reason });
            answer(&mut socket, &payload).await?;
            return Err(CallError::Refused(reason));
        }
    }
    match stream {
        Stream::Control | Stream::Bulk => {
            let share = port.share(from, stream == Stream::Bulk);
            receive(socket, port, from, &share).await
        }
        Stream::Snapshot => snapshot::receive(socket, &port.cluster, &port.snapshots, from).await,
        Stream::MembershipChange => call::take(&mut socket, &port.cluster).await,
    }
}

impl Port {
    fn share(&self, from: u64, bulk: bool) -> Arc<Semaphore> {
        let mut shares = locked(&self.shares);
        if shares.len() >= MAX_SHARES && !shares.contains_key(&(from, bulk)) {
            shares.clear();
        }
        let share = shares.entry((from, bulk));
        Arc::clone(share.or_insert_with(|| Arc::new(Semaphore::new(SHARE_UNITS))))
    }

    /// Tells the log of a refusal once.
    fn log_refusal(&self, from: u64, reason: Reason) {
        let mut refusals = locked(&self.refusals);
        if refusals.len() >= MAX_REFUSALS {
            refusals.clear();
        }
        if refusals.insert(from, reason) != Some(reason) {
            drop(refusals);
            tracing::warn!(member = %format_args!("{from:x}"), %reason, "the call of a member was refused");
        }
    }
}

/// A message that a connection from this member may carry to this one.
pub(crate) fn message(cluster: &Cluster, from: u64, payload: &[u8]) -> Result<Message, CallError> {
    let message = decode_message(payload)?;
    if message.from == from && message.to == cluster.identity.member {
        Ok(message)
    } else {
        Err(CallError::Foreign)
    }
}

/// Takes messages, for as long as they come.
async fn receive(
    socket: PeerStream,
    port: &Port,
    from: u64,
    share: &Arc<Semaphore>,
) -> Result<(), CallError> {
    let mut socket = BufReader::new(socket);
    let cluster = &port.cluster;
    let _open = cluster.callers.enter(from);
    let mut payload = Vec::new();
    let mut pong = Vec::new();
    loop {
        let kind = next(&mut socket, &mut payload, IDLE_TIME).await?;
        // A member that is being added may have no link yet.
        if let Some(link) = cluster.links().get(&from) {
            link.received(payload.len() + frame::HEADER_BYTES);
        }
        if kind == Kind::Ping {
            if cluster.may_go(from) {
                // It calls again, and is told why nobody answers.
                return Err(CallError::Refused(Reason::Removed));
            }
            if let Some(link) = cluster.links().get(&from) {
                link.room.set(LogRoom::told(&payload));
            }
            pong.clear();
            frame::put(&mut pong, Kind::Pong, &payload);
            answer(&mut socket, &pong).await?;
        } else if kind == Kind::Message {
            let message = message(cluster, from, &payload)?;
            if message.get_msg_type() == MessageType::MsgAppend {
                cluster.appends_received.fetch_add(1, Ordering::Relaxed);
            }
            let units = (payload.len() / UNIT_BYTES + 1).min(SHARE_UNITS);
            let units = u32::try_from(units).unwrap_or(u32::MAX);
            // A semaphore that is not closed gives its permits.
            let permit = Arc::clone(share).acquire_many_owned(units).await.ok();
            cluster.inbox.push(Input::Message(message), permit);
        } else if kind == Kind::Removed {
            cluster.inbox.push(Input::Removed { by: from }, None);
        } else {
            return Err(FrameError::Unexpected(kind).into());
        }
    }
}

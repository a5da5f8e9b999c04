//! The port for other members: calls are judged, and what comes on those that are taken goes to the event loop.

use crate::host_access::HostAccess;
use crate::listen::BoundListener;
use crate::peers::frame::{
    self, Accept, FrameError, FrameKind, Hello, MemberAttributes, Refuse, RejectReason, StreamKind,
};
use crate::peers::wire::{self, PeerStream};
use crate::peers::{Cluster, LogSpace, cluster_info, forward_change, http, locked, snapshot};
use crate::tls::{HandshakeError, Tls};
use berth_replica::{CodecError, Input, Message, MessageType, decode_message};
use berth_tls::{PendingAuth, UnauthenticatedConnections};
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
const MAX_UNIDENTIFIED_PER_ADDRESS: usize = 48;
/// Who connects says who he is in this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection on which nothing comes for so long is given up; a sender that is there pings far more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// An answer has to leave in this time.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// What a member may have waiting for the event loop, in units of [`UNIT_BYTES`]; its connection is not read on beyond.
const INBOX_QUOTA_UNITS: usize = 16 << 10;
/// The unit.
const UNIT_BYTES: usize = 1 << 10;
/// Pause after an accept that failed for want of descriptors or memory: some come free meanwhile.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Members whose share is kept from one connection to the next; beyond, all begin with a new one.
const MAX_QUOTAS: usize = 64;
/// Callers whose last refusal is remembered, so that each is logged once; beyond, all are forgotten.
const MAX_REJECTIONS: usize = 256;

/// The port being served.
#[derive(Debug)]
pub(crate) struct PeerServerHandle {
    stop: watch::Sender<bool>,
    /// Closed when the last task is gone.
    alive: mpsc::Receiver<()>,
}

impl PeerServerHandle {
    /// All connections end now.
    pub(crate) fn abort(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until nothing is served any more.
    pub(crate) async fn stopped(&mut self) {
        while self.alive.recv().await.is_some() {}
    }
}

struct PeerServer {
    cluster: Arc<Cluster>,
    tls: Option<Arc<Tls>>,
    connections: Arc<Semaphore>,
    /// In a cluster of hosts.
    access: Option<HostAccess>,
    /// One snapshot at a time: there is one leader.
    snapshots: Semaphore,
    /// What each member may have waiting, on each of its streams.
    quotas: Mutex<BTreeMap<(u64, bool), Arc<Semaphore>>>,
    /// The last refusal of each caller.
    rejections: Mutex<BTreeMap<u64, RejectReason>>,
}

/// Serves other members until it is told to end.
pub(crate) fn serve(
    listeners: Vec<BoundListener>,
    tls: Option<Arc<Tls>>,
    cluster: Arc<Cluster>,
    access: Option<HostAccess>,
) -> PeerServerHandle {
    let (stop, stopped) = watch::channel(false);
    let (alive_guard, alive) = mpsc::channel(1);
    let port = Arc::new(PeerServer {
        cluster,
        tls,
        connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        access,
        snapshots: Semaphore::new(1),
        quotas: Mutex::default(),
        rejections: Mutex::default(),
    });
    for listener in listeners {
        let (listener, _) = listener.parts();
        tokio::spawn(accept(
            alive_guard.clone(),
            listener,
            Arc::clone(&port),
            stopped.clone(),
        ));
    }
    PeerServerHandle { stop, alive }
}

/// `life` goes last: the address is free when it has gone.
async fn accept(
    alive_guard: mpsc::Sender<()>,
    listener: TcpListener,
    port: Arc<PeerServer>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut unidentified = UnauthenticatedConnections::new(MAX_UNIDENTIFIED_PER_ADDRESS, MAX_CONNECTIONS);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stopped.wait_for(|stop| *stop) => return,
        };
        let (socket, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a member's connection was not taken");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let probation = unidentified.admit(address.ip());
        let revoked = OptionFuture::from(port.access.as_ref().map(HostAccess::revoked));
        let (port, mut stopped, alive_guard) = (Arc::clone(&port), stopped.clone(), alive_guard.clone());
        tokio::spawn(async move {
            let _alive = alive_guard;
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
pub(crate) enum InboundError {
    #[error("{0}")]
    Refused(RejectReason),
    #[error("no TLS")]
    Tls(#[from] HandshakeError),
    #[error("broken connection")]
    Frame(#[from] FrameError),
    #[error("broken connection")]
    Io(#[from] std::io::Error),
    #[error("nothing came, or nothing could be sent, in time")]
    Timeout,
    #[error("a message cannot be read")]
    Message(#[from] CodecError),
    #[error("a message names other members than those of its connection")]
    WrongMember,
}

/// A frame, in time.
pub(crate) async fn read_frame(
    socket: &mut (impl AsyncRead + Unpin),
    payload: &mut Vec<u8>,
    limit: Duration,
) -> Result<FrameKind, InboundError> {
    match timeout(limit, frame::read(socket, payload)).await {
        Ok(read) => Ok(read?),
        Err(_) => Err(InboundError::Timeout),
    }
}

/// Sends, in time.
pub(crate) async fn write_response(
    socket: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Result<(), InboundError> {
    match timeout(WRITE_TIMEOUT, wire::send(socket, bytes)).await {
        Ok(written) => Ok(written?),
        Err(_) => Err(InboundError::Timeout),
    }
}

/// Reads the first frame. None if that was a question, which has been answered.
async fn read_hello(
    socket: TcpStream,
    port: &PeerServer,
) -> Result<Option<(PeerStream, Hello)>, InboundError> {
    let mut socket = PeerStream::accept(socket, port.tls.as_ref()).await?;
    let mut payload = Vec::new();
    let first = timeout(HANDSHAKE_TIMEOUT, frame::read_first(&mut socket, &mut payload)).await;
    let first = first.map_or(Err(InboundError::Timeout), |read| {
        read.map_err(InboundError::from)
    });
    if let Some((access, host)) = port.access.as_ref().zip(socket.common_name())
        && access.is_removed(&host)
    {
        let (mut frame, reason) = (Vec::new(), RejectReason::Removed);
        frame::put_json(&mut frame, FrameKind::Refuse, &Refuse { reason });
        write_response(&mut socket, &frame).await?;
        return Err(InboundError::Refused(reason));
    }
    match first {
        Ok(FrameKind::Hello) => {
            return Ok(Some((
                socket,
                serde_json::from_slice(&payload).map_err(FrameError::Document)?,
            )));
        }
        Ok(FrameKind::Question) => cluster_info::serve(&mut socket, &port.cluster, &payload).await?,
        Ok(other) => return Err(FrameError::Unexpected(other).into()),
        Err(InboundError::Frame(FrameError::Http)) => {
            http::serve(&mut socket, &port.cluster, payload).await?
        }
        Err(error) => return Err(error),
    }
    Ok(None)
}

async fn connection(
    socket: TcpStream,
    port: &PeerServer,
    probation: PendingAuth,
) -> Result<(), InboundError> {
    let Some((socket, hello)) = probation
        .run(read_hello(socket, port))
        .await
        .ok_or(InboundError::Timeout)??
    else {
        return Ok(());
    };
    let _permit = port
        .connections
        .try_acquire()
        .map_err(|_| InboundError::Refused(RejectReason::Busy))?;
    let host = socket.common_name();
    let removed = port
        .access
        .as_ref()
        .zip(host.as_deref())
        .map(|(access, host)| access.removed(host));
    tokio::select! {
        served = serve_member(socket, port, hello) => served,
        Some(()) = OptionFuture::from(removed) => Err(InboundError::Refused(RejectReason::Removed)),
    }
}

async fn serve_member(mut socket: PeerStream, port: &PeerServer, hello: Hello) -> Result<(), InboundError> {
    let (from, stream) = (hello.from, hello.stream);
    let cluster = Arc::clone(&port.cluster);
    // The first meeting is written to the disk; a task that is gone is a process that ends.
    let validated = tokio::task::spawn_blocking(move || cluster.validate_hello(hello)).await;
    let mut payload = Vec::new();
    match validated.unwrap_or(Err(RejectReason::Busy)) {
        Ok(version) => {
            locked(&port.rejections).remove(&from);
            let accept = Accept {
                version,
                birth: port.cluster.data_dir_id,
                about: MemberAttributes::of(&port.cluster.local_member),
            };
            frame::put_json(&mut payload, FrameKind::Accept, &accept);
            write_response(&mut socket, &payload).await?;
        }
        Err(reason) => {
            port.log_rejection(from, reason);
            frame::put_json(&mut payload, FrameKind::Refuse, &Refuse { reason });
            write_response(&mut socket, &payload).await?;
            return Err(InboundError::Refused(reason));
        }
    }
    match stream {
        StreamKind::Control | StreamKind::Bulk => {
            let quota = port.quota(from, stream == StreamKind::Bulk);
            receive(socket, port, from, &quota).await
        }
        StreamKind::Snapshot => snapshot::receive(socket, &port.cluster, &port.snapshots, from).await,
        StreamKind::MembershipChange => forward_change::serve(&mut socket, &port.cluster).await,
    }
}

impl PeerServer {
    fn quota(&self, from: u64, bulk: bool) -> Arc<Semaphore> {
        let mut quotas = locked(&self.quotas);
        if quotas.len() >= MAX_QUOTAS && !quotas.contains_key(&(from, bulk)) {
            quotas.clear();
        }
        let quota = quotas.entry((from, bulk));
        Arc::clone(quota.or_insert_with(|| Arc::new(Semaphore::new(INBOX_QUOTA_UNITS))))
    }

    /// Tells the log of a refusal once.
    fn log_rejection(&self, from: u64, reason: RejectReason) {
        let mut rejections = locked(&self.rejections);
        if rejections.len() >= MAX_REJECTIONS {
            rejections.clear();
        }
        if rejections.insert(from, reason) != Some(reason) {
            drop(rejections);
            tracing::warn!(member = %format_args!("{from:x}"), %reason, "the call of a member was refused");
        }
    }
}

/// A message that a connection from this member may carry to this one.
pub(crate) fn message(cluster: &Cluster, from: u64, payload: &[u8]) -> Result<Message, InboundError> {
    let message = decode_message(payload)?;
    if message.from == from && message.to == cluster.identity.member {
        Ok(message)
    } else {
        Err(InboundError::WrongMember)
    }
}

/// Takes messages, for as long as they come.
async fn receive(
    socket: PeerStream,
    port: &PeerServer,
    from: u64,
    quota: &Arc<Semaphore>,
) -> Result<(), InboundError> {
    let mut socket = BufReader::new(socket);
    let cluster = &port.cluster;
    let _open = cluster.inbound.register(from);
    let mut payload = Vec::new();
    let mut pong = Vec::new();
    loop {
        let kind = read_frame(&mut socket, &mut payload, IDLE_TIMEOUT).await?;
        // A member that is being added may have no link yet.
        if let Some(link) = cluster.links().get(&from) {
            link.record_received(payload.len() + frame::HEADER_BYTES);
        }
        if kind == FrameKind::Ping {
            if cluster.is_released(from) {
                // It calls again, and is told why nobody answers.
                return Err(InboundError::Refused(RejectReason::Removed));
            }
            if let Some(link) = cluster.links().get(&from) {
                link.log_space.set(LogSpace::from_ping(&payload));
            }
            pong.clear();
            frame::put(&mut pong, FrameKind::Pong, &payload);
            write_response(&mut socket, &pong).await?;
        } else if kind == FrameKind::Message {
            let message = message(cluster, from, &payload)?;
            if message.get_msg_type() == MessageType::MsgAppend {
                cluster.appends_received.fetch_add(1, Ordering::Relaxed);
            }
            let units = (payload.len() / UNIT_BYTES + 1).min(INBOX_QUOTA_UNITS);
            let units = u32::try_from(units).unwrap_or(u32::MAX);
            // A semaphore that is not closed gives its permits.
            let permit = Arc::clone(quota).acquire_many_owned(units).await.ok();
            cluster.inbox.push(Input::Message(message), permit);
        } else if kind == FrameKind::Removed {
            cluster.inbox.push(Input::Removed { by: from }, None);
        } else {
            return Err(FrameError::Unexpected(kind).into());
        }
    }
}

//! The peer server: validates handshakes and passes messages from accepted connections to the event loop.

use crate::host_access::HostAccess;
use crate::listen::{BoundListener, Listener};
use crate::peers::frame::{
    self, FrameError, FrameKind, HandshakeAccepted, HandshakeRejected, Hello, MemberAttributes, RejectReason,
    StreamKind,
};
use crate::peers::receiver::FrameReceiver;
use crate::peers::wire::{self, PeerStream};
use crate::peers::{Cluster, LogSpace, cluster_info, forward_change, http, locked, snapshot};
use crate::tls::{HandshakeError, Tls};
use berth_access::{LocalUsers, PortCaller};
use berth_replica::{CodecError, Input, Message, MessageType, decode_message};
use berth_tls::{PendingAuth, UnauthenticatedConnections};
use futures_util::future::OptionFuture;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;

/// Maximum peer connections: three per member of the largest cluster. Further ones are closed.
const MAX_CONNECTIONS: usize = 128;
/// Per-address limit on connections that have not sent their handshake yet; a real peer needs only a few.
/// Across all addresses, they are limited to `MAX_CONNECTIONS`.
const MAX_UNIDENTIFIED_PER_ADDRESS: usize = 48;
/// How long a new peer connection has to send its handshake frame.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for writing a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// How much unprocessed data one peer stream may have in the event loop's inbox, in units of
/// [`QUOTA_UNIT_BYTES`]. Reading from the socket pauses at this limit.
const INBOX_QUOTA_UNITS: usize = 16 << 10;
/// Bytes per permit of the semaphore that limits a peer connection's unprocessed data.
const QUOTA_UNIT_BYTES: usize = 1 << 10;
/// Backoff after `accept` fails for lack of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum entries in the table of per-peer receive quotas, which persist across reconnects. The table is
/// cleared on overflow.
const MAX_PEER_QUOTA_ENTRIES: usize = 64;
/// Maximum peers whose last rejection is remembered to deduplicate logs. The table is cleared on overflow.
const MAX_REMEMBERED_REJECTIONS: usize = 256;

/// Handle for shutting down the peer server.
#[derive(Debug)]
pub(crate) struct PeerServerHandle {
    stop: watch::Sender<bool>,
    /// Channel that closes when the last server task exits, so that shutdown can wait for them all.
    alive: mpsc::Receiver<()>,
}

impl PeerServerHandle {
    /// Closes all connections immediately.
    pub(crate) fn abort(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until all server tasks have exited.
    pub(crate) async fn stopped(&mut self) {
        while self.alive.recv().await.is_some() {}
    }
}

struct PeerServer {
    cluster: Arc<Cluster>,
    tls: Option<Arc<Tls>>,
    connections: Arc<Semaphore>,
    /// Detects removed hosts and revoked credentials, to close their connections. Set only in a cluster of
    /// container hosts.
    access: Option<HostAccess>,
    /// Set on a host, whose ordinary users could otherwise act as a member, and so change any key.
    local_users: Option<Arc<LocalUsers>>,
    /// Allows one incoming snapshot at a time, since there is only one leader.
    snapshots: Semaphore,
    /// Semaphores that limit how much received data may wait for the event loop, per peer and connection type.
    quotas: Mutex<BTreeMap<(u64, bool), Arc<Semaphore>>>,
    /// The last rejection reason for each peer.
    rejections: Mutex<BTreeMap<u64, RejectReason>>,
}

/// Serves peers until shutdown.
pub(crate) fn serve(
    listeners: Vec<BoundListener>,
    tls: Option<Arc<Tls>>,
    cluster: Arc<Cluster>,
    access: Option<HostAccess>,
    local_users: Option<Arc<LocalUsers>>,
) -> PeerServerHandle {
    let (stop, stopped) = watch::channel(false);
    let (alive_guard, alive) = mpsc::channel(1);
    let port = Arc::new(PeerServer {
        cluster,
        tls,
        connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        access,
        local_users,
        snapshots: Semaphore::new(1),
        quotas: Mutex::default(),
        rejections: Mutex::default(),
    });
    for listener in listeners {
        let (listener, _) = listener.into_parts();
        berth_futures::spawn(accept(
            alive_guard.clone(),
            listener,
            Arc::clone(&port),
            stopped.clone(),
        ));
    }
    PeerServerHandle { stop, alive }
}

/// The accept loop for peer connections. `alive_guard` is dropped after the listener, so the address is free
/// by the time shutdown completes.
async fn accept(
    alive_guard: mpsc::Sender<()>,
    listener: Listener,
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
                tracing::warn!(%error, "cannot accept a peer connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let probation = unidentified.admit(address.ip());
        let revoked = OptionFuture::from(port.access.as_ref().map(HostAccess::wait_for_revocation));
        let port = Arc::clone(&port);
        let mut stopped = stopped.clone();
        let alive_guard = alive_guard.clone();
        berth_futures::spawn(async move {
            let _delays_shutdown = alive_guard;
            tokio::select! {
                served = serve_connection(socket, &port, probation) => {
                    if let Err(error) = served {
                        tracing::debug!(error = &error as &dyn std::error::Error, "peer connection closed");
                    }
                }
                _ = stopped.wait_for(|stop| *stop) => {}
                Some(()) = revoked => {}
            }
        });

        // Yield so that the new connection's task runs once, before a flood of later connections can evict it.
        tokio::task::yield_now().await;
    }
}

/// Why an inbound peer connection was closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InboundError {
    #[error("{0}")]
    Refused(RejectReason),
    #[error("TLS handshake failed")]
    Tls(#[from] HandshakeError),
    #[error("broken connection")]
    Frame(#[from] FrameError),
    #[error("broken connection")]
    Io(#[from] std::io::Error),
    #[error("read or write timed out")]
    Timeout,
    #[error("cannot decode a Raft message")]
    Message(#[from] CodecError),
    #[error("message sender or recipient does not match the connection")]
    WrongMember,
    #[error("an ordinary user of this host cannot be a member")]
    OrdinaryUser,
}

/// Reads a frame with a timeout.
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

/// Writes a response with a timeout.
pub(crate) async fn write_response(socket: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), InboundError> {
    match timeout(WRITE_TIMEOUT, wire::send(socket, bytes)).await {
        Ok(written) => Ok(written?),
        Err(_) => Err(InboundError::Timeout),
    }
}

/// Reads a peer's handshake frame. If the connection starts with a member list request or HTTP instead,
/// serves that and returns `None`.
async fn read_hello(socket: TcpStream, port: &PeerServer) -> Result<Option<(PeerStream, Hello)>, InboundError> {
    let (local, peer) = (socket.local_addr()?, socket.peer_addr()?);
    let caller = port
        .local_users
        .as_ref()
        .map(|users| users.caller(&socket, local, peer));
    let mut socket = PeerStream::accept(socket, port.tls.as_ref()).await?;
    // A certificate makes a member, whichever user presents it.
    let caller = caller.transpose()?.filter(|_| socket.certificates().is_empty());

    let mut payload = Vec::new();
    let first = timeout(HANDSHAKE_TIMEOUT, frame::read_first(&mut socket, &mut payload)).await;
    let first = first.map_or(Err(InboundError::Timeout), |read| read.map_err(InboundError::from));
    if let Some((access, host)) = port.access.as_ref().zip(socket.common_name())
        && access.is_removed(&host)
    {
        let mut frame = Vec::new();
        let reason = RejectReason::Removed;
        frame::append_json_frame(&mut frame, FrameKind::Refuse, &HandshakeRejected { reason });
        write_response(&mut socket, &frame).await?;
        return Err(InboundError::Refused(reason));
    }
    match first {
        Ok(FrameKind::Hello) if caller.as_ref().and_then(PortCaller::ordinary_user).is_some() => {
            return Err(InboundError::OrdinaryUser);
        }
        Ok(FrameKind::Hello) => {
            return Ok(Some((
                socket,
                serde_json::from_slice(&payload).map_err(FrameError::Document)?,
            )));
        }
        Ok(FrameKind::Question) => cluster_info::serve(&mut socket, &port.cluster, &payload).await?,
        Ok(other) => return Err(FrameError::Unexpected(other).into()),
        Err(InboundError::Frame(FrameError::Http)) => http::serve(&mut socket, &port.cluster, payload).await?,
        Err(error) => return Err(error),
    }
    Ok(None)
}

async fn serve_connection(socket: TcpStream, port: &PeerServer, probation: PendingAuth) -> Result<(), InboundError> {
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
        .map(|(access, host)| access.wait_until_removed(host));
    let chain = socket.certificates();
    let revoked = port.tls.as_ref().map(|tls| tls.wait_for_revocation(&chain));
    tokio::select! {
        served = serve_member(socket, port, hello) => served,
        Some(()) = OptionFuture::from(revoked) => Ok(()),
        Some(()) = OptionFuture::from(removed) => Err(InboundError::Refused(RejectReason::Removed)),
    }
}

/// Accepts or rejects a peer's handshake, and then serves the kind of stream that it asks for.
async fn serve_member(mut socket: PeerStream, port: &PeerServer, hello: Hello) -> Result<(), InboundError> {
    let Hello { from, stream, .. } = hello;
    let cluster = Arc::clone(&port.cluster);
    // Use the blocking pool, because a peer's first handshake writes its data directory ID to disk. The task
    // is only cancelled when the process is shutting down.
    let validated = berth_futures::spawn_blocking(move || cluster.validate_hello(hello)).await;

    let mut payload = Vec::new();
    match validated.unwrap_or(Err(RejectReason::Busy)) {
        Ok(version) => {
            locked(&port.rejections).remove(&from);
            let accept = HandshakeAccepted {
                version,
                birth: port.cluster.data_dir_id,
                about: MemberAttributes::from_member(&port.cluster.local_member),
            };
            frame::append_json_frame(&mut payload, FrameKind::Accept, &accept);
            write_response(&mut socket, &payload).await?;
        }
        Err(reason) => {
            port.log_rejection(from, reason);
            frame::append_json_frame(&mut payload, FrameKind::Refuse, &HandshakeRejected { reason });
            write_response(&mut socket, &payload).await?;
            return Err(InboundError::Refused(reason));
        }
    }

    match stream {
        StreamKind::Control | StreamKind::Bulk => {
            let quota = port.quota(from, stream == StreamKind::Bulk);
            receive_messages(socket, port, from, &quota).await
        }
        StreamKind::Snapshot => snapshot::receive(socket, &port.cluster, &port.snapshots, from).await,
        StreamKind::MembershipChange => forward_change::serve(&mut socket, &port.cluster).await,
    }
}

impl PeerServer {
    fn quota(&self, from: u64, bulk: bool) -> Arc<Semaphore> {
        let mut quotas = locked(&self.quotas);
        if quotas.len() >= MAX_PEER_QUOTA_ENTRIES && !quotas.contains_key(&(from, bulk)) {
            quotas.clear();
        }
        let quota = quotas.entry((from, bulk));
        Arc::clone(quota.or_insert_with(|| Arc::new(Semaphore::new(INBOX_QUOTA_UNITS))))
    }

    /// Logs a rejected handshake unless the reason repeats.
    fn log_rejection(&self, from: u64, reason: RejectReason) {
        let mut rejections = locked(&self.rejections);
        if rejections.len() >= MAX_REMEMBERED_REJECTIONS {
            rejections.clear();
        }
        if rejections.insert(from, reason) != Some(reason) {
            drop(rejections);
            tracing::warn!(member = %format_args!("{from:x}"), %reason, "rejected a peer connection");
        }
    }
}

/// Decodes a Raft message and checks that its sender and recipient match the connection.
pub(crate) fn decode_peer_message(cluster: &Cluster, from: u64, payload: &[u8]) -> Result<Message, InboundError> {
    let message = decode_message(payload)?;
    if message.from == from && message.to == cluster.identity.member {
        Ok(message)
    } else {
        Err(InboundError::WrongMember)
    }
}

/// Receives the messages of member `from` until the connection closes. `quota` limits how much of them may wait for the
/// event loop.
async fn receive_messages(
    socket: PeerStream,
    port: &PeerServer,
    from: u64,
    quota: &Arc<Semaphore>,
) -> Result<(), InboundError> {
    let mut socket = FrameReceiver::new(socket);
    let cluster = &port.cluster;
    // While this guard lives, the peer counts as connected, so it is not reported as down.
    let _inbound_registration = cluster.inbound.register(from);
    let mut payload = Vec::new();
    loop {
        let kind = socket.read(&mut payload).await?;
        // A member that is still being added may not have a `Link` (connection status and statistics) yet.
        if let Some(link) = cluster.links().get(&from) {
            link.record_received(payload.len() + frame::HEADER_BYTES);
        }

        if kind == FrameKind::Ping {
            if cluster.is_removal_final(from) {
                // Close the connection; the peer learns of its removal when it reconnects.
                return Err(InboundError::Refused(RejectReason::Removed));
            }
            if let Some(link) = cluster.links().get(&from) {
                link.log_space.set(LogSpace::from_ping(&payload));
            }
            socket.respond_to_ping(&payload).await?;
        } else if kind == FrameKind::Message {
            let message = decode_peer_message(cluster, from, &payload)?;
            if message.get_msg_type() == MessageType::MsgAppend {
                cluster.appends_received.fetch_add(1, Ordering::Relaxed);
            }

            let units = (payload.len() / QUOTA_UNIT_BYTES + 1).min(INBOX_QUOTA_UNITS);
            let units = u32::try_from(units).unwrap_or(u32::MAX);
            // Cannot fail: the semaphore is never closed.
            let permit = Arc::clone(quota).acquire_many_owned(units).await.ok();
            cluster.inbox.push(Input::Message(message), permit);
        } else if kind == FrameKind::Removed {
            cluster.inbox.push(Input::Removed { by: from }, None);
        } else {
            return Err(FrameError::Unexpected(kind).into());
        }
    }
}

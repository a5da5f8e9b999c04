//! Client session connections, indexed by session ID.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_engine::StallPolicy;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::caller::SessionCaller;
use berth_grpc::{Code, Status};

/// Maximum concurrent sessions. Further connections are closed, and their builds fail with "no active session".
const MAX_SESSIONS: usize = 1024;

/// Maximum session ID length. Clients use 25 characters.
const MAX_ID_LEN: usize = 256;

/// How long a build waits for its session: the client opens both at the same time.
const SESSION_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// HTTP/2 flow control window per stream, sized for build context transfers.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// Size of the HTTP/2 connection window. The HTTP/2 library aborts a connection that buffers too many small
/// frames relative to this size. Clients send one small message per file, so this must be large enough for
/// the stream window to throttle them first.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// All open sessions.
#[derive(Debug)]
pub(crate) struct Sessions {
    open: watch::Sender<BTreeMap<String, SessionCaller>>,
    idle_timeout: StallPolicy,
}

impl Sessions {
    /// Creates an empty session table. `idle_timeout` limits how long a client may stall.
    pub(crate) fn new(idle_timeout: StallPolicy) -> Self {
        Self {
            open: watch::Sender::new(BTreeMap::new()),
            idle_timeout,
        }
    }

    /// Registers a session and drives its connection until the client closes it.
    pub(crate) async fn run(&self, id: String, connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        if id.is_empty() || id.len() > MAX_ID_LEN || self.open.borrow().len() >= MAX_SESSIONS {
            return tracing::warn!("BuildKit session rejected: invalid ID or too many sessions");
        }
        let opened = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(connection))
            .await;
        let (sender, connection) = match opened {
            Ok(opened) => opened,
            Err(error) => return tracing::debug!(%error, "BuildKit session handshake failed"),
        };
        let caller = SessionCaller::new(sender, self.idle_timeout.clone());
        self.open.send_modify(|open| drop(open.insert(id.clone(), caller)));
        if let Err(error) = connection.await {
            tracing::debug!(%error, "BuildKit session connection failed");
        }
        self.open.send_modify(|open| drop(open.remove(&id)));
    }

    /// Waits for session `id` and returns its RPC client.
    pub(crate) async fn find(&self, id: &str) -> Result<SessionCaller, Status> {
        let mut changes = self.open.subscribe();
        let found = timeout(SESSION_WAIT_TIMEOUT, changes.wait_for(|open| open.contains_key(id))).await;
        let caller = found.ok().and_then(Result::ok).and_then(|open| open.get(id).cloned());
        caller.ok_or_else(|| Status::new(Code::NotFound, format!("no active session for {id}")))
    }
}

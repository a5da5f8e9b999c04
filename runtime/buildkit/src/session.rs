//! Connections on which clients answer, by the ids that their builds name.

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

/// Connections at once. Further ones are closed, and their builds say that there is no session.
const MAX_SESSIONS: usize = 1024;

/// The longest id: clients take 25 letters.
const MAX_ID_LEN: usize = 256;

/// How long a build waits for its session: the client opens both at the same time.
const SESSION_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of one call that may wait to be read: the files of a build come here.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// The same for a whole connection. HTTP/2 breaks one off on which many short messages wait, and counts them by a share of this:
/// clients tell of each file in a message of its own, so that the window of the call has to stop them first.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// All that are open.
#[derive(Debug)]
pub(crate) struct Sessions {
    open: watch::Sender<BTreeMap<String, SessionCaller>>,
    idle_timeout: StallPolicy,
}

impl Sessions {
    /// None yet; so long their clients may pause.
    pub(crate) fn new(idle_timeout: StallPolicy) -> Self {
        Self {
            open: watch::Sender::new(BTreeMap::new()),
            idle_timeout,
        }
    }

    /// Keeps one until the client closes it.
    pub(crate) async fn run(
        &self,
        id: String,
        connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) {
        if id.is_empty() || id.len() > MAX_ID_LEN || self.open.borrow().len() >= MAX_SESSIONS {
            return tracing::warn!(
                "a session of BuildKit was refused: it has no usable id, or there are too many"
            );
        }
        let opened = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(connection))
            .await;
        let (sender, connection) = match opened {
            Ok(opened) => opened,
            Err(error) => return tracing::debug!(%error, "a session of BuildKit did not begin"),
        };
        let caller = SessionCaller::new(sender, self.idle_timeout.clone());
        self.open
            .send_modify(|open| drop(open.insert(id.clone(), caller)));
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a session of BuildKit broke off");
        }
        self.open.send_modify(|open| drop(open.remove(&id)));
    }

    /// Whom to ask for what a build needs.
    pub(crate) async fn find(&self, id: &str) -> Result<SessionCaller, Status> {
        let mut changes = self.open.subscribe();
        let found = timeout(
            SESSION_WAIT_TIMEOUT,
            changes.wait_for(|open| open.contains_key(id)),
        )
        .await;
        let caller = found
            .ok()
            .and_then(Result::ok)
            .and_then(|open| open.get(id).cloned());
        caller.ok_or_else(|| Status::new(Code::NotFound, format!("no active session for {id}")))
    }
}

//! The subset of the BuildKit API that buildx and Compose use for Dockerfile builds. It is backed by the
//! engine's builder: there is no LLB solver and only one frontend.
//!
//! A client opens two kinds of connection. On the control connection it sends RPCs (`grpc`, `services`,
//! `job`). On the session connection it acts as the server and provides files, secrets and credentials
//! (`session`).
#![forbid(unsafe_code)]

mod caller;
mod context;
mod frontend;
mod job;
mod output;
mod progress;
mod proto;
mod services;
mod session;
mod tunnel;

use std::sync::Arc;

use berth_engine::{BuildRequest, EngineHandle, ImageSource, TransferSlots};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use berth_grpc::{Code, Status};
use frontend::BuildSpec;
use job::Job;
use services::Connection;
use session::Sessions;

/// Header in which a client sends its session ID.
pub const SESSION_ID_HEADER: &str = "x-docker-expose-session-uuid";

/// Maximum concurrent build context transfers; further builds wait. Each transfer occupies a thread that
/// blocks while waiting for the client's data.
const MAX_CONTEXT_TRANSFERS: usize = 32;

/// Maximum concurrent RPCs per connection. Compose builds a project's images in parallel, with a few RPCs each.
const MAX_CONCURRENT_RPCS: u32 = 1024;

/// The BuildKit API server.
#[derive(Debug, Clone)]
pub struct BuildKit(Arc<BuildServerState>);

/// A progress update or the final result of a build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildUpdate {
    /// Step progress, as an encoded `moby.buildkit.v1.StatusResponse`.
    Progress(Vec<u8>),
    /// The build succeeded. Holds the image ID.
    Built(String),
    /// The build failed. Holds the error message.
    Failed(String),
}

/// State shared by all connections.
#[derive(Debug)]
struct BuildServerState {
    engine: EngineHandle,
    sessions: Sessions,
    contexts: TransferSlots,
    version: String,
}

impl BuildServerState {
    /// Acquires a permit to transfer a build's files to or from the client.
    async fn acquire_transfer_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        let permit = self.contexts.acquire().await;
        permit.map_err(|failure| Status::new(Code::Unavailable, failure.to_string()))
    }
}

impl BuildKit {
    /// Creates a server that builds with `engine` and reports `version` to clients.
    #[must_use]
    pub fn new(engine: EngineHandle, version: String) -> Self {
        let contexts = TransferSlots::new(MAX_CONTEXT_TRANSFERS);
        Self(Arc::new(BuildServerState {
            engine,
            sessions: Sessions::new(contexts.stall_policy()),
            contexts,
            version,
        }))
    }

    /// Serves RPCs on a connection until it closes, which cancels its builds.
    pub async fn serve(
        &self,
        connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        image_source: Option<Arc<dyn ImageSource>>,
    ) {
        let state = Arc::new(Connection::new(Arc::clone(&self.0), image_source));
        let service = service_fn(move |request| services::handle_rpc(Arc::clone(&state), request));
        let served = http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(MAX_CONCURRENT_RPCS)
            .serve_connection(TokioIo::new(connection), service)
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "BuildKit client disconnected");
        }
    }

    /// Runs a build requested through the classic `/build` API, using the client's `session` for files.
    /// Dropping the future cancels the build.
    pub async fn build(&self, session: &str, request: BuildRequest, updates: mpsc::Sender<BuildUpdate>) {
        let job = Job::new(session);
        let building = async {
            let spec = BuildSpec {
                request,
                ..BuildSpec::default()
            };
            let built = job.build(&self.0, session, spec).await;
            job.progress.close();
            built
        };
        let forwarding = async {
            let mut progress = job.progress.subscribe()?;
            while let Some(update) = progress.recv().await {
                updates.send(BuildUpdate::Progress(update.encode_to_vec())).await.ok()?;
            }
            Some(())
        };
        let (built, _) = tokio::join!(building, forwarding);
        let end = match built {
            Ok(id) => BuildUpdate::Built(id),
            Err(status) => BuildUpdate::Failed(status.message().to_owned()),
        };
        // Ignore a failure to send the build result: the client may have disconnected.
        let _ = updates.send(end).await;
    }

    /// Registers a client's session connection under `id` and drives it until it closes.
    pub async fn run_session(&self, id: String, connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        self.0.sessions.run(id, connection).await;
    }
}

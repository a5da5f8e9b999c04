//! The part of BuildKit's API that buildx and Compose use for a Dockerfile. The builder behind it is the engine's: there is no
//! graph of operations here, and no frontend but one.
//!
//! A client opens two kinds of connections. On the first it asks: `grpc`, `services`, `job`. On the second it answers itself,
//! and gives files, secrets and credentials: `session`.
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

/// Under which name a client says the id of the connection on which it answers.
pub const SESSION_ID_HEADER: &str = "x-docker-expose-session-uuid";

/// Files of builds that come in at once; further builds wait. Each holds a thread that waits for its client.
const MAX_CONTEXTS: usize = 32;

/// Calls at once on one connection: a project's images are built side by side, with a few calls each.
const MAX_CALLS: u32 = 1024;

/// Answers clients of BuildKit.
#[derive(Debug, Clone)]
pub struct BuildKit(Arc<Shared>);

/// What is told of a build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildUpdate {
    /// Steps that begin, go on or end: a `moby.buildkit.v1.StatusResponse`.
    Progress(Vec<u8>),
    /// It is done: the id of the image.
    Built(String),
    /// Why there is no image.
    Failed(String),
}

/// What all connections have in common.
#[derive(Debug)]
struct Shared {
    engine: EngineHandle,
    sessions: Sessions,
    contexts: TransferSlots,
    version: String,
}

impl Shared {
    /// A place for the files of a build, on their way in or out.
    async fn permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        let permit = self.contexts.acquire().await;
        permit.map_err(|failure| Status::new(Code::Unavailable, failure.to_string()))
    }
}

impl BuildKit {
    /// Builds by this engine, and says that it has this version.
    #[must_use]
    pub fn new(engine: EngineHandle, version: String) -> Self {
        let contexts = TransferSlots::new(MAX_CONTEXTS);
        Self(Arc::new(Shared {
            engine,
            sessions: Sessions::new(contexts.stall_policy()),
            contexts,
            version,
        }))
    }

    /// Answers the calls of one connection until it ends; its builds end with it.
    pub async fn serve(
        &self,
        connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        image_source: Option<Arc<dyn ImageSource>>,
    ) {
        let state = Arc::new(Connection::new(Arc::clone(&self.0), image_source));
        let service = service_fn(move |request| services::handle_rpc(Arc::clone(&state), request));
        let served = http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(MAX_CALLS)
            .serve_connection(TokioIo::new(connection), service)
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "a client of BuildKit has gone");
        }
    }

    /// Builds for a client that asks in the words of the first builder, and answers on the connection with this id. The build
    /// ends when this is dropped.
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
                updates
                    .send(BuildUpdate::Progress(update.encode_to_vec()))
                    .await
                    .ok()?;
            }
            Some(())
        };
        let (built, _) = tokio::join!(building, forwarding);
        let end = match built {
            Ok(id) => BuildUpdate::Built(id),
            Err(status) => BuildUpdate::Failed(status.message().to_owned()),
        };
        // Whoever has left knows it.
        let _ = updates.send(end).await;
    }

    /// Keeps a connection on which the client answers, under the id that its builds name, until it ends.
    pub async fn run_session(
        &self,
        id: String,
        connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) {
        self.0.sessions.run(id, connection).await;
    }
}

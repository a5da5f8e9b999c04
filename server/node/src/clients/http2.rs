//! Connections that speak HTTP/2. They carry gRPC and nothing else.
//!
//! Pings of clients are always answered. The member sends none: TCP finds out when a client is gone.

use crate::clients::authority::WithoutAuthority;
use crate::clients::listener::Phase;
use crate::http::pace::{HEAD_MS, Paced};
use crate::http::socket::Socket;
use crate::http::{HTTP2_PREFACE, Replayed};
use crate::v2::App;
use crate::v3::grpc;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Calls at once on one connection; further ones wait in the client, unseen.
const MAX_CALLS: u32 = 10_000;
/// The longest head of a request, in bytes; a longer one is refused by the protocol's own means.
const MAX_HEAD_BYTES: u32 = 16 << 10;
/// What a call may have encoded ahead of its connection.
const SEND_BUFFER_BYTES: usize = 128 << 10;

/// Begins a call in the task of its connection, and gives it a task of its own only if it has to wait. Most reads never do.
#[derive(Clone, Copy)]
struct Eager;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Eager {
    fn execute(&self, call: F) {
        let mut call = Box::pin(call);
        // The new task polls it again, with a waker that works.
        if call
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_pending()
        {
            tokio::spawn(call);
        }
    }
}

/// Whether a new connection speaks HTTP/2. None if it ends, or says nothing in time.
pub(crate) async fn is_spoken<S: Socket>(
    io: &mut Paced<S>,
    phase: &mut watch::Receiver<Phase>,
) -> Option<bool> {
    let begin = async {
        while io.ahead.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(&io.ahead) {
            io.socket
                .receive(&mut io.ahead)
                .await
                .ok()
                .filter(|count| *count > 0)?;
        }
        Some(io.ahead.starts_with(HTTP2_PREFACE))
    };
    tokio::select! {
        biased;
        spoken = timeout(Duration::from_millis(HEAD_MS), begin) => spoken.ok()?,
        _ = phase.wait_for(|phase| *phase > Phase::Open) => None,
    }
}

/// Serves a connection to its end. A member that ends says so by GOAWAY, and finishes the calls that have begun.
pub(crate) async fn serve<S: Socket>(io: Paced<S>, app: &Arc<App>, phase: &mut watch::Receiver<Phase>) {
    let certified = io.pace.client_name().cloned();
    let service = service_fn(|request: http::Request<_>| {
        let (app, certified) = (Arc::clone(app), certified.clone());
        async move {
            if !grpc::is_call(request.headers()) {
                return Err(h2::Error::from(h2::Reason::HTTP_1_1_REQUIRED));
            }
            Ok(grpc::answer(app, certified, request).await)
        }
    });
    let socket = WithoutAuthority::new(Replayed::new(io.ahead.freeze(), io.socket));
    let connection = http2::Builder::new(Eager)
        .max_concurrent_streams(MAX_CALLS)
        // A client may cancel all of its calls at once.
        .max_pending_accept_reset_streams(MAX_CALLS as usize)
        .max_header_list_size(MAX_HEAD_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(socket), service);
    let mut connection = pin!(connection);
    let mut seen = Phase::Open;
    while seen < Phase::Cut {
        tokio::select! {
            biased;
            served = connection.as_mut() => {
                if let Err(error) = served {
                    tracing::debug!(%error, "connection ended");
                }
                return;
            }
            changed = phase.wait_for(|phase| *phase > seen) => {
                seen = changed.map_or(Phase::Cut, |phase| *phase);
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}

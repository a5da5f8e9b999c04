//! Connections that speak HTTP/2. They carry gRPC and nothing else.
//!
//! Pings of clients are always answered. The member sends none: TCP finds out when a client is gone.

use crate::clients::listener::Phase;
use crate::clients::stall::Stall;
use crate::http::pace::{HEAD_MS, Paced};
use crate::http::socket::Socket;
use crate::http::{HTTP2_PREFACE, Replayed};
use crate::metrics::Metrics;
use crate::v2::App;
use crate::v3::grpc::Calls;
use berth_http2::Connection;
use futures_util::FutureExt as _;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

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
    let calls = Calls {
        app: Arc::clone(app),
        account: Arc::clone(&io.pace.account),
        certified: io.pace.client_name().cloned(),
    };
    let mut buffers = io.buffer;
    let mut connection = Connection::new(Replayed::new(io.ahead.freeze(), io.socket), calls);
    let (shared, mut stall, mut seen) = (&app.handle.shared, Stall::default(), Phase::Open);
    while seen < Phase::Cut {
        let served = poll_fn(|context| {
            match connection.poll_unpin(context) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => tracing::debug!(%error, "connection ended"),
                Poll::Pending => {
                    buffers.set(connection.buffered_bytes());
                    ready!(stall.poll(&mut connection, &shared.waiting, context));
                    Metrics::add(&shared.metrics.cut_connections, 1);
                }
            }
            Poll::Ready(())
        });
        tokio::select! {
            biased;
            () = served => return,
            changed = phase.wait_for(|phase| *phase > seen) => {
                seen = changed.map_or(Phase::Cut, |phase| *phase);
                connection.shut_down();
            }
        }
    }
}

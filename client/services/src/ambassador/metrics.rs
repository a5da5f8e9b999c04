//! `--metrics`: the HTTP endpoint for Prometheus.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_futures::boxed;
use berth_wire::prometheus::CONTENT_TYPE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::route::Route;
use super::stats;

/// Maximum number of concurrent scrapes; further ones wait.
const MAX_CONNECTIONS: usize = 16;

/// Timeout for a request and its response, after which the connection is closed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the request line and headers.
const MAX_HEADER_BYTES: u64 = 16 * 1024;

/// Delay after a failed `accept`, so that a persistent error does not cause a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves metrics requests forever.
pub(super) async fn serve(listener: TcpListener, routes: Vec<Arc<Route>>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => {
                let routes = routes.clone();
                connections.spawn(boxed(async move {
                    // Ignore errors: the client may have disconnected.
                    drop(timeout(REQUEST_TIMEOUT, handle_request(stream, &routes)).await);
                }));
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a metrics connection");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn handle_request(mut stream: TcpStream, routes: &[Arc<Route>]) -> io::Result<()> {
    let (from, mut to) = stream.split();
    let mut lines = BufReader::new(from.take(MAX_HEADER_BYTES)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    // Read all headers: closing with unread data sends a TCP reset, which discards the response.
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let (status, text) = match request.split(' ').collect::<Vec<_>>()[..] {
        ["GET", path, _] if path.split('?').next() == Some("/metrics") => {
            ("200 OK", stats::render_prometheus(routes.iter().map(Arc::as_ref)))
        }
        ["GET", ..] => ("404 Not Found", "metrics are at /metrics\n".to_owned()),
        _ => ("405 Method Not Allowed", "only GET\n".to_owned()),
    };
    let header = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {CONTENT_TYPE}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        text.len()
    );
    to.write_all((header + &text).as_bytes()).await?;
    to.shutdown().await
}

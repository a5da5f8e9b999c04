//! `--metrics`: the figures for Prometheus, by HTTP.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_wire::prometheus::CONTENT_TYPE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::figures;
use super::route::Route;

/// Questions at the same time; further ones wait.
const CONNECTIONS: usize = 16;

/// How long a question and its answer may take; then the connection is closed.
const LIMIT: Duration = Duration::from_secs(5);

/// The longest head of a question, in bytes.
const HEAD: u64 = 16 * 1024;

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const PAUSE: Duration = Duration::from_millis(100);

/// Answers for ever.
pub(super) async fn serve(listener: TcpListener, routes: Vec<Arc<Route>>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.len() >= CONNECTIONS {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => {
                let routes = routes.clone();
                connections.spawn(async move {
                    // Whoever asked may have gone away.
                    drop(timeout(LIMIT, answer(stream, &routes)).await);
                });
            }
            Err(error) => {
                tracing::debug!(%error, "nobody can ask for the figures");
                sleep(PAUSE).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn answer(mut stream: TcpStream, routes: &[Arc<Route>]) -> io::Result<()> {
    let (from, mut to) = stream.split();
    let mut lines = BufReader::new(from.take(HEAD)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    // What is not read when a connection is closed takes the answer with it.
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let (status, text) = match request.split(' ').collect::<Vec<_>>()[..] {
        ["GET", path, _] if path.split('?').next() == Some("/metrics") => {
            ("200 OK", figures::page(routes.iter().map(Arc::as_ref)))
        }
        ["GET", ..] => ("404 Not Found", "the figures are at /metrics\n".to_owned()),
        _ => ("405 Method Not Allowed", "only GET\n".to_owned()),
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {CONTENT_TYPE}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        text.len()
    );
    to.write_all((head + &text).as_bytes()).await?;
    to.shutdown().await
}

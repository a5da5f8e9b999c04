//! Answers connections on one port until the task ends.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_dns::{read_message, write_message};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::server::{MAX_QUERY_BYTES, Server};

/// Connections at the same time; for another one the oldest is closed, so that slow ones keep nobody out.
const MAX_CONNECTIONS: usize = 256;

/// How long a connection may take for a question, or to take an answer; then it is closed.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Answers all connections.
pub(super) async fn serve(listener: TcpListener, server: Arc<Server>) {
    // Ends with this future.
    let mut connections = JoinSet::new();
    let mut oldest_first: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                while connections.try_join_next().is_some() {}
                oldest_first.retain(|connection| !connection.is_finished());
                if oldest_first.len() >= MAX_CONNECTIONS
                    && let Some(oldest) = oldest_first.pop_front()
                {
                    oldest.abort();
                }
                let server = Arc::clone(&server);
                oldest_first.push_back(connections.spawn(async move {
                    if let Err(error) = serve_connection(stream, from.ip(), &server).await {
                        tracing::debug!(%error, "a connection of a DNS client ended");
                    }
                }));
            }
            Err(error) => {
                tracing::debug!(%error, "a socket of DNS failed");
                sleep(ERROR_BACKOFF).await;
            }
        }
    }
}

async fn serve_connection(mut stream: TcpStream, from: IpAddr, server: &Server) -> io::Result<()> {
    let local_ip = stream.local_addr()?.ip();
    loop {
        let query = timeout(IO_TIMEOUT, read_message(&mut stream, MAX_QUERY_BYTES)).await??;
        let Some(response) = server.answer(&query, true, (from, local_ip)).await else {
            return Ok(());
        };
        timeout(IO_TIMEOUT, write_message(&mut stream, &response)).await??;
    }
}

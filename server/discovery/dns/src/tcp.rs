//! DNS over TCP: serves one listener until the task is aborted.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_dns_protocol::{read_message, write_message};
use berth_futures::boxed;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::server::{MAX_QUERY_BYTES, Server};

/// Maximum concurrent connections. At the limit the oldest is closed, so that slow clients cannot lock others out.
const MAX_CONNECTIONS: usize = 256;

/// Timeout for reading a query or writing a response, after which the connection is closed.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts and serves TCP connections.
pub(crate) async fn serve(listener: TcpListener, server: Arc<Server>) {
    // Dropping this future aborts all connection tasks.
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
                oldest_first.push_back(connections.spawn(boxed(async move {
                    if let Err(error) = serve_connection(stream, from.ip(), &server).await {
                        tracing::debug!(%error, "DNS client connection closed");
                    }
                })));
            }
            Err(error) => {
                tracing::debug!(%error, "DNS socket error");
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

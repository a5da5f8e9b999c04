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

use super::server::{QUESTION, Server};

/// Connections at the same time; for another one the oldest is closed, so that slow ones keep nobody out.
const CONNECTIONS: usize = 256;

/// How long a connection may take for a question, or to take an answer; then it is closed.
const IDLE: Duration = Duration::from_secs(10);

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const PAUSE: Duration = Duration::from_millis(100);

/// Answers all connections.
pub(super) async fn streams(listener: TcpListener, server: Arc<Server>) {
    // Ends with this future.
    let mut talks = JoinSet::new();
    let mut oldest_first: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                while talks.try_join_next().is_some() {}
                oldest_first.retain(|talk| !talk.is_finished());
                if oldest_first.len() >= CONNECTIONS
                    && let Some(oldest) = oldest_first.pop_front()
                {
                    oldest.abort();
                }
                let server = Arc::clone(&server);
                oldest_first.push_back(talks.spawn(async move {
                    if let Err(error) = talk(stream, from.ip(), &server).await {
                        tracing::debug!(%error, "a connection of a DNS client ended");
                    }
                }));
            }
            Err(error) => {
                tracing::debug!(%error, "a socket of DNS failed");
                sleep(PAUSE).await;
            }
        }
    }
}

async fn talk(mut stream: TcpStream, from: IpAddr, server: &Server) -> io::Result<()> {
    let asked = stream.local_addr()?.ip();
    loop {
        let question = timeout(IDLE, read_message(&mut stream, QUESTION)).await??;
        let Some(answer) = server.answer(&question, true, (from, asked)).await else {
            return Ok(());
        };
        timeout(IDLE, write_message(&mut stream, &answer)).await??;
    }
}

//! Forwards DNS queries to upstream name servers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::framing::{read_message, write_message};
use crate::message::{matches_query, response_limit_for_raw_query, should_retry_over_tcp};

/// Timeout per upstream server before trying the next.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of upstream servers tried, as in Docker.
const MAX_SERVERS: usize = 3;

/// The standard DNS port.
const DNS_PORT: u16 = 53;

/// Maximum size of an upstream response.
const MAX_RESPONSE_BYTES: usize = 65_535;

/// Tries each server in order; `None` if none responds in time. A truncated response is retried over TCP if
/// the client accepts larger messages.
pub async fn forward_query(servers: &[IpAddr], question: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
    let max_size = response_limit_for_raw_query(question, is_tcp);
    for server in servers.iter().take(MAX_SERVERS) {
        let server = SocketAddr::new(*server, DNS_PORT);
        let attempt = async {
            if is_tcp {
                return query_tcp(server, question).await;
            }
            let response = query_udp(server, question).await?;
            if should_retry_over_tcp(&response, max_size) {
                // Fall back to the truncated response if TCP fails.
                return Ok(query_tcp(server, question).await.unwrap_or(response));
            }
            Ok(response)
        };
        match timeout(UPSTREAM_TIMEOUT, attempt).await {
            Ok(Ok(response)) => return Some(response),
            Ok(Err(error)) => tracing::debug!(%server, %error, "cannot query name server"),
            Err(_) => tracing::debug!(%server, "a name server did not respond in time"),
        }
    }
    None
}

async fn query_udp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    // Use a new socket per query: a random source port makes responses harder to spoof.
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = vec![0; MAX_RESPONSE_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if matches_query(question, &buffer[..length]) {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

async fn query_tcp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, question).await?;
    let response = read_message(&mut stream, MAX_RESPONSE_BYTES).await?;
    if matches_query(question, &response) {
        Ok(response)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}

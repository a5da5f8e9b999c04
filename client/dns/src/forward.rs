//! Asking other name servers on behalf of a client.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::framing::{read_message, write_message};
use crate::message::{matches_query, max_response_size_raw, should_retry_over_tcp};

/// How long one server is waited for; then the next is asked.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(4);

/// Servers that are asked, the first of the list; Docker's number.
const MAX_SERVERS: usize = 3;

/// The port of name servers.
const DNS_PORT: u16 = 53;

/// The longest datagram that is read.
const MAX_RESPONSE_BYTES: usize = 65_535;

/// Asks one server after the other; none when none of them answers in time. An answer that was cut is asked for again by a
/// stream if the client takes more.
pub async fn forward_query(servers: &[IpAddr], question: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
    let max_size = max_response_size_raw(question, is_tcp);
    for server in servers.iter().take(MAX_SERVERS) {
        let server = SocketAddr::new(*server, DNS_PORT);
        let attempt = async {
            if is_tcp {
                return query_tcp(server, question).await;
            }
            let response = query_udp(server, question).await?;
            if should_retry_over_tcp(&response, max_size) {
                // The short one is better than none.
                return Ok(query_tcp(server, question).await.unwrap_or(response));
            }
            Ok(response)
        };
        match timeout(UPSTREAM_TIMEOUT, attempt).await {
            Ok(Ok(response)) => return Some(response),
            Ok(Err(error)) => tracing::debug!(%server, %error, "a name server was not asked"),
            Err(_) => tracing::debug!(%server, "a name server did not answer in time"),
        }
    }
    None
}

async fn query_udp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    // A socket of its own for each question: its port is part of what an answer has to hit.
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

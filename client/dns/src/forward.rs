//! Asking other name servers on behalf of a client.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::framing::{read_message, write_message};
use crate::message::{belongs, has_more, room_of};

/// How long one server is waited for; then the next is asked.
const PATIENCE: Duration = Duration::from_secs(4);

/// Servers that are asked, the first of the list; Docker's number.
const SERVERS: usize = 3;

/// The port of name servers.
const PORT: u16 = 53;

/// The longest datagram that is read.
const DATAGRAM: usize = 65_535;

/// Asks one server after the other; none when none of them answers in time. An answer that was cut is asked for again by a
/// stream if the client takes more.
pub async fn ask(servers: &[IpAddr], question: &[u8], stream: bool) -> Option<Vec<u8>> {
    let room = room_of(question, stream);
    for server in servers.iter().take(SERVERS) {
        let server = SocketAddr::new(*server, PORT);
        let asked = async {
            if stream {
                return by_stream(server, question).await;
            }
            let answer = by_datagram(server, question).await?;
            if has_more(&answer, room) {
                // The short one is better than none.
                return Ok(by_stream(server, question).await.unwrap_or(answer));
            }
            Ok(answer)
        };
        match timeout(PATIENCE, asked).await {
            Ok(Ok(answer)) => return Some(answer),
            Ok(Err(error)) => tracing::debug!(%server, %error, "a name server was not asked"),
            Err(_) => tracing::debug!(%server, "a name server did not answer in time"),
        }
    }
    None
}

async fn by_datagram(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    // A socket of its own for each question: its port is part of what an answer has to hit.
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = vec![0; DATAGRAM];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if belongs(question, &buffer[..length]) {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

async fn by_stream(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, question).await?;
    let answer = read_message(&mut stream, DATAGRAM).await?;
    if belongs(question, &answer) {
        Ok(answer)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}

//! PostgreSQL's simple query protocol, without authentication.

use std::io::{self, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Shorter than TCP's first retransmission, so that a lost SYN adds little to a measured downtime.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Protocol version 3.0, and the session's parameters.
const STARTUP_MESSAGE: &[u8] = b"\0\x03\0\0user\0app\0database\0postgres\0\0";

/// A connection that is ready for a query. It cannot be used after an error.
#[derive(Debug)]
pub(super) struct Session(BufReader<TcpStream>);

impl Session {
    /// `timeout` limits each wait for a response.
    pub(super) fn open(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut session = Self(BufReader::new(stream));
        session.exchange(b"", STARTUP_MESSAGE)?;
        Ok(session)
    }

    /// Runs the statements as one transaction, and returns the first column of their rows once it is committed.
    pub(super) fn query(&mut self, sql: &str) -> io::Result<Vec<String>> {
        self.exchange(b"Q", format!("{sql}\0").as_bytes())
    }

    fn exchange(&mut self, tag: &[u8], message: &[u8]) -> io::Result<Vec<String>> {
        let length = u32::try_from(message.len() + 4).unwrap().to_be_bytes();
        self.0
            .get_mut()
            .write_all(&[tag, length.as_slice(), message].concat())?;
        let mut rows = Vec::new();
        loop {
            let mut head = [0_u8; 5];
            self.0.read_exact(&mut head)?;
            let mut body = vec![0; read_length(&head[1..]) - 4];
            self.0.read_exact(&mut body)?;
            match head[0] {
                // A row has the number of its columns, and then the length and text of each.
                b'D' => rows.push(String::from_utf8_lossy(&body[6..][..read_length(&body[2..])]).into_owned()),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body).replace('\0', " "))),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}

/// NULL has the length -1, and reads as empty.
fn read_length(bytes: &[u8]) -> usize {
    usize::try_from(i32::from_be_bytes(bytes[..4].try_into().unwrap())).unwrap_or(0)
}

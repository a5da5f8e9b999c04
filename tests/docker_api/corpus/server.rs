//! A loopback HTTP server for files that builds download.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for reading a request.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The served files: path, extra response headers and content.
const SERVED_FILES: [(&str, &str, &str); 4] = [
    (
        "/files/tool-1.2",
        "Last-Modified: Tue, 05 Mar 2024 10:00:00 GMT\r\n",
        "#!/bin/sh\necho tool 1.2\n",
    ),
    ("/files/notes.txt", "", "some notes\n"),
    (
        "/files/named",
        "Content-Disposition: attachment; filename=\"other.txt\"\r\n",
        "by another name\n",
    ),
    ("/files/with%20blank", "", "blank\n"),
];

/// A running server. It stops when the test process exits.
#[derive(Debug)]
pub(crate) struct Server(SocketAddr);

impl Server {
    /// Starts the HTTP server in the calling thread's network namespace. It serves `FILES` and `extra_files`.
    pub(crate) fn start(extra_files: Vec<(String, Vec<u8>)>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let extra_files = Arc::new(extra_files);
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let extra_files = Arc::clone(&extra_files);
                std::thread::spawn(move || drop(handle_request(&connection, &extra_files)));
            }
        });
        Self(address)
    }

    pub(crate) fn address(&self) -> String {
        self.0.to_string()
    }
}

fn handle_request(mut connection: &TcpStream, extra_files: &[(String, Vec<u8>)]) -> std::io::Result<()> {
    connection.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut lines = BufReader::new(connection).lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    for line in lines {
        if line?.is_empty() {
            break;
        }
    }
    let path = request.split(' ').nth(1).unwrap_or_default();
    let path = path.split('?').next().unwrap_or_default();
    if let Some(name) = path.strip_prefix("/moved/") {
        return write!(
            connection,
            "HTTP/1.1 302 Found\r\nLocation: /files/{name}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        );
    }
    let found = SERVED_FILES.iter().find(|(own, _, _)| *own == path);
    let other = extra_files.iter().find(|(own, _)| *own == path);
    let (status, headers, content) = match (found, other) {
        (Some((_, headers, content)), _) => ("200 OK", *headers, content.as_bytes()),
        (None, Some((_, content))) => ("200 OK", "", content.as_slice()),
        (None, None) => ("404 Not Found", "", &b"nothing\n"[..]),
    };
    write!(
        connection,
        "HTTP/1.1 {status}\r\n{headers}Content-Length: {}\r\nConnection: close\r\n\r\n",
        content.len()
    )?;
    connection.write_all(content)
}

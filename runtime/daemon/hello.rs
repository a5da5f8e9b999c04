//! The HTTP server of the built-in image: responds to every request with its host name and address. Uses only
//! the standard library, except for signals.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::exit;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};

/// The port that the built-in image's HTTP server listens on.
const PORT: u16 = 80;

/// Read and write timeout; idle clients are disconnected.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum request header size; anything beyond it is not read.
const MAX_HEADER_BYTES: usize = 8 * 1024;

/// Serves until SIGTERM or SIGINT. PID 1 has no default signal actions, so it waits for them explicitly.
///
/// With the argument `check`, it is the server's health check instead, since the image has no other client.
pub(crate) fn run() -> ! {
    if std::env::args_os().nth(2).is_some_and(|arg| arg == "check") {
        exit(i32::from(TcpStream::connect(("127.0.0.1", PORT)).is_err()));
    }
    run_with(|| ())
}

/// Like [`run`], and runs `background` on a thread once the server listens.
pub(crate) fn run_with(background: fn()) -> ! {
    let mut stop_signals = SigSet::empty();
    stop_signals.add(Signal::SIGTERM);
    stop_signals.add(Signal::SIGINT);
    let listener = stop_signals
        .thread_block()
        .map_err(io::Error::from)
        .and_then(|()| TcpListener::bind(("0.0.0.0", PORT)));
    let listener = match listener {
        Ok(listener) => listener,
        Err(error) => {
            log(&format!("cannot listen on port {PORT}: {error}"));
            exit(1);
        }
    };
    log(&format!("{} responds on port {PORT}", host_name()));
    thread::spawn(move || serve(&listener));
    thread::spawn(background);
    let received = stop_signals.wait();
    log(&format!("ended by {}", received.map_or("an error", Signal::as_str)));
    exit(i32::from(received.is_err()));
}

fn log(text: &str) {
    drop(writeln!(io::stdout().lock(), "hello: {text}"));
}

fn serve(listener: &TcpListener) {
    for stream in listener.incoming().flatten() {
        // One thread per connection; if spawning fails, only that client gets no response.
        drop(thread::Builder::new().spawn(move || respond(stream)));
    }
}

fn respond(mut stream: TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let request = read_header(&mut stream)?;
    if request.is_empty() {
        return Ok(());
    }
    let from = stream.peer_addr()?.ip();
    let line = request.lines().next().unwrap_or_default().to_owned();
    log(&format!("{from} {line}"));
    let body = format!("hello from {} at {}\n", host_name(), stream.local_addr()?);
    let header = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    let body = if line.starts_with("HEAD ") { "" } else { &body };
    stream.write_all(format!("{header}{body}").as_bytes())
}

/// Reads the request header, up to the blank line.
fn read_header(stream: &mut TcpStream) -> io::Result<String> {
    let mut header = Vec::new();
    let mut chunk = [0; 1024];
    while header.len() < MAX_HEADER_BYTES && !header.windows(4).any(|end| end == b"\r\n\r\n") {
        match stream.read(&mut chunk)? {
            0 => break,
            count => header.extend_from_slice(&chunk[..count]),
        }
    }
    Ok(String::from_utf8_lossy(&header).into_owned())
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .map_or_else(|_| "unknown".to_owned(), |name| name.trim().to_owned())
}

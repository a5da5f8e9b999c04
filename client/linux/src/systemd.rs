//! Tells systemd that a unit of `Type=notify` is ready.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Environment variable with systemd's notification socket; unset if no notification is expected.
const NOTIFY_SOCKET_ENV_VAR: &str = "NOTIFY_SOCKET";

/// Sends `READY=1` to systemd. A failure is logged, because systemd may then kill the process.
pub fn notify_ready() {
    let Some(path) = std::env::var_os(NOTIFY_SOCKET_ENV_VAR).filter(|path| !path.is_empty()) else {
        return;
    };
    if let Err(error) = send_to_notify_socket(path.as_bytes(), b"READY=1\n") {
        tracing::warn!(%error, socket = %path.to_string_lossy(), "cannot notify the service manager");
    }
}

fn send_to_notify_socket(path: &[u8], message: &[u8]) -> io::Result<()> {
    let address = match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(path))?,
    };
    UnixDatagram::unbound()?.send_to_addr(message, &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::send_to_notify_socket;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    #[test]
    fn sends_to_an_abstract_socket() {
        let name = format!("berth-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("an address");
        let manager = UnixDatagram::bind_addr(&address).expect("a socket");
        send_to_notify_socket(format!("@{name}").as_bytes(), b"READY=1\n").expect("sent");
        let mut message = [0; 16];
        let length = manager.recv(&mut message).expect("a message");
        assert_eq!(&message[..length], b"READY=1\n");
        assert!(send_to_notify_socket(b"/nonexistent/socket", b"x").is_err());
    }
}

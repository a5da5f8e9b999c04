//! systemd integration: readiness notification (`Type=notify`) and host shutdown detection.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Command, Stdio};

/// Environment variable with systemd's notification socket; unset if no notification is expected.
const NOTIFY_SOCKET_ENV_VAR: &str = "NOTIFY_SOCKET";

/// A directory that exists only if the host is running systemd.
const SYSTEMD_RUN_DIR: &str = "/run/systemd/system";

/// Timeout for `systemctl`, in seconds.
const SYSTEMCTL_TIMEOUT_SECS: &str = "5";

/// Sends `READY=1` to systemd. A failure is logged, because systemd may then kill the process.
pub(crate) fn notify_ready() {
    let Some(path) = std::env::var_os(NOTIFY_SOCKET_ENV_VAR).filter(|path| !path.is_empty()) else {
        return;
    };
    if let Err(error) = send_to_notify_socket(path.as_bytes(), b"READY=1\n") {
        tracing::warn!(%error, socket = %path.to_string_lossy(), "cannot notify the service manager");
    }
}

/// Marker file with which an init system other than systemd signals a host shutdown.
const SHUTDOWN_MARKER: &str = "/run/berth-shutdown";

/// Whether the host is shutting down or rebooting. Containers would not survive that, so they must be stopped
/// gracefully first.
pub(crate) fn is_host_shutting_down() -> bool {
    if Path::new(SHUTDOWN_MARKER).exists() {
        return true;
    }
    if !Path::new(SYSTEMD_RUN_DIR).exists() {
        return false;
    }
    let result = Command::new("timeout")
        .args([SYSTEMCTL_TIMEOUT_SECS, "systemctl", "is-system-running"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output();
    result.is_ok_and(|output| output.stdout.trim_ascii() == b"stopping")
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

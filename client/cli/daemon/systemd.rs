//! The service manager that started this process, systemd: it is told that the process is ready (`Type=notify`), and asked
//! whether the host is going down.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Command, Stdio};

/// The variable with the manager's socket; without it nobody waits.
const NOTIFY_SOCKET_ENV_VAR: &str = "NOTIFY_SOCKET";

/// Is there where systemd runs.
const SYSTEMD_RUN_DIR: &str = "/run/systemd/system";

/// Longest wait for its answer, in seconds.
const SYSTEMCTL_TIMEOUT_SECS: &str = "5";

/// Says that this process is ready. A manager that cannot be reached is told of in the log: it may end the process.
pub(crate) fn notify_ready() {
    let Some(path) = std::env::var_os(NOTIFY_SOCKET_ENV_VAR).filter(|path| !path.is_empty()) else {
        return;
    };
    if let Err(error) = send(path.as_bytes(), b"READY=1\n") {
        tracing::warn!(%error, socket = %path.to_string_lossy(), "the service manager was not told");
    }
}

/// How an init system other than systemd announces a shutdown.
const SHUTDOWN_MARKER: &str = "/run/berth-shutdown";

/// Whether the host is going down, or starts again: then nothing that runs on would be left, and containers are to be stopped
/// in time.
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

fn send(path: &[u8], message: &[u8]) -> io::Result<()> {
    let address = match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(path))?,
    };
    UnixDatagram::unbound()?.send_to_addr(message, &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::send;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    #[test]
    fn sends_to_an_abstract_socket() {
        let name = format!("berth-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("an address");
        let manager = UnixDatagram::bind_addr(&address).expect("a socket");
        send(format!("@{name}").as_bytes(), b"READY=1\n").expect("sent");
        let mut message = [0; 16];
        let length = manager.recv(&mut message).expect("a message");
        assert_eq!(&message[..length], b"READY=1\n");
        assert!(send(b"/nonexistent/socket", b"x").is_err());
    }
}

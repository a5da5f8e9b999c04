//! Finds the process that holds a port or file, for startup error messages. Other users' processes are
//! visible only to root, and those in other containers not at all.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use berth_wire::tcp_table::{self, State};

/// The process that listens at an address, as `process 123 (berth)`.
pub(crate) fn process_listening_on(address: SocketAddr) -> Option<String> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|table| fs::read_to_string(table).unwrap_or_default());
    let mut sockets = tables.iter().flat_map(|table| tcp_table::parse(table));
    let socket = sockets.find(|socket| socket.state == State::Listen && conflicts(socket.local, address))?;

    let name = format!("socket:[{}]", socket.inode);
    find_process(None, |open| open.as_os_str() == name.as_str())
}

/// Another process that has a file open.
pub(crate) fn process_with_file_open(path: &Path) -> Option<String> {
    let path = fs::canonicalize(path).ok()?;
    find_process(Some(std::process::id()), |open| open == path)
}

/// Whether only one socket can listen at these two addresses.
fn conflicts(one: SocketAddr, other: SocketAddr) -> bool {
    let is_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() == other.port() && (is_wildcard || one.ip() == other.ip().to_canonical())
}

/// The first process, other than `exclude_pid`, with a matching open file.
fn find_process(exclude_pid: Option<u32>, is_match: impl Fn(&Path) -> bool) -> Option<String> {
    let processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    let has_match = |process: &PathBuf| {
        let open = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
        open.filter_map(|file| fs::read_link(file.path()).ok())
            .any(|open| is_match(&open))
    };
    let is_other = |process: &PathBuf| {
        let name = process.file_name().and_then(|name| name.to_str());
        let id = name.and_then(|name| name.parse::<u32>().ok());
        id.is_some() && id != exclude_pid
    };
    let found = processes.filter(is_other).find(has_match)?;
    let name = fs::read_to_string(found.join("comm")).unwrap_or_default();
    Some(format!(
        "process {} ({})",
        found.file_name()?.to_string_lossy(),
        name.trim_end()
    ))
}

#[cfg(test)]
mod tests {
    use super::{process_listening_on, process_with_file_open};
    use std::net::TcpListener;

    #[test]
    fn finds_listening_process_by_address() {
        let own = format!("process {} (", std::process::id());
        for bind_address in ["127.0.0.1:0", "0.0.0.0:0"] {
            let listener = TcpListener::bind(bind_address).expect("a port");
            let mut address = listener.local_addr().expect("bound");
            address.set_ip([127, 0, 0, 1].into());
            let found = process_listening_on(address).expect("this process");
            assert!(found.starts_with(&own), "{found}");
            drop(listener);
            assert_eq!(process_listening_on(address), None);
        }
        let file = tempfile::NamedTempFile::new().expect("a file");
        assert_eq!(
            process_with_file_open(file.path()),
            None,
            "the current process is excluded"
        );
    }
}

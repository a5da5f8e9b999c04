//! Finds the descendants of a process.

use std::collections::BTreeMap;
use std::{fs, io};

/// Returns the PIDs of all descendants of `root`.
///
/// # Errors
/// Fails if `/proc` is not mounted or belongs to another PID namespace.
pub fn descendants(root: u32) -> io::Result<Vec<i32>> {
    if fs::read_link("/proc/self")?.to_str() != Some(std::process::id().to_string().as_str()) {
        return Err(io::Error::other("/proc belongs to another PID namespace"));
    }
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for entry in fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let Some(process) = name.to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // Ignore read errors: the process may have exited since `/proc` was listed.
        let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        if let Some(parent) = parse_ppid(&stat) {
            children.entry(parent).or_default().push(process);
        }
    }
    let mut found = children.remove(&root.cast_signed()).unwrap_or_default();
    let mut next = 0;
    while let Some(process) = found.get(next) {
        let more = children.remove(process).unwrap_or_default();
        found.extend(more);
        next += 1;
    }
    Ok(found)
}

/// Parses the parent PID from `1234 (comm) S PPID …`; `comm` may contain any character.
fn parse_ppid(stat: &str) -> Option<i32> {
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn parses_parent_pid() {
        assert_eq!(parse_ppid("7 (a) b (c) S 12 7 7 0"), Some(12));
        assert_eq!(parse_ppid(""), None);
    }

    #[test]
    fn grandchildren_are_found() {
        let mut child = Command::new("sh")
            .args(["-c", "sh -c 'sleep 50; true'; true"])
            .stdout(Stdio::null())
            .spawn()
            .expect("a shell");
        let deadline = Instant::now() + Duration::from_secs(20);
        let found = loop {
            let found = descendants(child.id()).expect("/proc");
            if found.len() == 2 {
                break found;
            }
            assert!(Instant::now() < deadline, "{found:?}");
        };
        child.kill().expect("terminate the process");
        child.wait().expect("terminate the process");
        for process in found {
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(process), nix::sys::signal::Signal::SIGKILL)
                .expect("terminate the process");
        }
    }
}

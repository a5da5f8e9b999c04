//! Reaps child processes whose PIDs were never reported to the keeper.
//!
//! A container setup process can be killed, usually by the OOM killer, after forking the final process but
//! before reporting that PID. The forked process is still a child of the keeper. If it were
//! not reaped, its PID namespace could never exit and the container would hang forever.

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

/// Process groups of failed container setup processes, which may contain children whose PIDs were never
/// reported. Each setup process has its own group, and leaves it only once its PID has been reported.
#[derive(Debug, Default)]
pub(super) struct OrphanGroups(Vec<Pid>);

impl OrphanGroups {
    /// Reaps or kills what is left in the process group of `stage`, a failed container setup process. Returns
    /// true if orphans remain, in which case `poll` must be called until they are gone.
    pub(super) fn track(&mut self, stage: i32) -> bool {
        let group = Pid::from_raw(stage);
        self.0.extend(group.filter(|group| reap_or_kill(*group)));
        !self.0.is_empty()
    }

    /// Reaps orphans, and returns whether any remain.
    pub(super) fn poll(&mut self) -> bool {
        self.0.retain(|group| reap_or_kill(*group));
        !self.0.is_empty()
    }
}

/// Reaps the exited members of a process group and kills the rest. Returns false if the group is empty.
fn reap_or_kill(group: Pid) -> bool {
    loop {
        match waitid(WaitId::Pgid(Some(group)), WaitIdOptions::EXITED | WaitIdOptions::NOHANG) {
            Ok(Some(_)) | Err(Errno::INTR) => {}
            Ok(None) => {
                // Killing the process group is safe: one of our children is still in it, so its ID has not been reused.
                let _ = kill_process_group(group, Signal::KILL);
                return true;
            }
            Err(_) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn orphans_are_killed_and_reaped() {
        let mut orphan_groups = OrphanGroups::default();
        let mut child = std::process::Command::new("sleep")
            .arg("1000")
            .process_group(0)
            .spawn()
            .unwrap();
        let group = i32::try_from(child.id()).unwrap();
        assert!(orphan_groups.track(group));
        let deadline = Instant::now() + Duration::from_secs(20);
        while orphan_groups.poll() {
            assert!(Instant::now() < deadline, "the orphan was not reaped");
            std::thread::yield_now();
        }
        let error = child.wait().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ECHILD));
        assert!(!orphan_groups.track(group));
    }
}

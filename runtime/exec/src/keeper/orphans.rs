//! Children that the keeper was never told of.
//!
//! A stage that goes on as another process can be killed between that one's birth and the word of it, for memory as a rule.
//! The other one is a child of the keeper all the same. Nobody would take its end, and a pid namespace does not end before
//! all ends in it are taken: the container would be there for ever.

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

/// The process groups that have such children. Every stage has a group of its own, and leaves it only when it is known.
#[derive(Debug, Default)]
pub(super) struct OrphanGroups(Vec<Pid>);

impl OrphanGroups {
    /// After the end of a stage that came to nothing. True when somebody is left, who is to be asked for until he is not.
    pub(super) fn track(&mut self, stage: i32) -> bool {
        let group = Pid::from_raw(stage);
        self.0.extend(group.filter(|group| reap_or_kill(*group)));
        !self.0.is_empty()
    }

    /// Whether some are still there.
    pub(super) fn poll(&mut self) -> bool {
        self.0.retain(|group| reap_or_kill(*group));
        !self.0.is_empty()
    }
}

/// Ends what is in the group; false when nothing is.
fn reap_or_kill(group: Pid) -> bool {
    loop {
        match waitid(
            WaitId::Pgid(Some(group)),
            WaitIdOptions::EXITED | WaitIdOptions::NOHANG,
        ) {
            Ok(Some(_)) | Err(Errno::INTR) => {}
            Ok(None) => {
                // It is there, so the group is still its own.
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
            assert!(Instant::now() < deadline, "it is still there");
            std::thread::yield_now();
        }
        let error = child.wait().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ECHILD));
        assert!(!orphan_groups.track(group));
    }
}

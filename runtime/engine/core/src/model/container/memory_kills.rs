//! Counts the kills for memory in a run, and decides whether one explains its end.

use serde::{Deserialize, Serialize};

use super::ContainerRun;
use crate::model::clock::NANOS_PER_SECOND;

/// A container that exits later than this after a kill has survived it. A large process takes seconds to die.
const MAX_EXIT_DELAY_NANOS: i64 = 10 * NANOS_PER_SECOND;
/// The exit code after `SIGKILL`.
const KILLED: i64 = 137;

/// The kills for memory in one run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunKills {
    /// The cgroup's counter, as far as its kills are reported. `None` until the first reading.
    pub(crate) counter: Option<u64>,
    /// When the latest was noticed.
    last_at: i64,
    /// Whether the run had a kill, but has ended for another reason.
    pub was_survived: bool,
}

impl RunKills {
    pub(super) fn is_unknown(&self) -> bool {
        *self == Self::default()
    }
}

impl ContainerRun {
    /// Takes a reading of the cgroup's counter, and returns the number of new kills.
    pub(crate) fn count_kills(&mut self, counter: u64, now: i64) -> u64 {
        // Without an earlier reading, the kills may be months old.
        let Some(known) = self.kills.counter.replace(counter) else {
            self.oom_killed |= counter > 0;
            return 0;
        };

        let new = counter.saturating_sub(known);
        if new > 0 {
            self.oom_killed = true;
            self.kills.last_at = now;
        }
        new
    }

    /// Like [`Self::count_kills`], once the exit is recorded. `counter` is `None` if the cgroup is gone, and
    /// `keeper_saw_kill` covers the whole run.
    pub(crate) fn count_final_kills(&mut self, counter: Option<u64>, keeper_saw_kill: bool) -> u64 {
        let is_news = keeper_saw_kill && !self.oom_killed;
        let mut new = counter.map_or(0, |counter| self.count_kills(counter, self.finished_at));
        if new == 0 && is_news && self.exit_code == KILLED {
            new = 1;
            self.kills.last_at = self.finished_at;
        }
        self.oom_killed |= keeper_saw_kill;

        let is_recent = self.finished_at.saturating_sub(self.kills.last_at) <= MAX_EXIT_DELAY_NANOS;
        let was_stopped_since = self.held && new == 0;
        let explains_exit = is_recent && self.exit_code != 0 && !was_stopped_since;
        self.kills.was_survived = self.oom_killed && !explains_exit;
        new
    }

    /// Whether a kill for memory may be why the run has ended.
    pub(crate) fn ended_for_memory(&self) -> bool {
        self.oom_killed && !self.kills.was_survived
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_kill_explains_an_exit() {
        // The counter at the start, at second 100 and at the exit; the exit; the kills that each reading reports.
        for (case, (first, middle, last), (second, code, is_stop), new, is_blamed) in [
            (
                "the main process",
                (Some(0), 0, Some(1)),
                (200, 137, false),
                [0, 1],
                true,
            ),
            ("noticed first", (Some(0), 1, Some(1)), (100, 137, false), [1, 0], true),
            ("a shell's child", (Some(0), 1, Some(1)), (101, 1, false), [1, 0], true),
            ("a later failure", (Some(0), 2, Some(2)), (111, 1, false), [2, 0], false),
            (
                "a later SIGKILL",
                (Some(0), 1, Some(1)),
                (111, 137, false),
                [1, 0],
                false,
            ),
            ("a stop at once", (Some(0), 1, Some(1)), (101, 137, true), [1, 0], false),
            ("a success", (Some(0), 0, Some(1)), (101, 0, false), [0, 1], false),
            (
                "a reused cgroup",
                (Some(3), 3, Some(4)),
                (200, 137, false),
                [0, 1],
                true,
            ),
            ("no counter", (Some(0), 0, None), (200, 137, false), [0, 1], true),
            (
                "before an upgrade",
                (None, 5, Some(5)),
                (101, 137, false),
                [0, 0],
                false,
            ),
            ("after an upgrade", (None, 5, Some(6)), (200, 137, false), [0, 1], true),
        ] {
            let mut run = ContainerRun::default();
            run.kills.counter = first;
            let while_running = run.count_kills(middle, 100 * NANOS_PER_SECOND);
            (run.finished_at, run.exit_code, run.held) = (second * NANOS_PER_SECOND, code, is_stop);

            assert_eq!([while_running, run.count_final_kills(last, true)], new, "{case}");
            assert_eq!((run.oom_killed, run.ended_for_memory()), (true, is_blamed), "{case}");
        }
    }
}

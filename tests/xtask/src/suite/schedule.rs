//! Decides when each test starts. `tests/schedule.txt` defines the order and the groups.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::ensure;

use super::catalog::Test;

const SCHEDULE_FILE_TEXT: &str = include_str!("../../../schedule.txt");

/// New tests start only while the number of runnable threads per CPU is below this value. It is high enough
/// to keep the CPUs busy, and low enough that tests do not time out.
const TARGET_LOAD: f32 = 3.5;
/// Maximum number of concurrent tests per CPU, however idle the machine is.
const MAX_TESTS_PER_CPU: usize = 12;
/// The same in the full run. Its tests begin by waiting for the disk, which the load does not show.
const FULL_RUN_MAX_TESTS_PER_CPU: usize = 4;
/// How long a newly started test takes to show in the measured CPU load. Until then it is counted as one busy thread.
const TEST_WARM_UP_TIME: Duration = Duration::from_millis(500);

/// A test's scheduling group, based on its CPU needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SchedulingGroup {
    /// Tests that mostly wait for other processes.
    Waiting,
    /// CPU-bound tests. One runs per CPU, at low priority.
    Heavy,
    /// Tests whose Raft clusters lose their leader when starved of CPU. They never run alongside a heavy test.
    Election,
    /// Tests in which a process busy-loops until the test ends. They run alone, because sharing the CPUs
    /// would make them waste CPU time for longer.
    Alone,
}

/// The test name prefixes in each `[section]` of the schedule, with their line numbers.
static SCHEDULE_SECTIONS: LazyLock<BTreeMap<&str, Vec<(usize, &str)>>> = LazyLock::new(|| {
    let (mut sections, mut current) = (BTreeMap::<_, Vec<_>>::new(), "");
    for (number, line) in SCHEDULE_FILE_TEXT.lines().enumerate() {
        if let Some(title) = line.strip_prefix('[') {
            current = title.trim_end_matches(']');
        } else if !line.is_empty() && !line.starts_with('#') {
            sections.entry(current).or_default().push((number, line));
        }
    }
    sections
});

/// The number of the first line in section `name` of `tests/schedule.txt` that is a prefix of the test's name.
fn line_in_section(name: &str, test: &Test) -> Option<usize> {
    let full_name = test.full_name();
    SCHEDULE_SECTIONS[name]
        .iter()
        .find(|(_, prefix)| full_name.starts_with(prefix))
        .map(|(line, _)| *line)
}

/// Whether a test is listed in `[section]` of the schedule.
pub(super) fn is_in_section(section: &str, test: &Test) -> bool {
    line_in_section(section, test).is_some()
}

/// Fails if a schedule rule matches no test, which indicates a renamed test.
pub(super) fn check_rules(tests: &[Test]) -> anyhow::Result<()> {
    let names: Vec<String> = tests.iter().map(Test::full_name).collect();
    for (line, prefix) in SCHEDULE_SECTIONS.values().flatten() {
        let is_used = names.iter().any(|name| name.starts_with(prefix));
        ensure!(is_used, "tests/schedule.txt:{}: no test begins with {prefix}", line + 1);
    }
    Ok(())
}

/// The pending tests, in reverse start order.
#[derive(Debug)]
pub(super) struct TestQueue {
    tests: Vec<(Test, SchedulingGroup)>,
    processors: usize,
    max_running: usize,
}

impl TestQueue {
    pub(super) fn new(tests: Vec<Test>, processors: usize, is_full_run: bool) -> Self {
        let max_per_cpu = if is_full_run {
            FULL_RUN_MAX_TESTS_PER_CPU
        } else {
            MAX_TESTS_PER_CPU
        };
        let groups = [
            ("alone", SchedulingGroup::Alone),
            ("heavy", SchedulingGroup::Heavy),
            ("election", SchedulingGroup::Election),
            ("waiting", SchedulingGroup::Waiting),
        ];
        let rank = |test: &Test| {
            let mut found = groups
                .iter()
                .filter_map(|(name, group)| Some((line_in_section(name, test)?, *group)));
            found.next().unwrap_or((usize::MAX, SchedulingGroup::Waiting))
        };
        let mut ranked: Vec<_> = tests.into_iter().map(|test| (rank(&test), test)).collect();
        ranked.sort_by_key(|((line, _), _)| *line);
        let tests = ranked.into_iter().rev().map(|((_, group), test)| (test, group));
        Self {
            tests: tests.collect(),
            processors,
            max_running: max_per_cpu * processors,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tests.is_empty()
    }

    /// Picks the next test to start, given the machine's load and each running test's scheduling group and
    /// elapsed time.
    pub(super) fn next(
        &mut self,
        running: &[(SchedulingGroup, Duration)],
        load: f32,
    ) -> Option<(Test, SchedulingGroup)> {
        let count = |kind: SchedulingGroup| running.iter().filter(|(group, _)| *group == kind).count();
        if count(SchedulingGroup::Alone) > 0 {
            return None;
        }
        let (heavy, election) = (count(SchedulingGroup::Heavy), count(SchedulingGroup::Election));
        let warming_up = running.iter().filter(|(_, age)| *age < TEST_WARM_UP_TIME).count();
        // Exclude CPU-bound (`Heavy`) tests from the load, because they run at low priority.
        let has_capacity = (load + warming_up as f32 - heavy as f32) < TARGET_LOAD * self.processors as f32;
        // Ignore the load while only a few tests are running, because unrelated programs may keep it high.
        if running.len() - heavy > self.processors && !has_capacity || running.len() >= self.max_running {
            return None;
        }
        // Tests in the `Election` group use the CPU only in bursts, so run a few mostly idle tests alongside them.
        let has_gaps = election > 0 && count(SchedulingGroup::Waiting) < self.processors;
        let filler = self
            .tests
            .iter()
            .rposition(|(_, group)| has_gaps && *group == SchedulingGroup::Waiting);
        let next = self.tests.iter().rposition(|(_, group)| match group {
            SchedulingGroup::Waiting => true,
            SchedulingGroup::Alone => running.is_empty(),
            SchedulingGroup::Heavy => election == 0 && heavy < self.processors,
            SchedulingGroup::Election => heavy == 0,
        })?;
        Some(self.tests.remove(filler.unwrap_or(next)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue_for_binaries(programs: &[&str]) -> TestQueue {
        TestQueue::new(programs.iter().copied().map(Test::example).collect(), 2, false)
    }

    fn next(queue: &mut TestQueue, running: &[SchedulingGroup], load: f32) -> Option<SchedulingGroup> {
        let running: Vec<_> = running.iter().map(|group| (*group, TEST_WARM_UP_TIME)).collect();
        queue.next(&running, load).map(|(_, group)| group)
    }

    #[test]
    fn election_tests_never_run_beside_heavy_ones() {
        let programs = ["berth-sim/seeds", "store"];
        assert_eq!(
            next(&mut queue_for_binaries(&programs), &[SchedulingGroup::Election], 0.0),
            Some(SchedulingGroup::Election)
        );
        assert_eq!(
            next(&mut queue_for_binaries(&programs), &[SchedulingGroup::Heavy], 0.0),
            Some(SchedulingGroup::Heavy)
        );
        assert_eq!(
            next(
                &mut queue_for_binaries(&programs[..1]),
                &[SchedulingGroup::Election],
                0.0
            ),
            None
        );
        assert_eq!(
            next(&mut queue_for_binaries(&programs), &[SchedulingGroup::Heavy; 2], 0.0),
            None
        );
    }

    #[test]
    fn a_few_waiting_tests_run_beside_election_tests() {
        let next = |running: &[SchedulingGroup]| next(&mut queue_for_binaries(&["cli", "store"]), running, 0.0);
        assert_eq!(
            next(&[SchedulingGroup::Election, SchedulingGroup::Waiting]),
            Some(SchedulingGroup::Waiting)
        );
        assert_eq!(
            next(&[
                SchedulingGroup::Election,
                SchedulingGroup::Waiting,
                SchedulingGroup::Waiting
            ]),
            Some(SchedulingGroup::Election)
        );
    }

    #[test]
    fn nothing_starts_beside_a_test_that_runs_alone() {
        assert_eq!(
            next(&mut queue_for_binaries(&["cli"]), &[SchedulingGroup::Alone], 0.0),
            None
        );
    }

    #[test]
    fn a_busy_machine_gets_fewer_tests_but_never_none() {
        let starts = |running: usize, load: f32| {
            next(
                &mut queue_for_binaries(&["cli"]),
                &vec![SchedulingGroup::Waiting; running],
                load,
            )
            .is_some()
        };
        assert!(starts(23, 1.0) && !starts(24, 1.0));
        assert!(starts(2, 50.0) && !starts(3, 50.0));
    }
}

//! Services, stacks, secrets and configs. With `REFERENCE=dockerd`, the tests that use [`Fixture::start`] run on
//! real Swarm, and `is_berth` marks each difference.

mod budget;
mod discovery;
mod failures;
mod faults;
pub(crate) mod fixture;
mod image_mounts;
mod images;
mod jobs;
mod label_names;
mod lag;
mod layout;
mod lifecycle;
mod lost_volumes;
mod mesh;
mod names;
mod ownership;
mod placement;
mod secrets;
mod stacks;
mod status;
mod unreadable;
pub(crate) mod updates;
mod why;
mod writers;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use berth_harness::until;
use serde_json::{Value, json};

use self::fixture::{Fixture, Task};
use crate::network::{assert_prints, expect_eq, expect_that};
use crate::{TIMEOUT, containers_running_on, registered_addresses};

/// The last arguments of `service create` for tasks that do nothing and stop at once.
const IDLE: &str = "--stop-signal KILL app sleep 10000";

/// Flags that keep requests away from a web server until it listens.
const HEALTH_CHECK: &str = "--health-cmd 'wget -qO- http://127.0.0.1/' --health-interval 500ms --health-retries 100";

/// How long a test watches for something that must not happen. It exceeds the monitor period and restart delay.
const QUIET_PERIOD: Duration = Duration::from_millis(1_500);

/// Repeats an assertion for [`QUIET_PERIOD`].
fn keep_asserting(assertion: impl Fn()) {
    let started = Instant::now();
    until("the end of the quiet period", TIMEOUT, || {
        assertion();
        (started.elapsed() > QUIET_PERIOD).then_some(())
    });
}

/// The hosts of the placed tasks, sorted.
pub(crate) fn hosts_of(tasks: &[Task]) -> Vec<u8> {
    let mut hosts: Vec<u8> = tasks.iter().filter_map(|task| task.host).collect();
    hosts.sort_unstable();
    hosts
}

/// The number of tasks that are in both lists.
fn count_kept(before: &[Task], after: &[Task]) -> usize {
    after
        .iter()
        .filter(|task| before.iter().any(|old| old.id == task.id))
        .count()
}

pub(crate) fn sorted_lines(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

pub(crate) fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02x}")).collect()
}

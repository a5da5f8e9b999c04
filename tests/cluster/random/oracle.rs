//! The test oracle: checks invariants by comparing the responses that users received with the processes that
//! actually run.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_harness::until;
use serde_json::Value;

use super::lookups::registrations;
use super::users::{CLUSTER_SOCKET, LOCAL_SOCKET};
use super::{Container, ExpectedState, RandomClusterTest};
use crate::processes::{SleepProcess, sleep_processes};

/// Time allowed for the cluster to converge after the last fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Further time for services: a task that has failed repeatedly, as on a full disk, waits for up to a minute.
const BACKOFF_TIMEOUT: Duration = Duration::from_secs(70);

/// The result of a check; the error describes the violated invariant.
type CheckResult = Result<(), String>;

fn check_invariant(holds: bool, otherwise: impl FnOnce() -> String) -> CheckResult {
    holds.then_some(()).ok_or_else(otherwise)
}

/// Continuously checks that no `berth.single` container runs on two hosts at once.
pub(super) fn watch_singletons(cgroups: &[String], is_done: &AtomicBool) {
    until("the end of the run", Duration::from_secs(3_600), || {
        let singletons: Vec<SleepProcess> = sleep_processes(cgroups)
            .into_iter()
            .filter(|process| process.marker % 2 == 1)
            .collect();
        for (one, other) in singletons
            .iter()
            .flat_map(|one| singletons.iter().map(move |other| (one, other)))
        {
            if one.marker == other.marker && one.host < other.host {
                // Confirm the duplicate with a second process scan. A scan is not atomic, so one instance may
                // have exited before the other started.
                let again = sleep_processes(cgroups);
                assert!(
                    !(again.contains(one) && again.contains(other)),
                    "a singleton container runs twice: {one:?}, {other:?}"
                );
            }
        }
        is_done.load(Ordering::Relaxed).then_some(())
    });
}

/// The latest invariant violation, for the timeout message.
struct Violation(RefCell<String>);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the cluster to settle: {}", self.0.borrow())
    }
}

impl RandomClusterTest {
    pub(super) fn assert_final_state(&self) {
        let violation = Violation(RefCell::default());
        until(&violation, SETTLE_TIMEOUT, || {
            self.check_state().map_err(|error| violation.0.replace(error)).ok()
        });
        until(&violation, BACKOFF_TIMEOUT, || {
            let result = self
                .check_services()
                .and_then(|()| self.projects.iter().try_for_each(|project| self.check_project(project)))
                .and_then(|()| self.check_state());
            result.map_err(|error| violation.0.replace(error)).ok()
        });
        for key in &self.keys {
            assert_eq!(
                self.run_unlogged_command(0, LOCAL_SOCKET, &["get", "--quorum", key])
                    .ok(),
                "acknowledged",
                "{key}"
            );
        }
        for (volume, lines) in self.volumes.iter().enumerate().filter(|(_, lines)| !lines.is_empty()) {
            let mount = format!("v{volume}:/data");
            let arguments = ["run", "--rm", "-v", &mount, "app", "cat", "/data/log"];
            // A committed move outlasts the undo of its drain.
            let log = until(&format!("volume v{volume} to arrive"), SETTLE_TIMEOUT, || {
                let output = self.run_and_log_command(self.count - 1, CLUSTER_SOCKET, &arguments);
                (!output.stderr.contains("is moving")).then_some(output.stdout)
            });
            assert!(
                lines.iter().all(|line| log.lines().any(|read| read == line)),
                "volume v{volume} has {log:?}, and got {lines:?}"
            );
        }
    }

    fn check_state(&self) -> CheckResult {
        let processes = sleep_processes(&self.cgroups);
        for container in &self.containers {
            let matching: Vec<&SleepProcess> = processes
                .iter()
                .filter(|process| process.marker == container.marker)
                .collect();
            self.check_container(container, &matching).map_err(|error| {
                let why = self.run_unlogged_command(0, LOCAL_SOCKET, &["why", &container.id]);
                format!("{container:?} {error}; why: {}{}", why.stdout, why.stderr)
            })?;
        }
        (0..self.count).try_for_each(|host_index| self.check_status(host_index, &processes))
    }

    fn check_container(&self, container: &Container, processes: &[&SleepProcess]) -> CheckResult {
        let allowed = match container.expected {
            ExpectedState::Running => 1..=1,
            ExpectedState::Stopped | ExpectedState::Removed => 0..=0,
            ExpectedState::Unknown => 0..=1,
        };
        check_invariant(allowed.contains(&processes.len()), || format!("runs as {processes:?}"))?;
        if let (Some(version), [process]) = (&container.version, processes) {
            let actual = process.read_container_file("/version").unwrap_or_default();
            check_invariant(actual == *version, || format!("runs on the image {actual:?}"))?;
        }
        if container.expected == ExpectedState::Unknown {
            return Ok(());
        }
        let inspected = self.run_unlogged_command(0, CLUSTER_SOCKET, &["inspect", &container.id]);
        if container.expected == ExpectedState::Removed {
            return check_invariant(inspected.code != 0, || "is back".to_owned());
        }
        let document: Value = serde_json::from_str(&inspected.stdout).unwrap_or_default();
        let (name, shares) = (&document[0]["Name"], &document[0]["HostConfig"]["CpuShares"]);
        check_invariant(inspected.code == 0, || {
            format!("cannot be inspected: {}", inspected.stderr)
        })?;
        check_invariant(
            container
                .name
                .as_ref()
                .is_none_or(|expected| *name == format!("/{expected}")),
            || format!("has the name {name}"),
        )?;
        check_invariant(container.cpu_shares.is_none_or(|expected| *shares == expected), || {
            format!("has {shares} shares")
        })
    }

    /// Checks that `berth hosts` and the service registrations seen on a host match the running processes.
    fn check_status(&self, host_index: u8, processes: &[SleepProcess]) -> CheckResult {
        let count_on = |host: u8| processes.iter().filter(|process| process.host == host).count();
        let format_row = |row: &Value| {
            format!(
                "{} {} {} {}",
                row["host"]["name"], row["host"]["address"], row["silent"], row["running"]
            )
        };
        let rows: Vec<String> = self
            .host_rows(host_index)
            .unwrap_or_default()
            .iter()
            .map(format_row)
            .collect();
        let real: Vec<String> = (0..self.count)
            .map(|host| format!(r#""host{host}" "{}" null {}"#, self.address(host), count_on(host)))
            .collect();
        check_invariant(rows == real, || {
            format!("host{host_index} lists {rows:?} instead of {real:?}")
        })?;
        let services = self.read_store(host_index, &self.settings.lookup_target(), &[]);
        let registered: BTreeSet<SocketAddr> = registrations(&services).map(|(_, address)| address).collect();
        let counts_match = (0..self.count).all(|host| {
            registered
                .iter()
                .filter(|address| address.ip() == self.address(host))
                .count()
                == count_on(host)
        });
        check_invariant(counts_match && registered.len() == processes.len(), || {
            format!("host{host_index} finds {registered:?} for {processes:?}")
        })
    }
}

//! Random changes of services, and the tasks that must run in the end.

use std::time::Duration;

use berth_harness::{Response, request_unix_within};
use serde_json::{Value, json};

use super::RandomClusterTest;
use super::traffic::serve;
use super::users::{CLUSTER_SOCKET, LOCAL_SOCKET};
use crate::TIMEOUT;
use crate::processes::{SleepProcess, sleep_processes};

/// Each service has this many markers, for the versions of its template. Containers have those below the first
/// service's. A task's marker is even, since odd ones mean `berth.single`.
const MARKERS_PER_SERVICE: u32 = 1_000;
/// The time after which a user abandons a request, leaving its outcome unknown.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn is_task(process: &SleepProcess) -> bool {
    process.marker >= MARKERS_PER_SERVICE
}

/// What varies between specs.
#[derive(Debug, Clone, Copy)]
struct Spec {
    marker: u32,
    /// `None` in global mode.
    replicas: Option<u8>,
    starts_first: bool,
    has_overlay: bool,
}

impl Spec {
    fn name(self) -> String {
        format!("s{}", self.marker / MARKERS_PER_SERVICE)
    }

    /// With a port on its host, a task is registered like the test's containers. Faults must not pause an update.
    fn document(self) -> Value {
        let mode = match self.replicas {
            Some(replicas) => json!({"Replicated": {"Replicas": replicas}}),
            None => json!({"Global": {}}),
        };
        let order = if self.starts_first { "start-first" } else { "stop-first" };
        let script = format!("{}; exec sleep 10000 {}", serve(&self.name()), self.marker);
        json!({
            "Name": self.name(),
            "Labels": {"spec": format!("{self:?}")},
            "Mode": mode,
            "TaskTemplate": {
                "ContainerSpec": {"Image": "app", "Args": ["sh", "-c", script], "StopSignal": "KILL"},
                "RestartPolicy": {"Delay": 100_000_000},
                "Networks": Vec::from_iter(self.has_overlay.then(|| json!({"Target": "red"}))),
            },
            "UpdateConfig": {"Parallelism": 1, "Monitor": 200_000_000, "FailureAction": "continue", "Order": order},
            "EndpointSpec": {"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishMode": "host"}]},
        })
    }
}

/// A service's expected state, based on the responses that users received.
#[derive(Debug)]
pub(super) struct Service {
    last_sent: Spec,
    /// The last acknowledged spec, and later ones with an unknown outcome. Empty if the service must not exist.
    possible: Vec<Spec>,
    may_be_missing: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Applied,
    Rejected,
    Unknown,
}

impl RandomClusterTest {
    /// Creates a service before the first fault, so that every seed has an acknowledged one.
    pub(super) fn populate_services(&mut self) {
        assert_eq!(self.create_service(0, TIMEOUT), Outcome::Applied);
    }

    /// Changes a service in about a third of the calls, without waiting for its tasks.
    pub(super) fn random_service_action(&mut self) {
        let hosts = self.usable_hosts();
        let Some(host_index) = self.service_random.choice(hosts) else {
            return;
        };
        let existing = (0..self.services.len()).filter(|index| !self.services[*index].possible.is_empty());
        let service = self.service_random.choice(existing.collect::<Vec<_>>());
        match (self.service_random.u8(..100), service) {
            (35.., _) => {}
            (0..7, _) | (_, None) => {
                self.create_service(host_index, REQUEST_TIMEOUT);
            }
            (7..11, Some(index)) => self.remove_service(host_index, index),
            (11..22, Some(index)) => {
                let spec = &mut self.services[index].last_sent;
                spec.replicas = spec.replicas.and(Some(self.service_random.u8(..5)));
                self.update_service(host_index, index);
            }
            (_, Some(index)) => {
                let spec = &mut self.services[index].last_sent;
                spec.marker += 2;
                spec.starts_first = self.service_random.bool();
                self.update_service(host_index, index);
            }
        }
    }

    fn create_service(&mut self, host_index: u8, timeout: Duration) -> Outcome {
        let random = &mut self.service_random;
        let spec = Spec {
            marker: u32::try_from(self.services.len() + 1).unwrap() * MARKERS_PER_SERVICE,
            replicas: Some(random.u8(..4)).filter(|replicas| *replicas > 0),
            starts_first: random.bool(),
            has_overlay: random.bool() && self.has_network,
        };
        let outcome = self.send_change(host_index, "/services/create", Some(spec), timeout);
        self.services.push(Service {
            last_sent: spec,
            possible: Vec::from_iter((outcome != Outcome::Rejected).then_some(spec)),
            may_be_missing: outcome != Outcome::Applied,
        });
        outcome
    }

    fn update_service(&mut self, host_index: u8, index: usize) {
        let spec = self.services[index].last_sent;
        let Some(current) = self
            .inspect_service(host_index, spec)
            .filter(|response| response.status == 200)
        else {
            return;
        };
        let target = format!(
            "/services/{}/update?version={}",
            spec.name(),
            current.json()["Version"]["Index"]
        );
        match self.send_change(host_index, &target, Some(spec), REQUEST_TIMEOUT) {
            // Abandoned updates are out of sequence from now on, but an abandoned removal may still apply.
            Outcome::Applied => self.services[index].possible = vec![spec],
            Outcome::Unknown => self.services[index].possible.push(spec),
            Outcome::Rejected => {}
        }
    }

    fn remove_service(&mut self, host_index: u8, index: usize) {
        let target = format!("/services/{}", self.services[index].last_sent.name());
        let outcome = self.send_change(host_index, &target, None, REQUEST_TIMEOUT);
        self.services[index].may_be_missing |= outcome != Outcome::Rejected;
        if outcome == Outcome::Applied {
            self.services[index].possible.clear();
        }
    }

    /// Posts a spec or, without one, deletes the target.
    fn send_change(&self, host_index: u8, target: &str, spec: Option<Spec>, timeout: Duration) -> Outcome {
        let (method, body) = spec.map_or(("DELETE", String::new()), |spec| ("POST", spec.document().to_string()));
        let (socket, headers) = (
            self.hosts.path(host_index, CLUSTER_SOCKET),
            [("Content-Type", "application/json")],
        );
        let response = request_unix_within(&socket, method, target, &headers, body.as_bytes(), timeout)
            .map(|response| (response.status, response.text()));
        self.log(&format!("host{host_index}: {method} {target} {spec:?} = {response:?}"));
        match response {
            Ok((200..300, _)) => Outcome::Applied,
            Ok((400 | 501, message)) => panic!("a valid request was rejected: {message}"),
            Ok((401..=499, _)) => Outcome::Rejected,
            Ok(_) | Err(_) => Outcome::Unknown,
        }
    }

    fn inspect_service(&self, host_index: u8, spec: Spec) -> Option<Response> {
        let (socket, target) = (
            self.hosts.path(host_index, LOCAL_SOCKET),
            format!("/services/{}", spec.name()),
        );
        request_unix_within(&socket, "GET", &target, &[], b"", REQUEST_TIMEOUT).ok()
    }

    /// Checks that each service has a spec that the responses allow, and that exactly its tasks run.
    pub(super) fn check_services(&self) -> Result<(), String> {
        let processes = sleep_processes(&self.cgroups);
        self.services.iter().try_for_each(|service| {
            self.check_service(service, &processes).map_err(|error| {
                let why = self.run_unlogged_command(0, LOCAL_SOCKET, &["why", &service.last_sent.name()]);
                format!("{service:?} {error}; why: {}{}", why.stdout, why.stderr)
            })
        })
    }

    fn check_service(&self, service: &Service, processes: &[SleepProcess]) -> Result<(), String> {
        let number = service.last_sent.marker / MARKERS_PER_SERVICE;
        let tasks = Vec::from_iter(
            processes
                .iter()
                .filter(|process| process.marker / MARKERS_PER_SERVICE == number),
        );
        let response = self
            .inspect_service(0, service.last_sent)
            .ok_or("cannot be inspected")?;
        let document = response.json();
        let is_stored = |spec: &Spec| spec.document()["Labels"] == document["Spec"]["Labels"];
        let is_expected = match service.possible.iter().copied().find(is_stored) {
            Some(spec) => {
                let is_on_all_hosts = (0..self.count).all(|host| tasks.iter().any(|task| task.host == host));
                tasks.len() == usize::from(spec.replicas.unwrap_or(self.count))
                    && tasks.iter().all(|task| task.marker == spec.marker)
                    && (spec.replicas.is_some() || is_on_all_hosts)
            }
            None => response.status == 404 && service.may_be_missing && tasks.is_empty(),
        };
        is_expected
            .then_some(())
            .ok_or_else(|| format!("is {document} and runs as {tasks:?}"))
    }
}

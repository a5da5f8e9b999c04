//! What operators do around the volumes: prunes, drains with volumes, and a forced leave.

use berth_harness::request_unix_within;
use serde_json::{Value, json};

use super::RandomClusterTest;
use super::services::REQUEST_TIMEOUT;
use super::users::{CLUSTER_SOCKET, LOCAL_SOCKET};
use crate::processes::sleep_processes;
use crate::services::percent_encode;

impl RandomClusterTest {
    pub(super) fn random_volume_action(&mut self) {
        let hosts = self.usable_hosts();
        let Some(host_index) = self.project_random.choice(hosts) else {
            return;
        };
        let project = self.project_random.choice(0..self.projects.len());
        match (self.project_random.u8(..100), project) {
            (0..35, Some(index)) => {
                self.append_line(host_index, index);
            }
            (35..55, Some(index)) => {
                let pruned = self.random_host_with_volume();
                self.stop_or_start_writer(host_index, index);
                self.prune(pruned, Some(host_index));
            }
            (55..70, _) => {
                let any = self.project_random.u8(..self.count);
                self.prune(any, None);
            }
            _ => self.begin_or_undo_drain(host_index),
        }
    }

    /// Prunes everything that belongs to services, at the host's local socket or the cluster socket of `via`. The
    /// filters spare the test's plain containers and what they use.
    pub(super) fn prune(&self, host_index: u8, via: Option<u8>) {
        let (asked, socket) = via.map_or((host_index, LOCAL_SOCKET), |via| (via, CLUSTER_SOCKET));
        let prune = |kind: &str, mut filters: Value| {
            if via.is_some() {
                filters["node"] = json!([format!("host{host_index}")]);
            }
            let target = format!("/{kind}/prune?filters={}", percent_encode(&filters.to_string()));
            self.post(asked, socket, &target, "");
        };
        let project = "com.docker.compose.project";
        prune("containers", json!({"label": ["com.docker.swarm.service.id"]}));
        // Without quorum, each of these waits.
        std::thread::scope(|scope| {
            scope.spawn(|| prune("volumes", json!({"all": ["true"], "label": [project]})));
            scope.spawn(|| prune("networks", json!({"label": [project]})));
            prune("images", json!({"dangling": ["false"], "label": ["site"]}));
        });
    }

    /// A drain overlaps with later commands and faults.
    fn begin_or_undo_drain(&mut self, host_index: u8) {
        if let Some(drained) = self.drained_with_volumes.take() {
            let target = format!("/berth/hosts/host{drained}");
            self.post(host_index, LOCAL_SOCKET, &target, r#"{"availability":"active"}"#);
        } else {
            let drained = self.random_host_with_volume();
            self.drained_with_volumes = Some(drained);
            self.post(host_index, LOCAL_SOCKET, &format!("/berth/drains/host{drained}"), "");
        }
    }

    /// Takes a host with a volume out of the cluster, until a later step joins it again. Faults are cleared first,
    /// since a member that leaves without notifying the others can cost them their majority.
    pub(super) fn leave_with_volume(&mut self) {
        if self.count > 1 && !self.projects.is_empty() {
            self.heal_and_rejoin_hosts();
            self.expect_voters();
            self.expect_ready_hosts();
            let host_index = self.random_host_with_volume();
            self.run_and_log_command(host_index, LOCAL_SOCKET, &["leave", "--force"]);
            self.departed.insert(host_index);
        }
    }

    /// A host on which something runs with a volume or, failing that, any host.
    fn random_host_with_volume(&mut self) -> u8 {
        let mut users = sleep_processes(&self.cgroups);
        users.retain(|process| {
            let mut containers = self.containers.iter();
            self.projects.iter().any(|project| project.is_writer(process))
                || containers.any(|one| one.marker == process.marker && one.volume.is_some())
        });
        let any = self.project_random.u8(..self.count);
        self.project_random.choice(users).map_or(any, |process| process.host)
    }

    fn post(&self, host_index: u8, socket: &str, target: &str, body: &str) {
        let path = self.hosts.path(host_index, socket);
        let response = request_unix_within(&path, "POST", target, &[], body.as_bytes(), REQUEST_TIMEOUT)
            .map(|response| (response.status, response.text()));
        let route = target.split('?').next().unwrap();
        self.log(&format!(
            "host{host_index}: POST {route} {body} at {socket} = {response:?}"
        ));
        // A prune at the cluster socket may name a host that has left.
        let may_lack_host = socket == CLUSTER_SOCKET && !self.departed.is_empty();
        assert!(
            may_lack_host || !matches!(response, Ok((400 | 405 | 501, _))),
            "a valid request was rejected"
        );
    }
}

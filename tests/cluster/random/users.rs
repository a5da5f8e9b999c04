//! Random user commands, and the expected state that follows from their results.

use berth_harness::{CommandOutput, request_unix};

use super::{Container, ExpectedState, RandomClusterTest};
use crate::processes::sleep_processes;

pub(super) const CLUSTER_SOCKET: &str = "cluster.sock";
pub(super) const LOCAL_SOCKET: &str = "berth.sock";

impl RandomClusterTest {
    /// The hosts that are running and definitely in the cluster.
    pub(super) fn usable_hosts(&self) -> Vec<u8> {
        (0..self.count)
            .filter(|host_index| !self.powered_off.contains(host_index) && !self.departed.contains(host_index))
            .collect()
    }

    pub(super) fn random_user_action(&mut self) {
        let Some(host_index) = self.random.choice(self.usable_hosts()) else {
            return;
        };
        self.serial += 1;
        let existing =
            (0..self.containers.len()).filter(|index| self.containers[*index].expected != ExpectedState::Removed);
        let container = self.random.choice(existing.collect::<Vec<_>>());
        match (self.random.u8(..100), container) {
            (0..12, _) => self.write_new_key(host_index),
            (12..18, _) => self.build_image(host_index),
            (18..28, _) => self.drain(host_index),
            (28..36, _) => self.leave_or_join(host_index),
            (36..58, _) | (_, None) => self.run_container(host_index),
            (58..66, Some(index)) => self.stop_or_remove(host_index, index, &["stop"], ExpectedState::Stopped),
            (66..74, Some(index)) => self.stop_or_remove(host_index, index, &["rm", "-f"], ExpectedState::Removed),
            (74..80, Some(index)) => self.update_cpu_shares(host_index, index),
            (80..86, Some(index)) => {
                let name = format!("c{}", self.serial);
                self.containers[index].name =
                    (self.container_command(host_index, index, &["rename"], &[&name]).code == 0).then_some(name);
            }
            (_, Some(index)) => self.write_to_volume(host_index, index),
        }
    }

    fn container_command(&self, host_index: u8, index: usize, before: &[&str], after: &[&str]) -> CommandOutput {
        self.run_and_log_command(
            host_index,
            CLUSTER_SOCKET,
            &[before, &[&self.containers[index].id], after].concat(),
        )
    }

    /// Updates a container's CPU shares through the API, because the `berth` CLI has no `update` command.
    fn update_cpu_shares(&mut self, host_index: u8, index: usize) {
        let (shares, target) = (
            100 + self.serial,
            format!("/containers/{}/update", self.containers[index].id),
        );
        let (body, json) = (
            format!(r#"{{"CpuShares":{shares}}}"#),
            [("Content-Type", "application/json")],
        );
        let response = request_unix(
            &self.hosts.path(host_index, CLUSTER_SOCKET),
            "POST",
            &target,
            &json,
            body.as_bytes(),
        );
        let status = response.map(|response| response.status);
        self.log(&format!(
            "host{host_index}: update {} = {status:?}",
            self.containers[index].id
        ));
        self.containers[index].cpu_shares = status.is_ok_and(|status| status == 200).then_some(shares);
    }

    fn write_new_key(&mut self, host_index: u8) {
        let key = format!("random/{}", self.serial);
        if self
            .run_and_log_command(host_index, LOCAL_SOCKET, &["set", &key, "acknowledged"])
            .code
            == 0
        {
            self.keys.push(key);
        }
    }

    fn build_image(&self, host_index: u8) {
        let context = self.hosts.path(host_index, "context");
        std::fs::create_dir_all(&context).unwrap();
        std::fs::write(
            context.join("Dockerfile"),
            format!("FROM app\nRUN echo {} > /version", self.serial),
        )
        .unwrap();
        self.run_and_log_command(
            host_index,
            CLUSTER_SOCKET,
            &["build", "-q", "-t", "app", &context.to_string_lossy()],
        );
    }

    /// Drains or activates a random host without waiting, so that the drain overlaps with later commands.
    fn drain(&mut self, host_index: u8) {
        let availability = if self.random.bool() { "drain" } else { "active" };
        let target = format!("/berth/hosts/host{}", self.random.u8(..self.count));
        let body = format!(r#"{{"availability":"{availability}"}}"#);
        let response = request_unix(
            &self.hosts.path(host_index, LOCAL_SOCKET),
            "POST",
            &target,
            &[],
            body.as_bytes(),
        );
        self.log(&format!(
            "host{host_index}: {target} {availability} = {:?}",
            response.map(|response| response.status)
        ));
    }

    fn leave_or_join(&mut self, host_index: u8) {
        if let Some(other) = self
            .departed
            .iter()
            .copied()
            .find(|other| !self.powered_off.contains(other))
        {
            self.join(other, host_index, false);
        } else if self.departed.len() + 1 < usize::from(self.count) {
            let output = self.run_and_log_command(host_index, LOCAL_SOCKET, &["leave"]);
            if !output.stderr.contains("the host stays in its cluster") {
                self.departed.insert(host_index);
            }
        }
    }

    /// Joins a host to the cluster through host `via`. If the cluster still lists the host (`is_listed`), an
    /// "already joined" error counts as success.
    pub(super) fn join(&mut self, host_index: u8, via: u8, is_listed: bool) {
        let join_command = self.run_unlogged_command(via, LOCAL_SOCKET, &["cluster", "token"]);
        let Some(token) = join_command
            .stdout
            .split_whitespace()
            .last()
            .filter(|_| join_command.code == 0)
        else {
            return;
        };
        // An earlier `berth leave` may still be running on this host after its CLI timed out; `berth join`
        // waits for it to finish.
        let joined = self.run_and_log_command(host_index, LOCAL_SOCKET, &["join", "--drop-keys", token]);
        if joined.code == 0 || is_listed && joined.stderr.contains("already") {
            self.departed.remove(&host_index);
        }
    }

    pub(super) fn run_container(&mut self, host_index: u8) {
        let (name, is_single) = (format!("c{}", self.serial), self.random.u8(..3) == 0);
        let marker = 2 * self.serial + u32::from(is_single);
        // Reuse a volume only while no host has left: the cluster forgets a departed host's volumes, so the
        // name could refer to a new one.
        let is_reused = self.random.bool() && self.departed.is_empty() && !self.volumes.is_empty();
        let volume = (self.random.u8(..3) == 0).then(|| {
            if is_reused {
                return self.random.usize(..self.volumes.len());
            }
            self.volumes.push(Vec::new());
            self.volumes.len() - 1
        });
        let mount = volume.map(|volume| format!("-v v{volume}:/data")).unwrap_or_default();
        let network = self.network_of(marker);
        let line = format!(
            "create --name {name} -l berth.single={is_single} {mount} --restart unless-stopped \
             --network {network} --stop-signal KILL -p 80 app sleep 10000 {marker}"
        );
        let created =
            self.run_and_log_command(host_index, CLUSTER_SOCKET, &line.split_whitespace().collect::<Vec<_>>());
        if created.code != 0 {
            return;
        }
        let id = created.stdout.trim().to_owned();
        let expected = if self
            .run_and_log_command(host_index, CLUSTER_SOCKET, &["start", &id])
            .code
            == 0
        {
            ExpectedState::Running
        } else {
            ExpectedState::Unknown
        };
        let process = sleep_processes(&self.cgroups)
            .into_iter()
            .find(|process| process.marker == marker);
        let version = process
            .filter(|process| process.read_container_file("/etc/passwd").is_some())
            .map(|process| process.read_container_file("/version").unwrap_or_default());
        self.containers.push(Container {
            id,
            marker,
            expected,
            name: Some(name),
            cpu_shares: None,
            version,
            volume,
        });
    }

    fn stop_or_remove(&mut self, host_index: u8, index: usize, arguments: &[&str], confirmed: ExpectedState) {
        let output = self.container_command(host_index, index, arguments, &[]);
        // Check the output as well as the exit code: `rm -f` also exits with 0 if it cannot find the
        // container, e.g. because its host has left.
        let is_confirmed = output.code == 0 && output.stderr.is_empty() && !output.stdout.is_empty();
        self.containers[index].expected = if is_confirmed {
            confirmed
        } else {
            ExpectedState::Unknown
        };
    }

    fn write_to_volume(&mut self, host_index: u8, preferred: usize) {
        let mut all = (0..self.containers.len())
            .cycle()
            .skip(preferred)
            .take(self.containers.len());
        let found = all.find_map(|index| {
            let container = &self.containers[index];
            Some((
                index,
                container
                    .volume
                    .filter(|_| container.expected == ExpectedState::Running)?,
            ))
        });
        let Some((index, volume)) = found else { return };
        let line = format!("line{}", self.serial);
        let script = format!("echo {line} >> /data/log && echo written");
        if self
            .container_command(host_index, index, &["exec"], &["sh", "-c", &script])
            .stdout
            == "written\n"
        {
            self.volumes[volume].push(line);
        }
    }
}

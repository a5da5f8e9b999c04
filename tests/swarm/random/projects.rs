//! A Compose project whose writer appends to a volume, and drains that move volumes.

use berth_harness::{CommandOutput, request_unix_within};

use super::RandomClusterTest;
use super::services::REQUEST_TIMEOUT;
use super::users::{CLUSTER_SOCKET, LOCAL_SOCKET};
use crate::processes::{SleepProcess, sleep_processes};

/// The marker of the writer's first version. It is even, and above those of all services.
const FIRST_MARKER: u32 = 900_000;
const VOLUME: &str = "journal_data";
/// With a port on its host, the writer is registered like the test's containers. Faults must not pause an update.
const COMPOSE_FILE: &str = "
name: journal
services:
  writer:
    image: app
    pull_policy: never
    command: sleep 10000 MARKER
    stop_signal: SIGKILL
    ports: [{target: 80, mode: host}]
    volumes: ['data:/data']
    deploy:
      replicas: 1
      restart_policy: {condition: any, delay: 100ms}
      update_config: {monitor: 200ms, failure_action: continue}
volumes:
  data: {}
";

/// The project's expected state, based on the responses that users received.
#[derive(Debug)]
pub(super) struct Project {
    /// The marker of the last `up` that succeeded. Each later one may have been applied too.
    acknowledged: u32,
    last_sent: u32,
    /// The lines that were confirmed as written to the volume.
    lines: Vec<String>,
}

impl RandomClusterTest {
    /// Deploys the project before the first fault, so that it has an acknowledged version and line.
    pub(super) fn populate_project(&mut self) {
        self.compose_up(0, FIRST_MARKER, &[]).ok();
        self.project = Some(Project {
            acknowledged: FIRST_MARKER,
            last_sent: FIRST_MARKER,
            lines: Vec::new(),
        });
        assert!(self.append_line(0), "the first line was not written");
    }

    fn compose_up(&self, host_index: u8, marker: u32, flags: &[&str]) -> CommandOutput {
        let file = self.hosts.path(0, "compose.yaml");
        std::fs::write(&file, COMPOSE_FILE.replace("MARKER", &marker.to_string())).unwrap();
        let mut arguments = vec!["compose", "-f", file.to_str().unwrap(), "up", "-d"];
        arguments.extend(flags);
        self.run_and_log_command(host_index, CLUSTER_SOCKET, &arguments)
    }

    /// Deploys the project again in half of the calls, changed or not.
    pub(super) fn random_compose_up(&mut self) {
        let hosts = self.usable_hosts();
        if let Some(host_index) = self.project_random.choice(hosts)
            && let Some(mut project) = self.project.take_if(|_| self.project_random.bool())
        {
            project.last_sent += 2 * self.project_random.u32(..2);
            if self
                .compose_up(host_index, project.last_sent, &["--wait", "--wait-timeout", "2"])
                .code
                == 0
            {
                project.acknowledged = project.last_sent;
            }
            self.project = Some(project);
        }
    }

    /// Appends a line, or begins or undoes a drain with volumes. A drain overlaps with later commands and faults.
    pub(super) fn random_volume_action(&mut self) {
        let hosts = self.usable_hosts();
        let Some(host_index) = self.project_random.choice(hosts) else {
            return;
        };
        if self.project.is_some() && self.project_random.bool() {
            self.append_line(host_index);
        } else if let Some(drained) = self.drained_with_volumes.take() {
            self.post(
                host_index,
                &format!("/berth/hosts/host{drained}"),
                r#"{"availability":"active"}"#,
            );
        } else {
            let drained = self.random_host_with_volume();
            self.drained_with_volumes = Some(drained);
            self.post(host_index, &format!("/berth/drains/host{drained}"), "");
        }
    }

    /// A host on which something runs with a volume or, failing that, any host.
    fn random_host_with_volume(&mut self) -> u8 {
        let mut users = sleep_processes(&self.cgroups);
        users.retain(|process| {
            is_writer(process)
                || self
                    .containers
                    .iter()
                    .any(|one| one.marker == process.marker && one.volume.is_some())
        });
        let any = self.project_random.u8(..self.count);
        self.project_random.choice(users).map_or(any, |process| process.host)
    }

    fn post(&self, host_index: u8, target: &str, body: &str) {
        let socket = self.hosts.path(host_index, LOCAL_SOCKET);
        let response = request_unix_within(&socket, "POST", target, &[], body.as_bytes(), REQUEST_TIMEOUT)
            .map(|response| (response.status, response.text()));
        self.log(&format!("host{host_index}: POST {target} {body} = {response:?}"));
        assert!(
            !matches!(response, Ok((400 | 405 | 501, _))),
            "a valid request was rejected"
        );
    }

    /// Returns whether the writer has confirmed the line.
    fn append_line(&mut self, host_index: u8) -> bool {
        let line = format!("line{}", self.project_random.u64(..));
        let script = format!("echo {line} >> /data/log && echo written");
        let output = self.run_and_log_command(
            host_index,
            CLUSTER_SOCKET,
            &["exec", "journal-writer-1", "sh", "-c", &script],
        );
        let is_written = output.stdout == "written\n";
        if is_written && let Some(project) = &mut self.project {
            project.lines.push(line);
        }
        is_written
    }

    /// Checks that one writer runs in a version that the responses allow, on the only host with the volume, and that it
    /// has every acknowledged line.
    pub(super) fn check_project(&self) -> Result<(), String> {
        let Some(project) = &self.project else { return Ok(()) };
        let has_volume = |host_index: &u8| {
            self.run_unlogged_command(*host_index, LOCAL_SOCKET, &["volume", "inspect", VOLUME])
                .code
                == 0
        };
        let owners: Vec<u8> = (0..self.count).filter(has_volume).collect();
        let writers: Vec<SleepProcess> = sleep_processes(&self.cgroups).into_iter().filter(is_writer).collect();
        let log = writers
            .first()
            .and_then(|writer| writer.read_container_file("/data/log"))
            .unwrap_or_default();
        if let [writer] = writers.as_slice()
            && owners == [writer.host]
            && writer.marker >= project.acknowledged
            && project.lines.iter().all(|line| log.lines().any(|read| read == line))
        {
            return Ok(());
        }
        let why = self.run_unlogged_command(0, LOCAL_SOCKET, &["why", "journal_writer"]);
        Err(format!(
            "{project:?} runs as {writers:?} and reads {log:?}; its volume is on {owners:?}; why: {}{}",
            why.stdout, why.stderr
        ))
    }
}

fn is_writer(process: &SleepProcess) -> bool {
    process.marker >= FIRST_MARKER
}

//! Two stacks with the same service names and a shared network. Each has a writer that locks its volume.

use std::process::Command;

use berth_harness::{CommandOutput, request_unix, run, until};

use super::RandomClusterTest;
use super::traffic::serve;
use super::users::{CLUSTER_SOCKET, LOCAL_SOCKET};
use crate::TIMEOUT;
use crate::processes::{SleepProcess, sleep_processes};

/// Each project's name, the mode and published port of its `api`, and its first marker, above those of all services.
const PROJECTS: [(&str, &str, u16, u32); 2] =
    [("prod", "global", 8001, 900_000), ("test", "replicated", 8002, 901_000)];
/// The first marker is that of `api`, and the further even ones are versions of the writer.
const MARKERS_PER_PROJECT: u32 = 1_000;

/// A project's expected state, based on the responses that users received.
#[derive(Debug)]
pub(super) struct Project {
    pub(super) name: &'static str,
    pub(super) port: u16,
    mode: &'static str,
    api_marker: u32,
    /// The writer's marker in the last `up` that succeeded. Each later one may have been applied too.
    acknowledged: u32,
    last_sent: u32,
    /// Whether the writer may be scaled to 0.
    may_be_stopped: bool,
    /// The lines that were confirmed as written to the volume.
    lines: Vec<String>,
}

impl Project {
    pub(super) fn has_task(&self, process: &SleepProcess) -> bool {
        process.marker / MARKERS_PER_PROJECT == self.api_marker / MARKERS_PER_PROJECT
    }

    pub(super) fn is_writer(&self, process: &SleepProcess) -> bool {
        self.has_task(process) && process.marker != self.api_marker
    }

    fn compose_file(&self) -> String {
        include_str!("project.yaml")
            .replace("<name>", self.name)
            .replace("<mode>", self.mode)
            .replace("<port>", &self.port.to_string())
            .replace("<api marker>", &self.api_marker.to_string())
            .replace("<marker>", &self.last_sent.to_string())
            .replace("<serve api>", &serve(&format!("{}_api", self.name)))
            .replace("<serve writer>", &serve(&format!("{}_writer", self.name)))
    }
}

impl RandomClusterTest {
    /// Deploys the projects before the first fault, so that each has an acknowledged version and line.
    pub(super) fn populate_projects(&mut self) {
        self.import_project_image();
        self.hosts.docker(0)[0].ok(&["network", "create", "-d", "overlay", "edge"]);
        for (index, (name, mode, port, api_marker)) in PROJECTS.into_iter().enumerate() {
            self.projects.push(Project {
                name,
                port,
                mode,
                api_marker,
                acknowledged: api_marker + 2,
                last_sent: api_marker + 2,
                may_be_stopped: false,
                lines: Vec::new(),
            });
            let file = self.write_compose_file(index);
            let mut up = self
                .hosts
                .command(0, CLUSTER_SOCKET, &["compose", "-f", &file, "up", "-d"]);
            self.hosts.lan.on_host(0, || run(&mut up, 2 * TIMEOUT)).ok();
            assert!(self.append_line(0, index), "the first line was not written");
        }
        self.expect_all_routes();
    }

    /// Only one host gets the image, and no registry has it.
    fn import_project_image(&self) {
        let [base, archive] = ["rootfs.tar", "site.tar"].map(|name| self.hosts.path(0, name));
        let mut script = Command::new("bash");
        script.args(["-c", include_str!("image.sh"), "bash"]);
        run(script.args([&base, &archive]), TIMEOUT).ok();
        let target = "/images/create?fromSrc=-&repo=site&changes=LABEL%20site%3D1";
        let (socket, body) = (self.hosts.path(0, LOCAL_SOCKET), std::fs::read(archive).unwrap());
        let response = request_unix(&socket, "POST", target, &[], &body).unwrap().text();
        assert!(response.contains("sha256:"), "{response}");
    }

    fn write_compose_file(&self, index: usize) -> String {
        let file = self.hosts.path(0, "compose.yaml");
        std::fs::write(&file, self.projects[index].compose_file()).unwrap();
        file.display().to_string()
    }

    fn compose(&self, host_index: u8, index: usize, arguments: &[&str]) -> CommandOutput {
        let file = self.write_compose_file(index);
        let command = ["compose", "-p", self.projects[index].name, "-f", &file];
        self.run_and_log_command(host_index, CLUSTER_SOCKET, &[&command[..], arguments].concat())
    }

    /// Deploys a project again in half of the calls, changed or not.
    pub(super) fn random_compose_up(&mut self) {
        let hosts = self.usable_hosts();
        if let Some(host_index) = self.project_random.choice(hosts)
            && let Some(index) = self.project_random.choice(0..self.projects.len())
            && self.project_random.bool()
        {
            self.projects[index].last_sent += 2 * self.project_random.u32(..3);
            let output = self.compose(host_index, index, &["up", "-d", "--wait", "--wait-timeout", "2"]);
            if output.code == 0 {
                self.projects[index].acknowledged = self.projects[index].last_sent;
            }
        }
    }

    /// Scales the writer to 0 or, if it may be there already, to 1.
    pub(super) fn stop_or_start_writer(&mut self, host_index: u8, index: usize) {
        let starts = self.projects[index].may_be_stopped;
        let output = self.compose(host_index, index, &["scale", &format!("writer={}", u8::from(starts))]);
        self.projects[index].may_be_stopped = !starts || output.code != 0;
    }

    pub(super) fn start_stopped_writers(&mut self) {
        for index in 0..self.projects.len() {
            until("the writer to be scaled to 1", 3 * TIMEOUT, || {
                if self.projects[index].may_be_stopped {
                    self.stop_or_start_writer(0, index);
                }
                (!self.projects[index].may_be_stopped).then_some(())
            });
        }
    }

    /// Returns whether the writer has confirmed the line.
    pub(super) fn append_line(&mut self, host_index: u8, index: usize) -> bool {
        let line = format!("line{}", self.project_random.u64(..));
        let script = format!("echo {line} >> /data/log && echo written");
        let writer = format!("{}-writer-1", self.projects[index].name);
        let output = self.run_and_log_command(host_index, CLUSTER_SOCKET, &["exec", &writer, "sh", "-c", &script]);
        let is_written = output.stdout == "written\n";
        self.projects[index].lines.extend(is_written.then_some(line));
        is_written
    }

    /// At any time, a writer that runs has every acknowledged line, and none has ever found the volume locked.
    pub(super) fn assert_writers_have_their_data(&self) {
        let processes = sleep_processes(&self.cgroups);
        for project in &self.projects {
            for writer in processes.iter().filter(|process| project.is_writer(process)) {
                let overlap = writer.read_container_file("/data/overlap");
                assert!(overlap.is_none(), "the volume of {} has had two writers", project.name);
                let log = writer.read_container_file("/data/log").unwrap_or_default();
                let has_exited = writer.read_container_file("/etc/passwd").is_none();
                assert!(
                    has_exited || project.lines.iter().all(|line| log.lines().any(|read| read == line)),
                    "{writer:?} reads {log:?} for {project:?}"
                );
            }
        }
    }

    /// Checks that one writer runs in a version that the responses allow, on the only host with the volume.
    pub(super) fn check_project(&self, project: &Project) -> Result<(), String> {
        let inspect = ["volume", "inspect", &format!("{}_data", project.name)];
        let has_volume = |host_index: &u8| self.run_unlogged_command(*host_index, LOCAL_SOCKET, &inspect).code == 0;
        let owners: Vec<u8> = (0..self.count).filter(has_volume).collect();
        let mut writers = sleep_processes(&self.cgroups);
        writers.retain(|process| project.is_writer(process));
        if let [writer] = writers.as_slice()
            && owners == [writer.host]
            && writer.marker >= project.acknowledged
        {
            return Ok(());
        }
        let why = self.run_unlogged_command(0, LOCAL_SOCKET, &["why", &format!("{}_writer", project.name)]);
        Err(format!(
            "{project:?} runs as {writers:?}; its volume is on {owners:?}; why: {}{}",
            why.stdout, why.stderr
        ))
    }
}

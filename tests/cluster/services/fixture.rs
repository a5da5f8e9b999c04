//! Changes services with the Docker CLI and polls them through the API, both at the first host's own socket.

use std::collections::BTreeMap;

use berth_harness::{CommandOutput, DockerCli, Hosts, Response, Swarm, need_root, request_unix, request_within};

use super::*;

/// How long a request to a task may take before it counts as lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A task as `GET /tasks` shows it. Missing fields are empty or 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Task {
    pub(crate) id: String,
    pub(crate) slot: u64,
    pub(crate) host: Option<u8>,
    pub(crate) desired: String,
    pub(crate) state: String,
    pub(crate) error: String,
    pub(crate) container: String,
    pub(crate) pid: i32,
}

impl Task {
    /// Where the test finds a file of the running container.
    pub(crate) fn path(&self, path: &str) -> String {
        format!("/proc/{}/root{path}", self.pid)
    }

    /// The content of a file in the running container, or the error.
    pub(crate) fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.path(path)).unwrap_or_else(|error| format!("{path}: {error}"))
    }

    /// Whether the process exists, whatever the cluster reports.
    pub(crate) fn is_alive(&self) -> bool {
        std::fs::metadata(self.path("/")).is_ok()
    }
}

/// Runs `docker` with arguments that are split at whitespace, except inside single quotes.
pub(crate) fn run_line(docker: &DockerCli, line: &str) -> CommandOutput {
    let mut arguments = Vec::new();
    for (part, is_quoted) in line.split('\'').zip([false, true].into_iter().cycle()) {
        if is_quoted {
            arguments.push(part);
        } else {
            arguments.extend(part.split_whitespace());
        }
    }
    docker.run(&arguments)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// The cluster of one test.
pub(crate) struct Fixture {
    pub(crate) swarm: Swarm,
    /// The index of each host, by node ID.
    nodes: BTreeMap<String, u8>,
}

impl Fixture {
    /// Starts three hosts of Berth or, with `REFERENCE=dockerd`, of Swarm.
    pub(crate) fn start() -> Self {
        need_root();
        if std::env::var("REFERENCE").is_ok_and(|reference| reference == "dockerd") {
            Self::new(Swarm::dockerd().unwrap())
        } else {
            Self::start_berth()
        }
    }

    /// Starts three hosts of Berth, for behaviour that Swarm lacks.
    pub(crate) fn start_berth() -> Self {
        Self::new(Swarm::berth(crate::network::start_encrypted()))
    }

    pub(crate) fn new(swarm: Swarm) -> Self {
        let nodes = request_unix(&swarm.socket(0), "GET", "/nodes", &[], b"")
            .unwrap()
            .json();
        let entry = |node: &Value| -> (String, u8) {
            let name = text(&node["Description"]["Hostname"]);
            (text(&node["ID"]), name.trim_start_matches("host").parse().unwrap())
        };
        let nodes = nodes.as_array().unwrap().iter().map(entry).collect();
        Self { swarm, nodes }
    }

    pub(crate) fn is_berth(&self) -> bool {
        self.swarm.is_berth()
    }

    pub(crate) fn hosts(&self) -> &Hosts {
        self.swarm.berth_hosts().unwrap()
    }

    pub(crate) fn docker(&self, line: &str) -> CommandOutput {
        self.docker_on(0, line)
    }

    pub(crate) fn docker_on(&self, index: u8, line: &str) -> CommandOutput {
        run_line(&self.swarm.docker(index), line)
    }

    /// Waits until a Docker command succeeds with these lines, once they are sorted.
    #[track_caller]
    pub(crate) fn expect_lines(&self, line: &str, expected: &[&str]) {
        expect_that(
            || self.docker(line),
            |output| output.code == 0 && sorted_lines(&output.stdout) == expected,
        );
    }

    /// Creates a service with short delays and does not wait, unless `arguments` override that.
    pub(crate) fn create(&self, name: &str, arguments: &str) -> CommandOutput {
        let delays = "--update-monitor 1s --rollback-monitor 1s --restart-delay 100ms";
        self.docker(&format!(
            "service create -d -q --no-resolve-image {delays} --name {name} {arguments}"
        ))
    }

    /// Creates a service, and returns its tasks once `count` of them run.
    #[track_caller]
    pub(crate) fn run_service(&self, name: &str, count: usize, arguments: &str) -> Vec<Task> {
        self.create(name, arguments).ok();
        self.expect_running(name, count)
    }

    /// Updates a service. The client waits for the outcome unless `flags` has `-d`.
    pub(crate) fn update(&self, name: &str, flags: &str) -> CommandOutput {
        self.docker(&format!("service update -q --no-resolve-image {flags} {name}"))
    }

    /// Writes a file for the Docker client, and returns its path.
    pub(crate) fn write_file(&self, name: &str, content: &str) -> String {
        let path = self.swarm.path(0, name);
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    }

    /// `kind` is `secret` or `config`.
    pub(crate) fn create_data(&self, kind: &str, name: &str, data: &str) -> CommandOutput {
        self.docker(&format!("{kind} create {name} {}", self.write_file("input", data)))
    }

    pub(crate) fn kill(&self, task: &Task) {
        self.docker_on(task.host.unwrap(), &format!("kill {}", task.container))
            .ok();
    }

    pub(crate) fn get(&self, target: &str) -> Response {
        request_unix(&self.swarm.socket(0), "GET", target, &[], b"").unwrap()
    }

    pub(crate) fn post(&self, target: &str, body: &Value) -> Response {
        let headers = [("Content-Type", "application/json")];
        request_unix(
            &self.swarm.socket(0),
            "POST",
            target,
            &headers,
            body.to_string().as_bytes(),
        )
        .unwrap()
    }

    pub(crate) fn inspect(&self, name: &str) -> Value {
        self.get(&format!("/services/{name}")).json()
    }

    #[track_caller]
    pub(crate) fn expect_update_state(&self, name: &str, state: &str) {
        expect_that(
            || self.inspect(name)["UpdateStatus"].clone(),
            |status| status["State"] == state,
        );
    }

    /// All tasks of a service by slot and host, or the API's error.
    fn tasks(&self, name: &str) -> Result<Vec<Task>, String> {
        let filters = percent_encode(&json!({"service": {name: true}}).to_string());
        let response = self.get(&format!("/tasks?filters={filters}"));
        let documents: Vec<Value> = serde_json::from_slice(&response.body).map_err(|_| response.text())?;
        let parse = |task: &Value| {
            let (status, container) = (&task["Status"], &task["Status"]["ContainerStatus"]);
            Task {
                id: text(&task["ID"]),
                slot: task["Slot"].as_u64().unwrap_or(0),
                host: self.nodes.get(&text(&task["NodeID"])).copied(),
                desired: text(&task["DesiredState"]),
                state: text(&status["State"]),
                error: text(&status["Err"]),
                container: text(&container["ContainerID"]),
                pid: i32::try_from(container["PID"].as_i64().unwrap_or(0)).unwrap(),
            }
        };
        let mut tasks: Vec<Task> = documents.iter().map(parse).collect();
        tasks.sort_by_key(|task| (task.slot, task.host));
        Ok(tasks)
    }

    /// Waits until `check` accepts a service's tasks, including the ended ones, and returns them.
    #[track_caller]
    pub(crate) fn expect_tasks(&self, name: &str, check: impl Fn(&[Task]) -> bool) -> Vec<Task> {
        expect_that(|| self.tasks(name), |tasks| tasks.as_deref().is_ok_and(&check)).unwrap()
    }

    /// Like [`Self::expect_tasks`], for the tasks that run and should.
    #[track_caller]
    pub(crate) fn expect_serving(&self, name: &str, check: impl Fn(&[Task]) -> bool) -> Vec<Task> {
        serving(&self.expect_tasks(name, |tasks| check(&serving(tasks))))
    }

    #[track_caller]
    pub(crate) fn expect_running(&self, name: &str, count: usize) -> Vec<Task> {
        self.expect_serving(name, |tasks| tasks.len() == count)
    }

    /// Waits until as many tasks run as in `old`, but none of those.
    #[track_caller]
    pub(crate) fn expect_replaced(&self, name: &str, old: &[Task]) -> Vec<Task> {
        self.expect_serving(name, |tasks| tasks.len() == old.len() && count_kept(old, tasks) == 0)
    }

    /// Checks that exactly these tasks run, and go on running.
    #[track_caller]
    pub(crate) fn expect_kept(&self, name: &str, kept: &[Task]) {
        self.expect_serving(name, |tasks| tasks == kept);
        keep_asserting(|| assert_eq!(serving(&self.tasks(name).unwrap()), kept));
        assert!(kept.iter().all(Task::is_alive), "{kept:?}");
    }

    /// Waits until `/services/NAME` has `count` different addresses, and returns them.
    #[track_caller]
    pub(crate) fn expect_registered(&self, name: &str, count: usize) -> BTreeSet<String> {
        expect_that(
            || BTreeSet::from_iter(registered_addresses(self.hosts(), 0, name)),
            |addresses| addresses.len() == count,
        )
    }

    /// The page that a client outside the cluster gets at a host's port, or the error.
    pub(crate) fn fetch(&self, index: u8, port: u16) -> String {
        let address = std::net::SocketAddr::from((self.swarm.address(index), port));
        let get = || request_within(address, "GET", "/", &[], b"", REQUEST_TIMEOUT);
        match self.swarm.lan().run_in_bridge_netns(get) {
            Ok(response) => response.text(),
            Err(error) => format!("{address}: {error}"),
        }
    }

    /// Waits until all three hosts serve `page` at a port.
    #[track_caller]
    pub(crate) fn expect_page(&self, port: u16, page: &str) {
        expect_eq(|| [0, 1, 2].map(|index| self.fetch(index, port)), [page; 3]);
    }
}

fn serving(tasks: &[Task]) -> Vec<Task> {
    tasks
        .iter()
        .filter(|task| task.state == "running" && task.desired == "running")
        .cloned()
        .collect()
}

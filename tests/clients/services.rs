//! Swarm's clients against three hosts of Berth or, with `REFERENCE=dockerd`, of Swarm.

pub(crate) mod ansible;
mod cli;
pub(crate) mod consul;
mod prometheus;
pub(crate) mod traefik;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::{Berth, CommandOutput, Hosts, Scratch, Swarm, need_root, run, until};

use crate::docker_py::{DEBIAN_DOCKER_PY, PYTHON, install_latest_docker_py};
use crate::network::run_in_netns_of;
use crate::programs::{LONG_TIMEOUT, command_with_clean_env, require_package, source_path};

/// Three hosts with the images `web:1` and `web:2`, which serve `one` and `two`.
struct Fixture {
    swarm: Swarm,
    /// The clients' home and working directory.
    scratch: Scratch,
    /// The Docker CLI to run.
    cli: PathBuf,
}

impl Fixture {
    fn start() -> Self {
        need_root();
        let swarm = if std::env::var("REFERENCE").is_ok_and(|reference| reference == "dockerd") {
            Swarm::dockerd().unwrap()
        } else {
            let hosts = Hosts::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), 3);
            hosts.join_all();
            until("the cluster network", LONG_TIMEOUT, || {
                (hosts.run_berth(0, &["network", "check"]).code == 0).then_some(())
            });
            Swarm::berth(hosts)
        };
        swarm.build_app("web:1", "one");
        swarm.build_app("web:2", "two");
        let cli = PathBuf::from(swarm.docker(0).command(&[]).get_program());
        Self {
            swarm,
            scratch: Scratch::new(),
            cli,
        }
    }

    fn socket_url(&self) -> String {
        format!("unix://{}", self.swarm.socket(0).display())
    }

    fn endpoint_mode(&self) -> &'static str {
        if self.swarm.has_mesh() { "vip" } else { "dnsrr" }
    }

    /// A client of the first host's own socket. Scripts and stack files read `ENDPOINT_MODE`.
    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = command_with_clean_env(program, self.scratch.path());
        command
            .env("DOCKER_HOST", self.socket_url())
            .env("ENDPOINT_MODE", self.endpoint_mode());
        command
    }

    /// Runs the Docker CLI with arguments that are split at whitespace.
    fn docker(&self, line: &str) -> CommandOutput {
        run(self.command(&self.cli).args(line.split_whitespace()), LONG_TIMEOUT)
    }

    /// Waits until a Docker command succeeds with these lines, once they are sorted.
    fn expect_lines(&self, line: &str, expected: &[&str]) {
        until(&format!("`docker {line}` to print {expected:?}"), LONG_TIMEOUT, || {
            let output = self.docker(line);
            let mut lines: Vec<&str> = output.stdout.lines().collect();
            lines.sort_unstable();
            (output.code == 0 && lines == expected).then_some(())
        });
    }

    /// Creates the service `web`, and lets the client wait until its tasks are healthy.
    fn create_web(&self, arguments: &str) {
        let mut docker = self.command(&self.cli);
        docker
            .args([
                "service",
                "create",
                "-q",
                "--name=web",
                "--no-resolve-image",
                "--restart-delay=100ms",
            ])
            .args([
                "--update-monitor=1s",
                "--rollback-monitor=1s",
                "--endpoint-mode",
                self.endpoint_mode(),
            ])
            .args([
                "--health-cmd=wget -qO- http://127.0.0.1/",
                "--health-interval=500ms",
                "--health-retries=100",
            ])
            .args(arguments.split_whitespace());
        run(&mut docker, LONG_TIMEOUT).ok();
    }

    /// Updates `web`, and lets the client wait for the outcome.
    fn update_web(&self, flags: &str) -> CommandOutput {
        self.docker(&format!("service update -q --no-resolve-image {flags} web"))
    }

    /// Creates the overlay `shared`, and runs `work` as a container in it.
    fn in_new_overlay(&self, work: impl FnOnce() + Send) {
        self.docker("network create -d overlay --attachable shared").ok();
        self.docker("run -d --name client --network shared --stop-signal KILL app sleep 10000")
            .ok();
        run_in_netns_of(&self.swarm.docker(0).inspect("client", "/State/Pid"), work);
    }
}

fn run_docker_py(library: Option<&Path>) {
    let cluster = Fixture::start();
    let mut python = cluster.command(PYTHON);
    python
        .envs(library.map(|library| ("PYTHONPATH", library)))
        .arg("-B")
        .arg(source_path("python/docker_services.py"))
        .arg(cluster.socket_url())
        .arg(if cluster.swarm.is_berth() { "berth" } else { "dockerd" });
    run(&mut python, 3 * LONG_TIMEOUT).ok();
}

#[test]
fn debians_docker_py_manages_services_secrets_and_configs() {
    require_package(DEBIAN_DOCKER_PY, "python3-docker");
    run_docker_py(None);
}

#[test]
fn the_newest_docker_py_manages_services_secrets_and_configs() {
    run_docker_py(Some(&install_latest_docker_py()));
}

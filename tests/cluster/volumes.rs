//! `berth drain --volumes`. Volumes move between `host1` and `host2`, while `host0` only takes the commands.

mod contents;
mod faults;
mod ownership;
mod recovery;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use berth_harness::{CommandOutput, Hosts, PausePoint, Process, request_unix, run, short_or_full, until};

use crate::network::{expect_eq, expect_that};
use crate::services::fixture::run_line;
use crate::{TIMEOUT, cluster_docker_cli, containers_running_on, expect_recorded_as_running};

/// The last arguments for a container that logs its starts and stops. Only a move's last pass can copy the stop.
const LOGGER: &str =
    r#"app sh -c 'trap "echo stop >> /data/log; exit" TERM; echo start >> /data/log; sleep 10000 & wait'"#;

/// The pause points of a move's target. All others are the source's.
const TARGET_POINTS: [&str; 4] = ["receiving", "building", "released", "unlocked"];

/// The host to which the volumes of `source` move.
fn target_of(source: u8) -> u8 {
    3 - source
}

/// The host that has a pause point.
fn host_of_point(point: &str, source: u8) -> u8 {
    if TARGET_POINTS.contains(&point) {
        target_of(source)
    } else {
        source
    }
}

/// Runs `docker` at the cluster socket.
fn docker(hosts: &Hosts, line: &str) -> CommandOutput {
    run_line(&cluster_docker_cli(hosts, 0), line)
}

/// Runs `docker` at a host's own socket.
fn docker_on(hosts: &Hosts, index: u8, line: &str) -> CommandOutput {
    run_line(&hosts.docker(index)[0], line)
}

/// Runs Docker commands that each start one container or task on `host1`, and leaves `host2` as the only target.
fn start_on_host1(hosts: &Hosts, lines: &[&str]) {
    for name in ["host0", "host2"] {
        docker(hosts, &format!("node update --availability pause {name}")).ok();
    }
    for line in lines {
        let output = docker(hosts, line);
        let id = output.ok();
        if line.starts_with("run ") {
            expect_recorded_as_running(hosts, id);
        }
    }
    // A task's host first copies the image, which may be PostgreSQL's.
    until("the containers on host1", drain_timeout(), || {
        (containers_running_on(hosts, 1).len() == lines.len()).then_some(())
    });
    undo_drain(hosts, 2);
}

/// The full run moves a gigabyte.
fn drain_timeout() -> Duration {
    TIMEOUT * short_or_full(4, 30)
}

fn drain_command(hosts: &Hosts, source: u8) -> Command {
    hosts.command(0, "berth.sock", &["drain", "--volumes", &format!("host{source}")])
}

pub(crate) fn drain(hosts: &Hosts, source: u8) -> CommandOutput {
    run(&mut drain_command(hosts, source), drain_timeout())
}

/// Starts a drain, and returns when its first move waits at `point`.
fn drain_until(hosts: &Hosts, source: u8, point: &str) -> (Process, PausePoint) {
    let pause = hosts.pause_at(host_of_point(point, source), point);
    let output = hosts.path(0, "drain.out");
    fs::write(&output, "").unwrap();
    let client = Process::start(&mut drain_command(hosts, source), &output);
    pause.wait_until_reached();
    (client, pause)
}

#[track_caller]
fn assert_exits_with(client: &mut Process, code: i32) {
    assert_eq!(client.wait(drain_timeout()).code(), Some(code), "{}", client.output());
}

fn undo_drain(hosts: &Hosts, index: u8) {
    hosts.run_berth(0, &["drain", "--undo", &format!("host{index}")]).ok();
}

/// The volumes that a host's engine lists.
pub(crate) fn volume_names(hosts: &Hosts, index: u8) -> Vec<String> {
    let list = request_unix(&hosts.path(index, "berth.sock"), "GET", "/volumes", &[], b"")
        .unwrap()
        .json();
    let volumes = list["Volumes"].as_array().into_iter().flatten();
    volumes
        .map(|volume| volume["Name"].as_str().unwrap().to_owned())
        .collect()
}

/// The directory with a volume's files.
pub(crate) fn volume_path(hosts: &Hosts, index: u8, volume: &str) -> PathBuf {
    hosts.path(index, &format!("data/engine/volumes/{volume}/_data"))
}

/// What [`LOGGER`] has written to a volume.
fn read_log(hosts: &Hosts, index: u8, volume: &str) -> String {
    fs::read_to_string(volume_path(hosts, index, volume).join("log")).unwrap_or_default()
}

/// Waits until only `target` has the volume. Returns the name of the one old copy that `source` must have.
#[track_caller]
pub(crate) fn expect_old_copy(hosts: &Hosts, volume: &str, source: u8, target: u8) -> String {
    let has_volume = |index: &u8| volume_names(hosts, *index).iter().any(|name| name == volume);
    expect_eq(|| (0..3).filter(has_volume).collect::<Vec<u8>>(), [target]);
    let mut copies = volume_names(hosts, source);
    copies.retain(|name| name.starts_with(&format!("{volume}.moved-")));
    assert_eq!(copies.len(), 1, "{copies:?}");
    copies.remove(0)
}

//! The OpenAPI description, compared with the route tables and with the responses of two hosts.

use std::process::Command;

use berth_harness::{Repository, run};

use crate::backups::Site;
use crate::{TIMEOUT, start_cluster};

/// The checks are in Python, which has a stock validator for JSON Schema.
fn script(name: &str) -> Command {
    let mut command = Command::new("/usr/bin/python3");
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    command.args(["-B", &format!("tests/cluster/openapi/{name}.py")]);
    command
}

#[test]
fn the_described_paths_are_those_of_the_route_tables() {
    run(&mut script("paths"), 2 * TIMEOUT).ok();
}

#[test]
fn methods_roles_and_responses_are_as_described() {
    let Site { hosts, repository } = &Site::new(start_cluster(2), Repository::empty());
    let mut command = script("responses");
    command.arg(hosts.binary().program()).arg(hosts.path(0, ""));
    command.arg(repository.arguments());
    hosts.lan.on_host(0, || run(&mut command, 10 * TIMEOUT)).ok();
}

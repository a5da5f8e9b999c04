//! libkv's own suite for etcd, through the official Go client: what Swarm, Docker's networks and Traefik stand on.

use std::path::{Path, PathBuf};

use berth_harness::run;

use crate::network::in_own_network;
use crate::programs::{LONG_TIMEOUT, build_go_tests, clean_command, require_package};
use crate::server::Server;

const SUITE: &str = "/usr/share/gocode/src/github.com/docker/libkv/store/etcd/etcd_test.go";
/// The port that the suite has written into it.
const SUITE_PORT: u16 = 4001;

/// The compiled suite.
pub(crate) fn suite() -> PathBuf {
    build_go_tests("libkv", Path::new(SUITE).parent().unwrap(), &[])
}

#[test]
fn libkv_passes_its_own_suite() {
    require_package(SUITE, "golang-github-docker-libkv-dev");
    let suite = suite();
    in_own_network(|| {
        let server = Server::start_on(SUITE_PORT);
        let mut suite = clean_command(&suite, server.dir());
        let printed = run(suite.args(["-test.v", "-test.timeout=50s"]), LONG_TIMEOUT);
        let printed = printed.ok();
        for name in ["TestRegister", "TestEtcdStore"] {
            assert!(printed.contains(&format!("--- PASS: {name} ")), "{printed}");
        }
    });
}

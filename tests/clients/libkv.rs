//! libkv's own suite for etcd, through the official Go client: what Swarm, Docker's networks and Traefik stand on.

use std::path::{Path, PathBuf};

use berth_harness::run;

use crate::network::in_own_network;
use crate::programs::{LONG, clean, go_tests, need};
use crate::server::Server;

const SUITE: &str = "/usr/share/gocode/src/github.com/docker/libkv/store/etcd/etcd_test.go";
/// The port that the suite has written into it.
const SUITES_PORT: u16 = 4001;

/// The compiled suite.
pub(crate) fn suite() -> PathBuf {
    go_tests("libkv", Path::new(SUITE).parent().unwrap(), &[])
}

#[test]
fn libkv_passes_its_own_suite() {
    need(SUITE, "golang-github-docker-libkv-dev");
    let suite = suite();
    in_own_network(|| {
        let server = Server::start_on(SUITES_PORT);
        let mut suite = clean(&suite, server.folder());
        let printed = run(suite.args(["-test.v", "-test.timeout=50s"]), LONG);
        let printed = printed.ok();
        for name in ["TestRegister", "TestEtcdStore"] {
            assert!(printed.contains(&format!("--- PASS: {name} ")), "{printed}");
        }
    });
}

//! Runs libkv's own etcd test suite, which uses the official Go client. Swarm, Docker networking and Traefik
//! depend on libkv.

use std::path::{Path, PathBuf};

use berth_harness::run;

use crate::network::run_in_new_netns;
use crate::programs::{LONG_TIMEOUT, build_go_tests, command_with_clean_env, require_package};
use crate::server::Server;

const LIBKV_TEST_FILE: &str = "/usr/share/gocode/src/github.com/docker/libkv/store/etcd/etcd_test.go";
/// The port hard-coded in libkv's tests.
const LIBKV_TEST_PORT: u16 = 4001;

/// Builds libkv's test binary and returns its path.
pub(crate) fn build_libkv_tests() -> PathBuf {
    build_go_tests("libkv", Path::new(LIBKV_TEST_FILE).parent().unwrap(), &[])
}

#[test]
fn libkv_passes_its_own_suite() {
    require_package(LIBKV_TEST_FILE, "golang-github-docker-libkv-dev");
    let suite = build_libkv_tests();
    run_in_new_netns(|| {
        let server = Server::start_on(LIBKV_TEST_PORT);
        let mut suite = command_with_clean_env(&suite, server.dir());
        let printed = run(suite.args(["-test.v", "-test.timeout=50s"]), LONG_TIMEOUT);
        let printed = printed.ok();
        for name in ["TestRegister", "TestEtcdStore"] {
            assert!(printed.contains(&format!("--- PASS: {name} ")), "{printed}");
        }
    });
}

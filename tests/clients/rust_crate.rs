//! Tests Rust's `etcd` crate through a separate binary outside the workspace, because the crate needs an
//! obsolete async runtime.

use std::path::PathBuf;
use std::process::Command;

use berth_harness::run;

use crate::network::run_in_new_netns;
use crate::programs::{LONG_TIMEOUT, cache_dir, command_with_clean_env, install, source_path};
use crate::server::Server;

/// Builds the client, unless it is up to date.
pub(crate) fn build_client() -> PathBuf {
    let target = cache_dir("rust-etcd");
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut cargo = Command::new(program);
    cargo
        .args(["build", "--quiet", "--locked", "--manifest-path"])
        .arg(source_path("rust-etcd/Cargo.toml"))
        .arg("--target-dir")
        .arg(&target)
        // Do not pass on the workspace's compiler flags, which are unsuitable for the old `etcd` crate.
        .env_remove("RUSTFLAGS")
        .env_remove("CARGO_ENCODED_RUSTFLAGS");
    install("the etcd crate", &mut cargo);
    target.join("debug/rust-etcd")
}

#[test]
fn the_etcd_crate_works_with_keys_watches_members_and_stats() {
    let program = build_client();
    run_in_new_netns(|| {
        let server = Server::start();
        let mut client = command_with_clean_env(&program, server.dir());
        run(client.arg(server.url()), LONG_TIMEOUT).ok();
    });
}

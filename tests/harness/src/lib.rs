//! What every black-box suite stands on: scratch places, processes that end, plain HTTP, real clients, and a look
//! for what was left behind. Nothing here knows Berth's code; it starts the binary and talks to it.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod berth;
mod cluster;
mod disk;
mod dns;
mod docker;
mod dockerd;
mod etcd;
mod hosts;
mod http;
mod lan;
mod leftovers;
mod process;
mod pty;
mod reference_programs;
mod registry;
mod rootfs;
mod saved_images;
mod scratch;
mod v3;
mod wait;

pub use berth::{Berth, Engine, Store};
pub use cluster::{Cluster, Member};
pub use disk::Disk;
pub use dns::{Dns, Zone, srv_zone};
pub use docker::{DockerCli, clients};
pub use dockerd::{Dockerd, enter_new_netns, unmount_below};
pub use etcd::{Etcd, EtcdCluster};
pub use hosts::Hosts;
pub use http::{Connection, Response, Stream, request, request_unix, request_unix_within, request_within};
pub use lan::Lan;
pub use leftovers::Leftovers;
pub use process::{CommandOutput, Process, run};
pub use pty::PtyClient;
pub use reference_programs::{
    reference_client_path, reference_command, reference_version, set_reference_root,
};
pub use registry::{ProxyRules, Registry, RegistryProxy};
pub use rootfs::{busybox_rootfs, import_app, tools_rootfs};
pub use saved_images::{SavedImage, SavedImages};
pub use scratch::{Scratch, free_port};
pub use v3::{V3, V3Stream, base64, decode_int64, decode_text};
pub use wait::{eventually, until};

/// Whether the long tests go to their full numbers: with `BERTH_TEST_FULL=1` in the environment.
#[must_use]
pub fn is_full_run() -> bool {
    std::env::var_os("BERTH_TEST_FULL").is_some_and(|value| value == "1")
}

/// How many rounds a long test has: `whole` with `BERTH_TEST_FULL=1`, `short` otherwise.
#[must_use]
pub fn rounds<T>(short: T, long: T) -> T {
    if is_full_run() { long } else { short }
}

/// Reports that the test, or a part of it, does not run. `cargo xtask test` then counts it as skipped.
pub fn skip(reason: &str) {
    // Not through the macros, whose output `cargo test` hides.
    let line = format!("\nskipped: {reason}\n");
    std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).unwrap();
}

/// The seed of a random test: `BERTH_FAULT_SEED` if it is set, a new one in the full run, and otherwise `fixed`.
///
/// # Panics
/// When the variable is not a number.
#[must_use]
#[allow(clippy::print_stdout, reason = "it is shown when the test fails")]
pub fn seed(fixed: u64) -> u64 {
    let from_env = std::env::var("BERTH_FAULT_SEED").map(|text| text.parse().unwrap());
    let seed = from_env.unwrap_or_else(|_| rounds(fixed, fastrand::u64(..)));
    println!("to repeat this run: BERTH_FAULT_SEED={seed}");
    seed
}

/// Tests that make namespaces, mounts and cgroups cannot run otherwise; they say so and fail.
///
/// # Panics
/// When the test does not run as root.
pub fn need_root() {
    assert!(
        nix::unistd::geteuid().is_root(),
        "this test makes namespaces, mounts and cgroups: run it as root"
    );
}

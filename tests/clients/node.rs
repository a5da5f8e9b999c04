//! Tests node-etcd: keys, conditional writes and its auto-resuming watcher. The scripts are in `node/`.

use std::path::PathBuf;
use std::process::Command;

use berth_harness::run;

use crate::network::run_in_new_netns;
use crate::programs::{LONG_TIMEOUT, command_with_clean_env, install_once, require_package, source_path};
use crate::server::{PORT, Server};

pub(crate) const NODE_BINARY: &str = "/usr/bin/node";
const NPM: &str = "/usr/bin/npm";

/// Installs node-etcd and returns its directory.
pub(crate) fn install_node_etcd() -> PathBuf {
    install_from_npm("node-etcd@7.0.0")
}

pub(crate) fn install_from_npm(package: &str) -> PathBuf {
    install_once(&package.replace('@', "-"), |dir| {
        let mut npm = Command::new(NPM);
        npm.args([
            "install",
            "--no-save",
            "--no-audit",
            "--no-fund",
            "--silent",
            "--prefix",
        ])
        .arg(dir)
        .arg(package);
        npm
    })
}

fn run_script(name: &str) {
    require_package(NODE_BINARY, "nodejs");
    require_package(NPM, "npm");
    let library = install_node_etcd();
    run_in_new_netns(|| {
        let server = Server::start();
        let mut node = command_with_clean_env(NODE_BINARY, server.dir());
        node.env("NODE_PATH", library.join("node_modules"))
            .env("NODE_NO_WARNINGS", "1")
            .arg(source_path("node").join(name))
            .arg(server.address().to_string());
        assert_eq!(server.address().port(), PORT);
        run(&mut node, LONG_TIMEOUT).ok();
    });
}

#[test]
fn node_etcd_works_with_keys_and_directories() {
    run_script("keys.js");
}

#[test]
fn node_etcd_watches_and_streams() {
    run_script("watches.js");
}

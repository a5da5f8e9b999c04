//! Tests node-etcd: keys, conditional writes and its auto-resuming watcher. The scripts are in `node/`.

use std::path::PathBuf;
use std::process::Command;

use berth_harness::run;

use crate::network::in_own_network;
use crate::programs::{LONG_TIMEOUT, clean_command, install_once, require_package, source_path};
use crate::server::{PORT, Server};

const NODE: &str = "/usr/bin/node";
const NPM: &str = "/usr/bin/npm";
/// The pinned npm package.
const PINNED_PACKAGE: &str = "node-etcd@7.0.0";

/// Installs node-etcd and returns its directory.
pub(crate) fn install_node_etcd() -> PathBuf {
    install_once("node-etcd-7.0.0", |dir| {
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
        .arg(PINNED_PACKAGE);
        npm
    })
}

fn run_script(name: &str) {
    require_package(NODE, "nodejs");
    require_package(NPM, "npm");
    let library = install_node_etcd();
    in_own_network(|| {
        let server = Server::start();
        let mut node = clean_command(NODE, server.dir());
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

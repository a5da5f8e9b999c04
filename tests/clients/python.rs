//! Tests python-etcd and python-etcd3: keys, error classes, watches, locks and an election. The scripts are
//! in `python/`.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::run;

use crate::network::run_in_new_netns;
use crate::programs::{LONG_TIMEOUT, command_with_clean_env, install_once, require_package, source_path};
use crate::server::{PORT, Server};

pub(crate) const PYTHON: &str = "/usr/bin/python3";
/// Pinned versions of python-etcd and its dependencies.
const PINNED_PACKAGES: &[&str] = &["python-etcd==0.4.5", "urllib3==1.26.18", "dnspython==2.6.1"];

/// Installs python-etcd and returns its directory.
pub(crate) fn install_python_etcd() -> PathBuf {
    install_from_pypi("python-etcd-0.4.5", PINNED_PACKAGES)
}

pub(crate) fn install_from_pypi(name: &str, packages: &[&str]) -> PathBuf {
    install_once(name, |dir| {
        let mut pip = Command::new(PYTHON);
        pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"])
            .args(["--root-user-action=ignore", "--target"])
            .arg(dir)
            .args(packages);
        pip
    })
}

fn run_v2_script(name: &str) {
    require_package(PYTHON, "python3");
    require_package("/usr/bin/pip3", "python3-pip");
    let library = install_python_etcd();
    run_script(name, &library);
}

fn run_v3_script(name: &str) {
    require_package("/usr/lib/python3/dist-packages/etcd3", "python3-etcd3");
    run_script(name, Path::new("/usr/lib/python3/dist-packages"));
}

fn run_script(name: &str, library: &Path) {
    run_in_new_netns(|| {
        let server = Server::start();
        let mut python = command_with_clean_env(PYTHON, server.dir());
        python
            .env("PYTHONPATH", library)
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .arg(source_path("python").join(name))
            .arg(PORT.to_string());
        run(&mut python, LONG_TIMEOUT).ok();
    });
}

#[test]
fn python_etcd_works_with_keys_and_directories() {
    run_v2_script("keys.py");
}

#[test]
fn python_etcd_raises_its_class_for_each_error() {
    run_v2_script("errors.py");
}

#[test]
fn python_etcd_watches() {
    run_v2_script("watches.py");
}

#[test]
fn python_etcd_locks_exclude_each_other() {
    run_v2_script("locks.py");
}

#[test]
fn python_etcd_elects_one_leader_after_another() {
    run_v2_script("election.py");
}

#[test]
fn python_etcd3_works_with_keys_and_transactions() {
    run_v3_script("v3_keys.py");
}

#[test]
fn python_etcd3_watches_leases_and_locks() {
    run_v3_script("v3_watches.py");
}

//! Fetches and builds the clients. `cargo xtask test` runs this before the first test, and only this with a network.

use berth_harness::full;

use crate::{debian13, docker_py, etcdctl3, kubernetes, libkv, moving, node, projects, python, rust_crate};

#[test]
fn clients_are_installed() {
    let mut paths = vec![
        debian13::programs(),
        docker_py::newest(),
        etcdctl3::newer(),
        libkv::suite(),
        moving::newer_etcd(),
        node::library(),
        projects::debian_base(),
        python::library(),
        rust_crate::program(),
    ];
    if full() {
        paths.extend([debian13::current_programs(), kubernetes::programs()]);
    }
    for path in paths {
        assert!(path.exists(), "{} is missing", path.display());
    }
}

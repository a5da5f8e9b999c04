//! The Swarm modules of Ansible's `community.docker`. The assertions are in `playbook.yml`.

use std::path::PathBuf;

use berth_harness::run;

use super::Fixture;
use crate::docker_py::{PYTHON, install_with_pip};
use crate::programs::{LONG_TIMEOUT, is_full_run_or_skip, source_path};

/// Installs the newest Ansible for Debian's Python, with the libraries of its modules, and returns the directory.
pub(crate) fn install_ansible() -> PathBuf {
    // Compiling all of its collections would take longer than the test.
    install_with_pip("ansible", &["--no-compile", "ansible", "docker", "jsondiff"])
}

#[test]
fn ansible_manages_services_and_stacks_idempotently() {
    if !is_full_run_or_skip("Ansible") {
        return;
    }
    let cluster = Fixture::start();
    let mut ansible = cluster.command(PYTHON);
    ansible
        .env("PYTHONPATH", install_ansible())
        .env("ANSIBLE_PYTHON_INTERPRETER", PYTHON)
        .env("ANSIBLE_REMOTE_TMP", cluster.scratch.join("modules"))
        .args(["-m", "ansible.cli.playbook", "--inventory=localhost,", "--diff", "-v"])
        .arg(source_path("services/playbook.yml"));
    let output = run(&mut ansible, 10 * LONG_TIMEOUT);
    // A play that matches no host succeeds too.
    assert!(output.ok().contains("TASK [Remove the stack]"), "{output:?}");
    for list in ["service ls -q", "secret ls -q", "config ls -q"] {
        cluster.expect_lines(list, &[]);
    }
}

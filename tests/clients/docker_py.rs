//! Runs Debian's and the latest docker-py against an engine. The scripts are in `python/`.

use std::path::PathBuf;
use std::process::Command;

use berth_harness::{Berth, Engine, Scratch, need_root, run, write_busybox_rootfs};

use crate::programs::{LONG_TIMEOUT, command_with_clean_env, install_once, require_package, source_path};

pub(crate) const PYTHON: &str = "/usr/bin/python3";
pub(crate) const DEBIAN_DOCKER_PY: &str = "/usr/lib/python3/dist-packages/docker/client.py";
/// Pinned versions of the latest docker-py and its dependencies.
const PINNED_PACKAGES: &[&str] = &[
    "docker==7.1.0",
    "requests==2.32.3",
    "urllib3==2.2.3",
    "certifi==2024.8.30",
    "charset-normalizer==3.4.0",
    "idna==3.10",
];

/// Installs the latest docker-py and returns its directory.
pub(crate) fn install_latest_docker_py() -> PathBuf {
    install_with_pip("docker-py-7.1.0", PINNED_PACKAGES)
}

/// Runs `pip install` on first use, and returns the directory for `PYTHONPATH`.
pub(crate) fn install_with_pip(name: &str, arguments: &[&str]) -> PathBuf {
    require_package("/usr/bin/pip3", "python3-pip");
    install_once(name, |dir| {
        let mut pip = Command::new(PYTHON);
        pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"])
            .args(["--root-user-action=ignore", "--target"])
            .arg(dir)
            .args(arguments);
        pip
    })
}

fn run_script(name: &str, library: Option<PathBuf>) {
    need_root();
    require_package(PYTHON, "python3");
    let scratch = Scratch::new();
    let mut engine = Engine::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), &scratch, &[]);
    let mut python = command_with_clean_env(PYTHON, scratch.path());
    if let Some(library) = library {
        python.env("PYTHONPATH", library);
    }
    python
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .arg(source_path("python").join(name))
        .arg(engine.socket_url())
        .arg(write_busybox_rootfs(scratch.path()));
    run(&mut python, LONG_TIMEOUT).ok();
    engine.teardown();
    engine.leftovers().expect_none();
}

#[test]
fn debians_docker_py_works_with_containers() {
    require_package(DEBIAN_DOCKER_PY, "python3-docker");
    run_script("docker_containers.py", None);
}

#[test]
fn debians_docker_py_works_with_files_volumes_and_networks() {
    require_package(DEBIAN_DOCKER_PY, "python3-docker");
    run_script("docker_things.py", None);
}

#[test]
fn the_newest_docker_py_works_with_containers() {
    run_script("docker_containers.py", Some(install_latest_docker_py()));
}

#[test]
fn the_newest_docker_py_works_with_files_volumes_and_networks() {
    run_script("docker_things.py", Some(install_latest_docker_py()));
}

//! Container isolation tests: forbidden operations tried from inside by a probe program, what containers can
//! see, malicious archives, and races. `REFERENCE` runs them against dockerd, as in `tests/docker_api`.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod audit;
mod host_visibility;
mod malicious_archives;
mod oci;
mod privileges;
mod races;
#[path = "../docker_api/reference.rs"]
#[expect(dead_code, reason = "the other suite needs more of it")]
mod reference;
mod seccomp;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use berth_harness::{Berth, DockerCli, Scratch, installed_docker_clis, need_root, run, write_busybox_rootfs};

use reference::{Daemon, skip_on_reference};

/// Timeout for commands such as the compiler or `tar`.
const TIMEOUT: Duration = Duration::from_secs(60);

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// The path of the probe program that runs inside containers. It is compiled once, statically, so that it
/// needs no libraries from the image. A machine without a compiler names it in `BERTH_TEST_PROBE`.
fn probe_program_path() -> &'static Path {
    static PROBE_PATH: OnceLock<PathBuf> = OnceLock::new();
    PROBE_PATH.get_or_init(|| {
        if let Some(given) = std::env::var_os("BERTH_TEST_PROBE") {
            return given.into();
        }

        let mut hasher = DefaultHasher::new();
        include_str!("probe.c").hash(&mut hasher);
        let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("probe-{:x}", hasher.finish()));
        if program.exists() {
            return program;
        }
        let temp_file = program.with_extension(std::process::id().to_string());
        let mut compiler = Command::new("cc");
        compiler
            .args(["-static", "-O1", "-Wall", "-Wextra", "-Werror", "-o"])
            .arg(&temp_file)
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/runtime/probe.c"));
        let finished = run(&mut compiler, TIMEOUT);
        assert_eq!(finished.code, 0, "{}", finished.stderr);
        // Never replace an existing binary: another test may be about to mount it.
        drop(std::fs::hard_link(&temp_file, &program));
        std::fs::remove_file(&temp_file).unwrap();
        program
    })
}

/// Test fixture: an engine with the image `app`, a Docker client, and the probe program.
#[derive(Debug)]
struct Fixture {
    engine: Daemon,
    docker: DockerCli,
    scratch: Scratch,
    /// The `-v` value that mounts the probe program at `/probe`.
    probe_mount: String,
}

impl Fixture {
    fn new() -> Self {
        Self::start(&[])
    }

    /// Starts the fixture with extra Berth engine flags.
    fn start(flags: &[&str]) -> Self {
        need_root();
        let scratch = Scratch::new();
        let engine = Daemon::start(&scratch, flags);
        let mut docker_clients = installed_docker_clis(&engine.socket(), &scratch.join("docker-config"));
        let docker = docker_clients.swap_remove(0);
        let rootfs = write_busybox_rootfs(scratch.path());
        let imported = docker.ok(&["import", &rootfs.to_string_lossy(), "app"]);
        assert!(imported.starts_with("sha256:"), "{imported}");
        Self {
            engine,
            docker,
            probe_mount: format!("{}:/probe:ro", probe_program_path().display()),
            scratch,
        }
    }

    /// Runs a command in a new container with the probe mounted and returns its stdout.
    fn run_in_container(&self, flags: &[&str], command: &[&str]) -> String {
        let args = [&["run", "--rm", "-v", &self.probe_mount], flags, &["app"], command].concat();
        self.docker.ok(&args)
    }

    /// Runs a shell script in a new container and returns its stdout.
    fn run_script(&self, flags: &[&str], script: &str) -> String {
        self.run_in_container(flags, &["sh", "-c", script])
    }

    /// Stops everything and fails if any resource has leaked.
    fn finish(mut self) {
        self.engine.finish();
    }
}

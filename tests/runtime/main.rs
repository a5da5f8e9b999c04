//! What containers cannot do, tried from inside by a program of ours; what they see, each line of it; and what is left of
//! hostile archives and of races. `REFERENCE` runs the same on dockerd, as with `tests/docker_api`.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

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

use berth_harness::{Berth, DockerCli, Scratch, busybox_rootfs, clients, need_root, run};

use reference::{Daemon, skip_on_reference};

/// Longest that a compiler or an archiver may take.
const TIMEOUT: Duration = Duration::from_secs(60);

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// The program that tries things inside, compiled once: it must not need any library of an image.
fn probe() -> &'static Path {
    static PROBE_PATH: OnceLock<PathBuf> = OnceLock::new();
    PROBE_PATH.get_or_init(|| {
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
        // It is never replaced: another test may be about to mount it.
        drop(std::fs::hard_link(&temp_file, &program));
        std::fs::remove_file(&temp_file).unwrap();
        program
    })
}

/// An engine with the image `app`, a client, and the probe.
#[derive(Debug)]
struct Fixture {
    engine: Daemon,
    docker: DockerCli,
    scratch: Scratch,
    /// A `-v` that brings the probe into a container, as `/probe`.
    probe_mount: String,
}

impl Fixture {
    fn new() -> Self {
        Self::start(&[])
    }

    /// With flags of Berth's.
    fn start(flags: &[&str]) -> Self {
        need_root();
        let scratch = Scratch::new();
        let engine = Daemon::start(&scratch, flags);
        let mut docker_clients = clients(&engine.socket(), &scratch.join("docker-config"));
        let docker = docker_clients.swap_remove(0);
        let rootfs = busybox_rootfs(scratch.path());
        let imported = docker.ok(&["import", &rootfs.to_string_lossy(), "app"]);
        assert!(imported.starts_with("sha256:"), "{imported}");
        Self {
            engine,
            docker,
            probe_mount: format!("{}:/probe:ro", probe().display()),
            scratch,
        }
    }

    /// What a command prints in a new container with the probe.
    fn run_in_container(&self, flags: &[&str], command: &[&str]) -> String {
        let args = [
            &["run", "--rm", "-v", &self.probe_mount],
            flags,
            &["app"],
            command,
        ]
        .concat();
        self.docker.ok(&args)
    }

    /// The same of a script.
    fn script(&self, flags: &[&str], script: &str) -> String {
        self.run_in_container(flags, &["sh", "-c", script])
    }

    /// Stops all and fails when anything is left.
    fn finish(mut self) {
        self.engine.finish();
    }
}

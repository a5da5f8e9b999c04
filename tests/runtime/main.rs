//! What containers cannot do, tried from inside by a program of ours; what they see, each line of it; and what is left of
//! hostile archives and of races. `REFERENCE` runs the same on dockerd, as with `tests/docker_api`.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod audit;
mod calls;
mod hostile;
mod oci;
mod races;
#[path = "../docker_api/reference.rs"]
#[expect(dead_code, reason = "the other suite needs more of it")]
mod reference;
mod rights;
mod views;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use berth_harness::{Berth, DockerCli, Scratch, busybox_rootfs, clients, need_root, run};

use reference::{Daemon, skipped};

/// Longest that a compiler or an archiver may take.
const PATIENCE: Duration = Duration::from_secs(60);

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// The program that tries things inside, compiled once: it must not need any library of an image.
fn probe() -> &'static Path {
    static PLACE: OnceLock<PathBuf> = OnceLock::new();
    PLACE.get_or_init(|| {
        let mut source = DefaultHasher::new();
        include_str!("probe.c").hash(&mut source);
        let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("probe-{:x}", source.finish()));
        if program.exists() {
            return program;
        }
        let fresh = program.with_extension(std::process::id().to_string());
        let mut compiler = Command::new("cc");
        compiler
            .args(["-static", "-O1", "-Wall", "-Wextra", "-Werror", "-o"])
            .arg(&fresh)
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/runtime/probe.c"));
        let finished = run(&mut compiler, PATIENCE);
        assert_eq!(finished.code, 0, "{}", finished.stderr);
        // It is never replaced: another test may be about to mount it.
        drop(std::fs::hard_link(&fresh, &program));
        std::fs::remove_file(&fresh).unwrap();
        program
    })
}

/// An engine with the image `app`, a client, and the probe.
#[derive(Debug)]
struct Bench {
    engine: Daemon,
    docker: DockerCli,
    scratch: Scratch,
    /// A `-v` that brings the probe into a container, as `/probe`.
    probe: String,
}

impl Bench {
    fn new() -> Self {
        Self::start(&[])
    }

    /// With flags of Berth's.
    fn start(flags: &[&str]) -> Self {
        need_root();
        let scratch = Scratch::new();
        let engine = Daemon::start(&scratch, flags);
        let mut found = clients(&engine.socket(), &scratch.join("docker-config"));
        let docker = found.swap_remove(0);
        let rootfs = busybox_rootfs(scratch.path());
        let imported = docker.ok(&["import", &rootfs.to_string_lossy(), "app"]);
        assert!(imported.starts_with("sha256:"), "{imported}");
        Self {
            engine,
            docker,
            probe: format!("{}:/probe:ro", probe().display()),
            scratch,
        }
    }

    /// What a command prints in a new container with the probe.
    fn inside(&self, flags: &[&str], command: &[&str]) -> String {
        let line = [&["run", "--rm", "-v", &self.probe], flags, &["app"], command].concat();
        self.docker.ok(&line)
    }

    /// The same of a script.
    fn script(&self, flags: &[&str], script: &str) -> String {
        self.inside(flags, &["sh", "-c", script])
    }

    /// Stops all and fails when anything is left.
    fn finish(mut self) {
        self.engine.finish();
    }
}

//! Docker's command line with buildx, and Compose, as Debian 13 has them, on an engine of the test.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use berth_harness::{Berth, Engine, Finished, Scratch, busybox_rootfs, need_root, run};

use crate::programs::{LONG, clean, installed, need, source};

/// The same programs as they are today. Debian's next release changes from day to day.
pub(crate) fn current_programs() -> PathBuf {
    need("/usr/bin/apt-get", "apt");
    installed("docker-debian-sid", |folder| {
        let mut script = Command::new(source("debian13.sh"));
        script
            .arg(folder)
            .args(["--suite", "sid", "docker-cli", "docker-buildx", "docker-compose"]);
        script
    })
}

/// The folder with the programs; they run on Debian 12, too.
pub(crate) fn programs() -> PathBuf {
    need("/usr/bin/apt-get", "apt");
    installed("docker-debian-13", |folder| {
        let mut script = Command::new(source("debian13.sh"));
        script
            .arg(folder)
            .args(["docker-cli", "docker-buildx", "docker-compose"]);
        script
    })
}

/// An engine, the clients, and the image `base` of busybox.
pub(crate) struct Bench {
    pub(crate) engine: Engine,
    pub(crate) scratch: Scratch,
    programs: PathBuf,
}

impl Bench {
    pub(crate) fn new() -> Self {
        Self::with(&[])
    }

    /// The same with further flags of the engine.
    pub(crate) fn with(flags: &[&str]) -> Self {
        Self::of(programs(), flags)
    }

    /// The same with the programs of today.
    pub(crate) fn of_today() -> Self {
        Self::of(current_programs(), &[])
    }

    fn of(programs: PathBuf, flags: &[&str]) -> Self {
        need_root();
        let scratch = Scratch::new();
        let plugins = scratch.join("docker/cli-plugins");
        fs::create_dir_all(&plugins).unwrap();
        for plugin in ["docker-buildx", "docker-compose"] {
            let program = programs.join("usr/libexec/docker/cli-plugins").join(plugin);
            symlink(program, plugins.join(plugin)).unwrap();
        }
        let engine = Engine::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), &scratch, flags);
        let bench = Self {
            engine,
            scratch,
            programs,
        };
        let rootfs = busybox_rootfs(bench.scratch.path());
        bench.docker(&["import", rootfs.to_str().unwrap(), "base"]).ok();
        bench
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut docker = clean(self.programs.join("usr/bin/docker"), self.scratch.path());
        docker
            .env("DOCKER_CONFIG", self.scratch.join("docker"))
            .env("DOCKER_HOST", self.engine.host())
            .args(arguments);
        docker
    }

    pub(crate) fn docker(&self, arguments: &[&str]) -> Finished {
        run(&mut self.command(arguments), LONG)
    }

    /// A folder with files.
    pub(crate) fn folder(&self, name: &str, files: &[(&str, &str)]) -> String {
        let folder = self.scratch.join(name);
        for (file, text) in files {
            let path = folder.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        folder.to_str().unwrap().to_owned()
    }

    pub(crate) fn finish(mut self) {
        self.engine.teardown();
        self.engine.leftovers().expect_none();
    }
}

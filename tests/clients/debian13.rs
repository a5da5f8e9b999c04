//! Test fixture that runs Debian 13's Docker CLI, buildx and Compose against a test engine.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use berth_harness::{Berth, CommandOutput, Engine, Scratch, need_root, run, write_busybox_rootfs};

use crate::programs::{LONG_TIMEOUT, command_with_clean_env, install_once, require_package, source_path};

/// Installs the latest Docker clients from Debian sid, which changes daily.
pub(crate) fn latest_clients_dir() -> PathBuf {
    require_package("/usr/bin/apt-get", "apt");
    install_once("docker-debian-sid", |dir| {
        let mut script = Command::new(source_path("debian13.sh"));
        script
            .arg(dir)
            .args(["--suite", "sid", "docker-cli", "docker-buildx", "docker-compose"]);
        script
    })
}

/// Installs Debian 13's Docker clients and returns their directory. They also run on Debian 12.
pub(crate) fn debian13_clients_dir() -> PathBuf {
    require_package("/usr/bin/apt-get", "apt");
    install_once("docker-debian-13", |dir| {
        let mut script = Command::new(source_path("debian13.sh"));
        script.arg(dir).args(["docker-cli", "docker-buildx", "docker-compose"]);
        script
    })
}

/// An engine, the Docker clients and a busybox image named `base`.
pub(crate) struct DockerFixture {
    pub(crate) engine: Engine,
    pub(crate) scratch: Scratch,
    programs: PathBuf,
}

impl DockerFixture {
    pub(crate) fn new() -> Self {
        Self::with_flags(&[])
    }

    /// Like `new`, with extra engine flags.
    pub(crate) fn with_flags(flags: &[&str]) -> Self {
        Self::with_clients(debian13_clients_dir(), flags)
    }

    /// Like `new`, with the latest clients from Debian sid.
    pub(crate) fn with_latest_clients() -> Self {
        Self::with_clients(latest_clients_dir(), &[])
    }

    fn with_clients(programs: PathBuf, flags: &[&str]) -> Self {
        need_root();
        let scratch = Scratch::new();
        let plugins = scratch.join("docker/cli-plugins");
        fs::create_dir_all(&plugins).unwrap();
        for plugin in ["docker-buildx", "docker-compose"] {
            let program = programs.join("usr/libexec/docker/cli-plugins").join(plugin);
            symlink(program, plugins.join(plugin)).unwrap();
        }
        let engine = Engine::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), &scratch, flags);
        let fixture = Self {
            engine,
            scratch,
            programs,
        };
        let rootfs = write_busybox_rootfs(fixture.scratch.path());
        fixture.docker(&["import", rootfs.to_str().unwrap(), "base"]).ok();
        fixture
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut docker = command_with_clean_env(self.programs.join("usr/bin/docker"), self.scratch.path());
        docker
            .env("DOCKER_CONFIG", self.scratch.join("docker"))
            .env("DOCKER_HOST", self.engine.socket_url())
            .args(arguments);
        docker
    }

    pub(crate) fn docker(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments), LONG_TIMEOUT)
    }

    /// Creates a directory with the given files and returns its path.
    pub(crate) fn dir_with_files(&self, name: &str, files: &[(&str, &str)]) -> String {
        let dir = self.scratch.join(name);
        for (file, text) in files {
            let path = dir.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir.to_str().unwrap().to_owned()
    }

    pub(crate) fn teardown(mut self) {
        self.engine.teardown();
        self.engine.leftovers().expect_none();
    }
}

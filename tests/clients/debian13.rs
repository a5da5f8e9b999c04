//! Test fixture that runs the Docker CLI, buildx and Compose against a test engine: Debian 13's, or in the full
//! run the newest.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::{Berth, CommandOutput, DOCKER, Engine, Scratch, is_full_run, need_root, run, write_busybox_rootfs};

use crate::programs::{
    LONG_TIMEOUT, command_with_clean_env, install_from_conda_forge, install_once, require_package, source_path,
};

const DEBIAN_PLUGINS: &str = "usr/libexec/docker/cli-plugins";

/// The paths of the Docker CLI and its plugins.
pub(crate) struct DockerClients {
    pub(crate) docker: PathBuf,
    pub(crate) compose: PathBuf,
    buildx: PathBuf,
}

impl DockerClients {
    /// Debian 13's clients, which `cargo xtask test` provides.
    pub(crate) fn debian13() -> Self {
        Self {
            docker: DOCKER.into(),
            compose: "/usr/lib/berth-tests/docker-compose".into(),
            buildx: "/usr/lib/berth-tests/docker-buildx".into(),
        }
    }

    /// Debian 13's clients. The full run installs conda-forge's CLI and Compose, and Debian sid's buildx.
    pub(crate) fn for_this_run() -> Self {
        if !is_full_run() {
            return Self::debian13();
        }
        let conda = install_from_conda_forge(&["docker-cli", "docker-compose"]);
        let sid = unpack("buildx-debian-sid", &["--suite", "sid", "docker-buildx"]);
        Self {
            docker: conda.join("docker"),
            compose: conda.join("docker-compose"),
            buildx: sid.join(DEBIAN_PLUGINS).join("docker-buildx"),
        }
    }

    /// Adds the plugins to a `DOCKER_CONFIG` directory.
    pub(crate) fn link_plugins(&self, config: &Path) {
        let plugins = config.join("cli-plugins");
        fs::create_dir_all(&plugins).unwrap();
        for plugin in [&self.buildx, &self.compose] {
            symlink(plugin, plugins.join(plugin.file_name().unwrap())).unwrap();
        }
    }
}

fn unpack(name: &str, arguments: &[&str]) -> PathBuf {
    require_package("/usr/bin/apt-get", "apt");
    install_once(name, |dir| {
        let mut script = Command::new(source_path("debian13.sh"));
        script.arg(dir).args(arguments);
        script
    })
}

/// An engine, the Docker clients and a busybox image named `base`.
pub(crate) struct DockerFixture {
    pub(crate) engine: Engine,
    pub(crate) scratch: Scratch,
    clients: DockerClients,
}

impl DockerFixture {
    pub(crate) fn new() -> Self {
        Self::with_flags(&[])
    }

    /// Like `new`, with extra engine flags.
    pub(crate) fn with_flags(flags: &[&str]) -> Self {
        need_root();
        let (scratch, clients) = (Scratch::new(), DockerClients::for_this_run());
        clients.link_plugins(&scratch.join("docker"));
        let engine = Engine::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), &scratch, flags);
        let fixture = Self {
            engine,
            scratch,
            clients,
        };
        let rootfs = write_busybox_rootfs(fixture.scratch.path());
        fixture.docker(&["import", rootfs.to_str().unwrap(), "base"]).ok();
        fixture
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut docker = command_with_clean_env(&self.clients.docker, self.scratch.path());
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

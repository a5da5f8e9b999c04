//! `berth` on a laptop: a user without privileges, outside the cluster, with files that no host sees, and real ssh.

mod connections;
mod deploys;
mod tunnels;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use berth_harness::{Berth, CommandOutput, Hosts, Process, Scratch, is_full_run, need_root, run, until};

use crate::debian13::DockerClients;
use crate::programs::{command_with_clean_env, install_once, source_path};

const BERTH: &str = env!("CARGO_BIN_EXE_berth");

/// Allows for a deploy or a failover on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);

/// Runs the script `$4` as `nobody`, with the current directory at `/srv`. Like a Mac, it has no `/proc` and `/sys`.
/// Its processes are listed in `/srv/processes`.
const ENTER_SCRIPT: &str = r#"
    mount --bind "$1" bin/berth; mount --bind "$2" bin/docker; mount --bind "$3" images; mount --rbind . /srv; cd /srv
    mount -t proc proc processes; mount -t tmpfs none /sys; mount -t tmpfs none /proc
    export HOME=/srv TMPDIR=/srv/tmp PATH=/srv/bin:$PATH
    exec setpriv --reuid 65534 --regid 65534 --clear-groups bash -ec "$4""#;

/// The client as a Mac has it, without the servers. The full run takes the hosts' binary, which Linux laptops use.
fn laptop_binary() -> PathBuf {
    let name = if is_full_run() { "berth" } else { "berth_client" };
    Path::new(BERTH).with_file_name(name)
}

/// The root file systems with nginx, Redis and the clients.
pub(crate) fn install_images() -> PathBuf {
    install_once("laptop-images", |dir| {
        let mut script = Command::new(source_path("laptop/images.sh"));
        script.arg(dir);
        script
    })
}

/// The laptop, and hosts that are not joined yet.
struct Site {
    sshds: Vec<Process>,
    hosts: Hosts,
    home: Scratch,
    docker: PathBuf,
    /// What the laptop has in its directory `images`: at first, nothing.
    images: PathBuf,
}

impl Site {
    fn start(count: u8) -> Self {
        need_root();
        let home = Scratch::new();
        let mut furnish = command_with_clean_env("sh", home.path());
        furnish.args(["-ec", r#"cp -r "$0/shop" "$0/import.sh" .; . "$0/home.sh""#]);
        run(furnish.arg(source_path("laptop")), TIMEOUT).ok();
        let hosts = Hosts::start(&Berth::new(BERTH), count);
        let mut site = Self {
            sshds: Vec::new(),
            hosts,
            images: home.join("images"),
            home,
            docker: DockerClients::debian13().docker,
        };
        site.sshds = (0..count).map(|index| site.start_sshd(index)).collect();
        site
    }

    fn start_sshd(&self, index: u8) -> Process {
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--pid", "--fork", "--kill-child", "sh", "-e"])
            .arg(source_path("laptop/sshd.sh"));
        command
            .arg(self.hosts.path(index, ""))
            .arg(self.home.path())
            .arg(BERTH)
            .arg(&self.docker);
        let log = self.hosts.path(index, "sshd.log");
        let sshd = self.hosts.lan.on_host(index, || Process::start(&mut command, &log));
        until("sshd", TIMEOUT, || {
            sshd.output().contains("Server listening").then_some(())
        });
        sshd
    }

    /// Runs a script on the laptop. It sees only its own processes, which end with it.
    fn shell(&self, script: &str) -> CommandOutput {
        let mut command = command_with_clean_env("unshare", self.home.path());
        command.args([
            "--pid",
            "--fork",
            "--kill-child",
            "--mount",
            "sh",
            "-ec",
            ENTER_SCRIPT,
            "sh",
        ]);
        command
            .arg(laptop_binary())
            .arg(&self.docker)
            .arg(&self.images)
            .arg(format!("{script}\nexit"));
        self.hosts.lan.run_in_bridge_netns(|| run(&mut command, TIMEOUT))
    }

    fn url(&self, index: u8) -> String {
        format!("ssh://ops@{}", self.hosts.lan.address(index))
    }
}

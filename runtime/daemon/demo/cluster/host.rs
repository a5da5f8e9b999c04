//! The demo's hosts: `berth serve` in namespaces, joined by a bridge that has no link to the machine's network.
//!
//! Unlike those of `berth machine`'s `local` driver, they end with the process that started them.

use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_futures::spawn_blocking;
use berth_sdk::{Endpoint, EngineClient};
use nix::sched::{CloneFlags, unshare};
use tokio::time::timeout;

use crate::demo::environment::{DemoEnvironment, isolate_env_and_process_group};
use crate::demo::show;

const BRIDGE: &str = "lan";
/// The hosts' /24, from the range for benchmarks. The demo itself is `.1`.
const SUBNET_PREFIX: &str = "198.19.255";
/// A command that takes longer fails the demo. A deploy copies the image, which is slow without optimization.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// Moves the calling thread, and all that it starts from now on, into a new network namespace with the bridge. Call
/// it on the main thread, whose namespace the hosts find by the process ID.
pub(crate) fn enter_private_network() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("creating a network namespace")?;
    // Without a fixed MAC address, the bridge would change it when a host is lost.
    let script = format!(
        "PATH=$PATH:/usr/sbin:/sbin
         unshare --version
         nsenter --version
         ip link add {BRIDGE} address 02:62:65:72:74:68 type bridge
         ip address add {SUBNET_PREFIX}.1/24 dev {BRIDGE}
         ip link set {BRIDGE} up"
    );
    let output = Command::new("/bin/sh")
        .args(["-ec", &script])
        .output()
        .context("cannot run sh")?;
    ensure!(
        output.status.success(),
        "cannot create the hosts' network, which needs the packages iproute2 and util-linux: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// A host that has been started.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) name: &'static str,
    pub(super) address: String,
    /// The parent of the host's init process. It is in all the host's namespaces except that of PIDs.
    pid: u32,
    directory: PathBuf,
    executable: PathBuf,
}

impl Host {
    /// Starts a host whose address ends with `number`, and waits until its engine is ready.
    pub(super) async fn start(demo: &mut DemoEnvironment, name: &'static str, number: u8) -> anyhow::Result<Self> {
        let (address, directory) = (format!("{SUBNET_PREFIX}.{number}"), demo.directory().to_owned());
        let mut command = Command::new("unshare");
        command
            .args(["--net", "--uts", "--ipc", "--mount", "--pid", "--kill-child"])
            .args(["sh", "-c", include_str!("host.sh"), "host.sh", name])
            .arg(&directory)
            .args([address.as_str(), &format!("{SUBNET_PREFIX}.1"), BRIDGE])
            .arg(format!("/proc/{}/ns/net", std::process::id()))
            .arg(demo.executable())
            .args(["serve", "--ttl", &demo.ttl().to_string()])
            .args(["--cgroup-parent", &demo.host_cgroup(name)])
            .arg("--data-dir")
            .arg(directory.join(name));
        let pid = demo.start_host(name, &command).await?;
        Ok(Self {
            name,
            address,
            pid,
            directory,
            executable: demo.executable().to_owned(),
        })
    }

    pub(super) fn cluster_client(&self) -> EngineClient {
        EngineClient::new(Endpoint::Unix(
            format!("/proc/{}/root/run/berth/cluster.sock", self.pid).into(),
        ))
    }

    /// The arguments with which `nsenter` runs a program on this host, in the project's directory.
    pub(super) fn nsenter_args(&self) -> Vec<String> {
        let pid = self.pid;
        let namespaces = format!("--target={pid} --net --uts --mount --pid=/proc/{pid}/ns/pid_for_children");
        let directory = format!("--wd=/proc/{pid}/root{}", self.directory.display());
        namespaces.split(' ').map(str::to_owned).chain([directory]).collect()
    }

    /// Runs `berth` on this host with arguments that are separated by spaces.
    pub(super) async fn run_silently(&self, arguments: &str) -> anyhow::Result<Output> {
        let mut command = Command::new("nsenter");
        command
            .args(self.nsenter_args())
            .arg(&self.executable)
            .args(arguments.split(' '));
        isolate_env_and_process_group(&mut command);
        // The user's variables would override those of the project.
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", &self.directory);
        let finished = timeout(COMMAND_TIMEOUT, spawn_blocking(move || command.output())).await;
        let finished = finished.with_context(|| format!("berth {arguments} has not ended"))?;
        finished?.context("cannot run nsenter")
    }

    /// Like [`Self::run_silently`], but requires success, and shows the command and its output with `--verbose`.
    /// Returns its stdout.
    pub(super) async fn run(&self, arguments: &str) -> anyhow::Result<String> {
        self.run_at(show::Level::Detail, arguments, |_| false).await
    }

    /// Like [`Self::run`], but always shows the command, and the lines of its output that `is_highlight` accepts.
    pub(super) async fn run_and_show(&self, arguments: &str, is_highlight: fn(&str) -> bool) -> anyhow::Result<String> {
        self.run_at(show::Level::Story, arguments, is_highlight).await
    }

    async fn run_at(
        &self,
        level: show::Level,
        arguments: &str,
        is_highlight: fn(&str) -> bool,
    ) -> anyhow::Result<String> {
        show::print_host_command(level, self.name, &format!("berth {arguments}"))?;
        let output = self.run_silently(arguments).await?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "berth {arguments} ended with {}:\n{stderr}{stdout}",
            output.status
        );
        for line in stderr.lines().chain(stdout.lines()) {
            show::print_response(show::Level::story_if(is_highlight(line)), line)?;
        }
        Ok(stdout.trim().to_owned())
    }
}

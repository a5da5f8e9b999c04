//! Simulated hosts that run `berth dev` on its default ports, each with its own network namespace and hostname.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::statvfs;

use crate::docker::running_container_pids;
use crate::{
    Berth, CommandOutput, Disk, DockerCli, FileSystem, Lan, LeakedResources, PausePoint, Process, RESTIC, Scratch,
    import_app_image, installed_docker_clis, request_unix, run, until,
};

/// Timeout for a host to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The flags without which the engine that cleans up would not find a host's containers.
const CLEANUP_FLAGS: [&str; 2] = ["--subnet", "--userns-range"];

/// A simulated host.
#[derive(Debug, Default)]
struct Host {
    disk: Option<Disk>,
    scratch: Scratch,
    process: Option<Process>,
    /// The binary that it was last started with.
    berth: Option<Berth>,
    /// Those of [`CLEANUP_FLAGS`] that it was last started with, and their values.
    cleanup_flags: Vec<String>,
}

impl Host {
    fn new(options: &HostOptions) -> Self {
        let mut host = Self::default();
        let data = host.scratch.join("data");
        if let Some((kind, mebibytes)) = options.file_system {
            host.disk = Some(Disk::with_file_system(
                kind,
                host.scratch.join("disk.img"),
                data,
                mebibytes,
            ));
        } else if options.has_disks {
            std::fs::create_dir(&data).unwrap();
            mount(
                Some("tmpfs"),
                &data,
                Some("tmpfs"),
                MsFlags::empty(),
                Some("size=8g,mode=700"),
            )
            .unwrap();
        }
        host
    }
}

/// Settings that all hosts share, and keep across restarts.
#[derive(Debug, Clone, Default)]
pub struct HostOptions {
    /// Whether the data of each host is on a tmpfs that [`Hosts::set_free_space`] can shrink.
    pub has_disks: bool,
    /// Puts the data of each host on a [`Disk`] of this many MiB instead.
    pub file_system: Option<(FileSystem, u64)>,
    /// Whether the LAN has IPv6 instead of IPv4.
    pub is_ipv6: bool,
    /// Whether each daemon leads a session, as under systemd. Ctrl-C then does not reach it.
    pub has_own_sessions: bool,
    /// Extra flags of `berth dev`.
    pub flags: Vec<String>,
    /// Environment variables of client commands.
    pub client_env: Vec<(&'static str, String)>,
}

/// A set of simulated hosts; all their resources are removed on drop.
#[derive(Debug)]
pub struct Hosts {
    berth: Berth,
    hosts: Vec<Host>,
    options: HostOptions,
    /// The network that connects the hosts.
    pub lan: Lan,
    _scratch: Scratch,
}

impl Hosts {
    /// Starts `count` hosts named `host0`, `host1` and so on, each with the image `app`. They are not joined
    /// into a cluster.
    ///
    /// # Panics
    /// If a host does not start.
    #[must_use]
    pub fn start(berth: &Berth, count: u8) -> Self {
        Self::start_with(berth, &vec![&[][..]; usize::from(count)])
    }

    /// Like `start`, with a list of extra flags for each host.
    ///
    /// # Panics
    /// If a host does not start.
    #[must_use]
    pub fn start_with(berth: &Berth, flags: &[&[&str]]) -> Self {
        Self::start_all(berth, flags, HostOptions::default())
    }

    /// Like [`Self::start`], with the data of each host on a tmpfs that [`Self::set_free_space`] can shrink.
    ///
    /// # Panics
    /// If a host does not start.
    #[must_use]
    pub fn start_with_disks(berth: &Berth, count: u8) -> Self {
        let options = HostOptions {
            has_disks: true,
            ..HostOptions::default()
        };
        Self::start_with_options(berth, count, options)
    }

    /// Like [`Self::start`], with other settings.
    ///
    /// # Panics
    /// If a host does not start.
    #[must_use]
    pub fn start_with_options(berth: &Berth, count: u8, options: HostOptions) -> Self {
        Self::start_all(berth, &vec![&[][..]; usize::from(count)], options)
    }

    /// Like [`Self::start`], with the data of each host on a [`Disk`].
    #[must_use]
    pub fn start_on(berth: &Berth, count: u8, file_system: FileSystem, mebibytes: u64) -> Self {
        let options = HostOptions {
            file_system: Some((file_system, mebibytes)),
            ..HostOptions::default()
        };
        Self::start_with_options(berth, count, options)
    }

    /// The disk of a host after [`Self::start_on`].
    #[must_use]
    pub fn disk(&self, index: u8) -> &Disk {
        self.host(index).disk.as_ref().unwrap()
    }

    /// Resizes a host's tmpfs to leave `mebibytes` MiB free.
    ///
    /// # Panics
    /// If the host was not started with a tmpfs.
    pub fn set_free_space(&self, index: u8, mebibytes: u64) {
        let disk = self.path(index, "data");
        let usage = statvfs(&disk).unwrap();
        // Add a few spare pages: the host keeps writing, and a tmpfs cannot shrink below its current usage.
        let bytes = (usage.blocks() - usage.blocks_free() + 16) * usage.block_size() + (mebibytes << 20);
        let options = format!("size={bytes}");
        match mount(
            None::<&str>,
            &disk,
            None::<&str>,
            MsFlags::MS_REMOUNT,
            Some(options.as_str()),
        ) {
            Err(nix::errno::Errno::EINVAL) => self.set_free_space(index, mebibytes),
            result => result.unwrap(),
        }
    }

    /// The name of the parent cgroup of a host's containers.
    #[must_use]
    pub fn cgroup(&self, index: u8) -> String {
        self.host(index).scratch.name()
    }

    /// The binary with which hosts start.
    #[must_use]
    pub fn binary(&self) -> &Berth {
        &self.berth
    }

    /// The binary that a host was last started with, which is also its client.
    #[must_use]
    pub fn binary_of(&self, index: u8) -> &Berth {
        self.host(index).berth.as_ref().unwrap()
    }

    fn start_all(berth: &Berth, flags: &[&[&str]], options: HostOptions) -> Self {
        let count = u8::try_from(flags.len()).unwrap();
        let scratch = Scratch::new();
        let lan = Lan::with_ip_version(&scratch, count, options.is_ipv6);
        let mut hosts = Self {
            berth: berth.clone(),
            hosts: Vec::new(),
            options,
            lan,
            _scratch: scratch,
        };
        for index in 0..count {
            hosts.hosts.push(Host::new(&hosts.options));
            hosts.start_host_with(index, &format!("host{index}"), flags[usize::from(index)]);
            import_app_image(&hosts.path(index, ""), &hosts.path(index, "berth.sock"));
        }
        hosts
    }

    /// The number of hosts, running or not.
    #[must_use]
    pub fn count(&self) -> u8 {
        u8::try_from(self.hosts.len()).unwrap()
    }

    /// Connects and starts one more host, with a new address and no image. Returns its index.
    pub fn add_host(&mut self) -> u8 {
        let index = self.lan.add_host();
        self.hosts.push(Host::new(&self.options));
        self.start_host(index, &format!("host{index}"));
        index
    }

    /// The `PATH` of a host's daemon and commands, which starts with its own `bin`.
    fn search_path(&self, index: u8) -> String {
        format!(
            "{}:{}",
            self.path(index, "bin").display(),
            std::env::var("PATH").unwrap()
        )
    }

    /// Links restic as a host's `bin/restic`.
    pub fn install_restic(&self, index: u8) {
        assert!(
            std::fs::exists(RESTIC).unwrap(),
            "{RESTIC} is missing: cargo xtask provides it"
        );
        std::fs::create_dir_all(self.path(index, "bin")).unwrap();
        std::os::unix::fs::symlink(RESTIC, self.path(index, "bin/restic")).unwrap();
    }

    fn host(&self, index: u8) -> &Host {
        &self.hosts[usize::from(index)]
    }

    /// The path of a file in a host's scratch directory.
    #[must_use]
    pub fn path(&self, index: u8, name: &str) -> PathBuf {
        self.host(index).scratch.join(name)
    }

    /// Starts a stopped host with the given hostname.
    ///
    /// # Panics
    /// If the host does not become ready.
    pub fn start_host(&mut self, index: u8, name: &str) {
        self.start_host_with(index, name, &[]);
    }

    /// Like `start_host`, with extra flags.
    ///
    /// # Panics
    /// If the host does not become ready.
    pub fn start_host_with(&mut self, index: u8, name: &str, flags: &[&str]) {
        let log_offset = self.log(index).len();
        self.launch_host(index, name, flags);

        until(&format!("the engine of {name}"), START_TIMEOUT, || {
            let text = self.log(index);
            let ready = text.get(log_offset..).is_some_and(|text| text.contains("engine ready"));
            ready.then_some(())
        });
    }

    /// Like `start_host_with`, but does not wait for the host.
    pub fn launch_host(&mut self, index: u8, name: &str, flags: &[&str]) {
        let scratch = &self.host(index).scratch;
        let resource_name = scratch.name();
        let shared = self.options.flags.iter().cloned();
        let flags: Vec<String> = shared.chain(flags.iter().map(ToString::to_string)).collect();
        let mut command = Command::new("unshare");
        let wrapper = if self.options.has_own_sessions { "setsid" } else { "" };
        let script = format!("hostname {name} && exec {wrapper} \"$@\"");
        command
            .args(["--uts", "sh", "-c", &script, "sh"])
            .arg(self.berth.program())
            .envs(self.berth.variables.iter().copied())
            .args([
                "dev",
                "--bridge",
                &resource_name,
                "--table",
                &resource_name,
                "--cgroup-parent",
                &resource_name,
            ])
            .arg("--data-dir")
            .arg(scratch.join("data"))
            .arg("--run-dir")
            .arg(scratch.join("run"))
            .arg("--socket")
            .arg(scratch.join("berth.sock"))
            .args(&flags)
            .env("PATH", self.search_path(index))
            .env("BERTH_TEST_PAUSE_DIR", scratch.join("pause"));
        let log = scratch.join("log");
        let process = self.lan.on_host(index, || Process::start(&mut command, &log));
        self.hosts[usize::from(index)].process = Some(process);
        self.hosts[usize::from(index)].berth = Some(self.berth.clone());
        let for_cleanup = flags
            .windows(2)
            .filter(|pair| CLEANUP_FLAGS.contains(&pair[0].as_str()));
        self.hosts[usize::from(index)].cleanup_flags = for_cleanup.flatten().cloned().collect();
    }

    /// Uses this binary for all later host starts.
    pub fn set_binary(&mut self, berth: &Berth) {
        self.berth = berth.clone();
    }

    /// Simulates a power failure: isolates the host's network, then kills its processes and containers.
    ///
    /// # Panics
    /// If the host is not running.
    pub fn power_off(&mut self, index: u8) {
        let pids = running_container_pids(&self.path(index, "berth.sock"));
        self.lan.isolate(index);
        self.process(index).kill();
        self.kill_tunnel(index);
        self.kill_proxies(index);
        for pid in pids {
            // The container may have exited meanwhile, for example at its fencing deadline.
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
        self.detach_secrets(index);
    }

    /// Discards the tmpfs with the secrets of a host's tasks, if there is one.
    fn detach_secrets(&self, index: u8) {
        let _ = umount2(&self.path(index, "run/secrets"), MntFlags::MNT_DETACH);
    }

    /// The PID of a host's tunnel process, whose last argument is the host's unique bridge name.
    #[must_use]
    pub fn tunnel_pid(&self, index: u8) -> Option<i32> {
        let wanted = format!("berth-tunnel\0__tunnel\0{}\0", self.host(index).scratch.name());
        let mut processes = std::fs::read_dir("/proc").ok()?.flatten();
        let found = processes
            .find(|entry| std::fs::read(entry.path().join("cmdline")).is_ok_and(|line| line == wanted.as_bytes()))?;
        found.file_name().to_str()?.parse().ok()
    }

    /// Kills a host's tunnel process, if it has one, and waits for it to exit.
    pub fn kill_tunnel(&self, index: u8) {
        if let Some(pid) = self.tunnel_pid(index) {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            until("the tunnel process to exit", COMMAND_TIMEOUT, || {
                (self.tunnel_pid(index) != Some(pid)).then_some(())
            });
        }
    }

    /// The PIDs of the `berth __https` processes in a host's network namespace. After an upgrade, the old one may
    /// still be draining.
    #[must_use]
    pub fn proxy_pids(&self, index: u8) -> Vec<i32> {
        let namespace = std::fs::metadata(format!("/run/netns/{}", self.lan.host_netns(index))).unwrap();
        let proxy = |entry: std::fs::DirEntry| {
            let line = std::fs::read(entry.path().join("cmdline")).ok()?;
            let is_proxy = line.split(|byte| *byte == 0).nth(1)? == b"__https"
                && std::fs::metadata(entry.path().join("ns/net")).ok()?.ino() == namespace.ino();
            entry.file_name().to_str()?.parse().ok().filter(|_| is_proxy)
        };
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        processes.filter_map(proxy).collect()
    }

    /// Kills a host's HTTPS proxies, and waits for them to exit.
    pub fn kill_proxies(&self, index: u8) {
        for pid in self.proxy_pids(index) {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            until("the proxy to exit", COMMAND_TIMEOUT, || {
                (!self.proxy_pids(index).contains(&pid)).then_some(())
            });
        }
    }

    /// A host's log output.
    #[must_use]
    pub fn log(&self, index: u8) -> String {
        std::fs::read_to_string(self.path(index, "log")).unwrap_or_default()
    }

    /// The process of a host.
    ///
    /// # Panics
    /// If the host is not running.
    pub fn process(&mut self, index: u8) -> &mut Process {
        self.hosts[usize::from(index)].process.as_mut().unwrap()
    }

    /// Makes a host wait at a step of each volume move, backup or restore, such as `verified`.
    #[must_use]
    pub fn pause_at(&self, index: u8, point: &str) -> PausePoint {
        PausePoint::set(&self.path(index, "pause"), point)
    }

    /// Builds a `berth` command for a host's `berth.sock` or `cluster.sock`.
    #[must_use]
    pub fn command(&self, index: u8, socket: &str, args: &[&str]) -> Command {
        let socket = format!("unix://{}", self.path(index, socket).display());
        let mut command = self.binary_of(index).command(&[&["--host", &socket], args].concat());
        command.env("PATH", self.search_path(index));
        command.env("BERTH_TEST_PAUSE_DIR", self.path(index, "pause"));
        command.envs(self.options.client_env.iter().cloned());
        command
    }

    /// Runs `berth` on a host, against its own socket.
    pub fn run_berth(&self, index: u8, args: &[&str]) -> CommandOutput {
        let mut command = self.command(index, "berth.sock", args);
        self.lan.on_host(index, || run(&mut command, COMMAND_TIMEOUT))
    }

    /// Docker clients for a host's local engine socket.
    #[must_use]
    pub fn docker(&self, index: u8) -> Vec<DockerCli> {
        installed_docker_clis(&self.path(index, "berth.sock"), self.host(index).scratch.path())
    }

    /// Docker clients for a host's cluster socket.
    #[must_use]
    pub fn cluster_docker_clis(&self, index: u8) -> Vec<DockerCli> {
        installed_docker_clis(&self.path(index, "cluster.sock"), self.host(index).scratch.path())
    }

    /// Has a host print its cluster's join command. A host without a cluster creates one first.
    pub fn join_command(&self, index: u8) -> CommandOutput {
        let action = if self.has_no_cluster(index) { "init" } else { "token" };
        self.run_berth(index, &["cluster", action])
    }

    /// Sets the mode of the first host's cluster network. Further flags may follow in `mode`. Without a cluster, that
    /// host creates one with these settings.
    pub fn set_network(&self, mode: &str) -> CommandOutput {
        let action = if self.has_no_cluster(0) { "init" } else { "set" };
        let line = format!("cluster {action} --network {mode}");
        self.run_berth(0, &Vec::from_iter(line.split(' ')))
    }

    fn has_no_cluster(&self, index: u8) -> bool {
        self.run_berth(index, &["-o", "json", "hosts"]).stdout.trim() == "[]"
    }

    /// Like [`Self::join_all`], with this mode of the cluster network.
    pub fn join_all_with_network(&self, mode: &str) {
        self.set_network(mode).ok();
        self.join_all();
    }

    /// Joins all hosts into one cluster, and waits until each lists all as ready. The first three become the
    /// initial store members.
    ///
    /// # Panics
    /// When a host does not join.
    pub fn join_all(&self) {
        let join_command = self.join_command(0).ok().to_owned();
        let args: Vec<&str> = join_command.split_whitespace().skip(1).collect();
        for index in 1..self.count() {
            if index == 3 {
                crate::until("three members", COMMAND_TIMEOUT, || {
                    let members = self.run_berth(0, &["member", "list"]).stdout;
                    (members.matches("name=host").count() == 3).then_some(())
                });
            }
            self.run_berth(index, &args).ok();
        }
        // A join waits only for the view of the joining host.
        for host in &self.hosts {
            until("all hosts in each view", COMMAND_TIMEOUT, || {
                let response = request_unix(&host.scratch.join("berth.sock"), "GET", "/berth/hosts", &[], b"");
                let rows = response.ok()?.json();
                let ready = rows.as_array()?.iter().filter(|row| row["silent"].is_null());
                (ready.count() == self.hosts.len()).then_some(())
            });
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let mut to_clean = Vec::new();
        for (index, host) in self.hosts.iter_mut().enumerate() {
            if let Some(mut process) = host.process.take() {
                process.kill();
            }
            to_clean.push((u8::try_from(index).unwrap(), host.scratch.name()));
        }
        // Clean up each host, even a killed one, by briefly running an engine with `--stop-containers` on its
        // data directory.
        for (index, resource_name) in to_clean.iter().cloned() {
            let scratch = &self.host(index).scratch;
            let _ = mount(
                None::<&str>,
                &scratch.join("data"),
                None::<&str>,
                MsFlags::MS_REMOUNT,
                Some("size=8g"),
            );
            let mut command = self
                .berth
                .command(&["engine", "--stop-containers", "--until-stdin-ends"]);
            command
                .args([
                    "--listen-dns",
                    "",
                    "--bridge",
                    &resource_name,
                    "--table",
                    &resource_name,
                    "--cgroup-parent",
                    &resource_name,
                ])
                .arg("--data-dir")
                .arg(scratch.join("data/engine"))
                .arg("--run-dir")
                .arg(scratch.join("run"))
                .arg("--socket")
                .arg(scratch.join("berth.sock"))
                .args(&self.host(index).cleanup_flags);
            self.lan.on_host(index, || run(&mut command, COMMAND_TIMEOUT));
            self.detach_secrets(index);
            // Ignore unmount errors: only some hosts keep their data directory on a tmpfs.
            let _ = umount2(&scratch.join("data"), MntFlags::MNT_DETACH);
        }
        let names: Vec<&str> = to_clean.iter().map(|(_, name)| name.as_str()).collect();
        let leaked = (!std::thread::panicking()).then(|| LeakedResources::find_by_names(&names));
        // A tunnel or proxy process that the engine left behind counts as a leak, and would never exit by itself.
        for (index, _) in &to_clean {
            self.kill_tunnel(*index);
            self.kill_proxies(*index);
        }
        if let Some(leaked) = leaked {
            leaked.expect_none();
        }
    }
}

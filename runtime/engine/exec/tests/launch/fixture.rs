//! Test fixture: a container launcher with its host resources, and helpers that build launch plans.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use berth_exec::{
    AdoptedContainer, AttachStreams, BridgeConfig, ContainerExit, HostConfig, KeeperEvent, LaunchError, Launcher,
    RootLayers, RootfsMount, StartedProcess,
};
use berth_plan::{
    CgroupLayout, Command, Credentials, DeviceKind, DeviceNode, DeviceRule, DeviceRuleBackend, Endpoint, HostStep,
    MountFlags, MountOption, NewMount, PLAN_VERSION, Plan, Protocol, StageStep, StdinMode,
};

/// Timeout for every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

const BUSYBOX_APPLETS: [&str; 13] = [
    "sh", "mkdir", "cat", "echo", "sleep", "true", "nc", "ping", "hostname", "ls", "id", "grep", "readlink",
];

/// Docker's default capability set.
pub(crate) const DEFAULT_CAPABILITIES: u64 = 0xa804_25fb;

/// An address in a /24 of 10.224.0.0/13 chosen by PID, to avoid other test runs and their leftovers.
pub(crate) fn test_subnet_address(last: u8) -> Ipv4Addr {
    let slot = std::process::id().wrapping_mul(131) % 2048;
    let [_, _, high, low] = slot.to_be_bytes();
    Ipv4Addr::new(10, 224 + high, low, last)
}

pub(crate) struct LaunchFixture {
    pub(crate) directory: PathBuf,
    pub(crate) tag: String,
    launcher: Mutex<Option<Launcher>>,
    reports: Mutex<Receiver<KeeperEvent>>,
    cleanups: Mutex<Vec<Plan>>,
    /// The mount point of each cgroup hierarchy.
    pub(crate) trees: Vec<(String, PathBuf)>,
}

/// Polls a condition, and panics with its description on timeout.
pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Lists the host resources that this process's containers could leak: mounts, cgroups, interfaces and published ports.
pub(crate) fn list_host_resources() -> BTreeSet<String> {
    let tag = resource_name_prefix();
    let mut found = BTreeSet::new();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let ours = mounts.lines().filter(|line| line.contains(&tag));
    found.extend(ours.map(|line| format!("mount {line}")));
    for (controller, mount) in cgroup_mounts() {
        for path in [mount.clone(), mount.join(&tag)] {
            let entries = fs::read_dir(&path).into_iter().flatten().flatten();
            let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            let ours = directories.filter(|entry| entry.path().to_string_lossy().contains(&tag));
            found.extend(ours.map(|entry| format!("cgroup {controller} {:?}", entry.path())));
        }
    }
    let interfaces = fs::read_dir("/sys/class/net").unwrap().flatten();
    let names = interfaces.map(|entry| entry.file_name().to_string_lossy().into_owned());
    found.extend(names.filter(|name| name.starts_with(&tag)));
    let published = berth_exec::nft::list_published(&tag).unwrap();
    found.extend(published.iter().map(|port| format!("{port:?}")));
    found
}

/// A name prefix that distinguishes this process's resources from those of concurrent tests.
fn resource_name_prefix() -> String {
    format!("bx{}", std::process::id())
}

fn cgroup_mounts() -> Vec<(String, PathBuf)> {
    match berth_exec::detect_host_info().unwrap().cgroup {
        CgroupLayout::V1 { hierarchies } => hierarchies
            .into_iter()
            .map(|tree| {
                let name = tree.name.unwrap_or_else(|| tree.controllers.join(","));
                (name, tree.mount)
            })
            .collect(),
        CgroupLayout::V2 { mount, .. } => vec![(String::new(), mount)],
    }
}

impl LaunchFixture {
    pub(crate) fn new() -> Self {
        let tag = resource_name_prefix();
        let directory = tempfile::Builder::new().prefix(&tag).tempdir().unwrap().keep();
        let mut builder = fs::DirBuilder::new();
        builder.mode(0o700).create(directory.join("run")).unwrap();
        build_image(&directory.join("image"));
        let (_, reports) = channel();
        Self {
            directory,
            tag,
            launcher: Mutex::new(None),
            reports: Mutex::new(reports),
            cleanups: Mutex::new(Vec::new()),
            trees: cgroup_mounts(),
        }
    }

    /// Opens the fixture's initial `Launcher`. [`LaunchFixture::tear_down`] cleans up even if this fails.
    pub(crate) fn set_up(&self) {
        assert!(self.open_launcher().is_empty(), "a new keeper has no containers");
    }

    pub(crate) fn config(&self) -> HostConfig {
        HostConfig {
            run_dir: self.directory.join("run"),
            executable: std::env::current_exe().unwrap(),
            bridge: BridgeConfig {
                name: self.tag.clone(),
                address: test_subnet_address(1),
                prefix_len: 24,
                mtu: None,
            },
            table: self.tag.clone(),
            cgroup_parent: self.tag.clone(),
            networks: Vec::new(),
            cluster: berth_exec::ClusterRules::default(),
        }
    }

    /// Opens a launcher, replacing the previous one.
    pub(crate) fn open_launcher(&self) -> Vec<AdoptedContainer> {
        let (sender, receiver) = channel();
        let on_report = move |report| drop(sender.send(report));
        let config = self.config();
        let mut keepers = berth_exec::running_keepers().into_iter();
        let lost = keepers.find(|keeper| keeper.has_deleted_socket_in(&config.run_dir));
        let (launcher, adopted) = Launcher::open(config, lost, on_report).unwrap();
        *self.lock_launcher() = Some(launcher);
        *self.reports.lock().unwrap_or_else(PoisonError::into_inner) = receiver;
        adopted
    }

    fn lock_launcher(&self) -> MutexGuard<'_, Option<Launcher>> {
        self.launcher.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn simulate_daemon_crash(&self) {
        drop(self.lock_launcher().take());
    }

    pub(crate) fn with_launcher<T>(&self, act: impl FnOnce(&Launcher) -> T) -> T {
        act(self.lock_launcher().as_ref().unwrap())
    }

    /// Removes all host resources, even after a failure.
    pub(crate) fn tear_down(&self) {
        if self.lock_launcher().is_none() {
            self.open_launcher();
        }
        let mut guard = self.lock_launcher();
        let launcher = guard.take().unwrap();
        drop(guard);
        let ended = launcher.shutdown(false);
        for plan in &*self.cleanups.lock().unwrap_or_else(PoisonError::into_inner) {
            launcher.cleanup(plan).unwrap();
        }
        launcher.teardown().unwrap();
        fs::remove_dir_all(&self.directory).unwrap();
        ended.unwrap();
    }

    pub(crate) fn mount_rootfs(&self, id: &str) -> RootfsMount {
        let dir = self.directory.join(id);
        let layers = RootLayers {
            lower: vec![self.directory.join("image")],
            upper: dir.join("upper"),
            work: dir.join("work"),
            volatile: true,
            label: None,
        };
        fs::create_dir_all(&layers.upper).unwrap();
        fs::create_dir_all(&layers.work).unwrap();
        RootfsMount::mount(&layers).unwrap()
    }

    pub(crate) fn start(&self, plan: &Plan) -> Result<StartedProcess, LaunchError> {
        let root = self.mount_rootfs(&plan.id);
        self.cleanups
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(plan.clone());
        self.with_launcher(|launcher| launcher.start(plan, root, None))
    }

    /// Waits for the next exit event, which must be for this container.
    pub(crate) fn wait_for_exit(&self, wanted: &str) -> ContainerExit {
        let (id, exit) = self.next_exit();
        assert_eq!(id, wanted);
        exit
    }

    pub(crate) fn next_exit(&self) -> (String, ContainerExit) {
        let reports = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
        let KeeperEvent::Exited { id, exit } = reports.recv_timeout(TIMEOUT).expect("the exit is reported");
        (id, exit)
    }

    /// Frees a container's host resources and drops its record from the launcher.
    pub(crate) fn clean_up_container(&self, plan: &Plan) {
        self.with_launcher(|launcher| {
            launcher.cleanup(plan).unwrap();
            launcher.cleanup(plan).unwrap();
            launcher.forget_container(&plan.id).unwrap();
        });
    }

    /// Runs a container to completion; returns its exit status and output.
    pub(crate) fn run(&self, id: &str, command: &[&str]) -> (ContainerExit, String) {
        self.run_plan(&self.plan(id, command))
    }

    pub(crate) fn run_plan(&self, plan: &Plan) -> (ContainerExit, String) {
        self.start(plan).unwrap();
        let exit = self.wait_for_exit(&plan.id);
        self.clean_up_container(plan);
        (exit, self.log(&plan.id))
    }

    /// Returns the container's logged output, after checking the record format.
    pub(crate) fn log(&self, id: &str) -> String {
        let text = fs::read_to_string(self.directory.join(format!("{id}.log"))).unwrap();
        let log = |line: &str| {
            let record: serde_json::Value = serde_json::from_str(line).expect("a record");
            assert!(record["time"].as_str().unwrap().ends_with('Z') && record["stream"].is_string());
            record["log"].as_str().unwrap().to_owned()
        };
        // The keeper may be in the middle of writing the last record.
        let (complete, _) = text.rsplit_once('\n').unwrap_or_default();
        complete.lines().map(log).collect()
    }

    pub(crate) fn attach(&self, id: &str, stdin: bool) -> std::os::unix::net::UnixStream {
        let attach = AttachStreams {
            stdin,
            stdout: true,
            stderr: true,
            raw: false,
        };
        let attached = self.with_launcher(|launcher| launcher.attach(id, attach)).unwrap();
        assert!(attached.has_backpressure);
        let socket = std::os::unix::net::UnixStream::from(attached.socket);
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    }

    /// Builds a launch plan for an ordinary container with only a loopback interface.
    pub(crate) fn plan(&self, id: &str, command: &[&str]) -> Plan {
        Plan {
            version: PLAN_VERSION,
            id: id.to_owned(),
            log_path: Some(self.directory.join(format!("{id}.log"))),
            log_limit: None,
            stdin: StdinMode::Null,
            born_in: None,
            oom_counter: self
                .engine_cgroup_dir("memory")
                .map(|tree| tree.join(id).join("memory.oom_control")),
            host: self.host_steps(id),
            stage: self.container_setup_steps(id, command),
        }
    }

    /// The engine's cgroup directory for a controller.
    pub(crate) fn engine_cgroup_dir(&self, controller: &str) -> Option<PathBuf> {
        let found = self
            .trees
            .iter()
            .find(|(name, _)| name.split(',').any(|own| own == controller));
        found.map(|(_, mount)| mount.join(&self.tag))
    }

    fn host_steps(&self, id: &str) -> Vec<HostStep> {
        let mut steps = Vec::new();
        for (name, mount) in &self.trees {
            let parent = mount.join(&self.tag);
            let own = parent.join(id);
            for (path, shared) in [(&parent, true), (&own, false)] {
                steps.push(HostStep::MakeCgroup {
                    path: path.clone(),
                    shared,
                });
                if name == "cpuset" {
                    steps.push(HostStep::InheritCpuset { path: path.clone() });
                }
            }
            if name == "devices" {
                steps.push(HostStep::DeviceRules {
                    path: own,
                    by: DeviceRuleBackend::V1Files,
                    rules: device_rules(),
                });
            }
        }
        steps.push(HostStep::LonelyNetwork);
        steps
    }

    fn container_setup_steps(&self, id: &str, command: &[&str]) -> Vec<StageStep> {
        let mut steps = vec![StageStep::EnterNetwork];
        steps.extend(self.trees.iter().map(|(_, mount)| StageStep::JoinCgroup {
            tasks: mount.join(&self.tag).join(id).join("tasks"),
        }));
        steps.extend([
            StageStep::UnshareCgroup,
            StageStep::PrivateMounts,
            StageStep::AttachRoot,
        ]);
        steps.extend(standard_mount_steps());
        steps.extend([
            StageStep::PivotRoot,
            StageStep::NullInput,
            StageStep::Hostname {
                name: format!("host-{id}"),
            },
            StageStep::Sysctl {
                name: "net/ipv4/ip_unprivileged_port_start".to_owned(),
                value: "0".to_owned(),
            },
        ]);
        let readonly = ["/proc/sys", "/proc/not/there"].map(|path| StageStep::ReadonlyPath { path: path.into() });
        steps.extend(readonly);
        let masked = [
            "/proc/timer_list",
            "/proc/keys",
            "/sys/firmware",
            "/proc/scsi",
            "/proc/not/there",
        ];
        steps.extend(masked.map(|path| StageStep::MaskPath {
            path: path.into(),
            label: None,
        }));
        steps.extend([
            StageStep::SessionKeyring { name: id.to_owned() },
            StageStep::OomScoreAdj { value: 7 },
            StageStep::Umask { mode: 0o22 },
            StageStep::WorkingDirectory {
                path: "/home/here".into(),
                existing: false,
            },
            StageStep::OwnStreams { uid: 1000 },
            StageStep::DropBounding {
                keep: DEFAULT_CAPABILITIES,
            },
            StageStep::Credentials(Credentials {
                uid: 0,
                gid: 0,
                groups: vec![0, 10],
            }),
            StageStep::Capabilities {
                permitted: DEFAULT_CAPABILITIES,
                effective: DEFAULT_CAPABILITIES,
            },
            exec_command_step(command),
        ]);
        steps
    }

    /// Adds a bridge endpoint and, optionally, a published port to a plan.
    pub(crate) fn add_bridge_endpoint(&self, plan: &mut Plan, last: u8, publish: Option<(u16, u16)>) -> Ipv4Addr {
        let address = test_subnet_address(last);
        let [a, b, c, d] = address.octets();
        plan.host.retain(|step| *step != HostStep::LonelyNetwork);
        if let Some((host_port, _)) = publish {
            plan.host.push(HostStep::ReservePort {
                protocol: Protocol::Tcp,
                address: Ipv4Addr::UNSPECIFIED.into(),
                port: host_port,
            });
        }
        plan.host.push(HostStep::Network {
            endpoint: Endpoint {
                bridge: self.tag.clone(),
                host_interface: format!("bx{}v{last}", std::process::id()),
                address,
                prefix_len: 24,
                gateway: self::test_subnet_address(1),
                mac: [2, 0x42, a, b, c, d],
                interface: "eth0".to_owned(),
                routed: true,
                isolated: false,
                ipv6: None,
                link_local: Vec::new(),
                cluster_route: None,
            },
        });
        if let Some((host_port, port)) = publish {
            plan.host.push(HostStep::Publish {
                protocol: Protocol::Tcp,
                host_address: Ipv4Addr::UNSPECIFIED.into(),
                host_port,
                address: address.into(),
                port,
                more: 0,
            });
        }
        address
    }
}

fn device_rules() -> Vec<DeviceRule> {
    [(1, Some(3)), (1, Some(5)), (136, None), (5, Some(2))]
        .map(|(major, minor)| DeviceRule {
            kind: DeviceKind::Character,
            major: Some(major),
            minor,
            read: true,
            write: true,
            mknod: true,
        })
        .to_vec()
}

fn standard_mount_steps() -> Vec<StageStep> {
    let system = MountFlags {
        nosuid: true,
        nodev: true,
        noexec: true,
        ..MountFlags::default()
    };
    let devices = MountFlags {
        nosuid: true,
        strictatime: true,
        ..MountFlags::default()
    };
    let sys = MountFlags {
        read_only: true,
        ..system
    };
    let mount = |kind: &str, target: &str, flags, options: &[(&str, &str)]| {
        StageStep::Mount(NewMount {
            kind: kind.to_owned(),
            source: kind.to_owned(),
            target: target.into(),
            strict: true,
            flags,
            options: options
                .iter()
                .map(|(key, value)| MountOption::new(*key, *value))
                .collect(),
        })
    };
    let node = |path: &str, minor| {
        StageStep::MakeNode(DeviceNode {
            path: path.into(),
            mode: 0o666,
            major: 1,
            minor,
            block: false,
            owner: None,
        })
    };
    vec![
        mount("proc", "/proc", system, &[]),
        mount("tmpfs", "/dev", devices, &[("mode", "755"), ("size", "65536k")]),
        node("/dev/null", 3),
        node("/dev/zero", 5),
        StageStep::Symlink {
            text: "/proc/self/fd".to_owned(),
            path: "/dev/fd".into(),
        },
        mount("sysfs", "/sys", sys, &[]),
        mount("mqueue", "/dev/mqueue", system, &[]),
    ]
}

pub(crate) fn exec_command_step(command: &[&str]) -> StageStep {
    let name = command[0];
    let candidates = if name.contains('/') {
        vec![name.to_owned()]
    } else {
        vec![format!("/nowhere/{name}"), format!("/bin/{name}")]
    };
    StageStep::Exec(Command {
        candidates,
        argv: command.iter().map(|&arg| arg.to_owned()).collect(),
        env: vec!["PATH=/bin".to_owned()],
    })
}

fn build_image(image: &Path) {
    for directory in ["bin", "etc", "proc", "sys", "dev", "tmp"] {
        fs::create_dir_all(image.join(directory)).unwrap();
    }
    fs::copy("/bin/busybox", image.join("bin/busybox")).unwrap();
    for applet in BUSYBOX_APPLETS {
        symlink("busybox", image.join("bin").join(applet)).unwrap();
    }
    fs::write(image.join("etc/passwd"), "root:x:0:0::/:/bin/sh\n").unwrap();
    // This symlink dangles inside the container; it must not resolve to the host's file.
    symlink("../../../etc/hostname", image.join("etc/group")).unwrap();
}

//! Hosts that run `berth dev` on its usual ports, each with a network and a name of its own.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::statvfs;

use crate::{Berth, DockerCli, Finished, Lan, Leftovers, Process, Scratch, clients, import_app, run, until};

/// Longest start.
const START: Duration = Duration::from_secs(30);
/// Longest a command may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// One of them.
#[derive(Debug)]
struct Host {
    scratch: Scratch,
    process: Option<Process>,
}

/// Dropping them removes everything.
#[derive(Debug)]
pub struct Hosts {
    berth: Berth,
    hosts: Vec<Host>,
    /// The network between them.
    pub lan: Lan,
    _scratch: Scratch,
}

impl Hosts {
    /// Starts so many, named `host0`, `host1` and so on, each with the image `app`. No host belongs to another one.
    ///
    /// # Panics
    /// When one does not start.
    #[must_use]
    pub fn start(berth: &Berth, count: u8) -> Self {
        Self::start_with(berth, &vec![&[][..]; usize::from(count)])
    }

    /// The same with these further flags for each.
    ///
    /// # Panics
    /// When one does not start.
    #[must_use]
    pub fn start_with(berth: &Berth, flags: &[&[&str]]) -> Self {
        Self::start_all(berth, flags, false)
    }

    /// Like [`Self::start`], with the data of each host on a tmpfs that [`Self::leave_free`] can shrink.
    ///
    /// # Panics
    /// When one does not start.
    #[must_use]
    pub fn start_with_disks(berth: &Berth, count: u8) -> Self {
        Self::start_all(berth, &vec![&[][..]; usize::from(count)], true)
    }

    /// Resizes the disk of a host, so that it has this much free space.
    ///
    /// # Panics
    /// When the host has no disk of its own.
    pub fn leave_free(&self, at: u8, mebibytes: u64) {
        let disk = self.path(at, "data");
        let usage = statvfs(&disk).unwrap();
        // A page or two more than is used: the host keeps writing, and a tmpfs refuses a size below its content.
        let bytes = (usage.blocks() - usage.blocks_free() + 16) * usage.block_size() + (mebibytes << 20);
        let options = format!("size={bytes}");
        match mount(
            None::<&str>,
            &disk,
            None::<&str>,
            MsFlags::MS_REMOUNT,
            Some(options.as_str()),
        ) {
            Err(nix::errno::Errno::EINVAL) => self.leave_free(at, mebibytes),
            result => result.unwrap(),
        }
    }

    /// The name of the cgroup that has the containers of a host.
    #[must_use]
    pub fn cgroup(&self, at: u8) -> String {
        self.host(at).scratch.name()
    }

    /// The binary that the hosts run.
    #[must_use]
    pub fn binary(&self) -> &Berth {
        &self.berth
    }

    fn start_all(berth: &Berth, flags: &[&[&str]], has_disks: bool) -> Self {
        let count = u8::try_from(flags.len()).unwrap();
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, count);
        let mut hosts = Self {
            berth: berth.clone(),
            hosts: Vec::new(),
            lan,
            _scratch: scratch,
        };
        for at in 0..count {
            hosts.hosts.push(Host {
                scratch: Scratch::new(),
                process: None,
            });
            if has_disks {
                let disk = hosts.path(at, "data");
                std::fs::create_dir(&disk).unwrap();
                mount(
                    Some("tmpfs"),
                    &disk,
                    Some("tmpfs"),
                    MsFlags::empty(),
                    Some("size=8g,mode=700"),
                )
                .unwrap();
            }
            hosts.begin_with(at, &format!("host{at}"), flags[usize::from(at)]);
            import_app(&hosts.path(at, ""), &hosts.path(at, "berth.sock"));
        }
        hosts
    }

    fn host(&self, at: u8) -> &Host {
        &self.hosts[usize::from(at)]
    }

    /// A file of a host.
    #[must_use]
    pub fn path(&self, at: u8, name: &str) -> PathBuf {
        self.host(at).scratch.join(name)
    }

    /// Starts the process of a host, which is down, under this name of the machine.
    ///
    /// # Panics
    /// When it does not become ready.
    pub fn begin(&mut self, at: u8, name: &str) {
        self.begin_with(at, name, &[]);
    }

    /// The same with further flags.
    ///
    /// # Panics
    /// When it does not become ready.
    pub fn begin_with(&mut self, at: u8, name: &str, flags: &[&str]) {
        let scratch = &self.host(at).scratch;
        let own = scratch.name();
        let mut command = Command::new("unshare");
        let script = format!("hostname {name} && exec \"$@\"");
        command
            .args(["--uts", "sh", "-c", &script, "sh"])
            .arg(self.berth.program())
            .args(["dev", "--bridge", &own, "--table", &own, "--cgroup-parent", &own])
            .arg("--data-dir")
            .arg(scratch.join("data"))
            .arg("--run-dir")
            .arg(scratch.join("run"))
            .arg("--socket")
            .arg(scratch.join("berth.sock"))
            .args(flags);
        let log = scratch.join("log");
        let from = std::fs::read(&log).map_or(0, |log| log.len());
        let process = self.lan.on(at, || Process::start(&mut command, &log));
        self.hosts[usize::from(at)].process = Some(process);
        until(&format!("the engine of {name}"), START, || {
            let text = self.log(at);
            let ready = text.get(from..).is_some_and(|text| text.contains("engine ready"));
            ready.then_some(())
        });
    }

    /// All later starts and commands are those of this binary.
    pub fn install(&mut self, berth: &Berth) {
        self.berth = berth.clone();
    }

    /// A host loses its power: it says nothing more, and its process and its containers end.
    ///
    /// # Panics
    /// When it is down.
    pub fn power_off(&mut self, at: u8) {
        let docker = self.docker(at).remove(0);
        let ids = docker.ok(&["ps", "-q"]);
        let inspect = |id| docker.inspect(id, "/State/Pid").parse::<i32>().unwrap();
        let pids: Vec<i32> = ids.lines().map(inspect).filter(|pid| *pid > 0).collect();
        self.lan.isolate(at);
        self.process(at).kill();
        for pid in pids {
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL)
                .unwrap();
        }
    }

    /// What the process of a host has said.
    #[must_use]
    pub fn log(&self, at: u8) -> String {
        std::fs::read_to_string(self.path(at, "log")).unwrap_or_default()
    }

    /// The process of a host.
    ///
    /// # Panics
    /// When it is down.
    pub fn process(&mut self, at: u8) -> &mut Process {
        self.hosts[usize::from(at)].process.as_mut().unwrap()
    }

    /// Runs `berth` on a host, against its own socket.
    pub fn berth(&self, at: u8, words: &[&str]) -> Finished {
        let socket = format!("unix://{}", self.path(at, "berth.sock").display());
        let mut command = self.berth.command(&[&["--host", &socket], words].concat());
        self.lan.on(at, || run(&mut command, PATIENCE))
    }

    /// Docker's clients at the own socket of a host.
    #[must_use]
    pub fn docker(&self, at: u8) -> Vec<DockerCli> {
        clients(&self.path(at, "berth.sock"), self.host(at).scratch.path())
    }

    /// Docker's clients at the cluster's socket of a host.
    #[must_use]
    pub fn cluster(&self, at: u8) -> Vec<DockerCli> {
        clients(&self.path(at, "cluster.sock"), self.host(at).scratch.path())
    }

    /// Makes one cluster of them all. The first three get the first members of the store.
    ///
    /// # Panics
    /// When a host does not join.
    pub fn join_all(&self) {
        let line = self.berth(0, &["up"]).ok().to_owned();
        let words: Vec<&str> = line.split_whitespace().skip(1).collect();
        for at in 1..u8::try_from(self.hosts.len()).unwrap() {
            if at == 3 {
                crate::until("three members", PATIENCE, || {
                    let members = self.berth(0, &["member", "list"]).stdout;
                    (members.matches("name=host").count() == 3).then_some(())
                });
            }
            self.berth(at, &words).ok();
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let mut left = Vec::new();
        for (at, host) in self.hosts.iter_mut().enumerate() {
            if let Some(mut process) = host.process.take() {
                process.kill();
            }
            left.push((u8::try_from(at).unwrap(), host.scratch.name()));
        }
        // An engine on the same data takes everything down, also after a kill.
        for (at, own) in left.iter().cloned() {
            let scratch = &self.host(at).scratch;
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
                    &own,
                    "--table",
                    &own,
                    "--cgroup-parent",
                    &own,
                ])
                .arg("--data-dir")
                .arg(scratch.join("data/engine"))
                .arg("--run-dir")
                .arg(scratch.join("run"))
                .arg("--socket")
                .arg(scratch.join("berth.sock"));
            self.lan.on(at, || run(&mut command, PATIENCE));
            // Only some hosts have a disk of their own.
            let _ = umount2(&scratch.join("data"), MntFlags::MNT_DETACH);
        }
        if !std::thread::panicking() {
            let names: Vec<&str> = left.iter().map(|(_, name)| name.as_str()).collect();
            Leftovers::of(&names).expect_none();
        }
    }
}

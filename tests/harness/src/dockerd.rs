//! The real dockerd as the reference for the Docker test suites: either a private instance in the calling
//! thread's own network namespace, or an existing daemon.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;

use crate::http::request_unix;
use crate::process::{Process, run};
use crate::reference_programs::reference_command;
use crate::scratch::Scratch;
use crate::wait::until;

/// Timeout for dockerd and its containerd to start on a loaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Serializes the tests that use an existing daemon, because they share its state.
static IS_LOCKED: AtomicBool = AtomicBool::new(false);

/// Timeout for getting exclusive use of the shared dockerd; long enough for all other tests to use it first.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3600);

/// A guard that gives one test exclusive use of the shared daemon.
#[derive(Debug)]
struct DaemonLock;

impl DaemonLock {
    fn acquire() -> Self {
        until("the lock on the shared daemon", LOCK_TIMEOUT, || {
            (!IS_LOCKED.swap(true, Ordering::AcqRel)).then_some(Self)
        })
    }
}

impl Drop for DaemonLock {
    fn drop(&mut self) {
        IS_LOCKED.store(false, Ordering::Release);
    }
}

/// Moves the calling thread, and its future children, into a new network namespace with only loopback up.
///
/// # Panics
/// If the namespace cannot be set up. Requires root.
pub fn enter_new_netns() {
    unshare(CloneFlags::CLONE_NEWNET).expect("a new network namespace");
    let mut up = Command::new("ip");
    let up = run(up.args(["link", "set", "lo", "up"]), Duration::from_secs(20));
    assert_eq!(up.code, 0, "{}", up.stderr);
}

/// A running dockerd. Dropping it removes everything that it created.
#[derive(Debug)]
pub struct Dockerd {
    socket: PathBuf,
    spawned: Option<SpawnedDaemon>,
    _lock: Option<DaemonLock>,
}

/// The process, directory and cgroup of a daemon that the test started itself.
#[derive(Debug)]
struct SpawnedDaemon {
    process: Process,
    dir: PathBuf,
    cgroup: String,
}

impl Dockerd {
    /// Starts a dockerd with its own data root, socket, containerd and cgroup. The calling thread moves into
    /// a new network namespace that holds the daemon's bridge and firewall rules. Processes and connections
    /// from this thread use that namespace too, so the machine's network is untouched.
    ///
    /// # Panics
    /// If dockerd does not respond. Requires root and Debian's docker.io.
    #[must_use]
    pub fn start(scratch: &Scratch) -> Self {
        enter_new_netns();
        Self::start_in_current_netns(scratch).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`Self::start`], on a thread that is in a private network namespace already. Fails if dockerd exits.
    pub(crate) fn start_in_current_netns(scratch: &Scratch) -> Result<Self, String> {
        let dir = scratch.join("dockerd");
        std::fs::create_dir(&dir).unwrap();
        let socket = dir.join("s");
        let cgroup = scratch.name();
        let mut command = reference_command("dockerd");
        command
            .arg(format!("--data-root={}", dir.join("data").display()))
            .arg(format!("--exec-root={}", dir.join("x").display()))
            .arg(format!("--pidfile={}", dir.join("pid").display()))
            .arg(format!("--host=unix://{}", socket.display()))
            .arg(format!("--cgroup-parent=/{cgroup}"))
            // Give dockerd's bridge the first address of the test's subnet, the same subnet that Berth's
            // engine would use.
            .arg(format!("--bip={}", scratch.subnet().replace(".0/", ".1/")))
            // Otherwise each Swarm task tries to pull its image first.
            .env("DOCKER_SERVICE_PREFER_OFFLINE_IMAGE", "1")
            .arg("--log-level=error");
        let mut process = Process::start(&mut command, &dir.join("log"));
        until("dockerd to respond", START_TIMEOUT, || {
            if process.exit_status().is_some() {
                return Some(Err(format!("dockerd exited:\n{}", process.output())));
            }
            let response = request_unix(&socket, "GET", "/_ping", &[], b"").ok()?;
            (response.status == 200).then_some(Ok(()))
        })?;
        Ok(Self {
            socket,
            spawned: Some(SpawnedDaemon { process, dir, cgroup }),
            _lock: None,
        })
    }

    /// Sends a signal to the daemon, if the test started it.
    pub(crate) fn signal(&self, signal: nix::sys::signal::Signal) {
        if let Some(spawned) = &self.spawned {
            spawned.process.signal(signal);
        }
    }

    /// Uses an existing daemon, waiting until no other test in this process is using it.
    ///
    /// # Panics
    /// If the daemon has containers, images or volumes. Tests delete everything, so the daemon must not be in real use.
    #[must_use]
    pub fn use_existing(socket: &Path) -> Self {
        let lock = DaemonLock::acquire();
        for list in ["/containers/json?all=1", "/images/json", "/volumes"] {
            let objects = list_objects(socket, list);
            assert!(
                objects.is_empty(),
                "{}: {list} is not empty: {objects:?}",
                socket.display()
            );
        }
        Self {
            socket: socket.to_path_buf(),
            spawned: None,
            _lock: Some(lock),
        }
    }

    /// The path of the daemon's API socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.socket.clone()
    }

    /// Removes containers, networks, volumes and images.
    pub fn remove_all_objects(&self) {
        for (list, kind, key, flags) in [
            ("/containers/json?all=1", "containers", "Id", "?force=1&v=1"),
            ("/networks", "networks", "Id", ""),
            ("/volumes", "volumes", "Name", "?force=1"),
            ("/images/json", "images", "Id", "?force=1"),
        ] {
            for object in list_objects(&self.socket, list) {
                let target = format!("/{kind}/{}{flags}", object[key].as_str().unwrap_or_default());
                // Ignore errors: the predefined networks cannot be removed.
                let _ = request_unix(&self.socket, "DELETE", &target, &[], b"");
            }
        }
    }
}

/// Unmounts everything that is still mounted under `dir`.
pub fn unmount_below(dir: &Path) {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let below = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .filter(|path| Path::new(path).starts_with(dir));
    for path in below.collect::<Vec<_>>().into_iter().rev() {
        let _ = umount2(path, MntFlags::MNT_DETACH);
    }
}

/// The items of an API list endpoint; empty if the daemon does not respond.
fn list_objects(socket: &Path, list: &str) -> Vec<Value> {
    let Ok(response) = request_unix(socket, "GET", list, &[], b"") else {
        return Vec::new();
    };
    let document: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let list = document.get("Volumes").unwrap_or(&document);
    list.as_array().cloned().unwrap_or_default()
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        self.remove_all_objects();
        let Some(spawned) = &mut self.spawned else { return };
        if spawned.process.exit_status().is_none() {
            spawned.process.signal(nix::sys::signal::Signal::SIGTERM);
            let deadline = std::time::Instant::now() + START_TIMEOUT;
            until("dockerd to exit", START_TIMEOUT + Duration::from_secs(1), || {
                let done = spawned.process.exit_status().is_some() || std::time::Instant::now() > deadline;
                done.then_some(())
            });
        }
        let dir = spawned.dir.to_string_lossy().into_owned();
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let command = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let name = entry.file_name().to_string_lossy().parse::<i32>();
            // Also kill dockerd's containerd and shims, recognized by dockerd's directory in their command lines.
            if let Ok(id) = name
                && String::from_utf8_lossy(&command).contains(&dir)
            {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(id), nix::sys::signal::Signal::SIGKILL);
            }
        }
        unmount_below(&spawned.dir);
        for controller in std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
            let _ = std::fs::remove_dir(controller.path().join(&spawned.cgroup));
        }
    }
}

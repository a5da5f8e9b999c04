//! The demo's private store and engine, or its hosts: their paths, startup and shutdown.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use berth_sdk::{Endpoint, EngineClient, EtcdClient};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::janitor::{JANITOR_SUBCOMMAND, READY_MESSAGE};
use crate::config;

/// How long to wait for a server to log that it is ready; an engine's first start has to create the built-in image.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Shutdown timeout; containers stop in parallel and may take ten seconds each.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);

/// Poll interval while waiting for a condition.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The demo's files, and the 1 GiB that an engine keeps free of images.
const NEEDED_BYTES: u64 = 2 << 30;

/// Where the demo's directory goes: into `TMPDIR`, or else into `/tmp` if it fits. Debian 13 keeps that in half of the
/// memory, which is too little on a small server.
fn parent_directory() -> PathBuf {
    let has_space = |path: &Path| {
        rustix::fs::statvfs(path).is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= NEEDED_BYTES)
    };

    let (usual, on_disk) = (std::env::temp_dir(), PathBuf::from("/var/tmp"));
    let is_chosen = std::env::var_os("TMPDIR").is_some();
    if is_chosen || has_space(&usual) || !has_space(&on_disk) {
        return usual;
    }
    on_disk
}

/// Unique names for the demo's host resources, to avoid conflicts with other engines.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ResourceNames {
    pub(super) directory: PathBuf,
    bridge: String,
    table: String,
    cgroup_parent: String,
    subnet: String,
}

impl ResourceNames {
    pub(super) fn engine_dir(&self) -> PathBuf {
        self.directory.join("engine")
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.directory.join("berth.sock")
    }

    /// How the name of each host's parent cgroup begins.
    pub(super) fn host_cgroup_prefix(&self) -> String {
        format!("{}-", self.cgroup_parent)
    }

    /// The engine's command line. The engine tears everything down and exits when its stdin closes.
    pub(super) fn engine_command(&self, executable: &Path) -> Command {
        let mut command = Command::new(executable);
        command
            .arg("engine")
            .arg("--data-dir")
            .arg(self.engine_dir())
            .arg("--run-dir")
            .arg(self.directory.join("run"))
            .arg("--socket")
            .arg(self.socket())
            .args(["--bridge", &self.bridge])
            .args(["--subnet", &self.subnet])
            .args(["--table", &self.table])
            .args(["--cgroup-parent", &self.cgroup_parent])
            .args(["--stop-containers", "--until-stdin-ends"])
            // Leave the default DNS port free for the user's own berth.
            .args(["--listen-dns", ""]);
        isolate_env_and_process_group(&mut command);
        command
    }
}

/// Clears the user's `BERTH_` variables, and uses a new process group so that Ctrl-C reaches only the demo itself.
pub(super) fn isolate_env_and_process_group(command: &mut Command) {
    use std::os::unix::process::CommandExt;
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("BERTH_") {
            command.env_remove(name);
        }
    }
    command.process_group(0);
}

/// A demo server process, which runs as long as its stdin is held open.
#[derive(Debug)]
struct ServerProcess {
    process: Child,
    /// Pipe to the server's stdin. It closes even if the demo is killed, which makes the server exit.
    stdin: Option<ChildStdin>,
}

/// The processes and resources of a running demo.
#[derive(Debug)]
pub(crate) struct DemoEnvironment {
    names: ResourceNames,
    executable: PathBuf,
    ttl: u64,
    store: Option<ServerProcess>,
    engine: Option<ServerProcess>,
    hosts: BTreeMap<&'static str, ServerProcess>,
    /// An engine was started and has not exited cleanly, so its bridge, nftables table and cgroups may still exist.
    may_have_engine_leftovers: bool,
    janitor: Child,
    store_address: String,
}

impl DemoEnvironment {
    /// Starts the cleanup process (janitor), which also creates the demo directory.
    pub(super) fn create(ttl: u64) -> anyhow::Result<Self> {
        let id = std::process::id();
        let directory = parent_directory().join(format!("berth-demo-{id}"));
        let directory = std::path::absolute(directory)?;
        let routes = fs::read_to_string("/proc/net/route").unwrap_or_default();
        let names = ResourceNames {
            bridge: format!("bdemo{id}"),
            table: format!("berth-demo-{id}"),
            cgroup_parent: format!("berth-demo-{id}"),
            subnet: find_free_subnet(&routes, id)
                .context("every subnet that the demo could use is routed on this host")?,
            directory,
        };

        let executable = config::current_executable_path()?;
        let mut command = Command::new(&executable);
        command
            .arg(JANITOR_SUBCOMMAND)
            .arg(serde_json::to_string(&names)?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        isolate_env_and_process_group(&mut command);
        let mut janitor = command.spawn().context("starting the janitor")?;

        let mut ready_line = vec![0; READY_MESSAGE.len()];
        let mut output = janitor.stdout.take().context("the janitor has no output")?;
        let read_result = output.read_exact(&mut ready_line);
        read_result.with_context(|| format!("{} was not created", names.directory.display()))?;

        Ok(Self {
            names,
            executable,
            ttl,
            store: None,
            engine: None,
            hosts: BTreeMap::new(),
            may_have_engine_leftovers: false,
            janitor,
            store_address: String::new(),
        })
    }

    pub(super) fn ttl(&self) -> u64 {
        self.ttl
    }

    pub(super) fn directory(&self) -> &Path {
        &self.names.directory
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.names.socket()
    }

    pub(super) fn executable(&self) -> &Path {
        &self.executable
    }

    pub(super) fn host_cgroup(&self, name: &str) -> String {
        format!("{}{name}", self.names.host_cgroup_prefix())
    }

    pub(super) fn store_url(&self) -> String {
        format!("http://{}", self.store_address)
    }

    pub(super) fn store_client(&self) -> anyhow::Result<EtcdClient> {
        Ok(EtcdClient::from_list(&self.store_url())?)
    }

    pub(super) fn engine_client(&self) -> EngineClient {
        EngineClient::new(Endpoint::Unix(self.socket()))
    }

    pub(super) fn log_paths(&self) -> Vec<PathBuf> {
        let names = ["store", "engine"].into_iter().chain(self.hosts.keys().copied());
        names.map(|name| self.log_path(name)).collect()
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.names.directory.join(format!("{name}.log"))
    }

    /// Starts the store on a free port.
    pub(super) async fn start_store(&mut self) -> anyhow::Result<()> {
        let mut command = Command::new(&self.executable);
        command
            .arg("store")
            .arg("--data-dir")
            .arg(self.names.directory.join("store"))
            .args(["--listen-client", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"])
            .args(["--listen-dns", ""])
            .arg("--until-stdin-ends");
        let mut server = self.spawn(&command, "store")?;
        let ready = self.wait_until_ready(&mut server, "store", "client=", 0).await;
        self.store = Some(server);
        self.store_address = ready?.split(',').next().unwrap_or_default().to_owned();
        Ok(())
    }

    /// Starts the engine, or restarts it after a kill.
    pub(super) async fn start_engine(&mut self) -> anyhow::Result<()> {
        let mut command = self.names.engine_command(&self.executable);
        command
            .args(["--store", &self.store_url(), "--container-keys"])
            .args(["--ttl", &self.ttl.to_string()]);
        let from = fs::metadata(self.log_path("engine")).map_or(0, |log| log.len());
        self.may_have_engine_leftovers = true;
        let mut server = self.spawn(&command, "engine")?;
        let ready = self.wait_until_ready(&mut server, "engine", "socket=", from).await;
        self.engine = Some(server);
        ready.map(drop)
    }

    /// Starts a host, which must end when its stdin closes, and waits for its engine. Returns the command's PID.
    pub(super) async fn start_host(&mut self, name: &'static str, command: &Command) -> anyhow::Result<u32> {
        let mut server = self.spawn(command, name)?;
        let ready = self.wait_until_ready(&mut server, name, "socket=", 0).await;
        let pid = server.process.id();
        self.hosts.insert(name, server);
        ready.map(|_| pid)
    }

    /// Ends a host at once. It is reaped only at shutdown, so that the janitor never finds its PID reused.
    pub(super) fn power_off(&mut self, name: &str) {
        if let Some(host) = self.hosts.get_mut(name) {
            host.stdin = None;
        }
    }

    /// Spawns a server, delaying its `exec` until its PID has been sent to the cleanup process.
    /// Otherwise the server could outlive the cleanup and recreate its directory.
    fn spawn(&mut self, command: &Command, name: &str) -> anyhow::Result<ServerProcess> {
        let log = File::options().create(true).append(true).open(self.log_path(name))?;
        let mut waiting = Command::new("/bin/sh");
        waiting
            .args(["-c", r#"read -r line && exec "$@""#, "sh"])
            .arg(command.get_program())
            .args(command.get_args())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log);
        isolate_env_and_process_group(&mut waiting);
        let mut process = waiting.spawn().with_context(|| format!("starting server {name:?}"))?;
        let mut stdin = process.stdin.take().context("the server has no input")?;
        self.send_to_janitor(&format!("{name} {}", process.id()))?;
        stdin.write_all(b"begin\n")?;
        Ok(ServerProcess {
            process,
            stdin: Some(stdin),
        })
    }

    /// Waits until the server logs that it is ready, searching from byte offset `from`. Returns the value of
    /// `field` in that log line.
    async fn wait_until_ready(
        &self,
        server: &mut ServerProcess,
        name: &str,
        field: &str,
        from: u64,
    ) -> anyhow::Result<String> {
        let deadline = Instant::now() + START_TIMEOUT;
        let from = usize::try_from(from)?;
        loop {
            let log = fs::read_to_string(self.log_path(name))?;
            let mut lines = log.get(from..).unwrap_or_default().lines();
            if let Some(value) = lines.find_map(|line| parse_ready_line_field(line, field)) {
                return Ok(value);
            }
            if let Some(status) = server.process.try_wait()? {
                bail!("server {name:?} exited with {status} before it was ready");
            }
            if Instant::now() > deadline {
                bail!("server {name:?} was not ready within {} s", START_TIMEOUT.as_secs());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The process id of the engine.
    pub(super) fn engine_pid(&self) -> Option<u32> {
        self.engine.as_ref().map(|server| server.process.id())
    }

    /// Sends SIGKILL to the engine process only.
    pub(super) fn kill_engine(&mut self) -> anyhow::Result<()> {
        if let Some(mut server) = self.engine.take() {
            server.process.kill()?;
            server.process.wait()?;
        }
        Ok(())
    }

    /// Writes a line to the stdin of the cleanup process (janitor).
    fn send_to_janitor(&mut self, line: &str) -> anyhow::Result<()> {
        // This synchronous write never blocks, because a line is far smaller than the pipe buffer.
        let pipe = self.janitor.stdin.as_mut().context("the janitor is gone")?;
        pipe.write_all(format!("{line}\n").as_bytes())
            .context("the janitor is gone")
    }

    /// Stops the servers and waits for cleanup to finish.
    pub(super) async fn shut_down(&mut self) -> anyhow::Result<()> {
        if let Some(server) = self.engine.take()
            && stop_server(server).await
        {
            self.may_have_engine_leftovers = false;
        }
        if let Some(server) = self.store.take() {
            stop_server(server).await;
        }
        for host in std::mem::take(&mut self.hosts).into_values() {
            stop_server(host).await;
        }
        if !self.may_have_engine_leftovers {
            self.send_to_janitor("clean")?;
        }
        drop(self.janitor.stdin.take());
        let exited = wait_for_exit(&mut self.janitor, super::janitor::CLEANUP_TIMEOUT).await?;
        let status = exited.context("timed out waiting for the janitor")?;
        if !status.success() {
            bail!("not everything could be removed");
        }
        Ok(())
    }
}

/// Stops a server by closing its stdin; returns whether it exited cleanly.
async fn stop_server(mut server: ServerProcess) -> bool {
    drop(server.stdin.take());
    match wait_for_exit(&mut server.process, STOP_TIMEOUT).await {
        Ok(Some(status)) => status.success(),
        Ok(None) => {
            drop(server.process.kill());
            drop(server.process.wait());
            false
        }
        Err(_) => false,
    }
}

/// Waits for a process to exit; returns `None` on timeout.
async fn wait_for_exit(process: &mut Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + limit;
    loop {
        let status = process.try_wait()?;
        if status.is_some() || Instant::now() > deadline {
            return Ok(status);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn parse_ready_line_field(line: &str, field: &str) -> Option<String> {
    if !line.contains("ready") {
        return None;
    }
    let (_, rest) = line.split_once(field)?;
    let value = rest.split_whitespace().next()?.trim_matches('"');
    Some(value.to_owned())
}

/// Finds a subnet that overlaps no route in `routes` (the text of `/proc/net/route`). `seed` varies the first
/// candidate so that concurrent demos pick different subnets.
fn find_free_subnet(routes: &str, seed: u32) -> Option<String> {
    const CANDIDATE_SUBNETS: u32 = 4096;
    const FIRST_SUBNET_ADDRESS: u32 = 0x0ac0_0000; // 10.192.0.0
    const SUBNET_PREFIX_LEN: u32 = 24;
    let routes: Vec<(u32, u32)> = routes
        .lines()
        .skip(1)
        .filter_map(|line| {
            let mut fields = line.split_whitespace().skip(1);
            let number = |field: &str| u32::from_str_radix(field, 16).ok().map(u32::swap_bytes);
            let destination = number(fields.next()?)?;
            let mask = number(fields.nth(5)?)?;
            Some((destination, mask))
        })
        // Ignore the default route: it overlaps every subnet but is not a conflict.
        .filter(|(_, mask)| *mask != 0)
        .collect();
    (0..CANDIDATE_SUBNETS)
        .map(|number| {
            FIRST_SUBNET_ADDRESS + (((seed.wrapping_add(number)) % CANDIDATE_SUBNETS) << (32 - SUBNET_PREFIX_LEN))
        })
        .find(|candidate| {
            routes.iter().all(|(destination, mask)| {
                let both = mask & (u32::MAX << (32 - SUBNET_PREFIX_LEN));
                candidate & both != destination & both
            })
        })
        .map(|address| format!("{}/{SUBNET_PREFIX_LEN}", Ipv4Addr::from(address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_free_subnet_is_found() {
        let header = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n";
        let default = "eth0\t00000000\t0100A8C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n";
        assert_eq!(
            find_free_subnet(&format!("{header}{default}"), 0).as_deref(),
            Some("10.192.0.0/24")
        );
        assert_eq!(find_free_subnet("", 258).as_deref(), Some("10.193.2.0/24"));
        // With a route for 10.192.0.0/16, the first subnet after that range is chosen.
        let taken = "br0\t0000C00A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n";
        assert_eq!(
            find_free_subnet(&format!("{header}{taken}"), 5).as_deref(),
            Some("10.193.0.0/24")
        );
        // A route for 10.0.0.0/8 covers every candidate, so no subnet is free.
        let all = "br0\t0000000A\t00000000\t0001\t0\t0\t0\t000000FF\t0\t0\t0\n";
        assert_eq!(find_free_subnet(&format!("{header}{all}"), 5), None);
    }

    #[test]
    fn parses_ready_lines() {
        let line = "2026-11-24T10:00:00Z  INFO store ready client=127.0.0.1:1,127.0.0.1:2 data=/x";
        assert_eq!(
            parse_ready_line_field(line, "client=").as_deref(),
            Some("127.0.0.1:1,127.0.0.1:2")
        );
        assert_eq!(parse_ready_line_field("getting client=x", "client="), None);
    }
}

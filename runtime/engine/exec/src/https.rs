//! Runs the HTTPS proxy in a sandboxed process that outlives the daemon. The proxy itself is a [`Handler`], and its
//! table is opaque.
//!
//! The daemon and the process both hold the listeners, so either can be replaced while connections wait in the backlog.

mod listeners;
mod protocol;
mod server;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Seek, Write};
use std::net::SocketAddrV4;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};

use crate::detached::{Family, Handle, MAX_MESSAGE_BYTES, Process};
use crate::error::ExecError;
use crate::nft::Egress;
use crate::program_view::is_copy_of;
use listeners::Listeners;
use protocol::{DRAIN_SIGNAL, MAX_REPORT_BYTES, MAX_TABLE_BYTES, PROXY, Request, Status, VERSION};
pub use server::{Handler, run};

/// The hidden mode that must call [`run`].
pub const HTTPS_ARG: &str = "__https";

/// The port without TLS.
pub const HTTP_PORT: u16 = 80;
/// The port with TLS.
pub const HTTPS_PORT: u16 = 443;

/// The proxy's user and group. The firewall rule applies to every socket of this user, so it is none that images use.
pub const PROXY_ID: u32 = 65_531;

/// The socket of a process that does not serve yet, so that a failed upgrade leaves the old process reachable.
const NEW_SOCKET: &str = "https.new.sock";

/// Each attempt copies the executable, and may delay a table until it times out.
const UPGRADE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// How long a removal waits for open requests before it kills the processes.
const REMOVAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The names and paths that one engine's proxy uses.
#[derive(Debug, Clone)]
pub struct HttpsConfig {
    /// The engine's default bridge, after which the process and its nftables table are named.
    pub bridge: String,
    /// The keeper's directory, which also holds the proxy's socket. It must exist.
    pub run_dir: PathBuf,
    /// `EXECUTABLE __https` must call [`run`].
    pub executable: PathBuf,
    /// The engine's own directory in each cgroup hierarchy.
    pub cgroup_parent: String,
}

impl HttpsConfig {
    fn family(&self) -> Family<'_> {
        Family {
            kind: &PROXY,
            bridge: &self.bridge,
            run_dir: &self.run_dir,
            executable: &self.executable,
            cgroup_parent: &self.cgroup_parent,
        }
    }
}

/// A table, and the addresses to which a proxy with that table may connect.
pub struct Content {
    table: Vec<u8>,
    checksum: u64,
    destinations: BTreeSet<SocketAddrV4>,
}

impl Content {
    /// # Errors
    /// When the table is larger than 64 MiB.
    pub fn new(table: Vec<u8>, destinations: impl IntoIterator<Item = SocketAddrV4>) -> Result<Self, ExecError> {
        if table.len() > MAX_TABLE_BYTES {
            let doing = format!("giving the HTTPS proxy a table of {} bytes", table.len());
            return Err(ExecError::io(doing)(io::ErrorKind::FileTooLarge));
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(&table);
        Ok(Self {
            table,
            checksum: hasher.finish(),
            destinations: destinations.into_iter().collect(),
        })
    }
}

/// Leaves out the table, which holds private keys.
impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content").finish_non_exhaustive()
    }
}

/// The state of a proxy that has its table.
#[derive(Debug)]
pub struct Serving {
    /// The ports that another program holds.
    pub taken_ports: Vec<u16>,
    /// What the process sent as [`Handler::report`]; empty if that is larger than 4 MiB.
    pub report: Vec<u8>,
}

/// Keeps one engine's proxy running. Dropping it leaves the proxy as it is. Its methods block.
#[derive(Debug)]
pub struct Supervisor {
    config: HttpsConfig,
    egress: Egress,
    listeners: Listeners,
    process: Option<Process>,
    /// When to replace the process, if it is outdated.
    upgrade_at: Option<Instant>,
    is_removed: bool,
}

impl Supervisor {
    /// Touches nothing on the host.
    #[must_use]
    pub fn new(config: HttpsConfig) -> Self {
        Self {
            egress: Egress::new(format!("berth_https_{}", config.bridge), PROXY_ID),
            config,
            listeners: Listeners::default(),
            process: None,
            upgrade_at: None,
            is_removed: false,
        }
    }

    /// Makes a process serve `content`, by adopting, starting, replacing or upgrading one. Call it about once a
    /// second: it also restores the firewall rule and retries taken ports, and is cheap if nothing has changed.
    ///
    /// # Errors
    /// When no process has the table. One that still responds keeps serving its previous table.
    pub fn apply(&mut self, content: &Content) -> Result<Serving, ExecError> {
        self.is_removed = false;
        self.egress.allow(&content.destinations)?;
        if self.process.is_none() {
            self.adopt()?;
        }
        let taken_ports = self.listeners.bind_missing()?;
        if self.upgrade_at.is_some_and(|due| due <= Instant::now())
            && let Err(error) = self.replace(content)
        {
            let error = berth_wire::failure::chain(&error);
            tracing::warn!(error, "cannot upgrade the HTTPS proxy; the old one keeps serving");
            self.upgrade_at = Some(Instant::now() + UPGRADE_RETRY_INTERVAL);
        }
        if let Some(process) = &self.process {
            match self.update(process, content) {
                Ok(report) => return Ok(Serving { taken_ports, report }),
                Err(error) if read_status(process).is_ok() => return Err(update_failed(error)),
                Err(error) => tracing::warn!(%error, "replacing the HTTPS proxy"),
            }
            process.handle.kill()?;
            (self.process, self.upgrade_at) = (None, None);
        }
        let report = self.replace(content)?;
        Ok(Serving { taken_ports, report })
    }

    /// Closes the ports, gives open requests two seconds, and removes all processes, files and the firewall rule, also
    /// those of an earlier daemon. Repeated calls cost nothing.
    ///
    /// # Errors
    /// When a step fails. The rule stays as long as a process does.
    pub fn remove(&mut self) -> Result<(), ExecError> {
        if self.is_removed {
            return Ok(());
        }
        let (family, deadline) = (self.config.family(), Instant::now() + REMOVAL_DRAIN_TIMEOUT);
        let mut processes = family.members();
        processes.extend(self.process.take().map(|process| process.handle));
        (self.listeners, self.upgrade_at) = (Listeners::default(), None);
        processes.iter().try_for_each(|process| process.signal(DRAIN_SIGNAL))?;
        for process in processes {
            process.wait(deadline.saturating_duration_since(Instant::now()));
            process.kill()?;
        }
        family.stop_all()?;
        family.remove_file(NEW_SOCKET)?;
        self.egress.remove()?;
        self.is_removed = true;
        Ok(())
    }

    /// Takes over the process and the listeners of an earlier daemon, if there are any.
    fn adopt(&mut self) -> Result<(), ExecError> {
        let family = self.config.family();
        let Some(connection) = family.connect()? else {
            return self.drain_others();
        };
        let greeted = Process::identify(connection).and_then(|process| {
            let response = process.request(&Request::Listeners, &[])?;
            Ok((Status::parse(&response.bytes)?, response.descriptors, process))
        });
        match greeted {
            Ok((status, listeners, process)) => {
                self.listeners.adopt(listeners);
                let is_same = |program| is_copy_of(program, family.executable);
                let is_current = status.version == VERSION && process.open_proc_file("exe").is_ok_and(is_same);
                self.upgrade_at = (!is_current).then(Instant::now);
                self.process = Some(process);
                self.drain_others()
            }
            Err(error) => {
                tracing::warn!(%error, "replacing the HTTPS proxy");
                // Only a response would have revealed which of them holds the ports.
                family.members().iter().try_for_each(Handle::kill)
            }
        }
    }

    /// Starts a process, and drains the previous one once the new one serves. Returns the new one's report.
    fn replace(&mut self, content: &Content) -> Result<Vec<u8>, ExecError> {
        let process = self.config.family().start(NEW_SOCKET)?;
        let [new, socket] = [NEW_SOCKET, PROXY.socket].map(|name| self.config.run_dir.join(name));
        let report = self
            .update(&process, content)
            .and_then(|report| fs::rename(new, socket).map(|()| report))
            .map_err(update_failed)
            .inspect_err(|_| drop(process.handle.kill()))?;
        self.upgrade_at = None;
        if let Some(old) = self.process.replace(process) {
            tracing::info!("upgraded the HTTPS proxy");
            old.handle.signal(DRAIN_SIGNAL)?;
        }
        Ok(report)
    }

    /// A process that has lost its socket, or whose daemon died during an upgrade, would serve a stale table forever.
    fn drain_others(&self) -> Result<(), ExecError> {
        let current = self.process.as_ref().map(|process| process.handle.pid);
        let members = self.config.family().members();
        let mut others = members.iter().filter(|member| Some(member.pid) != current);
        others.try_for_each(|other| other.signal(DRAIN_SIGNAL))
    }

    /// Sends the table and then the listeners, unless the process has them. Returns its report.
    fn update(&self, process: &Process, content: &Content) -> io::Result<Vec<u8>> {
        let mut status = read_status(process)?;
        if status.version != VERSION {
            let found = status.version;
            return Err(io::Error::other(format!("it speaks protocol {found}, not {VERSION}")));
        }
        if status.table != Some(content.checksum) {
            let mut table = File::from(memfd_create(c"berth-https-table", MemfdFlags::CLOEXEC)?);
            table.write_all(&content.table)?;
            table.rewind()?;
            status = hand_over(process, &Request::SetTable(content.checksum), &table)?;
        }
        for (port, listener) in self.listeners.iter() {
            if !status.ports.contains(&port) {
                status = hand_over(process, &Request::Listen, listener)?;
            }
        }
        let mut report = Vec::new();
        if status.report_bytes <= MAX_REPORT_BYTES {
            for offset in (0..status.report_bytes).step_by(MAX_MESSAGE_BYTES) {
                report.extend(process.request(&Request::Report(offset), &[])?.bytes);
            }
        }
        Ok(report)
    }
}

pub(crate) fn has_socket(run_dir: &std::path::Path) -> bool {
    run_dir.join(PROXY.socket).exists()
}

fn read_status(process: &Process) -> io::Result<Status> {
    Status::parse(&process.request(&Request::Status, &[])?.bytes)
}

fn hand_over(process: &Process, request: &Request, descriptor: &dyn AsFd) -> io::Result<Status> {
    let status = Status::parse(&process.request(request, &[descriptor.as_fd()])?.bytes)?;
    match status.errno {
        Some(errno) => Err(io::Error::from_raw_os_error(errno)),
        None => Ok(status),
    }
}

fn update_failed(error: io::Error) -> ExecError {
    ExecError::io("updating the HTTPS proxy")(error)
}

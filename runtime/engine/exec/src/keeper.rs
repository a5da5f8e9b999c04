//! The keeper: the parent process of every container, with a single-threaded event loop. It outlives the
//! daemon, which reconnects through its socket.

mod client;
mod container;
mod daemon;
mod descriptors;
mod held_sockets;
mod input;
mod log_file;
mod orphans;
mod output;
mod poller;
mod start;

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{DumpableBehavior, Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::protocol::{ContainerRecord, ExitRecord, Message, StartFailure};
use crate::reexec;
use crate::stage::{FIRST_UNRESERVED_FD, SETUP_STATUS_FD};
use crate::sys;
pub(crate) use start::{START_TIMEOUT, parse_plan};

use client::Client;
use container::{Container, Phase, WatchedFd};
use daemon::Daemon;
use held_sockets::HeldSockets;
use log_file::LogFile;
use orphans::OrphanGroups;
use poller::{EventSource, Poller};

/// How often pending deadlines are checked. None of them needs to be precise.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Bytes read from one stream before moving on to the next container.
const READ_CHUNK_BYTES: usize = 64 * 1024;

/// Maximum number of logs kept open after their container is removed, waiting for disk space to record that
/// lines were dropped. At the limit, the newest entry is replaced.
const MAX_REMOVED_CONTAINER_LOGS: usize = 1024;

/// The name shown by `ps`.
pub(crate) const PROCESS_NAME: &CStr = c"berth-keeper";

/// Makes the keeper the OOM killer's last choice. Has no effect without permission to lower the score.
pub(crate) const OOM_SCORE_ADJ: &str = "-999";

/// A failing keeper exits with its errno or this value, whichever is greater.
const MIN_FAILURE_EXIT_CODE: i32 = 2;

/// State of the keeper, the process that supervises all containers.
#[derive(Debug)]
struct Keeper {
    poller: Poller,
    listener: OwnedFd,
    daemon: Option<Daemon>,
    containers: BTreeMap<String, Container>,
    clients: BTreeMap<u64, Client>,
    next_client: u64,
    /// Intermediate setup processes that have forked the actual container process and still need to be reaped.
    helpers: BTreeMap<u64, WatchedFd>,
    next_helper: u64,
    orphan_groups: OrphanGroups,
    held_sockets: HeldSockets,
    /// Logs of removed containers, kept open until there is disk space to write a notice that lines were dropped.
    pending_logs: Vec<LogFile>,
    /// Whether any timeout or retry is pending, so that the event loop must wake up periodically.
    has_deadlines: bool,
    /// Whether shutdown was requested, so that this process exits after its last container.
    shutting_down: bool,
    /// Read buffer shared by all streams.
    buffer: Vec<u8>,
    /// The soft and hard `RLIMIT_NOFILE` from before the keeper raised its own. Containers start with these.
    original_nofile_limit: (u64, u64),
    child_stack: sys::ChildStack,
}

/// Runs the keeper, which gets its listening socket as stdin. Exits when the daemon requests
/// it, or when the daemon has disconnected and no containers remain.
pub fn run() -> ! {
    // Check whether this process is not a keeper but a container setup process that
    // re-executed the same binary.
    if let Some(original_nofile_limit) = reexec::parse_setup_process_args(std::env::args().skip(2)) {
        reexec::run(original_nofile_limit);
    }
    let keeper = init_keeper_process();
    let code = match keeper.map(Keeper::serve) {
        Ok(Ok(())) => 0,
        // Report the errno as the exit code, because this process's output goes to `/dev/null`.
        Ok(Err(errno)) | Err(errno) => errno.raw_os_error().max(MIN_FAILURE_EXIT_CODE),
    };
    std::process::exit(code)
}

/// Detaches this process from the daemon that started it, and takes over the listening socket on stdin.
fn init_keeper_process() -> Result<Keeper, Errno> {
    let listener = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), FIRST_UNRESERVED_FD)?;
    if !rustix::net::sockopt::socket_acceptconn(&listener)? {
        return Err(Errno::NOTSOCK);
    }

    let null = rustix::fs::open(c"/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    // Keep `SETUP_STATUS_FD` occupied forever, so that nothing else gets the number on which container setup
    // processes report their status.
    sys::dup_to(null.as_fd(), SETUP_STATUS_FD)?;
    if std::os::fd::AsRawFd::as_raw_fd(&null) == SETUP_STATUS_FD {
        // `/dev/null` was opened on that very number, so it must not be closed.
        let _ = std::os::fd::IntoRawFd::into_raw_fd(null);
    }

    rustix::process::setsid()?;
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    rustix::process::chdir(c"/")?;
    rustix::thread::set_name(PROCESS_NAME)?;
    rustix::process::umask(Mode::from_raw_mode(0o022));
    // The keeper also works without this protection from the OOM killer.
    let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ);
    let original_nofile_limit = raise_nofile_limit();

    rustix::fs::fcntl_setfl(&listener, OFlags::NONBLOCK)?;
    let mut poller = Poller::new()?;
    poller.watch_readable(listener.as_fd(), EventSource::Listener)?;
    Ok(Keeper {
        poller,
        listener,
        daemon: None,
        containers: BTreeMap::new(),
        clients: BTreeMap::new(),
        next_client: 0,
        helpers: BTreeMap::new(),
        next_helper: 0,
        orphan_groups: OrphanGroups::default(),
        held_sockets: HeldSockets::default(),
        pending_logs: Vec::new(),
        has_deadlines: false,
        shutting_down: false,
        buffer: vec![0; READ_CHUNK_BYTES],
        original_nofile_limit,
        child_stack: sys::ChildStack::new()?,
    })
}

/// Reads `CLOCK_BOOTTIME`, the clock for container deadlines. It keeps running during suspend.
#[must_use]
pub fn time_since_boot() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or(Duration::MAX)
}

/// Raises `RLIMIT_NOFILE` to the hard limit. Returns the previous limits, which containers get.
fn raise_nofile_limit() -> (u64, u64) {
    let before = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: before.maximum,
        maximum: before.maximum,
    };
    // Ignore errors: a lower limit only means fewer containers, and a start that runs out of descriptors
    // reports that itself.
    let _ = setrlimit(Resource::Nofile, raised);
    let number = |limit: Option<u64>| limit.unwrap_or(u64::MAX);
    (number(before.current), number(before.maximum))
}

impl Keeper {
    fn serve(mut self) -> Result<(), Errno> {
        let mut has_seen_daemon = false;
        // Check deadlines periodically rather than after every event, because each check scans all containers.
        let mut next_check = Instant::now();
        loop {
            let timeout = self
                .has_deadlines
                .then(|| next_check.saturating_duration_since(Instant::now()));
            for (source, flags) in self.poller.wait(timeout)? {
                has_seen_daemon |= matches!(source, EventSource::Daemon);
                self.handle_epoll_event(source, flags);
            }
            if self.has_deadlines && Instant::now() >= next_check {
                self.check_deadlines();
                next_check = Instant::now() + DEADLINE_CHECK_INTERVAL;
            }
            if self.is_done(has_seen_daemon) {
                return Ok(());
            }
        }
    }

    /// Whether the keeper can exit: shutdown is complete, or its daemon has disconnected and
    /// no containers remain.
    fn is_done(&self, has_seen_daemon: bool) -> bool {
        if self.shutting_down {
            return !self.containers.values().any(Container::is_alive);
        }
        has_seen_daemon && self.daemon.is_none() && self.containers.is_empty()
    }

    fn handle_epoll_event(&mut self, source: EventSource, flags: rustix::event::epoll::EventFlags) {
        match source {
            EventSource::Listener => self.accept(),
            EventSource::Daemon => self.serve_daemon(flags),
            EventSource::Report(id) => self.read_setup_status(&id),
            EventSource::Helper(number) => self.reap_intermediate_process(number),
            EventSource::Process(id) => self.on_process_exit(&id),
            EventSource::Output(id, stream) => self.read_output(&id, stream),
            EventSource::Input(id) => self.write_input(&id),
            EventSource::Client(number) => self.serve_client(number, flags),
        }
    }

    fn check_deadlines(&mut self) {
        let now = Instant::now();
        let mut has_deadlines = false;
        for container in self.containers.values() {
            if let Phase::Starting { deadline, .. } = &container.phase {
                has_deadlines = true;
                if now >= *deadline {
                    container.kill();
                }
            }
            if let Some(deadline) = container.kill_deadline.filter(|_| container.is_alive()) {
                has_deadlines = true;
                if time_since_boot() >= deadline {
                    container.kill();
                }
            }
        }
        has_deadlines |= self.expire_half_closed(now);
        has_deadlines |= self.orphan_groups.poll();
        has_deadlines |= self.held_sockets.expire(now, self.daemon.is_some());
        has_deadlines |= self.retry_dropped_lines_notices(now);
        self.has_deadlines = has_deadlines;
    }

    /// Retries writing the notice that lines were dropped to each affected container log. Returns true while
    /// any notice is still unwritten.
    fn retry_dropped_lines_notices(&mut self, now: Instant) -> bool {
        self.pending_logs.retain_mut(|log| !log.retry_dropped_lines_notice(now));
        let mut pending = !self.pending_logs.is_empty();
        for log in self
            .containers
            .values_mut()
            .filter_map(|container| container.log.as_mut())
            // Skip logs that dropped no lines, to avoid writing to their memory: after each `clone`, the
            // first write to a page causes a copy-on-write fault.
            .filter(|log| log.has_unreported_dropped_lines())
        {
            pending |= !log.retry_dropped_lines_notice(now);
        }
        pending
    }

    /// Removes a container. Its log stays open if a notice about dropped lines still has to be written.
    fn remove_container(&mut self, id: &str) -> Option<Container> {
        let mut container = self.containers.remove(id)?;
        self.held_sockets.release(id);
        if let Some(log) = container.log.take().filter(LogFile::has_unreported_dropped_lines) {
            self.pending_logs.truncate(MAX_REMOVED_CONTAINER_LOGS - 1);
            self.pending_logs.push(log);
            self.has_deadlines = true;
        }
        Some(container)
    }

    /// Handles a process exit: drains its output, then reports the exit to the daemon.
    fn on_process_exit(&mut self, id: &str) {
        // First read the container setup process's status report, to know whether it reached exec.
        self.read_setup_status(id);

        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        let Some(status) = container.reap() else {
            return;
        };

        if let Phase::Starting { .. } = container.phase {
            // Only now has it sent all its messages: the read above may have switched to a forked process, which
            // has run and exited since. Do not wait for EOF: the process that forked it may still hold the pipe open.
            self.read_setup_status(id);
            self.finish_start(id);
        }

        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        let exited_at = crate::log::to_unix_nanos(std::time::SystemTime::now());
        container.drop_process(&mut self.poller);
        self.held_sockets.release(id);

        // A process whose start failed is reported as the response to the start request, not as an exit.
        if let Some((number, mut failure)) = container.start_failure.take() {
            if let StartFailure::Died { signal, .. } = &mut failure {
                *signal = status.signal;
            }
            self.has_deadlines |= self.orphan_groups.track(container.pid);
            container.phase = Phase::Failed;
            self.drop_container(id);
            self.respond_to_start(number, crate::protocol::Response::Failed(failure));
            return;
        }

        self.finish_output(id);
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        let exit = ExitRecord {
            code: status.code,
            signal: status.signal,
            oom_killed: container.was_oom_killed(),
            at: exited_at,
        };
        container.phase = Phase::Exited(exit);
        let forgotten = container.forgotten;

        self.drain_clients(id);
        if forgotten {
            self.remove_container(id);
            return;
        }
        self.notify_daemon(&Message::Exited {
            id: id.to_owned(),
            exit,
        });
    }

    fn reap_intermediate_process(&mut self, number: u64) {
        let ended = |helper: &WatchedFd| crate::reap::reap(&helper.fd).is_some();
        if self.helpers.get(&number).is_some_and(ended)
            && let Some(mut helper) = self.helpers.remove(&number)
        {
            helper.unwatch(&mut self.poller);
        }
    }

    /// Discards a container whose start failed. Attached clients stay connected until it is started again or
    /// the daemon sends `Forget`.
    fn drop_container(&mut self, id: &str) {
        if let Some(mut container) = self.remove_container(id) {
            container.drop_streams(&mut self.poller);
        }
    }

    fn container_states(&self) -> Vec<ContainerRecord> {
        let known = |(id, container): (&String, &Container)| {
            if container.forgotten {
                // Omit a container that the daemon has discarded (`Forget`), because its exit will never be reported.
                return None;
            }
            let exit = match &container.phase {
                Phase::Starting { .. } | Phase::Running => None,
                Phase::Failed => return None,
                Phase::Exited(exit) => Some(*exit),
            };
            Some(ContainerRecord {
                id: id.clone(),
                pid: container.pid,
                started_at: container.started_at,
                exit,
                inside: container.parent_container.clone(),
            })
        };
        self.containers.iter().filter_map(known).collect()
    }
}

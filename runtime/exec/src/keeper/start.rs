//! Starting a container: the plan becomes a process.

use std::fs::File;
use std::io::{Read, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant, SystemTime};

use berth_plan::{Plan, Stdin};
use rustix::event::epoll::EventFlags;
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, socketpair};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, PidfdFlags, WaitId, WaitIdOptions, pidfd_open, waitid};

use super::container::{Container, Input, Output, Phase, Watched};
use super::descriptors::lasting;
use super::log_file::LogFile;
use super::poller::{Poller, Source};
use super::{Keeper, since_boot};
use crate::channel::{self, Received};
use crate::log::{self, Stream};
use crate::prepare::{PlanInputs, Prepared, Refusal, own_namespaces, prepare};
use crate::protocol::{Failure, KeeperStep, MAX_ID, MAX_SAID, Response, StageMessage, decode_stage_message};
use crate::reexec::{self, Reexec};
use crate::stage::{self, Launch};
use crate::sys::{Fork, Namespaces};

/// The longest plan that is read, in bytes: some thousand environment variables. A longer one is refused.
const MAX_PLAN: u64 = 8 * 1024 * 1024;

/// The most containers at a time; the next start is refused.
const MAX_CONTAINERS: usize = 4096;

/// Messages of a report that are read in one turn: whoever sends more has to wait for everybody else's.
const MESSAGES: usize = 32;

/// How long a stage may take; then it is killed. It waits for nothing but disks.
pub(crate) const START_DEADLINE: Duration = Duration::from_secs(30);

impl Keeper {
    pub(super) fn start(
        &mut self,
        number: u64,
        descriptors: Vec<OwnedFd>,
        is_gated: bool,
        deadline: Option<Duration>,
    ) {
        let result = read_plan(descriptors, is_gated).and_then(|start| self.launch(number, start, deadline));
        if let Err(failure) = result {
            self.answer(number, Response::Failed(failure));
        }
    }

    fn launch(&mut self, number: u64, start: Start, deadline: Option<Duration>) -> Result<(), Failure> {
        let Start {
            plan,
            written,
            mut given,
        } = start;
        if plan.id.is_empty() || plan.id.len() > MAX_ID {
            return Err(Failure::plan("the id is empty or too long"));
        }
        self.clear_away(&plan.id);
        if deadline.is_some_and(|deadline| deadline <= since_boot()) {
            return Err(Failure::plan("its deadline has passed"));
        }
        if self.containers.contains_key(&plan.id) {
            return Err(Failure::plan("a container of this id is there already"));
        }
        if self.containers.len() >= MAX_CONTAINERS {
            return Err(Failure::plan(format!(
                "there are {MAX_CONTAINERS} containers already"
            )));
        }
        if let Some(inside) = plan.enters() {
            given.container = Some(self.process_of(inside)?);
        }
        if let Some(Some(other)) = plan.users_of() {
            given.users = Some(self.process_of(other)?);
        }
        for (kind, other) in reexec::joined(&plan) {
            given.joined.push((kind, self.process_of(other)?));
        }
        if given.gate.is_some() && reexec::is_traced(&plan) {
            return Err(Failure::plan("a stage that begins anew takes no gate"));
        }
        let anew = reexec::is_traced(&plan).then(|| Reexec::new(written.as_fd(), &given, self.open_files));
        let anew = anew
            .transpose()
            .map_err(|errno| keeper_failed(KeeperStep::Clone, errno))?;
        let prepared = prepare(&plan, given).map_err(refused)?;
        let mut container = self.bear(number, &plan, prepared, anew)?;
        container.runs_until = deadline;
        let id = plan.id;
        let waits = container.input.is_some();
        self.containers.insert(id.clone(), container);
        self.timed = true;
        if waits {
            self.listen_to_clients(&id);
        }
        Ok(())
    }

    /// One that nobody wants any more and that is dying makes room for the next of its id.
    fn clear_away(&mut self, id: &str) {
        if let Some(dying) = self.containers.get(id).filter(|container| container.forgotten) {
            dying.wait_for_end();
            self.process_ended(id);
        }
    }

    /// The first process of a container that runs.
    fn process_of(&self, id: &str) -> Result<OwnedFd, Failure> {
        let container = self.containers.get(id);
        let runs =
            |container: &&Container| matches!(container.phase, Phase::Running) && container.inside.is_none();
        let process = container
            .filter(runs)
            .and_then(|container| container.process.as_ref());
        let not_running = || Failure::NotRunning { id: id.to_owned() };
        let copy = process.ok_or_else(not_running)?.fd.try_clone();
        copy.map_err(copy_failed)
    }

    /// Makes the process and everything that the keeper has of it.
    fn bear(
        &mut self,
        number: u64,
        plan: &Plan,
        prepared: Prepared,
        anew: Option<Reexec>,
    ) -> Result<Container, Failure> {
        let failed = |doing: KeeperStep| move |errno: Errno| keeper_failed(doing, errno);
        let log = open_log(plan).map_err(failed(KeeperStep::Log))?;
        let has_terminal = plan.has_terminal();
        let streams = streams(plan.stdin, has_terminal, plan.root_on_host());
        let Streams { ours, theirs } = streams.map_err(failed(KeeperStep::Streams))?;
        let (report, said) = report_socket().map_err(failed(KeeperStep::Streams))?;
        let born_in = birth_cgroup(plan).map_err(failed(KeeperStep::BirthCgroup))?;
        let [stdin, stdout, stderr] = theirs;
        let namespaces = namespaces(plan);
        let born = !prepared.is_born_later();
        let launch = Launch {
            prepared,
            stdin,
            stdout,
            stderr,
            report: said,
            open_files: self.open_files,
            anew,
        };
        let fork = Fork {
            namespaces,
            cgroup: born_in.as_ref().map(AsFd::as_fd),
            last_descriptor: launch.last_descriptor(),
            child: &|| stage::run(&launch),
        };
        let made = fork.run(&mut self.child_stack);
        let pid = made.map_err(failed(KeeperStep::Clone))?;
        // The other ends are the stage's alone from here on.
        drop(launch);
        let process = SpawnedProcess {
            pid,
            report,
            streams: ours,
        };
        let watched = process.watch(&mut self.poller, &plan.id).map_err(|errno| {
            // Not a process that nobody waits for.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED);
            keeper_failed(KeeperStep::Clone, errno)
        })?;
        let [stdout, stderr] = watched.outputs;
        Ok(Container {
            pid: pid.as_raw_nonzero().get(),
            started_at: log::nanos(SystemTime::now()),
            phase: Phase::Starting {
                number: Some(number),
                report: watched.report,
                ready: false,
                born,
                fault: None,
                deadline: Instant::now() + START_DEADLINE,
            },
            process: Some(watched.process),
            outputs: [
                Output::new(Stream::Stdout, stdout),
                Output::new(Stream::Stderr, stderr),
            ],
            input: watched.input.map(|pipe| new_input(pipe, plan.stdin)),
            stdin: plan.stdin,
            has_terminal,
            terminal: None,
            inside: plan.enters().map(ToOwned::to_owned),
            log,
            failed: None,
            forgotten: false,
            oom_before: crate::reap::oom_kills(plan.oom_counter.as_deref()),
            oom_counter: plan.oom_counter.clone(),
            runs_until: None,
            watchdog: None,
        })
    }

    /// A stage says how far it is, or what went wrong, and closes its end when it is the command.
    pub(super) fn read_report(&mut self, id: &str) {
        let mut buffer = [0; MAX_SAID];
        for _ in 0..MESSAGES {
            let Some(Phase::Starting { report, .. }) = self.phase_of(id) else {
                return;
            };
            match channel::receive_from(report.fd.as_fd(), &mut buffer, RecvFlags::DONTWAIT) {
                Ok(message) if message.length == 0 => return self.stage_is_done(id),
                Ok(message) => {
                    let said = decode_stage_message(&buffer[..message.length]);
                    if self.stage_said(id, said, message).is_none() {
                        return self.stage_is_done(id);
                    }
                }
                Err(Errno::AGAIN) => return,
                Err(_) => return self.stage_is_done(id),
            }
        }
    }

    fn phase_of(&mut self, id: &str) -> Option<&mut Phase> {
        Some(&mut self.containers.get_mut(id)?.phase)
    }

    /// None when it makes no sense, or cannot be dealt with: then it counts as killed.
    /// Once it is among the processes of a container, these may make it say what they like: then it counts for itself
    /// alone, and brings neither processes nor terminals any more.
    fn stage_said(&mut self, id: &str, said: Option<StageMessage>, message: Received) -> Option<()> {
        let container = self.containers.get_mut(id)?;
        let Phase::Starting {
            ready, fault, born, ..
        } = &mut container.phase
        else {
            return None;
        };
        let (born, has_terminal) = (*born, container.terminal.is_some());
        if message.sender?.as_raw_nonzero().get() != container.pid {
            // Somebody who has taken hold of it: what it says itself still counts.
            return Some(());
        }
        match said? {
            StageMessage::Ready if born => *ready = true,
            StageMessage::Failed { step, errno } => *fault = Some((step, errno)),
            StageMessage::Entered(pid) if !born => self.take_over(id, pid)?,
            StageMessage::Terminal if !has_terminal => {
                self.take_terminal(id, message.descriptors.into_iter().next()?)
                    .ok()?;
            }
            StageMessage::Ready | StageMessage::Entered(_) | StageMessage::Terminal => return None,
        }
        Some(())
    }

    /// Another process goes on for the one that was born here; both are children of the keeper.
    fn take_over(&mut self, id: &str, pid: i32) -> Option<()> {
        let pid = Pid::from_raw(pid)?;
        // A child stays what its number means until it is reaped, and only this loop reaps.
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok();
        let source = || Source::Process(id.to_owned());
        let process = pidfd.and_then(|pidfd| watch(&mut self.poller, pidfd, source()).ok());
        let Some(process) = process else {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED);
            return None;
        };
        let container = self.containers.get_mut(id)?;
        container.pid = pid.as_raw_nonzero().get();
        if let Phase::Starting { born, .. } = &mut container.phase {
            *born = true;
        }
        let mut helper = container.process.replace(process)?;
        helper.forget(&mut self.poller);
        let number = self.next_helper;
        self.next_helper += 1;
        helper.token = self
            .poller
            .watch(helper.fd.as_fd(), Source::Helper(number), EventFlags::IN)
            .ok();
        self.helpers.insert(number, helper);
        Some(())
    }

    /// The keeper's end of a terminal: output, input and size.
    fn take_terminal(&mut self, id: &str, master: OwnedFd) -> Result<(), Errno> {
        let copy = || master.try_clone().map_err(|_| Errno::MFILE);
        let Some(container) = self
            .containers
            .get_mut(id)
            .filter(|container| container.has_terminal)
        else {
            return Err(Errno::INVAL);
        };
        rustix::fs::fcntl_setfl(&master, OFlags::NONBLOCK)?;
        let source = Source::Output(id.to_owned(), Stream::Stdout);
        container.outputs[0].pipe = Some(watch(&mut self.poller, copy()?, source)?);
        if container.stdin != Stdin::Null {
            container.input = Some(new_input(copy()?, container.stdin));
        }
        container.terminal = Some(lasting(master));
        self.listen_to_clients(id);
        Ok(())
    }

    /// Nothing more will be said.
    pub(super) fn stage_is_done(&mut self, id: &str) {
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        let Phase::Starting {
            number,
            report,
            ready,
            fault,
            deadline,
            ..
        } = &mut container.phase
        else {
            return;
        };
        let late = Instant::now() >= *deadline;
        report.forget(&mut self.poller);
        let number = *number;
        let failure = match (*fault, *ready) {
            (Some((stage::BEFORE_STEPS, errno)), _) => Failure::Keeper {
                doing: KeeperStep::Clone,
                errno,
            },
            (Some((step, errno)), _) => Failure::Step {
                step: usize::try_from(step).unwrap_or(usize::MAX),
                errno,
            },
            (None, true) => {
                container.phase = Phase::Running;
                container.guard();
                let answer = Response::Started {
                    pid: container.pid,
                    at: container.started_at,
                };
                return self.answer_to(number, answer);
            }
            (None, false) => Failure::Died { signal: None, late },
        };
        // Answered when the process is gone, so that nothing of it is in the way of those who undo the rest.
        container.kill();
        container.failed = Some((number, failure));
        container.phase = Phase::Failed;
    }
}

fn open_log(plan: &Plan) -> Result<Option<LogFile>, Errno> {
    let open = |path| LogFile::open(path, plan.log_limit);
    plan.log_path.as_deref().map(open).transpose()
}

/// What a process is born with.
fn namespaces(plan: &Plan) -> Namespaces {
    if plan.enters().is_some() || plan.users_of().is_some() {
        return Namespaces::NONE;
    }
    own_namespaces(plan)
}

/// The keeper's ends of the streams, and the stage's.
#[derive(Debug, Default)]
struct Streams {
    ours: KeeperStreams,
    theirs: [Option<OwnedFd>; 3],
}

#[derive(Debug, Default)]
struct KeeperStreams {
    input: Option<OwnedFd>,
    outputs: Option<(OwnedFd, OwnedFd)>,
}

/// A process as it was born, with the keeper's ends of everything.
struct SpawnedProcess {
    pid: Pid,
    report: OwnedFd,
    streams: KeeperStreams,
}

/// The same, in the poller.
struct WatchedProcess {
    process: Watched,
    report: Watched,
    input: Option<OwnedFd>,
    outputs: [Option<Watched>; 2],
}

impl SpawnedProcess {
    fn watch(self, poller: &mut Poller, id: &str) -> Result<WatchedProcess, Errno> {
        let id = || id.to_owned();
        let outputs = match self.streams.outputs {
            Some((stdout, stderr)) => [
                Some(watch(poller, stdout, Source::Output(id(), Stream::Stdout))?),
                Some(watch(poller, stderr, Source::Output(id(), Stream::Stderr))?),
            ],
            None => [None, None],
        };
        let pidfd = pidfd_open(self.pid, PidfdFlags::empty())?;
        Ok(WatchedProcess {
            process: watch(poller, pidfd, Source::Process(id()))?,
            report: watch(poller, self.report, Source::Report(id()))?,
            input: self.streams.input,
            outputs,
        })
    }
}

fn new_input(pipe: OwnedFd, kind: Stdin) -> Input {
    Input {
        pipe: Watched {
            fd: lasting(pipe),
            token: None,
        },
        kind,
        waiting: Vec::new(),
        ending: false,
    }
}

/// Pipes; a terminal is made by the stage. With an owner they are root's of a container: it opens them by their names in
/// `/proc` too, and gives them to its users.
fn streams(stdin: Stdin, has_terminal: bool, owner: Option<(u32, u32)>) -> Result<Streams, Errno> {
    if has_terminal {
        return Ok(Streams::default());
    }
    let (stdin, input) = input_pipe(stdin)?;
    let (out, stdout) = output_pipe()?;
    let (err, stderr) = output_pipe()?;
    let theirs = [stdin, Some(stdout), Some(stderr)];
    if let Some((user, group)) = owner {
        for stream in theirs.iter().flatten() {
            rustix::fs::fchown(stream, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))?;
        }
    }
    Ok(Streams {
        ours: KeeperStreams {
            input,
            outputs: Some((out, err)),
        },
        theirs,
    })
}

/// The keeper's end tells who has sent what.
fn report_socket() -> Result<(OwnedFd, OwnedFd), Errno> {
    let (ours, theirs) = socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?;
    rustix::net::sockopt::set_socket_passcred(&ours, true)?;
    Ok((ours, theirs))
}

/// What comes with a start.
struct Start {
    plan: Plan,
    /// The plan's file.
    written: OwnedFd,
    given: PlanInputs,
}

fn read_plan(descriptors: Vec<OwnedFd>, is_gated: bool) -> Result<Start, Failure> {
    let mut descriptors = descriptors.into_iter();
    let gate = is_gated.then(|| descriptors.next()).flatten();
    let Some(written) = descriptors.next() else {
        return Err(Failure::plan("the plan is missing"));
    };
    Ok(Start {
        plan: parse_plan(written.try_clone().map_err(copy_failed)?)?,
        written,
        given: PlanInputs {
            gate,
            root: descriptors.next(),
            network: descriptors.next(),
            users: descriptors.next(),
            ..PlanInputs::default()
        },
    })
}

/// Reads a plan from the beginning of its file.
pub(crate) fn parse_plan(file: OwnedFd) -> Result<Plan, Failure> {
    let mut file = File::from(file);
    let length = file.metadata().map_or(0, |known| known.len().min(MAX_PLAN));
    // One more, so that its end is seen without another piece.
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or_default() + 1);
    let read = file
        .rewind()
        .and_then(|()| file.take(MAX_PLAN + 1).read_to_end(&mut bytes));
    read.map_err(|error| {
        keeper_failed(
            KeeperStep::Plan,
            Errno::from_io_error(&error).unwrap_or(Errno::IO),
        )
    })?;
    if u64::try_from(bytes.len()).is_ok_and(|length| length > MAX_PLAN) {
        return Err(Failure::plan("the plan is too long"));
    }
    serde_json::from_slice(&bytes).map_err(|error| Failure::plan(error.to_string()))
}

#[expect(clippy::needless_pass_by_value, reason = "the signature of a mapping")]
fn copy_failed(error: std::io::Error) -> Failure {
    keeper_failed(
        KeeperStep::Clone,
        Errno::from_io_error(&error).unwrap_or(Errno::IO),
    )
}

fn keeper_failed(doing: KeeperStep, errno: Errno) -> Failure {
    Failure::Keeper {
        doing,
        errno: errno.raw_os_error(),
    }
}

fn refused(refusal: Refusal) -> Failure {
    match refusal {
        Refusal::Plan(reason) => Failure::plan(reason),
        Refusal::Step(step, reason) => Failure::Malformed {
            step,
            reason: reason.to_owned(),
        },
        Refusal::Open(step, errno) => Failure::Step {
            step,
            errno: errno.raw_os_error(),
        },
    }
}

/// The keeper's end does not block; the container's does.
fn output_pipe() -> Result<(OwnedFd, OwnedFd), Errno> {
    let (ours, theirs) = pipe_with(PipeFlags::CLOEXEC)?;
    rustix::fs::fcntl_setfl(&ours, OFlags::NONBLOCK)?;
    Ok((ours, theirs))
}

fn input_pipe(kind: Stdin) -> Result<(Option<OwnedFd>, Option<OwnedFd>), Errno> {
    match kind {
        Stdin::Null => Ok((None, None)),
        Stdin::Once | Stdin::Open => {
            let (theirs, ours) = pipe_with(PipeFlags::CLOEXEC)?;
            rustix::fs::fcntl_setfl(&ours, OFlags::NONBLOCK)?;
            Ok((Some(theirs), Some(ours)))
        }
    }
}

fn watch(poller: &mut Poller, fd: OwnedFd, source: Source) -> Result<Watched, Errno> {
    let fd = lasting(fd);
    let token = poller.watch(fd.as_fd(), source, EventFlags::IN)?;
    Ok(Watched {
        fd,
        token: Some(token),
    })
}

/// The cgroup that the process is to be born in, if the plan names one.
fn birth_cgroup(plan: &Plan) -> Result<Option<OwnedFd>, Errno> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = |path| rustix::fs::open(path, flags, Mode::empty());
    plan.born_in.as_ref().map(open).transpose()
}

//! The container setup process (the "stage"): runs the setup steps between `clone` and exec. Nothing here
//! allocates, locks or logs; a failure is sent to the keeper as a fixed-size message.

use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd};

use berth_plan::Namespace;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{AtFlags, CWD, FsWord, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, OpenTreeFlags};
use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, ThreadNameSpaceType};

use crate::gate;
use crate::pidns_fork::PidNamespaceFork;
use crate::prepare::{PreparedPlan, PreparedStep, UserNamespace};
use crate::protocol::{SETUP_READY_MESSAGE, encode_step_failure};
use crate::reexec::Reexec;
use crate::run_step::{create_mount, run_step};
use crate::sys::{self, Namespaces};

/// Descriptor of the socket on which the container setup process reports its status. The keeper
/// reserves this number.
pub(crate) const SETUP_STATUS_FD: RawFd = 3;

/// The lowest descriptor number not reserved for stdio or the status report socket.
pub(crate) const FIRST_UNRESERVED_FD: RawFd = SETUP_STATUS_FD + 1;

/// Descriptor of the root directory after entering a container.
const ROOT_FD: RawFd = FIRST_UNRESERVED_FD;

/// The `statfs` magic number of tmpfs.
const TMPFS_MAGIC: FsWord = 0x0102_1994;

/// The `statfs` magic number of procfs.
pub(crate) const PROCFS_MAGIC: FsWord = 0x9fa0;

const RLIMIT_NOFILE: u32 = 7;

/// The namespaces that an exec enters. With host networking, entering the network namespace is a no-op.
const NAMESPACES_ENTERED_BY_EXEC: ThreadNameSpaceType = ThreadNameSpaceType::MOUNT
    .union(ThreadNameSpaceType::PROCESS_ID)
    .union(ThreadNameSpaceType::NETWORK)
    .union(ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION)
    .union(ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME)
    .union(ThreadNameSpaceType::CONTROL_GROUP);

/// The step index reported when container setup fails before its first step.
pub(crate) const INIT_FAILURE_STEP_INDEX: u32 = u32::MAX;

/// The inputs of the container setup process.
#[derive(Debug)]
pub(crate) struct SetupInputs {
    pub(crate) prepared: PreparedPlan,
    /// The container's stdin; `None` keeps the inherited `/dev/null`.
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) stdout: Option<OwnedFd>,
    pub(crate) stderr: Option<OwnedFd>,
    pub(crate) report: OwnedFd,
    /// The `RLIMIT_NOFILE` for the container: the limits that the keeper had before it raised its own.
    pub(crate) original_nofile_limit: (u64, u64),
    /// If set, the container setup process re-executes itself to discard the memory it inherited from the
    /// keeper.
    pub(crate) reexec: Option<Reexec>,
}

impl SetupInputs {
    /// The highest descriptor number that the container setup process needs.
    pub(crate) fn last_descriptor(&self) -> RawFd {
        let streams = [&self.stdin, &self.stdout, &self.stderr].into_iter().flatten();
        let reexec = self.reexec.iter().flat_map(Reexec::descriptors);
        let all = streams.chain([&self.report]).chain(reexec);
        let numbers = all.chain(self.prepared.descriptors()).map(AsRawFd::as_raw_fd);
        numbers.fold(SETUP_STATUS_FD, RawFd::max)
    }
}

/// State shared between the setup steps.
#[derive(Debug)]
pub(crate) struct ContainerSetup<'a> {
    /// The container's root file system. For `docker exec`, valid only after entering the container.
    pub(crate) root: BorrowedFd<'a>,
    /// Whether the container setup process can still see the host's file system.
    pub(crate) sees_host_fs: bool,
    /// The procfs mount of the container's PID namespace, accessed without crossing mount points. Reusing it
    /// avoids a separate detached procfs, which is slow to close because the kernel waits for all CPUs.
    pub(crate) procfs: Option<OwnedFd>,
    /// An empty read-only tmpfs for masking directories.
    pub(crate) mask_mount: Option<OwnedFd>,
    /// `/dev/shm` of the container whose IPC namespace has been joined.
    pub(crate) shared_shm: Option<OwnedFd>,
    /// The `/proc` mount of the other container, when sharing its PID namespace.
    pub(crate) shared_proc: Option<OwnedFd>,
    /// Setup actions that must wait until the process has forked into the container's PID namespace.
    pub(crate) pid_fork: Option<PidNamespaceFork>,
    /// Whether the inherited descriptors have been closed, except for stdio and the socket that reports setup status.
    host_fds_closed: bool,
}

/// Entry point of the cloned process: runs the setup steps and execs the command. Returns only after
/// reporting a failure.
pub(crate) fn run(launch: &SetupInputs) {
    if let Some(reexec) = &launch.reexec {
        return reexec.run(launch);
    }
    let (step, errno) = match init_setup_process(launch) {
        Err(errno) => (INIT_FAILURE_STEP_INDEX, errno),
        Ok(()) => run_steps(&launch.prepared),
    };
    let fault = encode_step_failure(step, errno.raw_os_error());
    // Ignore errors: the write fails only if the keeper has stopped reading.
    let _ = rustix::io::write(sys::borrow_static_fd(SETUP_STATUS_FD), &fault);
}

fn init_setup_process(launch: &SetupInputs) -> Result<(), Errno> {
    sys::reset_signals();
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    install_streams(launch)?;
    sys::close_on_exec_from(SETUP_STATUS_FD.cast_unsigned())?;
    check_keeper_alive()?;
    rustix::process::setsid()?;
    let (soft, hard) = launch.original_nofile_limit;
    sys::set_limit(RLIMIT_NOFILE, soft, hard)?;
    reset_oom_score()
}

/// Moves stdio, and the socket that reports setup status, to their fixed descriptor numbers.
pub(crate) fn install_streams(launch: &SetupInputs) -> Result<(), Errno> {
    if let Some(stdin) = &launch.stdin {
        rustix::stdio::dup2_stdin(stdin)?;
    }
    if let Some(stdout) = &launch.stdout {
        rustix::stdio::dup2_stdout(stdout)?;
    }
    if let Some(stderr) = &launch.stderr {
        rustix::stdio::dup2_stderr(stderr)?;
    }
    sys::dup_to(launch.report.as_fd(), SETUP_STATUS_FD)
}

/// Fails if the parent keeper has died. This catches a death before the parent-death signal was set.
fn check_keeper_alive() -> Result<(), Errno> {
    let report = sys::borrow_static_fd(SETUP_STATUS_FD);
    let mut waiting = [PollFd::new(&report, PollFlags::empty())];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    rustix::event::poll(&mut waiting, Some(&now))?;
    if waiting[0].revents().is_empty() {
        Ok(())
    } else {
        Err(Errno::PIPE)
    }
}

/// Resets `oom_score_adj`, so that the container does not inherit the OOM protection of the keeper.
fn reset_oom_score() -> Result<(), Errno> {
    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    let file = rustix::fs::open(c"/proc/self/oom_score_adj", flags, Mode::empty())?;
    rustix::io::write(&file, b"0").map(drop)
}

/// Runs the steps up to exec. Returns only on failure, with the index of the step that failed and its errno.
fn run_steps(prepared: &PreparedPlan) -> (u32, Errno) {
    let mut stage = ContainerSetup {
        root: prepared.root.as_ref().map_or(CWD, AsFd::as_fd),
        sees_host_fs: true,
        procfs: None,
        mask_mount: None,
        shared_shm: None,
        shared_proc: None,
        pid_fork: prepared.forks_again().then(PidNamespaceFork::default),
        host_fds_closed: false,
    };

    let mut index = 0;
    let mut gate = prepared.gate.as_ref();
    for step in &prepared.steps {
        // Wait for the container's network interface before the first step that sets a sysctl (which may name
        // the interface) or drops privileges.
        let needs_network = matches!(step, PreparedStep::Sysctl { .. }) || drops_privileges(step);
        if needs_network
            && let Some(gate) = gate.take()
            && let Err(errno) = gate::wait_for_network_ready(gate.as_fd())
        {
            return (index, errno);
        }

        let must_detach = !stage.host_fds_closed && drops_privileges(step);
        if must_detach && let Err(errno) = stage.detach_from_host() {
            return (index, errno);
        }

        if let Err(errno) = run_step(step, &mut stage) {
            return (index, errno);
        }
        index += 1;
    }

    // Not normally reached: the last setup step calls `execve`.
    (index, Errno::NOEXEC)
}

/// Clones a mount from another process. That requires briefly entering its mount namespace, where nothing
/// else is accessed. The file system type is verified, in case the container replaced the mount.
fn clone_mount_from(process: BorrowedFd<'_>, path: &CStr, kind: FsWord) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let own = rustix::fs::open(c"/proc/self/ns/mnt", flags, Mode::empty())?;
    rustix::thread::move_into_thread_name_spaces(process, ThreadNameSpaceType::MOUNT)?;
    let copy = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let mount = rustix::mount::open_tree(CWD, path, copy);
    rustix::thread::move_into_link_name_space(own.as_fd(), Some(LinkNameSpaceType::Mount))?;
    let mount = mount?;
    if rustix::fs::fstatfs(&mount)?.f_type == kind {
        Ok(mount)
    } else {
        Err(Errno::NODEV)
    }
}

/// Clones a process's `/proc` mount and verifies that it belongs to the joined PID namespace.
fn clone_proc_from(process: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    let procfs = clone_mount_from(process, c"/proc", PROCFS_MAGIC)?;
    let shown = rustix::fs::statat(&procfs, c"1/ns/pid", AtFlags::empty())?;
    let joined = rustix::fs::stat(c"/proc/self/ns/pid_for_children")?;
    if (shown.st_dev, shown.st_ino) != (joined.st_dev, joined.st_ino) {
        return Err(Errno::NODEV);
    }
    // Restore the standard procfs mount flags, in case the container that the mount was cloned from changed them.
    let set = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let (set, clear) = (set.bits(), MountAttrFlags::MOUNT_ATTR_RDONLY.bits());
    sys::set_mount_attributes(procfs.as_fd(), false, set.into(), clear.into(), 0)?;
    Ok(procfs)
}

/// Becomes root in the entered user namespace and drops the host's supplementary groups.
fn become_root() -> Result<(), Errno> {
    rustix::thread::set_thread_groups(&[])?;
    rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT)?;
    rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT)?;
    // Set the parent-death signal again, since changing the user clears it.
    arm_parent_death_signal()
}

fn arm_parent_death_signal() -> Result<(), Errno> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    check_keeper_alive()
}

fn drops_privileges(step: &PreparedStep) -> bool {
    matches!(
        step,
        PreparedStep::NoNewPrivileges
            | PreparedStep::Seccomp(_)
            | PreparedStep::DropBounding(_)
            | PreparedStep::Credentials { .. }
            | PreparedStep::Capabilities { .. }
            | PreparedStep::ForkIntoPidNamespace
            | PreparedStep::Exec { .. }
    )
}

impl ContainerSetup<'_> {
    /// Enters the namespaces of `process`. With `users`, also enters its user namespace and becomes root
    /// there. The PID namespace applies only to later children, so the container cannot see the caller.
    pub(crate) fn enter_container_namespaces(&mut self, process: BorrowedFd<'_>, users: bool) -> Result<(), Errno> {
        if users {
            let all = NAMESPACES_ENTERED_BY_EXEC.union(ThreadNameSpaceType::USER);
            rustix::thread::move_into_thread_name_spaces(process, all)?;
            become_root()?;
        } else {
            rustix::thread::move_into_thread_name_spaces(process, NAMESPACES_ENTERED_BY_EXEC)?;
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(c"/", flags, Mode::empty())?;
        if root.as_raw_fd() == ROOT_FD {
            let _ = root.into_raw_fd();
        } else {
            sys::dup_to(root.as_fd(), ROOT_FD)?;
            drop(root);
        }
        sys::close_from((ROOT_FD + 1).cast_unsigned())?;
        self.root = sys::borrow_static_fd(ROOT_FD);
        self.sees_host_fs = false;
        Ok(())
    }

    /// Enters a user namespace as root and creates `namespaces` in it. If they include a PID namespace, this
    /// forks and returns only in its PID 1. Otherwise another container's PID namespace is joined later.
    pub(crate) fn enter_user_namespace(&mut self, users: &UserNamespace, namespaces: Namespaces) -> Result<(), Errno> {
        match users {
            UserNamespace::Namespace(users) => {
                let kind = Some(LinkNameSpaceType::User);
                rustix::thread::move_into_link_name_space(users.as_fd(), kind)?;
            }
            UserNamespace::Process(process) => {
                rustix::thread::move_into_thread_name_spaces(process.as_fd(), ThreadNameSpaceType::USER)?;
            }
        }
        become_root()?;
        if !namespaces.has_pid() {
            return sys::unshare(namespaces);
        }
        let mut pid_fork = self.pid_fork.take().ok_or(Errno::INVAL)?;
        pid_fork.prepare()?;
        pid_fork.fork(namespaces)?;
        // Set the parent-death signal again, since it is not inherited across a fork.
        arm_parent_death_signal()?;
        // Mount procfs now: in a user namespace, the kernel rejects a new procfs mount once other mounts hide
        // parts of the existing one.
        let procfs = create_mount(c"proc", None, &[], MountAttrFlags::empty());
        self.procfs = Some(procfs?);
        Ok(())
    }

    /// Forks into the container's PID namespace and continues in the child.
    pub(crate) fn fork_into_pid_namespace(&mut self) -> Result<(), Errno> {
        let pid_fork = self.pid_fork.take().ok_or(Errno::INVAL)?;
        pid_fork.fork(Namespaces::NONE)?;
        // If the keeper has died, this write kills the current process with `SIGPIPE`.
        rustix::io::write(sys::borrow_static_fd(SETUP_STATUS_FD), &SETUP_READY_MESSAGE).map(drop)
    }

    /// Joins one namespace of another container's process. Must run before the new container's rootfs is mounted.
    pub(crate) fn join_namespace(&mut self, kind: Namespace, process: BorrowedFd<'_>) -> Result<(), Errno> {
        let join = |kind| rustix::thread::move_into_thread_name_spaces(process, kind);
        match kind {
            Namespace::Processes => {
                // Joining a PID namespace affects only children forked later, not this process.
                join(ThreadNameSpaceType::PROCESS_ID)?;
                self.procfs = Some(clone_proc_from(process)?);
                self.shared_proc = Some(clone_proc_from(process)?);
                Ok(())
            }
            Namespace::Names => join(ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME),
            Namespace::Network => join(ThreadNameSpaceType::NETWORK),
            Namespace::Ipc => {
                join(ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION)?;
                self.shared_shm = Some(clone_mount_from(process, c"/dev/shm", TMPFS_MAGIC)?);
                Ok(())
            }
        }
    }

    /// Closes all descriptors inherited from the host, and clears the parent-death signal so that the
    /// container can outlive the keeper. If a fork into the PID namespace is pending, that
    /// fork clears the signal instead.
    fn detach_from_host(&mut self) -> Result<(), Errno> {
        self.host_fds_closed = true;
        self.procfs = None;
        self.mask_mount = None;
        self.shared_shm = None;
        self.shared_proc = None;
        sys::close_from(FIRST_UNRESERVED_FD.cast_unsigned())?;
        if let Some(pid_fork) = &mut self.pid_fork {
            return pid_fork.prepare();
        }
        rustix::process::set_parent_process_death_signal(None)?;
        rustix::io::write(sys::borrow_static_fd(SETUP_STATUS_FD), &SETUP_READY_MESSAGE).map(drop)
    }
}

//! System calls that no safe crate offers. The only unsafe code of the workspace; nothing here allocates after a clone.

#![allow(unsafe_code)]

mod fork;
mod watchdog;

use std::ffi::{CStr, CString, c_char, c_int, c_long, c_uint};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;

use berth_plan::Namespace;
use rustix::event::Timespec;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};

pub(crate) use fork::{ChildStack, Fork};
pub(crate) use watchdog::Watchdog;

/// The highest signal number of Linux.
const LAST_SIGNAL: c_int = 64;

/// `sizeof(sigset_t)` as the kernel sees it.
const SIGNAL_SET_BYTES: usize = 8;

/// Room for two system calls, many times over.
const HOLDER_STACK_BYTES: usize = 64 * 1024;

/// What every stack of these machines begins at.
const STACK_ALIGNMENT: usize = 16;

/// How long a holder waits to be ended. It is ended when its namespaces have been opened.
const HOLDER_TIMEOUT: Timespec = Timespec {
    tv_sec: 10,
    tv_nsec: 0,
};

/// The exit status of a stage that could not even report its failure.
pub(crate) const STAGE_FAILED: c_int = 125;

/// The room for a path in [`working_directory_is_inside`]; a longer one counts as outside.
const PATH_BYTES: usize = 4096;

/// What [`bpf_attach_device_program`] gives to the kernel's verifier for its report.
const LICENSE: &CStr = c"Apache-2.0";

fn check(result: c_long) -> Result<c_long, Errno> {
    if result < 0 { Err(last_error()) } else { Ok(result) }
}

fn last_error() -> Errno {
    Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::INVAL)
}

/// Which namespaces a process is born with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Namespaces(u64);

impl Namespaces {
    /// None of its own: those of a container are entered.
    pub(crate) const NONE: Self = Self(0);

    /// Those of every container: mounts, processes, host name and IPC.
    #[allow(clippy::cast_sign_loss, reason = "flags are bits")]
    pub(crate) const CONTAINER: Self =
        Self((libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWUTS | libc::CLONE_NEWIPC) as u64);

    /// Mounts alone.
    #[allow(clippy::cast_sign_loss, reason = "flags are bits")]
    pub(crate) const MOUNTS: Self = Self(libc::CLONE_NEWNS as u64);

    /// Users alone.
    #[allow(clippy::cast_sign_loss, reason = "flags are bits")]
    pub(crate) const USERS: Self = Self(libc::CLONE_NEWUSER as u64);

    /// Users, and a network that belongs to them.
    #[allow(clippy::cast_sign_loss, reason = "flags are bits")]
    pub(crate) const USERS_AND_NETWORK: Self = Self((libc::CLONE_NEWUSER | libc::CLONE_NEWNET) as u64);

    /// A new view of the cgroups.
    #[allow(clippy::cast_sign_loss, reason = "flags are bits")]
    pub(crate) const CGROUPS: Self = Self(libc::CLONE_NEWCGROUP as u64);

    /// There is one of processes among them.
    #[allow(clippy::cast_sign_loss, reason = "flags are bits")]
    pub(crate) fn has_pid(self) -> bool {
        self.0 & libc::CLONE_NEWPID as u64 != 0
    }

    /// There is a network among them.
    #[allow(clippy::cast_sign_loss, reason = "flags are bits")]
    pub(crate) fn has_network(self) -> bool {
        self.0 & libc::CLONE_NEWNET as u64 != 0
    }

    /// These without one kind; the network is none of them.
    #[allow(clippy::cast_sign_loss, reason = "flags are bits")]
    pub(crate) fn without(self, kind: Namespace) -> Self {
        let flag = match kind {
            Namespace::Processes => libc::CLONE_NEWPID,
            Namespace::Ipc => libc::CLONE_NEWIPC,
            Namespace::Names => libc::CLONE_NEWUTS,
            Namespace::Network => 0,
        };
        Self(self.0 & !(flag as u64))
    }
}

/// A process that is nothing but the holder of its namespaces: it waits to be ended, which dropping this does. It shares
/// the caller's memory, so that it costs the same however much that is.
#[derive(Debug)]
pub(crate) struct NamespaceHolder {
    pub(crate) pid: Pid,
    pidfd: OwnedFd,
    /// What the process stands on; it has ended before this is freed.
    _stack: Box<[u8]>,
}

impl NamespaceHolder {
    /// Makes one.
    #[allow(
        clippy::cast_possible_truncation,
        reason = "the flags of namespaces are below 2^31"
    )]
    pub(crate) fn new(namespaces: Namespaces) -> Result<Self, Errno> {
        let mut stack = vec![0_u8; HOLDER_STACK_BYTES].into_boxed_slice();
        let mut pidfd: c_int = -1;
        let flags = namespaces.0 as c_int | libc::CLONE_VM | libc::CLONE_PIDFD | libc::SIGCHLD;
        let past_end = stack.as_mut_ptr_range().end;
        let top = past_end.wrapping_sub(past_end.addr() % STACK_ALIGNMENT).cast();
        // No handler of this process must run in the other one.
        let before = change_signal_mask(!0)?;
        // SAFETY: the new process runs `hold` on a stack of its own, which lives until the process has ended. `hold` makes
        // two system calls that use no memory but that stack; without CLONE_FILES, CLONE_FS and CLONE_SIGHAND nothing
        // else is shared. The place for the descriptor outlives the call.
        let pid = unsafe {
            libc::clone(
                hold,
                top,
                flags,
                ptr::null_mut(),
                ptr::from_mut(&mut pidfd),
                ptr::null_mut::<libc::c_void>(),
                ptr::null_mut::<c_int>(),
            )
        };
        let created = check(pid.into());
        change_signal_mask(before)?;
        created?;
        // SAFETY: the kernel has put a new descriptor here, which nobody else knows.
        let pidfd = unsafe { OwnedFd::from_raw_fd(pidfd) };
        Ok(Self {
            pid: Pid::from_raw(pid).ok_or(Errno::INVAL)?,
            pidfd,
            _stack: stack,
        })
    }
}

impl Drop for NamespaceHolder {
    fn drop(&mut self) {
        // Neither can fail for a child that nobody else waits for.
        let _ = signal_process(self.pidfd.as_fd(), libc::SIGKILL);
        let ended = || waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED);
        let _ = rustix::io::retry_on_intr(ended);
    }
}

/// Waits, for a while. These calls touch neither `errno` nor anything else of the thread that made the process.
extern "C" fn hold(_: *mut libc::c_void) -> c_int {
    let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    let _ = rustix::event::poll(&mut [], Some(&HOLDER_TIMEOUT));
    0
}

/// Sets the signals that are blocked for this thread; gives those that were.
fn change_signal_mask(mask: u64) -> Result<u64, Errno> {
    let mut before = 0_u64;
    // SAFETY: both sets have the size that is said and outlive the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_rt_sigprocmask,
            libc::SIG_SETMASK,
            ptr::from_ref(&mask),
            ptr::from_mut(&mut before),
            SIGNAL_SET_BYTES,
        )
    };
    check(result).map(|_| before)
}

/// Which of the two processes of a fork this is.
#[derive(Debug)]
pub(crate) enum Forked {
    /// The one that was there before, with the number of the new one.
    Caller(Pid),
    /// The new one.
    New,
}

/// Forks so that the new process is a child of the caller's parent, in the pid namespace that was entered and in these
/// ones of its own. By the older call: filters let it through, which cannot see the arguments of the newer one.
pub(crate) fn fork_sibling(namespaces: Namespaces) -> Result<Forked, Errno> {
    // The signal of its end is the caller's own.
    let flags = namespaces.0 | u64::from(libc::CLONE_PARENT.cast_unsigned());
    // SAFETY: numbers only, and zero for "as the caller": without CLONE_VM the child has its own copy of this stack.
    // Only a stage calls this: it has one thread, and what it owns is closed by exec or by its end.
    let result = check(unsafe { libc::syscall(libc::SYS_clone, flags, 0_u64, 0_u64, 0_u64, 0_u64) })?;
    if result == 0 {
        return Ok(Forked::New);
    }
    let pid = i32::try_from(result).ok().and_then(Pid::from_raw);
    pid.map(Forked::Caller).ok_or(Errno::INVAL)
}

/// Ends the process without running anything else.
pub(crate) fn exit_now(status: c_int) -> ! {
    // SAFETY: takes a number and does not return.
    unsafe { libc::_exit(status) }
}

/// All signals as a new program expects them: default handlers, nothing blocked.
pub(crate) fn reset_signals() {
    // Four words: handler, flags, restorer, mask. All zero is SIG_DFL.
    let default = [0_u64; 4];
    for signal in 1..=LAST_SIGNAL {
        // SAFETY: the structure is as large as the kernel's and outlives the call. SIGKILL and SIGSTOP are refused.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                ptr::null::<u64>(),
                SIGNAL_SET_BYTES,
            )
        };
    }
    let none = 0_u64;
    // SAFETY: the set has the size that is said and outlives the call.
    unsafe {
        libc::syscall(
            libc::SYS_rt_sigprocmask,
            libc::SIG_SETMASK,
            ptr::from_ref(&none),
            ptr::null::<u64>(),
            SIGNAL_SET_BYTES,
        )
    };
}

/// Closes all descriptors from `first` on.
pub(crate) fn close_from(first: c_uint) -> Result<(), Errno> {
    // SAFETY: numbers only; the caller gives up what it had open there.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, c_uint::MAX, 0) }).map(drop)
}

/// Marks all descriptors from `first` on as closed on exec.
pub(crate) fn close_on_exec_from(first: c_uint) -> Result<(), Errno> {
    let flag = libc::CLOSE_RANGE_CLOEXEC;
    // SAFETY: numbers only, nothing is closed.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, c_uint::MAX, flag) }).map(drop)
}

/// Moves a descriptor to this number, closed on exec.
pub(crate) fn dup_to(fd: BorrowedFd<'_>, number: RawFd) -> Result<(), Errno> {
    if fd.as_raw_fd() == number {
        return Ok(());
    }
    // SAFETY: the caller owns the number: it is about to close everything around it.
    check(unsafe { libc::dup3(fd.as_raw_fd(), number, libc::O_CLOEXEC) }.into()).map(drop)
}

/// Lends a descriptor that is open for as long as the process lives.
pub(crate) fn static_fd(number: RawFd) -> BorrowedFd<'static> {
    // SAFETY: used for the standard streams, and for the report descriptor that the stage moved there.
    unsafe { BorrowedFd::borrow_raw(number) }
}

/// `mount_setattr`: sets and clears attributes of the mount behind `fd`, and its propagation when it is not 0.
pub(crate) fn set_mount_attributes(
    fd: BorrowedFd<'_>,
    recursive: bool,
    set: u64,
    clear: u64,
    propagation: u64,
) -> Result<(), Errno> {
    change_mount(fd, recursive, [set, clear, propagation, 0])
}

/// `mount_setattr`: the mount behind `fd` shows the ids of a user namespace for those that are on disk.
pub(crate) fn idmap_mount(fd: BorrowedFd<'_>, users: BorrowedFd<'_>) -> Result<(), Errno> {
    let users = u64::try_from(users.as_raw_fd()).map_err(|_| Errno::BADF)?;
    change_mount(fd, false, [libc::MOUNT_ATTR_IDMAP, 0, 0, users])
}

fn change_mount(fd: BorrowedFd<'_>, recursive: bool, attributes: [u64; 4]) -> Result<(), Errno> {
    let mut flags = libc::AT_EMPTY_PATH;
    if recursive {
        flags |= libc::AT_RECURSIVE;
    }
    // SAFETY: the structure has four words, is as long as is said and outlives the call, as does the path.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            fd.as_raw_fd(),
            c"".as_ptr(),
            flags,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    check(result).map(drop)
}

/// The file that a unix socket is bound to, also one that has been deleted.
pub(crate) fn socket_file(socket: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    /// `SIOCUNIXFILE`
    const SIOCUNIXFILE: u64 = 0x89e0;
    // SAFETY: numbers only.
    let file = check(unsafe { libc::syscall(libc::SYS_ioctl, socket.as_raw_fd(), SIOCUNIXFILE, 0) })?;
    let file = RawFd::try_from(file).map_err(|_| Errno::BADF)?;
    // SAFETY: the kernel has made a new descriptor, which nobody else knows.
    Ok(unsafe { OwnedFd::from_raw_fd(file) })
}

/// The user namespace that a namespace belongs to.
#[cfg(test)]
pub(crate) fn owner_of_namespace(namespace: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    /// `NS_GET_USERNS`
    const NS_GET_USERNS: u64 = 0xb701;
    // SAFETY: numbers only.
    let owner = check(unsafe { libc::syscall(libc::SYS_ioctl, namespace.as_raw_fd(), NS_GET_USERNS, 0) })?;
    let owner = RawFd::try_from(owner).map_err(|_| Errno::BADF)?;
    // SAFETY: the kernel has made a new descriptor, which nobody else knows.
    Ok(unsafe { OwnedFd::from_raw_fd(owner) })
}

/// Sends any signal, also one without a name, to the process behind the descriptor.
pub(crate) fn signal_process(pidfd: BorrowedFd<'_>, signal: c_int) -> Result<(), Errno> {
    // SAFETY: numbers only; without a structure the kernel fills in the sender.
    let result = unsafe {
        libc::syscall(
            libc::SYS_pidfd_send_signal,
            pidfd.as_raw_fd(),
            signal,
            ptr::null::<u64>(),
            0,
        )
    };
    check(result).map(drop)
}

/// Whether the kernel knows a system call at all; `call` is made in a way that cannot succeed.
pub(crate) fn has_syscall(call: Probe) -> bool {
    // SAFETY: null pointers and invalid descriptors: the kernel answers with an error before it does anything.
    let result = unsafe {
        match call {
            Probe::Clone3 => libc::syscall(libc::SYS_clone3, ptr::null::<u64>(), 0),
            Probe::Openat2 => libc::syscall(libc::SYS_openat2, -1, ptr::null::<u64>(), ptr::null::<u64>(), 0),
            Probe::MountSetattr => libc::syscall(
                libc::SYS_mount_setattr,
                -1,
                ptr::null::<u64>(),
                0,
                ptr::null::<u64>(),
                0,
            ),
            Probe::CloseRange => libc::syscall(libc::SYS_close_range, c_uint::MAX, 0, 0),
            Probe::PidfdSendSignal => {
                libc::syscall(libc::SYS_pidfd_send_signal, -1, 0, ptr::null::<u64>(), 0)
            }
            Probe::Seccomp => libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                0,
                ptr::null::<u64>(),
            ),
        }
    };
    result >= 0 || last_error() != Errno::NOSYS
}

/// System calls that containers cannot do without.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Probe {
    /// Linux 5.3
    Clone3,
    /// Linux 5.6
    Openat2,
    /// Linux 5.12
    MountSetattr,
    /// Linux 5.9
    CloseRange,
    /// Linux 5.1
    PidfdSendSignal,
    /// Linux 3.17, may be left out of a kernel.
    Seccomp,
}

/// A program for a filter of system calls, as the kernel takes it.
#[derive(Debug)]
pub(crate) struct SeccompFilter(Vec<libc::sock_filter>);

impl SeccompFilter {
    /// Unpacks `code | jt << 16 | jf << 24 | k << 32`.
    #[allow(clippy::cast_possible_truncation, reason = "takes the instruction apart")]
    pub(crate) fn unpack(program: &[u64]) -> Self {
        Self(
            program
                .iter()
                .map(|packed| libc::sock_filter {
                    code: *packed as u16,
                    jt: (*packed >> 16) as u8,
                    jf: (*packed >> 24) as u8,
                    k: (*packed >> 32) as u32,
                })
                .collect(),
        )
    }

    /// Loads it for the calling thread.
    pub(crate) fn load(&self) -> Result<(), Errno> {
        self.load_with(0)
    }

    /// Loads it for all threads of the process at once.
    pub(crate) fn load_for_all_threads(&self) -> Result<(), Errno> {
        self.load_with(libc::SECCOMP_FILTER_FLAG_TSYNC)
    }

    fn load_with(&self, flags: libc::c_ulong) -> Result<(), Errno> {
        let program = libc::sock_fprog {
            len: u16::try_from(self.0.len()).map_err(|_| Errno::INVAL)?,
            filter: self.0.as_ptr().cast_mut(),
        };
        // SAFETY: the program is as long as is said and outlives the call; the kernel copies and checks it.
        let result = unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                flags,
                ptr::from_ref(&program),
            )
        };
        // A number above 0 is a thread that has a filter of its own.
        match check(result)? {
            0 => Ok(()),
            _ => Err(Errno::SRCH),
        }
    }
}

/// Strings with the array of pointers that `execve` takes.
pub(crate) struct CStringArray {
    /// What the pointers lead to; never changed after they were taken.
    _strings: Vec<CString>,
    pointers: Vec<*const c_char>,
}

impl CStringArray {
    pub(crate) fn new(strings: Vec<CString>) -> Self {
        // The text of a CString stays where it is when the CString itself moves.
        let mut pointers: Vec<*const c_char> = strings.iter().map(|text| text.as_ptr()).collect();
        pointers.push(ptr::null());
        Self {
            _strings: strings,
            pointers,
        }
    }
}

impl std::fmt::Debug for CStringArray {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(&self._strings).finish()
    }
}

/// Becomes another program; comes back only with the reason why not.
pub(crate) fn execute(path: &CStr, arguments: &CStringArray, environment: &CStringArray) -> Errno {
    // SAFETY: path and both arrays end as they must and live until the call returns, if it does.
    unsafe {
        libc::execve(
            path.as_ptr(),
            arguments.pointers.as_ptr(),
            environment.pointers.as_ptr(),
        )
    };
    last_error()
}

/// Takes a session keyring of its own that the user may look at and search.
pub(crate) fn join_session_keyring(name: &CStr) -> Result<(), Errno> {
    const JOIN: c_int = 1;
    const SET_PERMISSIONS: c_int = 5;
    /// Everything for the possessor; view, read and search for the user.
    const PERMISSIONS: c_uint = 0x3f0b_0000;
    // SAFETY: the name ends as it must and outlives the call.
    let ring = check(unsafe { libc::syscall(libc::SYS_keyctl, JOIN, name.as_ptr()) })?;
    // SAFETY: numbers only.
    check(unsafe { libc::syscall(libc::SYS_keyctl, SET_PERMISSIONS, ring, PERMISSIONS) }).map(drop)
}

/// Sets a resource limit by the kernel's number.
pub(crate) fn set_limit(resource: u32, soft: u64, hard: u64) -> Result<(), Errno> {
    let limit = [soft, hard];
    // SAFETY: two words, which the kernel reads; they outlive the call. There is no old value to be written.
    let result = unsafe {
        libc::syscall(
            libc::SYS_prlimit64,
            0,
            resource,
            limit.as_ptr(),
            ptr::null::<u64>(),
        )
    };
    check(result).map(drop)
}

/// Makes glibc unmap buffers from 4 MiB on when they are freed. By default it raises that threshold to 32 MiB, and each thread's
/// arena then keeps old responses outside the memory budget. Call it before starting a thread.
pub fn unmap_large_buffers() {
    #[cfg(target_env = "gnu")]
    for (option, bytes) in [
        (libc::M_MMAP_THRESHOLD, 4 << 20),
        (libc::M_TRIM_THRESHOLD, 8 << 20),
    ] {
        // SAFETY: the call takes two integers and only changes a setting of the allocator.
        unsafe { libc::mallopt(option, bytes) };
    }
}

/// How much of what a unix socket has sent its other end has not read, in bytes of the kernel's memory.
///
/// # Errors
/// Where the kernel does not tell.
pub fn unread(socket: impl AsFd) -> io::Result<u32> {
    /// `SK_MEMINFO_VARS`, and which of them is meant: `SK_MEMINFO_WMEM_ALLOC`.
    const VALUES: usize = 9;
    const SENT: usize = 2;
    let mut values = [0_u32; VALUES];
    let mut length = libc::socklen_t::try_from(size_of_val(&values)).unwrap_or_default();
    // SAFETY: the kernel writes no more than the length, which is that of the values.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            values.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    check(result.into())?;
    Ok(values[SENT])
}

/// Drops one capability from the bounding set.
pub(crate) fn drop_bounding(capability: u32) -> Result<(), Errno> {
    // SAFETY: numbers only.
    let result = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, c_long::from(capability), 0, 0, 0) };
    check(result.into()).map(drop)
}

/// Whether the working directory can be reached from the root: one outside has no absolute path.
pub(crate) fn working_directory_is_inside() -> bool {
    let mut path = [0_u8; PATH_BYTES];
    // SAFETY: the kernel writes at most as many bytes as the buffer has.
    let result = unsafe { libc::syscall(libc::SYS_getcwd, path.as_mut_ptr(), path.len()) };
    result > 0 && path[0] == b'/'
}

/// One instruction of an extended BPF program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct Instruction {
    pub(crate) code: u8,
    /// The destination in the low half, the source in the high one.
    pub(crate) registers: u8,
    pub(crate) offset: i16,
    pub(crate) immediate: i32,
}

/// Loads a device program and attaches it to a cgroup, beside what others attached.
pub(crate) fn bpf_attach_device_program(
    cgroup: BorrowedFd<'_>,
    program: &[Instruction],
) -> Result<(), Errno> {
    const PROG_LOAD: c_int = 5;
    const PROG_ATTACH: c_int = 8;
    const TYPE_CGROUP_DEVICE: u32 = 15;
    const ATTACH_CGROUP_DEVICE: u32 = 6;
    const ALLOW_MULTI: u32 = 2;
    let count = u32::try_from(program.len()).map_err(|_| Errno::INVAL)?;
    // type and count, instructions, licence, then log level, size, buffer and version, all 0.
    let load: [u64; 6] = [
        u64::from(TYPE_CGROUP_DEVICE) | u64::from(count) << 32,
        program.as_ptr().expose_provenance() as u64,
        LICENSE.as_ptr().expose_provenance() as u64,
        0,
        0,
        0,
    ];
    // SAFETY: the pointers in the structure lead to what they say, and all of it outlives the call.
    let loaded =
        check(unsafe { libc::syscall(libc::SYS_bpf, PROG_LOAD, load.as_ptr(), size_of_val(&load)) })?;
    let number = c_int::try_from(loaded).map_err(|_| Errno::BADF)?;
    // SAFETY: a new descriptor that nobody else knows.
    let loaded = unsafe { OwnedFd::from_raw_fd(number) };
    #[allow(clippy::cast_sign_loss, reason = "descriptors are not negative")]
    let attach: [u32; 4] = [
        cgroup.as_raw_fd() as u32,
        loaded.as_raw_fd() as u32,
        ATTACH_CGROUP_DEVICE,
        ALLOW_MULTI,
    ];
    // SAFETY: four words of the size that is said, which outlive the call.
    let result = unsafe { libc::syscall(libc::SYS_bpf, PROG_ATTACH, attach.as_ptr(), size_of_val(&attach)) };
    check(result).map(drop)
}

/// New namespaces for this process; one of processes is only for those that are born later.
pub(crate) fn unshare(namespaces: Namespaces) -> Result<(), Errno> {
    // SAFETY: flags only, of namespaces: descriptors and memory stay as they are.
    check(unsafe { libc::syscall(libc::SYS_unshare, namespaces.0) }).map(drop)
}

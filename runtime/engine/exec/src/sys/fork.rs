//! A fork that costs the same however many descriptors the caller holds.
//!
//! A plain fork copies all descriptors, which the child must then close: 2 ms in a keeper
//! with 1,000 containers. Instead, an intermediate process shares the caller's memory and descriptor table,
//! unshares only the low descriptors, forks the child as its sibling, and exits. The caller is suspended
//! meanwhile, as in `vfork`. The child could unshare the table itself, but the caller would then have to wait
//! for the child, which its cgroup may throttle.

use std::ffi::{c_int, c_uint, c_void};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::ptr;

use rustix::io::Errno;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::{EXIT_SETUP_FAILED, Namespaces, check_syscall_result, exit_now, last_error};

/// `CLONE_INTO_CGROUP`, which the libc crate truncates to 32 bits.
const CLONE_INTO_CGROUP_FLAG: u64 = 1 << 33;

/// The child's stack size. Only touched pages use memory.
const STACK_BYTES: usize = 2 << 20;

/// Size of the stack guard region; a multiple of every page size.
const GUARD_BYTES: usize = 64 << 10;

/// The stack of the short-lived intermediate process that performs the fork. The forked child runs on a copy of it.
#[derive(Debug)]
pub(crate) struct ChildStack(*mut c_void);

impl ChildStack {
    pub(crate) fn new() -> Result<Self, Errno> {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // `MAP_STACK` also disables huge pages, which each fork would have to copy or split.
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_STACK;
        // SAFETY: the kernel chooses an unused address.
        let mapped = unsafe { libc::mmap(ptr::null_mut(), STACK_BYTES, protection, flags, -1, 0) };
        if mapped == libc::MAP_FAILED {
            return Err(last_error());
        }
        let stack = Self(mapped);
        // SAFETY: the range is part of the new mapping, which has no references yet.
        check_syscall_result(unsafe { libc::mprotect(mapped, GUARD_BYTES, libc::PROT_NONE) }.into())?;
        Ok(stack)
    }
}

impl Drop for ChildStack {
    fn drop(&mut self) {
        // SAFETY: mapped by `new`, and no intermediate process outlives the call that borrows the stack.
        unsafe { libc::munmap(self.0, STACK_BYTES) };
    }
}

/// The parameters of a fork.
pub(crate) struct Fork<'a> {
    pub(crate) namespaces: Namespaces,
    /// The cgroup that the child starts in.
    pub(crate) cgroup: Option<BorrowedFd<'a>>,
    /// The highest descriptor that the child inherits.
    pub(crate) last_descriptor: RawFd,
    /// Runs in the child, which then exits.
    pub(crate) child: &'a dyn Fn(),
}

/// State shared between the caller and the intermediate process that forks on its behalf.
struct ForkRequest<'a> {
    fork: Fork<'a>,
    outcome: Result<Pid, Errno>,
}

impl Fork<'_> {
    /// Forks the child. The caller is single-threaded, so the copy of its memory is consistent.
    pub(crate) fn run(self, stack: &mut ChildStack) -> Result<Pid, Errno> {
        let mut request = ForkRequest {
            fork: self,
            // This default remains if the intermediate process is killed before it stores a result.
            outcome: Err(Errno::INTR),
        };
        // The child inherits `SIGCHLD` as its exit signal.
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES | libc::SIGCHLD;
        let top = stack.0.wrapping_byte_add(STACK_BYTES);
        // SAFETY: the intermediate process has its own stack, and this thread is suspended until it exits, so
        // they never access memory concurrently.
        let pid = unsafe { libc::clone(intermediate_main, top, flags, ptr::from_mut(&mut request).cast()) };
        check_syscall_result(pid.into())?;
        let pid = Pid::from_raw(pid).ok_or(Errno::INVAL)?;
        // `waitid` cannot fail, since nothing else reaps this child.
        let _ = rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), WaitIdOptions::EXITED));
        request.outcome
    }

    /// Called in the intermediate process to fork the actual child as its sibling. Never returns in that child.
    fn clone_as_sibling(&self) -> Result<Pid, Errno> {
        let cgroup = self.cgroup.map(|cgroup| cgroup.as_raw_fd());
        let first_other = self.last_descriptor.max(cgroup.unwrap_or(0)).cast_unsigned() + 1;
        let unshare = libc::CLOSE_RANGE_UNSHARE;
        // SAFETY: no pointers are passed. The kernel creates a new descriptor table without this range and
        // leaves the caller's intact.
        check_syscall_result(unsafe { libc::syscall(libc::SYS_close_range, first_other, c_uint::MAX, unshare) })?;
        // SAFETY: all fields are integers, for which zero is valid.
        let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
        arguments.flags = self.namespaces.0 | u64::from(libc::CLONE_PARENT.cast_unsigned());
        if let Some(cgroup) = cgroup {
            arguments.flags |= CLONE_INTO_CGROUP_FLAG;
            arguments.cgroup = cgroup.cast_unsigned().into();
        }
        let size = size_of_val(&arguments);
        // SAFETY: the arguments live until the call returns, and without CLONE_VM the child has its own copy of this stack.
        let pid = check_syscall_result(unsafe { libc::syscall(libc::SYS_clone3, ptr::from_ref(&arguments), size) })?;
        if pid == 0 {
            (self.child)();
            exit_now(EXIT_SETUP_FAILED);
        }
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
        pid.ok_or(Errno::INVAL)
    }
}

/// Entry point of the intermediate process, which forks the actual child. A panic in that child aborts at
/// this `extern "C"` boundary.
extern "C" fn intermediate_main(request: *mut c_void) -> c_int {
    // SAFETY: `Fork::run` passes a valid request and is suspended meanwhile.
    let request = unsafe { &mut *request.cast::<ForkRequest<'_>>() };
    request.outcome = request.fork.clone_as_sibling();
    0
}

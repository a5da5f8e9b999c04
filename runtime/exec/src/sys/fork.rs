//! A fork that costs the same however many descriptors the caller holds.
//!
//! A plain fork copies all descriptors, and the child has to close them again: 2 ms in a keeper of 1,000 containers. Here a
//! go-between shares the caller's memory and descriptors, takes a table of its own with the lowest numbers only, forks the child as
//! its sibling, and ends. The caller sleeps meanwhile, as in `vfork`. The child could take such a table itself, but the caller would
//! then have to wait for a process whose cgroup may hold it up.

use std::ffi::{c_int, c_uint, c_void};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::ptr;

use rustix::io::Errno;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::{Namespaces, STAGE_FAILED, check, exit_now, last_error};

/// `CLONE_INTO_CGROUP`, which libc cuts to 32 bits.
const INTO_CGROUP: u64 = 1 << 33;

/// Only the pages that are used take memory.
const STACK_BYTES: usize = 2 << 20;

/// The end of the stack that nobody may touch; a multiple of every page size.
const GUARD_BYTES: usize = 64 << 10;

/// The stack of each go-between. The child runs on its copy.
#[derive(Debug)]
pub(crate) struct ChildStack(*mut c_void);

impl ChildStack {
    pub(crate) fn new() -> Result<Self, Errno> {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // MAP_STACK also keeps huge pages away, which each fork would make the kernel copy or split.
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_STACK;
        // SAFETY: the kernel chooses a place that is not in use.
        let mapped = unsafe { libc::mmap(ptr::null_mut(), STACK_BYTES, protection, flags, -1, 0) };
        if mapped == libc::MAP_FAILED {
            return Err(last_error());
        }
        let stack = Self(mapped);
        // SAFETY: a part of the new mapping, to which nothing refers.
        check(unsafe { libc::mprotect(mapped, GUARD_BYTES, libc::PROT_NONE) }.into())?;
        Ok(stack)
    }
}

impl Drop for ChildStack {
    fn drop(&mut self) {
        // SAFETY: mapped by `new`, and no go-between outlives the call that borrows it.
        unsafe { libc::munmap(self.0, STACK_BYTES) };
    }
}

/// A child that is to be made.
pub(crate) struct Fork<'a> {
    pub(crate) namespaces: Namespaces,
    /// The cgroup that it is born in.
    pub(crate) cgroup: Option<BorrowedFd<'a>>,
    /// It inherits the descriptors up to this one.
    pub(crate) last_descriptor: RawFd,
    /// What it does; it ends afterwards.
    pub(crate) child: &'a dyn Fn(),
}

/// What caller and go-between share.
struct ForkRequest<'a> {
    fork: Fork<'a>,
    outcome: Result<Pid, Errno>,
}

impl Fork<'_> {
    /// Makes the child. The caller has one thread, so the copy of its memory is consistent.
    pub(crate) fn run(self, stack: &mut ChildStack) -> Result<Pid, Errno> {
        let mut request = ForkRequest {
            fork: self,
            // It stays if the go-between is killed.
            outcome: Err(Errno::INTR),
        };
        // The child inherits the signal that tells of its end.
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES | libc::SIGCHLD;
        let top = stack.0.wrapping_byte_add(STACK_BYTES);
        // SAFETY: the go-between has the stack to itself, and this thread sleeps until it has ended: the two never use the errand
        // or any other memory at the same time.
        let pid = unsafe { libc::clone(intermediate_main, top, flags, ptr::from_mut(&mut request).cast()) };
        check(pid.into())?;
        let pid = Pid::from_raw(pid).ok_or(Errno::INVAL)?;
        // It cannot fail for a child that nobody else waits for.
        let _ = rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), WaitIdOptions::EXITED));
        request.outcome
    }

    /// Runs in the go-between, and comes back only there.
    fn as_sibling(&self) -> Result<Pid, Errno> {
        let cgroup = self.cgroup.map(|cgroup| cgroup.as_raw_fd());
        let first_other = self.last_descriptor.max(cgroup.unwrap_or(0)).cast_unsigned() + 1;
        let unshare = libc::CLOSE_RANGE_UNSHARE;
        // SAFETY: numbers only. The kernel makes a new table without that range, and closes nothing in the caller's.
        check(unsafe { libc::syscall(libc::SYS_close_range, first_other, c_uint::MAX, unshare) })?;
        // SAFETY: all fields are numbers, for which zero is a valid value.
        let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
        arguments.flags = self.namespaces.0 | u64::from(libc::CLONE_PARENT.cast_unsigned());
        if let Some(cgroup) = cgroup {
            arguments.flags |= INTO_CGROUP;
            arguments.cgroup = cgroup.cast_unsigned().into();
        }
        let size = size_of_val(&arguments);
        // SAFETY: the arguments live until the call returns, and without CLONE_VM the child has its own copy of this stack.
        let pid = check(unsafe { libc::syscall(libc::SYS_clone3, ptr::from_ref(&arguments), size) })?;
        if pid == 0 {
            (self.child)();
            exit_now(STAGE_FAILED);
        }
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
        pid.ok_or(Errno::INVAL)
    }
}

/// A panic of the child cannot unwind further: leaving an `extern "C"` function that way aborts.
extern "C" fn intermediate_main(request: *mut c_void) -> c_int {
    // SAFETY: `Fork::run` passes its errand, and sleeps.
    let request = unsafe { &mut *request.cast::<ForkRequest<'_>>() };
    request.outcome = request.fork.as_sibling();
    0
}

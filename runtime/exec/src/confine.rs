//! What the process that clients of the API talk to gives up: root, files, networks, and most system calls.

use std::io;
use std::os::fd::OwnedFd;

use berth_plan::front_filter;
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, MoveMountFlags, UnmountFlags,
};
use rustix::process::{DumpableBehavior, Signal};
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::host_info::architecture;
use crate::sys::{self, SeccompFilter};

/// The kernel's sets have so many bits; a number beyond its last capability is told.
const CAPABILITY_BITS: u32 = 64;

/// Bytes of memory that can be written. Some thousand connections with full buffers come to a half of it; what runs away
/// ends by itself before the host suffers.
const MAX_DATA_BYTES: u64 = 4 * 1024 * 1024 * 1024;

/// What the process has none of: nothing of this is needed to move bytes between sockets.
const ZEROED_RLIMITS: [Resource; 7] = [
    Resource::RLIMIT_CORE,
    Resource::RLIMIT_FSIZE,
    Resource::RLIMIT_LOCKS,
    Resource::RLIMIT_MEMLOCK,
    Resource::RLIMIT_MSGQUEUE,
    Resource::RLIMIT_NICE,
    Resource::RLIMIT_RTPRIO,
];

/// Closes all descriptors but the standard streams: whoever started the engine may have left some open.
///
/// # Errors
/// When the kernel knows no such call.
pub fn close_inherited_fds() -> io::Result<()> {
    Ok(sys::close_from(3)?)
}

/// Leaves the host: an empty read-only root, a network without any interface, and nothing to share memory or names by.
/// Then becomes another user, without groups, without any capability in any set, and without a way back through a program
/// that would give some. Nobody of the same user may look into the process either, and it does not outlive the thread that
/// started it. At most `files` descriptors can be open from here on. To be called before there is a second thread: what is
/// given up belongs to threads.
///
/// What is open stays usable: sockets belong to the network that they were made in.
///
/// # Errors
/// The first part that the kernel refuses; the process must end then.
pub fn drop_privileges(user: u32, group: u32, files: u64) -> io::Result<()> {
    isolate_from_host()?;
    set_rlimits(files)?;
    // These need capabilities themselves.
    for capability in 0..CAPABILITY_BITS {
        match sys::drop_bounding(capability) {
            Err(Errno::INVAL) => break,
            result => result?,
        }
    }
    rustix::thread::clear_ambient_capability_set()?;
    let (user, group) = (Uid::from_raw(user), Gid::from_raw(group));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, none)?;
    rustix::thread::set_no_new_privs(true)?;
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // Becoming another user takes this back: it comes last.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    Ok(())
}

/// Leaves all threads with the system calls that moving bytes between open sockets takes. There can be no further thread
/// then, no file, no program and no new socket but pairs. To be called when all threads are there, after
/// [`drop_privileges`].
///
/// # Errors
/// When the kernel has no filters, or a thread has another one; the process must end then.
pub fn install_seccomp_filter() -> io::Result<()> {
    let name = rustix::system::uname();
    let architecture = architecture(name.machine().to_bytes());
    let architecture = architecture.ok_or(io::ErrorKind::Unsupported)?;
    SeccompFilter::unpack(&front_filter(architecture)).load_for_all_threads()?;
    Ok(())
}

fn isolate_from_host() -> io::Result<()> {
    unshare(
        CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWNET
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWUTS
            | CloneFlags::CLONE_NEWCGROUP,
    )?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change(c"/", private)?;
    let root = empty_root()?;
    // On top of the host's root: no directory of the host is needed.
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    rustix::mount::move_mount(&root, c"", rustix::fs::CWD, c"/", flags)?;
    rustix::process::fchdir(&root)?;
    rustix::process::pivot_root(c".", c".")?;
    rustix::mount::unmount(c".", UnmountFlags::DETACH)?;
    rustix::process::chdir(c"/")?;
    Ok(())
}

/// A file system with nothing in it, and without room for anything.
fn empty_root() -> Result<OwnedFd, Errno> {
    let context = rustix::mount::fsopen(c"tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_set_string(&context, c"nr_inodes", c"1")?;
    rustix::mount::fsconfig_set_string(&context, c"mode", c"0555")?;
    rustix::mount::fsconfig_create(&context)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_RDONLY
        | MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

fn set_rlimits(files: u64) -> io::Result<()> {
    for resource in ZEROED_RLIMITS {
        setrlimit(resource, 0, 0)?;
    }
    for (resource, max) in [
        (Resource::RLIMIT_NOFILE, files),
        (Resource::RLIMIT_DATA, MAX_DATA_BYTES),
    ] {
        // What was less before stays so.
        let (soft, hard) = getrlimit(resource)?;
        setrlimit(resource, soft.min(max), hard.min(max))?;
    }
    Ok(())
}

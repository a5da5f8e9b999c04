//! Sandbox for the processes that parse data from the network: it drops root, file system and network access, and
//! most system calls.

use std::io;
use std::os::fd::OwnedFd;

use berth_plan::{Architecture, api_listener_filter, https_proxy_filter};
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, MoveMountFlags, UnmountFlags};
use rustix::process::{DumpableBehavior, Signal};
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::host_info::architecture;
use crate::sys::{self, SeccompFilter};

/// Width of the kernel's capability sets in bits. Dropping a capability number that the kernel does not know
/// fails with `EINVAL`.
const CAPABILITY_BITS: u32 = 64;

/// `RLIMIT_DATA` in bytes. A few thousand connections with full buffers use half of it; a runaway process
/// dies before the host suffers.
const MAX_DATA_BYTES: u64 = 4 * 1024 * 1024 * 1024;

/// Resource limits that are set to zero: copying bytes between sockets needs none of these resources.
const ZEROED_RLIMITS: [Resource; 7] = [
    Resource::RLIMIT_CORE,
    Resource::RLIMIT_FSIZE,
    Resource::RLIMIT_LOCKS,
    Resource::RLIMIT_MEMLOCK,
    Resource::RLIMIT_MSGQUEUE,
    Resource::RLIMIT_NICE,
    Resource::RLIMIT_RTPRIO,
];

/// Closes all file descriptors except the standard streams: the engine's parent may have left some open.
///
/// # Errors
/// When the kernel lacks `close_range`.
pub fn close_inherited_fds() -> io::Result<()> {
    Ok(sys::close_from(3)?)
}

/// Isolates the process and drops its privileges. It gets an empty read-only root, a network namespace
/// without interfaces, and private IPC and UTS namespaces. It then switches user, clears its groups and all
/// capability sets, and sets `no_new_privs`. It becomes non-dumpable and is killed when its parent thread
/// exits. At most `files` descriptors can be open afterwards. Call this before spawning a second thread:
/// these attributes are per thread.
///
/// Open descriptors stay usable: a socket stays in the network namespace where it was created.
///
/// # Errors
/// The first system call that fails; the process must then exit.
pub fn drop_privileges(user: u32, group: u32, files: u64) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    drop_privileges_in_host_network(user, group, files)
}

/// Like [`drop_privileges`], but stays in the network namespace.
pub(crate) fn drop_privileges_in_host_network(user: u32, group: u32, files: u64) -> io::Result<()> {
    isolate_from_host()?;
    set_rlimits(files)?;
    // Drop the bounding set and switch user before clearing the capabilities, because those calls need them.
    for capability in 0..CAPABILITY_BITS {
        match sys::drop_bounding_capability(capability) {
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
    // Changing the user clears the parent-death signal, so set it last.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    Ok(())
}

/// Installs a seccomp filter on all threads that allows only the system calls needed to copy bytes between
/// open sockets. It blocks creating threads, opening files, exec, and new sockets other than `socketpair`.
/// Call it after [`drop_privileges`], once all threads have started.
///
/// # Errors
/// When the kernel lacks seccomp filters or a thread has a different filter; the process must then exit.
pub fn install_seccomp_filter() -> io::Result<()> {
    install_filter(api_listener_filter)
}

/// Like [`install_seccomp_filter`], but allows outgoing TCP connections.
pub(crate) fn install_proxy_filter() -> io::Result<()> {
    install_filter(https_proxy_filter)
}

fn install_filter(build: fn(Architecture) -> Vec<u64>) -> io::Result<()> {
    let name = rustix::system::uname();
    let architecture = architecture(name.machine().to_bytes());
    let architecture = architecture.ok_or(io::ErrorKind::Unsupported)?;
    SeccompFilter::from_packed_bpf(&build(architecture)).load_for_all_threads()?;
    Ok(())
}

fn isolate_from_host() -> io::Result<()> {
    unshare(
        CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWCGROUP,
    )?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change(c"/", private)?;
    let root = create_empty_root_mount()?;
    // Mount the empty tmpfs over `/`, so that no host directory is needed as a mount point.
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    rustix::mount::move_mount(&root, c"", rustix::fs::CWD, c"/", flags)?;
    rustix::process::fchdir(&root)?;
    rustix::process::pivot_root(c".", c".")?;
    rustix::mount::unmount(c".", UnmountFlags::DETACH)?;
    rustix::process::chdir(c"/")?;
    Ok(())
}

/// Creates an empty, read-only tmpfs with no free inodes.
fn create_empty_root_mount() -> Result<OwnedFd, Errno> {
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
        // Never raise a limit that is already lower.
        let (soft, hard) = getrlimit(resource)?;
        setrlimit(resource, soft.min(max), hard.min(max))?;
    }
    Ok(())
}

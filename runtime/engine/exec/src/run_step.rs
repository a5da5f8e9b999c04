//! Executes one container setup step, between `clone` and exec. Nothing here allocates.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, Dev, FileType, FsWord, Gid, Mode, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
};
use rustix::net::SendFlags;
use rustix::pty::OpenptFlags;
use rustix::termios::Winsize;
use rustix::thread::{CapabilitySet, CapabilitySets};

use berth_plan::Propagation;

use crate::channel;
use crate::in_root::{DIRECTORY_MODE, InRootPath, SymlinkPolicy};
use crate::lsm;
use crate::prepare::{PreparedBindMount, PreparedMount, PreparedStep};
use crate::protocol::PTY_MASTER_MESSAGE;
use crate::stage::{ContainerSetup, SETUP_STATUS_FD};
use crate::sys::{self, CStringArray, Namespaces};

/// The device number of `/dev/null`.
const NULL_DEVICE: (u32, u32) = (1, 3);

/// The device number of `/dev/ptmx`.
const PTMX_DEVICE: (u32, u32) = (5, 2);

/// The `statfs` magic number of devpts.
const DEVPTS_MAGIC: FsWord = 0x1cd1;

/// Resolve inside the root, without following any symlinks.
const RESOLVE_STRICT: ResolveFlags = ResolveFlags::IN_ROOT
    .union(ResolveFlags::NO_MAGICLINKS)
    .union(ResolveFlags::NO_SYMLINKS);

/// The file system type name of procfs.
const PROC_FS_TYPE: &CStr = c"proc";

/// Suffix of the `PID/oom_score_adj` path in procfs.
const OOM_SCORE_ADJ_SUFFIX: &[u8] = b"/oom_score_adj";

/// Upper limit for iterating over capability numbers. Iteration stops at the first number that the kernel rejects.
const CAPABILITY_BITS: u32 = 64;

/// Mask of the mutually exclusive atime mount attributes.
const MOUNT_ATTR_ATIME_MASK: u64 = 0x70;

const MS_PRIVATE: u64 = 1 << 18;
const MS_SLAVE: u64 = 1 << 19;
const MS_SHARED: u64 = 1 << 20;

/// Buffer size for a `PID/file` path in procfs.
pub(crate) const PROC_PATH_BYTES: usize = 32;

/// Runs one step in the calling process. The `Exec` step returns only if it fails.
pub(crate) fn run_step(step: &PreparedStep, stage: &mut ContainerSetup<'_>) -> Result<(), Errno> {
    match step {
        PreparedStep::EnterContainer { process, users } => stage.enter_container_namespaces(process.as_fd(), *users),
        PreparedStep::EnterUsers { users, namespaces } => stage.enter_user_namespace(users, *namespaces),
        PreparedStep::Share(None) => Ok(()),
        PreparedStep::Share(Some((kind, process))) => stage.join_namespace(*kind, process.as_fd()),
        PreparedStep::SharedProcesses(path) => attach_shared_proc(path, stage),
        PreparedStep::SharedMemory(path) => attach_shared_shm(path, stage),
        PreparedStep::EnterNetwork(namespace) => enter_network_namespace(namespace),
        PreparedStep::JoinCgroup(tasks) => write_in_one_call(tasks.as_fd(), b"0"),
        PreparedStep::UnshareCgroup => sys::unshare(Namespaces::CGROUP_ONLY),

        PreparedStep::PrivateMounts => make_mounts_private(),
        PreparedStep::AttachRoot => attach_root(stage),
        PreparedStep::Mount(mount) => mount_new_filesystem(mount, stage),
        PreparedStep::MakeDirectory { path, mode } => path
            .open_or_create_dir(stage.root, *mode, SymlinkPolicy::FollowInRoot)
            .map(drop),
        PreparedStep::MakeNode {
            path,
            mode,
            device,
            kind,
            owner,
        } => create_device_node(path, *mode, *kind, *device, *owner, stage),
        PreparedStep::Symlink { text, path } => create_symlink(text, path, stage),
        PreparedStep::Bind(bind) => mount_bind(bind, stage),
        PreparedStep::PivotRoot => pivot_root(stage),
        PreparedStep::ReadonlyRoot => {
            let recursive = false;
            set_mount_read_only(stage.root, recursive)
        }

        PreparedStep::NullInput => rustix::stdio::dup2_stdin(open_null(stage, OFlags::RDWR)?),
        PreparedStep::Terminal { rows, columns, console } => set_up_terminal(*rows, *columns, console.as_ref(), stage),
        PreparedStep::Hostname(name) => rustix::system::sethostname(name),
        PreparedStep::Domainname(name) => rustix::system::setdomainname(name),
        PreparedStep::Sysctl { path, value } => set_sysctl(path.relative(), value, stage),
        PreparedStep::ReadonlyPath(path) => make_path_read_only(path, stage),
        PreparedStep::MaskPath { path, options } => mask_path(path, options, stage),
        PreparedStep::SessionKeyring(name) => join_keyring_if_supported(name),

        PreparedStep::Rlimit { resource, soft, hard } => match &mut stage.pid_fork {
            Some(pid_fork) => pid_fork.set_rlimit(*resource, *soft, *hard),
            None => sys::set_limit(*resource, *soft, *hard),
        },
        PreparedStep::OomScoreAdj(value) if stage.sees_host_fs => write_own_oom_score_adj(value),
        PreparedStep::OomScoreAdj(value) => {
            let mut path = [0; PROC_PATH_BYTES];
            write_proc(own_proc_path(OOM_SCORE_ADJ_SUFFIX, &mut path)?, value, stage)
        }
        PreparedStep::Umask(mode) => {
            rustix::process::umask(*mode);
            Ok(())
        }
        PreparedStep::WorkingDirectory { path, existing } => enter_working_directory(path, *existing, stage),
        PreparedStep::ChownStdio(user) => chown_stdio(*user),

        PreparedStep::Attributes(attributes) => attributes.iter().try_for_each(|attribute| attribute.set(stage)),
        PreparedStep::FileLabel { path, label } => lsm::label_directory(path, label, stage),
        PreparedStep::NoNewPrivileges => rustix::thread::set_no_new_privs(true),
        PreparedStep::Seccomp(filter) => filter.load(),
        PreparedStep::DropBounding(keep) => drop_bounding_capabilities(*keep),
        PreparedStep::Credentials { user, group, groups } => become_user(*user, *group, groups),
        PreparedStep::Capabilities { permitted, effective } => set_capabilities(*permitted, *effective),
        PreparedStep::ForkIntoPidNamespace => stage.fork_into_pid_namespace(),
        PreparedStep::Exec {
            candidates,
            arguments,
            environment,
        } => Err(exec_first_usable_path(candidates, arguments, environment)),
    }
}

pub(crate) fn write_in_one_call(file: BorrowedFd<'_>, value: &[u8]) -> Result<(), Errno> {
    match rustix::io::write(file, value)? {
        written if written == value.len() => Ok(()),
        _ => Err(Errno::IO),
    }
}

fn enter_network_namespace(namespace: &OwnedFd) -> Result<(), Errno> {
    let kind = rustix::thread::LinkNameSpaceType::Network;
    rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(kind))
}

fn make_mounts_private() -> Result<(), Errno> {
    let flags = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change(c"/", flags)
}

/// Mounts the container's root over `/`. This needs no mount point on the host, and the process keeps seeing
/// the old root until `pivot_root`.
fn attach_root(stage: &ContainerSetup<'_>) -> Result<(), Errno> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    rustix::mount::move_mount(stage.root, c"", rustix::fs::CWD, c"/", flags)
}

fn attach_mount(mount: &OwnedFd, target: &OwnedFd) -> Result<(), Errno> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    rustix::mount::move_mount(mount, c"", target, c"", flags)
}

/// Creates a detached mount.
pub(crate) fn create_mount(
    kind: &CStr,
    source: Option<&CStr>,
    options: &[(CString, Option<CString>)],
    attributes: MountAttrFlags,
) -> Result<OwnedFd, Errno> {
    let context = rustix::mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    if let Some(source) = source {
        rustix::mount::fsconfig_set_string(&context, c"source", source)?;
    }
    for (key, value) in options {
        match value {
            Some(value) => {
                rustix::mount::fsconfig_set_string(&context, key.as_c_str(), value.as_c_str())?;
            }
            None => rustix::mount::fsconfig_set_flag(&context, key.as_c_str())?,
        }
    }
    rustix::mount::fsconfig_create(&context)?;
    rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

fn mount_new_filesystem(mount: &PreparedMount, stage: &mut ContainerSetup<'_>) -> Result<(), Errno> {
    let created = create_mount(&mount.kind, Some(&mount.source), &mount.options, mount.attributes)?;
    let links = if mount.strict {
        SymlinkPolicy::Reject
    } else {
        SymlinkPolicy::FollowInRoot
    };
    let target = mount.target.open_or_create_dir(stage.root, DIRECTORY_MODE, links)?;
    attach_mount(&created, &target)?;
    if mount.kind.as_c_str() == PROC_FS_TYPE && stage.procfs.is_none() {
        stage.procfs = Some(created);
    }
    Ok(())
}

fn create_device_node(
    path: &InRootPath,
    mode: Mode,
    kind: FileType,
    device: Dev,
    owner: Option<(Uid, Gid)>,
    stage: &ContainerSetup<'_>,
) -> Result<(), Errno> {
    let (parent, name) = path.open_parent(stage.root)?;
    // Clear the umask so that `mknodat` sets the exact mode. A separate `chmodat` could follow a symlink that
    // has replaced the device node.
    let umask = rustix::process::umask(Mode::empty());
    let created = rustix::fs::mknodat(&parent, name, kind, mode, device);
    rustix::process::umask(umask);
    created?;
    if let Some((user, group)) = owner {
        rustix::fs::chownat(&parent, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

fn create_symlink(text: &CStr, path: &InRootPath, stage: &ContainerSetup<'_>) -> Result<(), Errno> {
    let (parent, name) = path.open_parent(stage.root)?;
    rustix::fs::symlinkat(text, &parent, name)
}

fn mount_bind(bind: &PreparedBindMount, stage: &ContainerSetup<'_>) -> Result<(), Errno> {
    let set = u64::from(bind.attributes.bits());
    let times = MountAttrFlags::MOUNT_ATTR_STRICTATIME;
    let clear = if bind.attributes.contains(times) {
        MOUNT_ATTR_ATIME_MASK
    } else {
        0
    };
    sys::set_mount_attributes(bind.source.as_fd(), bind.recursive, set, clear, 0)?;
    let propagation = match bind.propagation {
        Propagation::Private => MS_PRIVATE,
        Propagation::Slave => MS_SLAVE,
        Propagation::Shared => MS_SHARED,
    };
    sys::set_mount_attributes(bind.source.as_fd(), true, 0, 0, propagation)?;
    let target = if bind.directory {
        bind.target
            .open_or_create_dir(stage.root, DIRECTORY_MODE, SymlinkPolicy::FollowInRoot)?
    } else {
        bind.target
            .open_or_create_file(stage.root, SymlinkPolicy::FollowInRoot)?
    };
    attach_mount(&bind.source, &target)
}

fn pivot_root(stage: &mut ContainerSetup<'_>) -> Result<(), Errno> {
    rustix::process::fchdir(stage.root)?;
    rustix::process::pivot_root(c".", c".")?;
    stage.sees_host_fs = false;
    rustix::mount::unmount(c".", UnmountFlags::DETACH)?;
    rustix::process::chdir(c"/")
}

fn set_mount_read_only(mount: BorrowedFd<'_>, recursive: bool) -> Result<(), Errno> {
    let set = u64::from(MountAttrFlags::MOUNT_ATTR_RDONLY.bits());
    sys::set_mount_attributes(mount, recursive, set, 0, 0)
}

/// Opens the container's `/dev/null` and verifies that it is the null device.
fn open_null(stage: &ContainerSetup<'_>, flags: OFlags) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::CLOEXEC;
    let null = rustix::fs::openat2(stage.root, c"dev/null", flags, Mode::empty(), RESOLVE_STRICT)?;
    if is_null_device(&null)? {
        Ok(null)
    } else {
        Err(Errno::NODEV)
    }
}

fn is_null_device(file: impl AsFd) -> Result<bool, Errno> {
    is_device(file, NULL_DEVICE)
}

fn is_device(file: impl AsFd, wanted: (u32, u32)) -> Result<bool, Errno> {
    let found = rustix::fs::fstat(file)?;
    let device = (rustix::fs::major(found.st_rdev), rustix::fs::minor(found.st_rdev));
    Ok(FileType::from_raw_mode(found.st_mode) == FileType::CharacterDevice && device == wanted)
}

/// Creates a PTY in the container's devpts, makes it the standard streams, and sends the master to the keeper.
/// If `rows` or `columns` is 0, the size is not set. The slave is also mounted on `console`.
fn set_up_terminal(
    rows: u16,
    columns: u16,
    console: Option<&InRootPath>,
    stage: &mut ContainerSetup<'_>,
) -> Result<(), Errno> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let master = rustix::fs::openat2(stage.root, c"dev/pts/ptmx", flags, Mode::empty(), RESOLVE_STRICT)?;
    // Verify that the container has not replaced `ptmx`.
    if !is_device(&master, PTMX_DEVICE)? || rustix::fs::fstatfs(&master)?.f_type != DEVPTS_MAGIC {
        return Err(Errno::NODEV);
    }

    rustix::pty::unlockpt(&master)?;
    // Open the slave through the master's descriptor, because its path could have been replaced.
    let peer = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let slave = rustix::pty::ioctl_tiocgptpeer(&master, peer)?;
    if rows != 0 && columns != 0 {
        rustix::termios::tcsetwinsize(&master, window_size(rows, columns))?;
    }
    if let Some(console) = console {
        let target = console.open_or_create_file(stage.root, SymlinkPolicy::Reject)?;
        let recursive = false;
        attach_mount(&clone_detached_mount(&slave, recursive)?, &target)?;
    }

    let report = sys::borrow_static_fd(SETUP_STATUS_FD);
    channel::send(report, &PTY_MASTER_MESSAGE, &[master.as_fd()], SendFlags::empty())?;
    rustix::stdio::dup2_stdin(&slave)?;
    rustix::stdio::dup2_stdout(&slave)?;
    rustix::stdio::dup2_stderr(&slave)?;

    // If a fork is pending, the forked process must be the one that takes the controlling terminal.
    if let Some(pid_fork) = &mut stage.pid_fork {
        pid_fork.defer_terminal();
        return Ok(());
    }
    rustix::process::ioctl_tiocsctty(&slave)
}

/// A terminal size in characters.
pub(crate) fn window_size(rows: u16, columns: u16) -> Winsize {
    Winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}

/// Writes `oom_score_adj` through the host's procfs, before the container is entered.
fn write_own_oom_score_adj(value: &[u8]) -> Result<(), Errno> {
    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    let file = rustix::fs::open(c"/proc/self/oom_score_adj", flags, Mode::empty())?;
    write_in_one_call(file.as_fd(), value)
}

/// Builds the procfs-relative path of `file` for this process. Uses the numeric PID, because `self` is a
/// symlink and those are not followed.
pub(crate) fn own_proc_path<'a>(file: &[u8], path: &'a mut [u8; PROC_PATH_BYTES]) -> Result<&'a CStr, Errno> {
    let mut number = rustix::process::getpid().as_raw_nonzero().get().unsigned_abs();
    let mut digits = [0; 10];
    let mut count = 0;
    while number > 0 {
        digits[count] = b'0' + u8::try_from(number % 10).unwrap_or_default();
        number /= 10;
        count += 1;
    }
    let length = count + file.len();
    if length >= PROC_PATH_BYTES {
        return Err(Errno::NAMETOOLONG);
    }
    for (index, digit) in digits[..count].iter().rev().enumerate() {
        path[index] = *digit;
    }
    path[count..length].copy_from_slice(file);
    CStr::from_bytes_until_nul(path).map_err(|_| Errno::INVAL)
}

/// Mounts the `/proc` of the container whose PID namespace is shared. The mount was cloned when that
/// namespace was joined.
fn attach_shared_proc(path: &InRootPath, stage: &mut ContainerSetup<'_>) -> Result<(), Errno> {
    let processes = stage.shared_proc.take().ok_or(Errno::NOENT)?;
    sys::set_mount_attributes(processes.as_fd(), false, 0, 0, MS_PRIVATE)?;
    let target = path.open_or_create_dir(stage.root, DIRECTORY_MODE, SymlinkPolicy::Reject)?;
    attach_mount(&processes, &target)
}

/// Attaches the `/dev/shm` mount that was cloned when joining the IPC namespace.
fn attach_shared_shm(path: &InRootPath, stage: &mut ContainerSetup<'_>) -> Result<(), Errno> {
    let memory = stage.shared_shm.take().ok_or(Errno::NOENT)?;
    sys::set_mount_attributes(memory.as_fd(), false, 0, 0, MS_PRIVATE)?;
    let target = path.open_or_create_dir(stage.root, DIRECTORY_MODE, SymlinkPolicy::Reject)?;
    attach_mount(&memory, &target)
}

/// Writes a sysctl unless it already has the value. IPv6 sysctl writes spin on the RTNL lock, which is slow
/// while networks are being created.
fn set_sysctl(path: &CStr, value: &[u8], stage: &mut ContainerSetup<'_>) -> Result<(), Errno> {
    const MAX_SYSCTL_VALUE_BYTES: usize = 64;
    let mut text = [0; MAX_SYSCTL_VALUE_BYTES];
    // If the sysctl cannot be read, as when it is write-only, write it anyway.
    let is_set = open_proc(path, OFlags::RDONLY, stage)
        .and_then(|file| rustix::io::read(file, &mut text))
        .is_ok_and(|length| text[..length].trim_ascii() == value.trim_ascii());
    if is_set {
        return Ok(());
    }
    write_proc(path, value, stage)
}

/// Writes a procfs file, making sure that nothing is mounted over it.
fn write_proc(path: &CStr, value: &[u8], stage: &mut ContainerSetup<'_>) -> Result<(), Errno> {
    let file = open_proc(path, OFlags::WRONLY, stage)?;
    write_in_one_call(file.as_fd(), value)
}

pub(crate) fn open_proc(path: &CStr, access: OFlags, stage: &mut ContainerSetup<'_>) -> Result<OwnedFd, Errno> {
    const RESOLVE_WITHIN_PROCFS: ResolveFlags = ResolveFlags::BENEATH
        .union(ResolveFlags::NO_SYMLINKS)
        .union(ResolveFlags::NO_XDEV);
    let open = |procfs: &OwnedFd| {
        rustix::fs::openat2(
            procfs,
            path,
            access | OFlags::CLOEXEC,
            Mode::empty(),
            RESOLVE_WITHIN_PROCFS,
        )
    };
    match stage.procfs.as_ref().map(open) {
        // Mount a fresh procfs if there is none yet, or if one of the container's mounts hides `path`.
        None | Some(Err(Errno::XDEV)) => {
            let created = create_mount(PROC_FS_TYPE, None, &[], MountAttrFlags::empty())?;
            open(stage.procfs.insert(created))
        }
        Some(opened) => opened,
    }
}

/// Opens a path to be masked or made read-only. Returns `None` if it is missing and so needs no protection.
fn open_if_exists(path: &InRootPath, stage: &ContainerSetup<'_>) -> Result<Option<OwnedFd>, Errno> {
    match path.open(stage.root, OFlags::PATH, SymlinkPolicy::Reject) {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        found => found.map(Some),
    }
}

/// Creates a detached bind mount of an open path.
fn clone_detached_mount(source: &OwnedFd, recursive: bool) -> Result<OwnedFd, Errno> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    flags.set(OpenTreeFlags::AT_RECURSIVE, recursive);
    rustix::mount::open_tree(source, c"", flags)
}

fn make_path_read_only(path: &InRootPath, stage: &ContainerSetup<'_>) -> Result<(), Errno> {
    let Some(target) = open_if_exists(path, stage)? else {
        return Ok(());
    };
    let copy = clone_detached_mount(&target, true)?;
    set_mount_read_only(copy.as_fd(), true)?;
    attach_mount(&copy, &target)
}

fn mask_path(
    path: &InRootPath,
    options: &[(CString, Option<CString>)],
    stage: &mut ContainerSetup<'_>,
) -> Result<(), Errno> {
    let Some(target) = open_if_exists(path, stage)? else {
        return Ok(());
    };
    let found = rustix::fs::fstat(&target)?;
    if FileType::from_raw_mode(found.st_mode) != FileType::Directory {
        return attach_mount(&clone_detached_mount(&open_null(stage, OFlags::PATH)?, false)?, &target);
    }
    // All masked directories share one empty tmpfs. It is attached before being cloned, since older kernels
    // cannot clone a detached mount.
    if let Some(empty) = &stage.mask_mount {
        return attach_mount(&clone_detached_mount(empty, false)?, &target);
    }
    let read_only = MountAttrFlags::MOUNT_ATTR_RDONLY;
    let empty = create_mount(c"tmpfs", Some(c"tmpfs"), options, read_only)?;
    attach_mount(&empty, &target)?;
    stage.mask_mount = Some(empty);
    Ok(())
}

/// Joins a session keyring, unless the kernel lacks keyring support.
fn join_keyring_if_supported(name: &CStr) -> Result<(), Errno> {
    match sys::join_session_keyring(name) {
        Err(Errno::NOSYS) => Ok(()),
        result => result,
    }
}

fn enter_working_directory(path: &InRootPath, existing: bool, stage: &ContainerSetup<'_>) -> Result<(), Errno> {
    let directory = if existing {
        path.open(
            stage.root,
            OFlags::PATH | OFlags::DIRECTORY,
            SymlinkPolicy::FollowInRoot,
        )?
    } else {
        path.open_or_create_dir(stage.root, DIRECTORY_MODE, SymlinkPolicy::FollowInRoot)?
    };
    rustix::process::fchdir(&directory)?;
    if sys::is_cwd_inside_root() {
        Ok(())
    } else {
        Err(Errno::XDEV)
    }
}

/// Chowns the standard streams to the user. Skips `/dev/null` and streams that cannot be chowned.
fn chown_stdio(user: Uid) -> Result<(), Errno> {
    for stream in [rustix::stdio::stdin(), rustix::stdio::stdout(), rustix::stdio::stderr()] {
        if is_null_device(stream)? {
            continue;
        }
        match rustix::fs::fchown(stream, Some(user), None) {
            Err(Errno::PERM | Errno::ROFS | Errno::INVAL) => {}
            result => result?,
        }
    }
    Ok(())
}

fn drop_bounding_capabilities(keep: u64) -> Result<(), Errno> {
    for capability in (0..CAPABILITY_BITS).filter(|capability| keep >> capability & 1 == 0) {
        match sys::drop_bounding_capability(capability) {
            // `EINVAL` means that the kernel has no capability with this or a higher number.
            Err(Errno::INVAL) => break,
            result => result?,
        }
    }
    Ok(())
}

fn become_user(user: Uid, group: Gid, groups: &[Gid]) -> Result<(), Errno> {
    rustix::thread::set_keep_capabilities(true)?;
    rustix::thread::set_thread_groups(groups)?;
    rustix::thread::set_thread_res_gid(group, group, group)?;
    rustix::thread::set_thread_res_uid(user, user, user)?;
    rustix::thread::set_keep_capabilities(false)
}

fn set_capabilities(permitted: u64, effective: u64) -> Result<(), Errno> {
    let sets = CapabilitySets {
        effective: CapabilitySet::from_bits_retain(effective),
        permitted: CapabilitySet::from_bits_retain(permitted),
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, sets)?;
    rustix::thread::clear_ambient_capability_set()
}

/// Tries to exec each candidate path. `EACCES` is reported only if no other candidate works.
fn exec_first_usable_path(candidates: &[CString], arguments: &CStringArray, environment: &CStringArray) -> Errno {
    let mut error = Errno::NOENT;
    for candidate in candidates {
        match sys::execve(candidate, arguments, environment) {
            Errno::NOENT | Errno::NOTDIR => {}
            Errno::ACCESS => error = Errno::ACCESS,
            errno => return errno,
        }
    }
    error
}

//! Diagnoses killed processes stuck in uninterruptible sleep on a disk or network share.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use nix::libc;

/// The kernel's path length limit.
const PATH_MAX: usize = 4096;

/// Syscalls whose first argument is a file descriptor.
const FD_SYSCALLS: [libc::c_long; 16] = [
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_pread64,
    libc::SYS_pwrite64,
    libc::SYS_readv,
    libc::SYS_writev,
    libc::SYS_preadv,
    libc::SYS_pwritev,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
    libc::SYS_getdents64,
    libc::SYS_fstat,
    libc::SYS_fchmod,
    libc::SYS_fchown,
];

/// Syscalls whose second argument is a path.
const PATH_AT_SYSCALLS: [libc::c_long; 9] = [
    libc::SYS_openat,
    libc::SYS_mkdirat,
    libc::SYS_unlinkat,
    libc::SYS_newfstatat,
    libc::SYS_statx,
    libc::SYS_faccessat,
    libc::SYS_fchmodat,
    libc::SYS_fchownat,
    libc::SYS_utimensat,
];

/// Syscalls whose first argument is a path; newer architectures lack them.
#[cfg(target_arch = "x86_64")]
const BY_PATH: [libc::c_long; 9] = [
    libc::SYS_open,
    libc::SYS_creat,
    libc::SYS_stat,
    libc::SYS_lstat,
    libc::SYS_mkdir,
    libc::SYS_rmdir,
    libc::SYS_unlink,
    libc::SYS_rename,
    libc::SYS_truncate,
];
#[cfg(not(target_arch = "x86_64"))]
const BY_PATH: [libc::c_long; 0] = [];

/// A process in uninterruptible sleep (state `D`).
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StuckProcess {
    /// The host PID.
    pub(crate) pid: u32,
    /// The command name.
    pub(crate) name: String,
    /// Container path of the file that the process is blocked on, if known.
    pub(crate) file: Option<PathBuf>,
}

/// Finds the first of `pids` that is in uninterruptible sleep. May block while the storage is unresponsive.
pub(crate) fn find_stuck_process(pids: &[u32]) -> Option<StuckProcess> {
    pids.iter().find_map(|pid| {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?;
        let mut threads = threads.flatten().map(|thread| thread.path());
        threads.find_map(|thread| {
            let stat = fs::read_to_string(thread.join("stat")).ok()?;
            let name = command_name_if_stuck(&stat)?.to_owned();
            let file = find_file_blocking_thread(&thread);
            let pid = *pid;
            Some(StuckProcess { pid, name, file })
        })
    })
}

/// The command name from `/proc/PID/stat`, if the state is `D`.
fn command_name_if_stuck(stat: &str) -> Option<&str> {
    // Split at the last `)`, because the command name may itself contain parentheses.
    let (before, after) = stat.rsplit_once(')')?;
    let (_, name) = before.split_once('(')?;
    after.trim_start().starts_with('D').then_some(name)
}

fn find_file_blocking_thread(thread: &Path) -> Option<PathBuf> {
    let call = fs::read_to_string(thread.join("syscall")).ok()?;
    match parse_syscall(&call)? {
        SyscallTarget::Descriptor(number) => fs::read_link(thread.join("fd").join(number.to_string())).ok(),
        SyscallTarget::Path { directory, address } => {
            let mut bytes = vec![0; PATH_MAX];
            let count = File::open(thread.join("mem")).ok()?.read_at(&mut bytes, address).ok()?;
            let end = bytes[..count].iter().position(|byte| *byte == 0)?;
            let path = PathBuf::from(std::str::from_utf8(&bytes[..end]).ok()?);
            let from = match directory {
                Some(number) => thread.join("fd").join(number.to_string()),
                None => thread.join("cwd"),
            };
            Some(if path.is_absolute() {
                path
            } else {
                fs::read_link(from).ok()?.join(path)
            })
        }
    }
}

/// The file that a syscall operates on.
#[derive(Debug, PartialEq, Eq)]
enum SyscallTarget {
    Descriptor(u64),
    Path {
        /// The `dirfd`; `None` for the working directory.
        directory: Option<u64>,
        /// Address of the path string in the process's memory.
        address: u64,
    },
}

/// Parses `/proc/PID/syscall`: the syscall number, hexadecimal arguments, stack pointer and program counter.
fn parse_syscall(line: &str) -> Option<SyscallTarget> {
    let mut fields = line.split_whitespace();
    let call: libc::c_long = fields.next()?.parse().ok()?;
    let mut argument = || u64::from_str_radix(fields.next()?.strip_prefix("0x")?, 16).ok();
    let first = argument()?;
    if FD_SYSCALLS.contains(&call) {
        Some(SyscallTarget::Descriptor(first))
    } else if PATH_AT_SYSCALLS.contains(&call) {
        // Treat a negative `dirfd` (`AT_FDCWD`), which appears here as a huge unsigned number, as the working
        // directory.
        let directory = Some(first).filter(|number| *number < u64::from(u32::MAX) / 2);
        let address = argument()?;
        Some(SyscallTarget::Path { directory, address })
    } else if BY_PATH.contains(&call) {
        let directory = None;
        Some(SyscallTarget::Path {
            directory,
            address: first,
        })
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_not_confused_with_command_name() {
        assert_eq!(command_name_if_stuck("7 (a) D b) D 1 7 7 0"), Some("a) D b"));
        assert_eq!(command_name_if_stuck("7 (D) S 1 7 7 0"), None);
        assert_eq!(command_name_if_stuck(""), None);
        assert_eq!(find_stuck_process(&[std::process::id(), u32::MAX]), None);
    }

    #[test]
    fn parses_syscall_targets() {
        let line = |call: libc::c_long, arguments: &str| format!("{call} {arguments} 0x0 0x0 0x0 0x7ffd 0x7f01\n");
        for (line, expected) in [
            (
                line(libc::SYS_write, "0x3 0x5581 0x10"),
                Some(SyscallTarget::Descriptor(3)),
            ),
            (
                line(libc::SYS_openat, "0xffffff9c 0x5581 0x241"),
                Some(SyscallTarget::Path {
                    directory: None,
                    address: 0x5581,
                }),
            ),
            (
                line(libc::SYS_unlinkat, "0x4 0x5581 0x0"),
                Some(SyscallTarget::Path {
                    directory: Some(4),
                    address: 0x5581,
                }),
            ),
            (line(libc::SYS_exit_group, "0x0 0x5581 0x0"), None),
            ("running\n".to_owned(), None),
        ] {
            assert_eq!(parse_syscall(&line), expected, "{line}");
        }
    }
}

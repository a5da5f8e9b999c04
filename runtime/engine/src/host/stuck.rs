//! What keeps a killed process from ending: the kernel lets none go that waits for a disk or a share.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use nix::libc;

/// Bytes of a path; the kernel's limit.
const PATH_MAX: usize = 4096;

/// Calls whose first argument is a descriptor.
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

/// Calls whose second argument is a path.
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

/// Calls whose first argument is a path; newer machines have none of them.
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

/// A process that waits in the kernel and takes no signal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StuckProcess {
    /// Its number on the host.
    pub(crate) pid: u32,
    /// What it is called.
    pub(crate) name: String,
    /// The file that it waits for, as its container sees it, if that can be told.
    pub(crate) file: Option<PathBuf>,
}

/// The first of these processes that is stuck. May block as long as the storage does not answer.
pub(crate) fn find(pids: &[u32]) -> Option<StuckProcess> {
    pids.iter().find_map(|pid| {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?;
        let mut threads = threads.flatten().map(|thread| thread.path());
        threads.find_map(|thread| {
            let stat = fs::read_to_string(thread.join("stat")).ok()?;
            let name = stuck_name(&stat)?.to_owned();
            let file = blocking_file(&thread);
            let pid = *pid;
            Some(StuckProcess { pid, name, file })
        })
    })
}

/// The name in a line of `stat`, if the state behind it is that of a wait that no signal ends.
fn stuck_name(stat: &str) -> Option<&str> {
    // A name may have anything in it, brackets too.
    let (before, after) = stat.rsplit_once(')')?;
    let (_, name) = before.split_once('(')?;
    after.trim_start().starts_with('D').then_some(name)
}

fn blocking_file(thread: &Path) -> Option<PathBuf> {
    let call = fs::read_to_string(thread.join("syscall")).ok()?;
    match parse_syscall(&call)? {
        SyscallTarget::Descriptor(number) => fs::read_link(thread.join("fd").join(number.to_string())).ok(),
        SyscallTarget::Path { directory, address } => {
            let mut bytes = vec![0; PATH_MAX];
            let count = File::open(thread.join("mem"))
                .ok()?
                .read_at(&mut bytes, address)
                .ok()?;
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

/// What a call is about.
#[derive(Debug, PartialEq, Eq)]
enum SyscallTarget {
    Descriptor(u64),
    Path {
        /// What it is relative to; none for the working directory.
        directory: Option<u64>,
        /// Where it is in the memory of the process.
        address: u64,
    },
}

/// Reads a line of `syscall`: the number of the call, its arguments in hexadecimal, and two places in memory.
fn parse_syscall(line: &str) -> Option<SyscallTarget> {
    let mut fields = line.split_whitespace();
    let call: libc::c_long = fields.next()?.parse().ok()?;
    let mut argument = || u64::from_str_radix(fields.next()?.strip_prefix("0x")?, 16).ok();
    let first = argument()?;
    if FD_SYSCALLS.contains(&call) {
        Some(SyscallTarget::Descriptor(first))
    } else if PATH_AT_SYSCALLS.contains(&call) {
        // The working directory is a negative number.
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
        assert_eq!(stuck_name("7 (a) D b) D 1 7 7 0"), Some("a) D b"));
        assert_eq!(stuck_name("7 (D) S 1 7 7 0"), None);
        assert_eq!(stuck_name(""), None);
        assert_eq!(find(&[std::process::id(), u32::MAX]), None);
    }

    #[test]
    fn parses_syscall_targets() {
        let line =
            |call: libc::c_long, arguments: &str| format!("{call} {arguments} 0x0 0x0 0x0 0x7ffd 0x7f01\n");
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

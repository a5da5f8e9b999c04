//! Sealed (immutable) memfd files.

use std::fs::File;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{SealFlags, fcntl_add_seals};
use rustix::io::Errno;

/// Timeout and retry interval for sealing a memfd, which can fail with `EBUSY` on old kernels.
const SEAL_TIMEOUT: Duration = Duration::from_secs(5);
const SEAL_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The memfd seals that are always applied, in addition to `F_SEAL_WRITE` or `F_SEAL_FUTURE_WRITE`.
const BASE_SEALS: SealFlags = SealFlags::SHRINK.union(SealFlags::GROW).union(SealFlags::SEAL);

/// Seals a memfd that has no memory mappings.
///
/// Without mappings, `F_SEAL_FUTURE_WRITE` is as strong as `F_SEAL_WRITE` and applies immediately.
/// `F_SEAL_WRITE` first drains page references on all CPUs, and fails with `EBUSY` while the kernel holds
/// one, which on a busy machine may be always.
pub(crate) fn seal(file: &File) -> io::Result<()> {
    match fcntl_add_seals(file, BASE_SEALS | SealFlags::FUTURE_WRITE) {
        // Kernels before 5.1 lack `F_SEAL_FUTURE_WRITE`.
        Err(Errno::INVAL) => seal_writes(file),
        sealed => Ok(sealed?),
    }
}

fn seal_writes(file: &File) -> io::Result<()> {
    let started = Instant::now();
    loop {
        match fcntl_add_seals(file, BASE_SEALS | SealFlags::WRITE) {
            Err(Errno::BUSY) if started.elapsed() < SEAL_TIMEOUT => thread::sleep(SEAL_RETRY_INTERVAL),
            sealed => return Ok(sealed?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek, Write};
    use std::os::fd::AsRawFd;

    use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, ftruncate, memfd_create};

    use super::*;

    #[test]
    fn sealed_file_cannot_be_modified() {
        for seal in [seal, seal_writes] {
            let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
            let mut file = File::from(memfd_create("sealed", flags).unwrap());
            file.write_all(b"as it is").unwrap();
            seal(&file).unwrap();
            file.rewind().unwrap();
            let path = format!("/proc/self/fd/{}", file.as_raw_fd());
            let mut again = File::options().read(true).write(true).open(path).unwrap();
            for file in [&file, &again] {
                let mut writer = file;
                assert_eq!(writer.write(b"x").unwrap_err().raw_os_error(), Some(libc::EPERM));
                for length in [0, 100] {
                    assert_eq!(ftruncate(file, length), Err(Errno::PERM));
                }
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                assert_eq!(fallocate(file, hole, 0, 4), Err(Errno::PERM));
                assert_eq!(fcntl_add_seals(file, SealFlags::WRITE), Err(Errno::PERM));
            }
            let mut text = String::new();
            again.read_to_string(&mut text).unwrap();
            assert_eq!(text, "as it is");
        }
    }
}

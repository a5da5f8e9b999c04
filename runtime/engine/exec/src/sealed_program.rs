//! The one sealed copy of the executable from which the keeper, the tunnel process and the HTTPS proxy run.
//!
//! A container that reaches it through `/proc/self/exe` cannot change it (CVE-2019-5736), and neither can an upgrade
//! that overwrites the file. A read-only view of the file would save the memory, but a bind mount keeps the file busy,
//! and an overlay lets an upgrade change the code under these processes, which outlive the daemon.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::MemfdFlags;
use rustix::io::Errno;

use crate::keeper::PROCESS_NAME;
use crate::memfd::{is_sealed, seal};

/// Files in the run directory, which only root can write: `PID ORIGINAL COPY`, the last two as by [`identify`].
pub(crate) const KEEPER_RECORD: &str = "keeper.program";
pub(crate) const TUNNEL_RECORD: &str = "tunnel.program";
pub(crate) const HTTPS_RECORD: &str = "https.program";

pub(crate) struct SealedProgram<'a> {
    copy: File,
    /// `ORIGINAL COPY`.
    identities: String,
    run_dir: &'a Path,
}

impl<'a> SealedProgram<'a> {
    /// Takes the copy of a running process if it was made from the same file, also by an earlier daemon.
    pub(crate) fn open(executable: &Path, run_dir: &'a Path) -> io::Result<Self> {
        let source = File::open(executable)?;
        let original = identify(&source)?;
        let running = |record: &str| open_recorded(&run_dir.join(record), &original);
        let shared = open_shared_test_executable(&source)
            .or_else(|| running(KEEPER_RECORD))
            .or_else(|| running(TUNNEL_RECORD))
            .or_else(|| running(HTTPS_RECORD));
        let copy = shared.map_or_else(|| copy_to_sealed_memfd(source), Ok)?;
        Ok(Self {
            identities: format!("{original} {}", identify(&copy)?),
            copy,
            run_dir,
        })
    }

    /// The path to execute.
    pub(crate) fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.copy.as_raw_fd())
    }

    /// Lets later processes share the copy from which this one runs.
    pub(crate) fn record_user(&self, record: &str, pid: u32) {
        if let Err(error) = fs::write(self.run_dir.join(record), format!("{pid} {}", self.identities)) {
            tracing::debug!(%error, "the copy of the executable cannot be shared");
        }
    }
}

/// Whether both files are readable and have the same content. Unlike an identity, that survives a reinstallation.
pub(crate) fn is_copy_of(mut copy: File, executable: &Path) -> bool {
    let mut compare = || -> io::Result<bool> {
        let (mut original, mut found) = (BufReader::new(File::open(executable)?), Vec::new());
        loop {
            let expected = original.fill_buf()?;
            if expected.is_empty() {
                return Ok(copy.read(&mut [0])? == 0);
            }
            found.resize(expected.len(), 0);
            copy.read_exact(&mut found)?;
            if found != expected {
                return Ok(false);
            }
            original.consume(found.len());
        }
    };
    compare().unwrap_or(false)
}

/// Names one state of one inode. No process can choose a ctime, and a change of mode or owner alters it too.
fn identify(file: &File) -> io::Result<String> {
    let found = file.metadata()?;
    let (device, inode, size) = (found.dev(), found.ino(), found.len());
    Ok(format!(
        "{device}:{inode}:{size}:{}.{}",
        found.ctime(),
        found.ctime_nsec()
    ))
}

/// The PID may belong to any process by now, so only the identity of its program counts.
fn open_recorded(record: &Path, original: &str) -> Option<File> {
    let text = fs::read_to_string(record).ok()?;
    let (pid, identities) = text.split_once(' ')?;
    let copy = File::open(format!("/proc/{pid}/exe")).ok()?;
    (is_sealed(&copy) && identities == format!("{original} {}", identify(&copy).ok()?)).then_some(copy)
}

/// Opens the sealed memfd copy of the executable that a test provides, which lets a thousand
/// test engines share one copy. Ignored if it is not sealed or differs in size from the executable.
fn open_shared_test_executable(executable: &File) -> Option<File> {
    let copy = File::open(berth_test_hooks::HOOKS.sealed_copy.as_ref()?).ok()?;
    let is_same = copy.metadata().ok()?.len() == executable.metadata().ok()?.len();
    (is_same && is_sealed(&copy)).then_some(copy)
}

fn copy_to_sealed_memfd(mut source: File) -> io::Result<File> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let memory = match rustix::fs::memfd_create(PROCESS_NAME, flags | MemfdFlags::EXEC) {
        // Kernels before 6.3 lack `MFD_EXEC`; their memfds are always executable.
        Err(Errno::INVAL) => rustix::fs::memfd_create(PROCESS_NAME, flags)?,
        memory => memory?,
    };
    let mut copy = File::from(memory);
    io::copy(&mut source, &mut copy)?;
    seal(&copy)?;
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn copy_is_shared_while_its_process_runs_and_the_original_is_unchanged() {
        for record in [KEEPER_RECORD, TUNNEL_RECORD, HTTPS_RECORD] {
            let directory = tempfile::tempdir().unwrap();
            let executable = directory.path().join("cat");
            fs::copy("/bin/cat", &executable).unwrap();
            let open = || SealedProgram::open(&executable, directory.path()).unwrap();
            let first = open();
            let is_shared = || identify(&open().copy).unwrap() == identify(&first.copy).unwrap();
            let mut command = Command::new(first.path());
            let mut child = command
                .arg0("cat")
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

            // As if the PID of another copy's process had been reused.
            open().record_user(record, child.id());
            assert!(!is_shared());
            first.record_user(record, child.id());
            assert!(is_shared());

            fs::write(&executable, "an upgrade in place").unwrap();
            let upgraded = open();
            assert_eq!(fs::read(upgraded.path()).unwrap(), b"an upgrade in place");
            assert!(child.wait().unwrap().success());
        }
    }
}

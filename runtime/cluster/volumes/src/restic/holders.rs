//! Names for this host's restic processes, by which the holder of a lock is known to be dead.
//!
//! restic takes a lock for dead if it bears the machine's host name and a signal to its process number fails. Neither
//! is unique. So each process gets a host name of its own, that of a *slot*: a file which it keeps locked until it
//! ends. If that file can be locked, no running process has the name.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, unshare};
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, FdFlags, fcntl_setfd};

use super::launcher::create_directory;
use crate::BOOT_ID_PATH;

/// Linux allows no longer host name.
const MAX_NAME_BYTES: usize = 64;

pub(super) struct Holders {
    directory: PathBuf,
    /// The machine's host name.
    machine: String,
    /// Stands before the slot's number.
    infix: String,
}

impl Holders {
    /// The names of an earlier boot count as foreign, since a clone of a running machine could not tell them apart.
    pub(super) fn open(parent: &Path) -> io::Result<Self> {
        let directory = parent.join("holders");
        create_directory(&directory)?;
        let (boot, found) = (fs::read_to_string(BOOT_ID_PATH)?, fs::metadata(&directory)?);
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let origin = format!("{:?}", (&machine, boot, found.dev(), found.ino(), found.created().ok()));
        let digest = ring::digest::digest(&ring::digest::SHA256, origin.as_bytes());
        let id = u64::from_be_bytes(std::array::from_fn(|index| digest.as_ref()[index]));
        Ok(Self {
            directory,
            machine,
            infix: format!("-berth-{:012x}-", id >> 16),
        })
    }

    /// Keeps the machine's domain if that fits, since resolvers search it.
    fn name(&self, number: u16) -> String {
        let (own, machine) = (format!("{}{number}", self.infix), self.machine.as_str());
        let (label, domain) = machine.split_at(machine.find('.').unwrap_or(machine.len()));
        let room = MAX_NAME_BYTES - own.len();
        let domain = if domain.len() < room { domain } else { "" };
        let label = String::from_iter(label.chars().filter(char::is_ascii).take(room - domain.len()));
        format!("{label}{own}{domain}")
    }

    /// Whether this is the name of one of this host's processes, and no process has it now.
    pub(super) fn has_ended(&self, name: &str) -> io::Result<bool> {
        // A process that is being spawned shares the descriptor, so closing it may not unlock it.
        let unlock = |slot: File| flock(&slot, FlockOperation::Unlock);
        Ok(self.reserve_name(name)?.map(unlock).transpose()?.is_some())
    }

    /// Gives this process, and the program that it becomes, a name that no other has.
    pub(super) fn assume_free_name(&self) -> io::Result<()> {
        let mut number: u16 = 0;
        while !self.assume(&self.name(number))? {
            number = number.checked_add(1).ok_or(Errno::AGAIN)?;
        }
        Ok(())
    }

    /// The same for a given name. Returns false if it is foreign or in use.
    pub(super) fn assume(&self, name: &str) -> io::Result<bool> {
        let Some(slot) = self.reserve_name(name)? else {
            return Ok(false);
        };
        unshare(CloneFlags::CLONE_NEWUTS)?;
        nix::unistd::sethostname(name)?;
        // If `restic` is a script, its children keep the slot too.
        fcntl_setfd(&slot, FdFlags::empty())?;
        std::mem::forget(slot);
        Ok(true)
    }

    fn reserve_name(&self, name: &str) -> io::Result<Option<File>> {
        let label = name.split('.').next().unwrap_or_default();
        let number = label.rsplit_once(&self.infix).map(|(_, number)| number.parse::<u16>());
        let Some(Ok(number)) = number else {
            return Ok(None);
        };
        let slot = File::create(self.directory.join(number.to_string()))?;
        match flock(&slot, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(slot)),
            Err(Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_free_slot_of_the_same_directory_has_ended() {
        let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [own, other] = directories.each_ref().map(|one| Holders::open(one.path()).unwrap());
        let name = own.name(3);
        let running = own.reserve_name(&name).unwrap();
        assert!(running.is_some() && !own.has_ended(&name).unwrap());
        flock(running.unwrap(), FlockOperation::Unlock).unwrap();
        assert!(own.has_ended(&name).unwrap());
        assert!(!other.has_ended(&name).unwrap());
        for foreign in ["debian".to_owned(), format!("debian{}../3", own.infix)] {
            assert!(!own.has_ended(&foreign).unwrap(), "{foreign}");
        }
    }

    #[test]
    fn a_name_fits_the_kernel_and_keeps_the_domain() {
        let directory = tempfile::tempdir().unwrap();
        let mut holders = Holders::open(directory.path()).unwrap();
        for (machine, end) in [
            ("web1.corp.example".to_owned(), "-7.corp.example"),
            (format!("{}.example", "w".repeat(50)), "-7.example"),
            (format!("web1.{}", "d".repeat(59)), "-7"),
        ] {
            holders.machine = machine;
            let name = holders.name(7);
            assert!(name.len() <= MAX_NAME_BYTES && name.ends_with(end), "{name}");
            assert!(holders.has_ended(&name).unwrap(), "{name}");
        }
    }
}

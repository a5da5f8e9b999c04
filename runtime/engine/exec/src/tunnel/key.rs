//! The host's WireGuard key.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use boringtun::x25519::{PublicKey, StaticSecret};
use hex::FromHex as _;
use rustix::rand::{GetRandomFlags, getrandom};

use crate::error::ExecError;

/// A public or private X25519 key.
pub(super) type Key = [u8; 32];

/// The file with the private key, in hexadecimal. The lock keeps two threads from each creating one.
#[derive(Debug)]
pub(super) struct KeyFile(Mutex<PathBuf>);

impl KeyFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(Mutex::new(path))
    }

    /// Reads the private key, or creates it.
    pub(super) fn load(&self) -> Result<Key, ExecError> {
        let path = super::lock(&self.0);
        match fs::read(&*path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                create(&path).map_err(ExecError::path("creating", &path))
            }
            read => {
                let damaged = || io::Error::other("not a WireGuard key: remove the file to get a new one");
                let key = read.and_then(|text| Key::from_hex(text.trim_ascii()).map_err(|_| damaged()));
                key.map_err(ExecError::path("reading", &path))
            }
        }
    }
}

fn create(path: &Path) -> io::Result<Key> {
    let key = random()?;
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let temporary = path.with_extension("new");
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    writeln!(file, "{}", hex::encode(key))?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(directory)?.sync_all()?;
    Ok(key)
}

pub(super) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let length = rustix::io::retry_on_intr(|| getrandom(&mut bytes[..], GetRandomFlags::empty()))?;
    (length == N)
        .then_some(bytes)
        .ok_or(io::ErrorKind::UnexpectedEof.into())
}

pub(super) fn public_key(private: &Key) -> Key {
    PublicKey::from(&StaticSecret::from(*private)).to_bytes()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn key_is_private_and_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("network/key");
        let load = || KeyFile::new(path.clone()).load();
        assert_eq!(load().unwrap(), load().unwrap());
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        for damaged in [String::new(), "a".repeat(63), "a".repeat(66), "é".repeat(32)] {
            fs::write(&path, &damaged).unwrap();
            assert!(load().is_err());
            assert_eq!(fs::read_to_string(&path).unwrap(), damaged);
        }
    }
}

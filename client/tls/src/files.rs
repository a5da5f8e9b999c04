//! Files with certificates, keys and lists, as people save them.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use berth_wire::typed::{missing_key, unmarked};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

/// The longest file that is read. Lists of revoked certificates grow for years; nothing else comes near it.
pub const MAX_FILE_BYTES: u64 = 16 << 20;

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// It cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// It is longer than any that makes sense.
    #[error("{} is longer than {limit} bytes", path.display())]
    TooLong {
        /// The file.
        path: PathBuf,
        /// The longest that is taken.
        limit: u64,
    },
    /// It does not hold what it should.
    #[error("{} holds no {what} in PEM form", path.display())]
    Empty {
        /// The file.
        path: PathBuf,
        /// What it should hold.
        what: &'static str,
    },
    /// What it holds cannot be used, or does not go with the other files.
    #[error("{} cannot be used", path.display())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// Why.
        source: rustls::Error,
    },
}

impl FileError {
    /// After what names the file: a flag or a variable.
    #[must_use]
    pub fn named(self, option: &'static str) -> NamedFileError {
        NamedFileError { option, error: self }
    }
}

/// Why a file cannot be used, and what names it.
#[derive(Debug)]
pub struct NamedFileError {
    option: &'static str,
    error: FileError,
}

impl std::fmt::Display for NamedFileError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}: {}", self.option, self.error)
    }
}

impl std::error::Error for NamedFileError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.error.source()
    }
}

/// What a file holds.
#[derive(Clone)]
pub struct Pem {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl std::fmt::Debug for Pem {
    /// It may be a key.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Pem").field(&self.path).finish()
    }
}

impl Pem {
    /// Reads a file.
    ///
    /// # Errors
    /// It cannot be read, or has no end.
    pub fn read(path: &Path) -> Result<Pem, FileError> {
        let read_error = |source: io::Error| FileError::Read {
            path: path.to_owned(),
            source,
        };
        let mut bytes = Vec::new();
        let file = File::open(path).map_err(read_error)?;
        file.take(MAX_FILE_BYTES + 1)
            .read_to_end(&mut bytes)
            .map_err(read_error)?;
        if u64::try_from(bytes.len()).unwrap_or(u64::MAX) > MAX_FILE_BYTES {
            return Err(FileError::TooLong {
                path: path.to_owned(),
                limit: MAX_FILE_BYTES,
            });
        }
        Ok(Pem::from_bytes(path, unmarked(bytes)))
    }

    /// What another process has read.
    #[must_use]
    pub fn from_bytes(path: &Path, bytes: Vec<u8>) -> Pem {
        Pem {
            path: path.to_owned(),
            bytes,
        }
    }

    /// The file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// All that it holds.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// What it holds cannot be used.
    #[must_use]
    pub fn unusable(&self, source: rustls::Error) -> FileError {
        FileError::Unusable {
            path: self.path.clone(),
            source,
        }
    }

    fn empty(&self, what: &'static str) -> FileError {
        FileError::Empty {
            path: self.path.clone(),
            what,
        }
    }

    /// Its certificates, one at least.
    ///
    /// # Errors
    /// It holds none.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, FileError> {
        self.all("certificate")
    }

    /// Its private key.
    ///
    /// # Errors
    /// It holds none, or one with a password.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, FileError> {
        PrivateKeyDer::from_pem_slice(&self.bytes).map_err(|_| self.empty(missing_key(&self.bytes)))
    }

    /// Its lists of revoked certificates in PEM, or a single one in DER, as etcd takes it.
    ///
    /// # Errors
    /// It holds none.
    pub fn revoked(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, FileError> {
        /// How a DER sequence begins.
        const SEQUENCE: u8 = 0x30;
        if self.bytes.first() == Some(&SEQUENCE) {
            return Ok(vec![CertificateRevocationListDer::from(self.bytes.clone())]);
        }
        self.all("list of revoked certificates")
    }

    fn all<T: PemObject>(&self, what: &'static str) -> Result<Vec<T>, FileError> {
        let found: Result<Vec<T>, _> = T::pem_slice_iter(&self.bytes).collect();
        let found = found.ok().filter(|found| !found.is_empty());
        found.ok_or_else(|| self.empty(what))
    }
}

//! Reads user-supplied certificate, key and CRL files.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use berth_wire::text;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

/// Maximum file size. Only CRLs, which grow for years, come close.
pub const MAX_FILE_BYTES: u64 = 16 << 20;

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The path of the file that cannot be read.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file exceeds the size limit.
    #[error("{} is longer than {limit} bytes", path.display())]
    TooLong {
        /// The path of the oversized file.
        path: PathBuf,
        /// The maximum allowed file size, in bytes.
        limit: u64,
    },
    /// The file does not contain the expected PEM item.
    #[error("{} holds no {what} in PEM form", path.display())]
    Empty {
        /// The path of the file that lacks the expected PEM item.
        path: PathBuf,
        /// The expected kind of PEM item.
        what: &'static str,
    },
    /// The file's contents are invalid or do not match the other TLS files.
    #[error("{} cannot be used", path.display())]
    Unusable {
        /// The path of the invalid file.
        path: PathBuf,
        /// The underlying rustls error.
        source: rustls::Error,
    },
}

impl FileError {
    /// Prefixes the error with the flag or environment variable that specified the file.
    #[must_use]
    pub fn with_option_name(self, option: &'static str) -> NamedFileError {
        NamedFileError { option, error: self }
    }
}

/// A file error with the flag or environment variable that specified the file.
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

/// The path and contents of a PEM file.
#[derive(Clone)]
pub struct Pem {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl std::fmt::Debug for Pem {
    /// Omits the file's contents from the debug output, since they may be a private key.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Pem").field(&self.path).finish()
    }
}

impl Pem {
    /// Reads a file.
    ///
    /// # Errors
    /// If the file cannot be read or exceeds the size limit.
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
        Ok(Pem::from_bytes(path, bytes))
    }

    /// Wraps file contents that another process has read.
    #[must_use]
    pub fn from_bytes(path: &Path, bytes: Vec<u8>) -> Pem {
        Pem {
            path: path.to_owned(),
            bytes,
        }
    }

    /// The path that the PEM data was read from.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The raw file contents.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Builds the error for invalid contents of this file.
    #[must_use]
    pub fn invalid_contents_error(&self, source: rustls::Error) -> FileError {
        FileError::Unusable {
            path: self.path.clone(),
            source,
        }
    }

    fn missing_item_error(&self, what: &'static str) -> FileError {
        FileError::Empty {
            path: self.path.clone(),
            what,
        }
    }

    /// The certificates in the file; never empty.
    ///
    /// # Errors
    /// If the file contains no certificate.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, FileError> {
        self.parse_all_items("certificate")
    }

    /// The private key in the file.
    ///
    /// # Errors
    /// If the file contains no key, or an encrypted one.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, FileError> {
        let pem = text::decode_lossy(&self.bytes);
        PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| self.missing_item_error(missing_key(&pem)))
    }

    /// The CRLs in the file: any number in PEM, or a single one in DER as etcd expects.
    ///
    /// # Errors
    /// If the file contains no CRL.
    pub fn revocation_lists(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, FileError> {
        /// The tag byte of a DER SEQUENCE.
        const DER_SEQUENCE_TAG: u8 = 0x30;
        if self.bytes.first() == Some(&DER_SEQUENCE_TAG) {
            return Ok(vec![CertificateRevocationListDer::from(self.bytes.clone())]);
        }
        self.parse_all_items("list of revoked certificates")
    }

    fn parse_all_items<T: PemObject>(&self, what: &'static str) -> Result<Vec<T>, FileError> {
        let found: Result<Vec<T>, _> = T::pem_slice_iter(text::decode_lossy(&self.bytes).as_bytes()).collect();
        let found = found.ok().filter(|found| !found.is_empty());
        found.ok_or_else(|| self.missing_item_error(what))
    }
}

/// Describes what is missing from a PEM file without a usable private key, pointing out an encrypted key.
fn missing_key(pem: &str) -> &'static str {
    if pem.contains("BEGIN ENCRYPTED PRIVATE KEY") || pem.contains("Proc-Type: 4,ENCRYPTED") {
        "private key without a password (this one is encrypted: openssl pkey decrypts it)"
    } else {
        "private key"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(label: &str) -> String {
        format!("-----BEGIN {label}-----\r\nAQID\r\n-----END {label}-----\r\n")
    }

    fn pem(bytes: impl Into<Vec<u8>>) -> Pem {
        Pem::from_bytes(Path::new("f"), bytes.into())
    }

    #[test]
    fn a_bundle_is_read_whole_however_its_parts_were_saved() {
        let parts = ["CERTIFICATE", "CERTIFICATE", "PRIVATE KEY", "X509 CRL"].map(item);
        let marked = parts.each_ref().map(|part| format!("\u{feff}{part}")).concat();
        let utf_16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        let latin_1_comment = [b"friendlyName: gr\xfcn\n", parts.concat().as_bytes()].concat();

        for file in [pem(marked), pem(utf_16), pem(latin_1_comment)] {
            assert_eq!(file.certificates().unwrap().len(), 2);
            assert_eq!(file.key().unwrap().secret_der(), [1, 2, 3]);
            assert_eq!(file.revocation_lists().unwrap().len(), 1);
        }
    }

    #[test]
    fn a_list_in_der_keeps_its_bytes() {
        let der = *b"\x30\r\xff\0";
        assert_eq!(*pem(der).revocation_lists().unwrap()[0], der);
    }

    #[test]
    fn an_encrypted_key_is_reported_as_encrypted() {
        let error = |label| pem(item(label)).key().unwrap_err().to_string();
        assert_eq!(error("CERTIFICATE"), "f holds no private key in PEM form");
        assert!(error("ENCRYPTED PRIVATE KEY").contains("this one is encrypted"));
    }
}

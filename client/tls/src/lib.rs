//! TLS for all Berth clients and servers: files, keys, certificate verification and handshakes.
//!
//! Supports TLS 1.2 and 1.3. Accepts and rejects the same certificates as Go programs, so that existing etcd
//! and Docker certificates keep working.
#![forbid(unsafe_code)]

mod accept;
mod chain;
mod constraints;
mod curves;
mod expiry;
mod files;
mod identity;
mod linger;
mod names;
mod provider;
mod reload;
mod revocation;
mod system;
mod unauthenticated;
mod verify;

pub use accept::{TlsAcceptError, accept_tls, reject_plain_http};
pub use expiry::CertificateExpiry;
pub use files::{FileError, MAX_FILE_BYTES, NamedFileError, Pem};
pub use identity::{TlsIdentity, TlsIdentityError};
pub use linger::close_lingering;
pub use names::{
    SubjectAltNames, common_name, fingerprint, matches_host, public_key, subject_alt_names, validity_period,
};
pub use provider::provider;
pub use reload::{FileStamp, Reloadable, read_file_stamps};
pub use revocation::{wait_for_expiry, wait_for_revocation};
pub use system::{CA_BUNDLE_ENV, system_ca_bundle};
pub use unauthenticated::{PendingAuth, UnauthenticatedConnections};
pub use verify::{CaClientVerifier, CaServerVerifier, InsecureVerifier, TrustedCas};

use rustls::SupportedProtocolVersion;
use rustls::version::{TLS12, TLS13};

/// The supported TLS versions.
pub const SUPPORTED_TLS_VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];

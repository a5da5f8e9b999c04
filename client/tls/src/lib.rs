//! TLS for every side of Berth: files, keys, whom to believe, and handshakes.
//!
//! The versions are 1.2 and 1.3. What Go's programs take as a certificate is taken here, since that is what people have who
//! come from etcd and Docker; what those refuse is refused.
#![forbid(unsafe_code)]

mod accept;
mod chain;
mod curves;
mod expiry;
mod files;
mod identity;
mod names;
mod provider;
mod reload;
mod system;
mod unauthenticated;
mod verify;

pub use accept::{TlsAcceptError, accept_tls, await_hello};
pub use expiry::CertificateExpiry;
pub use files::{FileError, MAX_FILE_BYTES, NamedFileError, Pem};
pub use identity::{TlsIdentity, TlsIdentityError};
pub use names::{SubjectAltNames, common_name, matches_host, public_key, subject_alt_names, validity};
pub use provider::provider;
pub use reload::{Reload, Stamp, stamps};
pub use system::{CA_BUNDLE_ENV, system_ca_bundle};
pub use unauthenticated::{PendingAuth, UnauthenticatedConnections};
pub use verify::{CaClientVerifier, CaServerVerifier, InsecureVerifier, TrustedCas};

use rustls::SupportedProtocolVersion;
use rustls::version::{TLS12, TLS13};

/// The versions that are spoken.
pub const VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];

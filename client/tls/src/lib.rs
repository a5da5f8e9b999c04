//! TLS for every side of Berth: files, keys, whom to believe, and handshakes.
//!
//! The versions are 1.2 and 1.3. What Go's programs take as a certificate is taken here, since that is what people have who
//! come from etcd and Docker; what those refuse is refused.
#![forbid(unsafe_code)]

mod accept;
mod curves;
mod end;
mod files;
mod names;
mod path;
mod provider;
mod reload;
mod shown;
mod system;
mod unidentified;
mod verify;

pub use accept::{NoTls, await_hello, shake};
pub use end::CertificateEnd;
pub use files::{FileError, MAX_FILE_BYTES, NamedFileError, Pem};
pub use names::{Alternatives, alternatives, common_name, is_for, public_key, validity};
pub use provider::provider;
pub use reload::{Reload, Stamp, stamps};
pub use shown::{Shown, ShownError};
pub use system::{SYSTEM_VARIABLE, system_authorities};
pub use unidentified::{Probation, Unidentified};
pub use verify::{Anybody, Authorities, Clients, Servers};

use rustls::SupportedProtocolVersion;
use rustls::version::{TLS12, TLS13};

/// The versions that are spoken.
pub const VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];

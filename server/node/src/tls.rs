//! TLS of the ports for clients and for other members: settings, certificates and who may come in.
//!
//! A port's files are read again when they change: a new connection gets what is in them now, the open ones go on. Only TLS
//! 1.2 and 1.3 are spoken.

mod accept;
mod client;
mod error;
mod material;
mod names;
mod protocol;
#[cfg(test)]
mod tests;
mod verify;

pub(crate) use accept::{HandshakeError, Tls, client_name};
pub(crate) use client::ClientTls;
pub use client::{ClientTlsSettings, NamedFile};
pub use error::TlsError;
pub use protocol::TlsProtocol;

use std::net::SocketAddr;
use std::path::PathBuf;

/// TLS of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeTls {
    /// Where clients are served over TLS; port 0 takes a free one.
    pub client_listen: Vec<SocketAddr>,
    /// What the port for clients shows and demands.
    pub client: TlsSettings,
    /// The address for other members is served over TLS.
    pub peer_listen: bool,
    /// What the port for other members shows and demands, and what is shown to them when they are called.
    pub peer: TlsSettings,
}

/// Certificates of one kind of port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// The certificate that is shown, with those between it and the authority: PEM.
    pub cert: Option<PathBuf>,
    /// Its private key: PEM.
    pub key: Option<PathBuf>,
    /// The authorities whose certificates are taken: PEM.
    pub trusted_ca: Option<PathBuf>,
    /// Whoever calls has to show a certificate of one of the authorities.
    pub require_client_cert: bool,
    /// Certificates that were revoked: lists in PEM, or one in DER. An authority without a list there is not believed.
    pub crl: Option<PathBuf>,
    /// The common names that are let in; empty: all.
    pub allowed_cn: Vec<String>,
    /// The names or addresses of which a certificate has to be for one; empty: all.
    pub allowed_hostname: Vec<String>,
    /// The certificate is one that its member made for itself: members take any from one another, and know nobody by it.
    pub self_signed: bool,
    /// Members may call from addresses that their certificates do not name.
    pub skip_san_verification: bool,
    /// The name for which the certificates of members that are called have to be; `None`: the host of their URL.
    pub peer_server_name: Option<String>,
    /// The versions and suites that are spoken.
    pub protocol: TlsProtocol,
}

/// The kinds of ports, which have flags of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// For clients.
    Clients,
    /// For other members.
    Peers,
}

/// A setting, named by its flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    Cert,
    Key,
    TrustedCa,
    RequireClientCert,
    Crl,
    AllowedCn,
    AllowedHostname,
    Listen,
}

impl Port {
    /// The flag of a setting.
    pub(crate) fn flag(self, setting: Setting) -> &'static str {
        match (self, setting) {
            (Port::Clients, Setting::Cert) => "--cert-file",
            (Port::Clients, Setting::Key) => "--key-file",
            (Port::Clients, Setting::TrustedCa) => "--trusted-ca-file",
            (Port::Clients, Setting::RequireClientCert) => "--client-cert-auth",
            (Port::Clients, Setting::Crl) => "--client-crl-file",
            (Port::Clients, Setting::AllowedCn) => "--client-cert-allowed-cn",
            (Port::Clients, Setting::AllowedHostname) => "--client-cert-allowed-hostname",
            (Port::Clients, Setting::Listen) => "the addresses for clients",
            (Port::Peers, Setting::Cert) => "--peer-cert-file",
            (Port::Peers, Setting::Key) => "--peer-key-file",
            (Port::Peers, Setting::TrustedCa) => "--peer-trusted-ca-file",
            (Port::Peers, Setting::RequireClientCert) => "--peer-client-cert-auth",
            (Port::Peers, Setting::Crl) => "--peer-crl-file",
            (Port::Peers, Setting::AllowedCn) => "--peer-cert-allowed-cn",
            (Port::Peers, Setting::AllowedHostname) => "--peer-cert-allowed-hostname",
            (Port::Peers, Setting::Listen) => "the addresses for other members",
        }
    }
}

/// Refuses settings that contradict each other or would have no effect.
pub(crate) fn check(port: Port, settings: &TlsSettings, listens: bool) -> Result<(), TlsError> {
    let flag = |setting| port.flag(setting);
    match (&settings.cert, &settings.key) {
        (Some(_), None) => {
            return Err(TlsError::IncompleteKeyPair {
                given: flag(Setting::Cert),
                missing: flag(Setting::Key),
            });
        }
        (None, Some(_)) => {
            return Err(TlsError::IncompleteKeyPair {
                given: flag(Setting::Key),
                missing: flag(Setting::Cert),
            });
        }
        (Some(_), Some(_)) if !listens => {
            return Err(TlsError::UnusedCertificate {
                flag: flag(Setting::Cert),
                listen: flag(Setting::Listen),
            });
        }
        (None, None) if listens => {
            return Err(TlsError::NoCertificate {
                flag: flag(Setting::Cert),
                listen: flag(Setting::Listen),
            });
        }
        (Some(_), Some(_)) | (None, None) => {}
    }
    let needs = |given, needed| TlsError::RequiresFlag {
        given: flag(given),
        needed: flag(needed),
    };
    let rest = [
        (settings.require_client_cert, Setting::RequireClientCert),
        (settings.crl.is_some(), Setting::Crl),
        (!settings.allowed_cn.is_empty(), Setting::AllowedCn),
        (!settings.allowed_hostname.is_empty(), Setting::AllowedHostname),
    ];
    for (given, setting) in rest {
        if given && !listens {
            return Err(needs(setting, Setting::Cert));
        }
        if given && settings.trusted_ca.is_none() {
            return Err(needs(setting, Setting::TrustedCa));
        }
        // Members look at each other's certificates whoever calls; of clients nothing is seen that was not demanded.
        if given && port == Port::Clients && !settings.require_client_cert {
            return Err(needs(setting, Setting::RequireClientCert));
        }
    }
    if port == Port::Peers && listens && settings.trusted_ca.is_none() && !settings.self_signed {
        return Err(needs(Setting::Cert, Setting::TrustedCa));
    }
    if !settings.allowed_cn.is_empty() && !settings.allowed_hostname.is_empty() {
        return Err(TlsError::ConflictingFlags {
            one: flag(Setting::AllowedCn),
            other: flag(Setting::AllowedHostname),
        });
    }
    Ok(())
}

//! TLS for the client and peer ports: settings, certificates and client verification.
//!
//! Certificate files are reloaded when they change. That ends only the connections of revoked certificates. Only
//! TLS 1.2 and 1.3 are supported.

mod accept;
mod client;
mod error;
mod material;
mod names;
mod protocol;
#[cfg(test)]
mod tests;
mod verify;

pub(crate) use accept::{HandshakeError, Tls};
pub(crate) use client::ClientTls;
pub use client::{ClientTlsSettings, FileFlag};
pub use error::TlsError;
pub use protocol::TlsProtocol;

use std::net::SocketAddr;
use std::path::PathBuf;

/// A node's TLS configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeTls {
    /// TLS listen addresses for clients. Port 0 picks a free port.
    pub client_listen: Vec<SocketAddr>,
    /// TLS settings for the client port.
    pub client: TlsSettings,
    /// Whether the peer port uses TLS.
    pub peer_listen: bool,
    /// TLS settings for inbound and outbound peer connections.
    pub peer: TlsSettings,
}

/// TLS settings for the client port or the peer port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// PEM file with the certificate and any intermediates.
    pub cert: Option<PathBuf>,
    /// PEM file with the private key.
    pub key: Option<PathBuf>,
    /// PEM file with the trusted CAs. Every client must then present a certificate that one of them has signed.
    pub trusted_ca: Option<PathBuf>,
    /// Whether a client certificate's common name is a user.
    pub client_cert_auth: bool,
    /// Revocation lists: several in PEM or one in DER. If set, certificates from a CA with no list are rejected.
    pub crl: Option<PathBuf>,
    /// Allowed certificate common names; empty allows all.
    pub allowed_cn: Vec<String>,
    /// A certificate must be valid for one of these host names or IP addresses; empty allows all.
    pub allowed_hostname: Vec<String>,
    /// The certificate is self-signed and auto-generated. Peers accept any certificate, so traffic is
    /// encrypted but not authenticated.
    pub self_signed: bool,
    /// Allow peers to connect from addresses that are not in their certificates' SANs.
    pub skip_san_verification: bool,
    /// The server name to verify when dialing peers; `None` uses the URL's host.
    pub peer_server_name: Option<String>,
    /// The enabled TLS versions and cipher suites.
    pub protocol: TlsProtocol,
}

/// The client port or the peer port; each has its own TLS flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Clients,
    Peers,
}

/// A TLS setting that maps to a command-line flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    Cert,
    Key,
    TrustedCa,
    ClientCertAuth,
    Crl,
    AllowedCn,
    AllowedHostname,
    Listen,
}

impl Port {
    /// The command-line flag that configures `setting` for this port.
    pub(crate) fn flag(self, setting: Setting) -> &'static str {
        match (self, setting) {
            (Port::Clients, Setting::Cert) => "--cert-file",
            (Port::Clients, Setting::Key) => "--key-file",
            (Port::Clients, Setting::TrustedCa) => "--trusted-ca-file",
            (Port::Clients, Setting::ClientCertAuth) => "--client-cert-auth",
            (Port::Clients, Setting::Crl) => "--client-crl-file",
            (Port::Clients, Setting::AllowedCn) => "--client-cert-allowed-cn",
            (Port::Clients, Setting::AllowedHostname) => "--client-cert-allowed-hostname",
            (Port::Clients, Setting::Listen) => "the addresses for clients",
            (Port::Peers, Setting::Cert) => "--peer-cert-file",
            (Port::Peers, Setting::Key) => "--peer-key-file",
            (Port::Peers, Setting::TrustedCa) => "--peer-trusted-ca-file",
            (Port::Peers, Setting::ClientCertAuth) => "--peer-client-cert-auth",
            (Port::Peers, Setting::Crl) => "--peer-crl-file",
            (Port::Peers, Setting::AllowedCn) => "--peer-cert-allowed-cn",
            (Port::Peers, Setting::AllowedHostname) => "--peer-cert-allowed-hostname",
            (Port::Peers, Setting::Listen) => "the addresses for other members",
        }
    }
}

/// Rejects settings that conflict or would have no effect. `listens` says whether the port has a TLS address.
pub(crate) fn validate_settings(port: Port, settings: &TlsSettings, listens: bool) -> Result<(), TlsError> {
    validate_key_pair(port, settings, listens)?;
    validate_certificate_checks(port, settings, listens)
}

/// Requires a certificate and its key if the port listens with TLS, and neither if it does not.
fn validate_key_pair(port: Port, settings: &TlsSettings, listens: bool) -> Result<(), TlsError> {
    let flag = |setting| port.flag(setting);
    match (&settings.cert, &settings.key) {
        (Some(_), None) => Err(TlsError::IncompleteKeyPair {
            given: flag(Setting::Cert),
            missing: flag(Setting::Key),
        }),
        (None, Some(_)) => Err(TlsError::IncompleteKeyPair {
            given: flag(Setting::Key),
            missing: flag(Setting::Cert),
        }),
        (Some(_), Some(_)) if !listens => Err(TlsError::UnusedCertificate {
            flag: flag(Setting::Cert),
            listen: flag(Setting::Listen),
        }),
        (None, None) if listens => Err(TlsError::NoCertificate {
            flag: flag(Setting::Cert),
            listen: flag(Setting::Listen),
        }),
        (Some(_), Some(_)) | (None, None) => Ok(()),
    }
}

/// Validates the settings that say which certificates the port accepts.
fn validate_certificate_checks(port: Port, settings: &TlsSettings, listens: bool) -> Result<(), TlsError> {
    let flag = |setting| port.flag(setting);
    let needs = |given, needed| TlsError::RequiresFlag {
        given: flag(given),
        needed: flag(needed),
    };

    let checks = [
        (settings.client_cert_auth, Setting::ClientCertAuth),
        (settings.trusted_ca.is_some(), Setting::TrustedCa),
        (settings.crl.is_some(), Setting::Crl),
        (!settings.allowed_cn.is_empty(), Setting::AllowedCn),
        (!settings.allowed_hostname.is_empty(), Setting::AllowedHostname),
    ];
    for (_, setting) in checks.into_iter().filter(|(is_given, _)| *is_given) {
        if !listens {
            return Err(needs(setting, Setting::Cert));
        }
        if settings.trusted_ca.is_none() {
            return Err(needs(setting, Setting::TrustedCa));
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

//! Builds TLS settings from flags: for a store's listeners, the engine's store connection, and its TCP listeners.

use std::path::{Path, PathBuf};

use anyhow::Context;
use berth_cli::args::{EngineApiTlsFlags, StoreTlsFlags, TlsFlags, TlsProtocolFlags};
use berth_node::{TlsError, TlsProtocol, TlsSettings};
use berth_sdk::{ClientTls, TlsFiles};

/// Subdirectory of the data directory for self-signed certificates, as in etcd.
const SELF_SIGNED_CERT_DIR: &str = "fixtures";

/// The TLS flags for the client or the peer listener, from `etcd` or `berth store`.
#[derive(Debug, Default)]
pub(crate) struct ListenerTlsFlags {
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    pub(crate) trusted_ca: Option<PathBuf>,
    pub(crate) client_cert_auth: bool,
    /// The legacy `--ca-file`, which stands for the two fields above.
    pub(crate) ca: Option<PathBuf>,
    pub(crate) crl: Option<PathBuf>,
    pub(crate) allowed_cn: Vec<String>,
    pub(crate) allowed_hostname: Vec<String>,
    pub(crate) skip_san_verification: bool,
    pub(crate) auto: bool,
    pub(crate) protocol: TlsProtocol,
}

/// Parses the TLS versions and cipher suites; an error names the flag.
pub(crate) fn parse_protocol(flags: &TlsProtocolFlags) -> Result<TlsProtocol, TlsError> {
    TlsProtocol::new(&flags.cipher_suites, &flags.tls_min_version, &flags.tls_max_version)
}

/// Whether a listener serves clients or peers. Peer TLS flags have the same names with a `--peer-` prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListenerKind {
    Clients,
    Peers,
}

impl ListenerKind {
    fn flag_prefix(self) -> &'static str {
        match self {
            Self::Clients => "--",
            Self::Peers => "--peer-",
        }
    }

    fn directory(self) -> &'static str {
        match self {
            Self::Clients => "client",
            Self::Peers => "peer",
        }
    }
}

impl ListenerTlsFlags {
    /// Whether a certificate is configured or auto-generated. If so, addresses without a scheme use https.
    pub(crate) fn has_certificate(&self) -> bool {
        self.cert.is_some() || self.auto
    }

    /// Builds the listener's TLS settings. Does not generate self-signed certificates yet.
    pub(crate) fn settings(self, kind: ListenerKind, data_dir: &Path) -> Result<TlsSettings, String> {
        let flag_prefix = kind.flag_prefix();
        if self.ca.is_some() && self.trusted_ca.is_some() {
            return Err(format!(
                "{flag_prefix}ca-file: cannot be combined with {flag_prefix}trusted-ca-file"
            ));
        }
        let client_cert_auth = self.client_cert_auth || self.ca.is_some();
        let trusted_ca = self.trusted_ca.or(self.ca);

        let mut cert = self.cert;
        let mut key = self.key;
        if self.auto {
            let conflicts = [
                (cert.is_some(), "cert-file"),
                (key.is_some(), "key-file"),
                (trusted_ca.is_some(), "trusted-ca-file"),
                (client_cert_auth, "client-cert-auth"),
            ];
            if let Some((_, name)) = conflicts.into_iter().find(|(is_given, _)| *is_given) {
                return Err(format!(
                    "{flag_prefix}auto-tls: cannot be combined with {flag_prefix}{name}"
                ));
            }

            let dir = data_dir.join(SELF_SIGNED_CERT_DIR).join(kind.directory());
            cert = Some(dir.join("cert.pem"));
            key = Some(dir.join("key.pem"));
        }

        Ok(TlsSettings {
            cert,
            key,
            trusted_ca,
            client_cert_auth,
            crl: self.crl,
            allowed_cn: self.allowed_cn,
            allowed_hostname: self.allowed_hostname,
            self_signed: self.auto,
            skip_san_verification: self.skip_san_verification,
            peer_server_name: None,
            protocol: self.protocol,
        })
    }
}

/// Splits the TLS flags into those for the client listener and the peer listener.
pub(crate) fn client_and_peer(flags: &TlsFlags) -> Result<(ListenerTlsFlags, ListenerTlsFlags), TlsError> {
    let flags = flags.clone();
    let protocol = parse_protocol(&flags.protocol)?;

    let clients = ListenerTlsFlags {
        cert: flags.cert_file,
        key: flags.key_file,
        trusted_ca: flags.trusted_ca_file,
        client_cert_auth: flags.client_cert_auth,
        ca: flags.ca_file,
        crl: flags.client_crl_file,
        allowed_cn: flags.client_cert_allowed_cn,
        allowed_hostname: flags.client_cert_allowed_hostname,
        skip_san_verification: true,
        auto: flags.auto_tls,
        protocol: protocol.clone(),
    };

    let peers = ListenerTlsFlags {
        cert: flags.peer_cert_file,
        key: flags.peer_key_file,
        trusted_ca: flags.peer_trusted_ca_file,
        client_cert_auth: flags.peer_client_cert_auth,
        ca: flags.peer_ca_file,
        crl: flags.peer_crl_file,
        allowed_cn: flags.peer_cert_allowed_cn,
        allowed_hostname: flags.peer_cert_allowed_hostname,
        skip_san_verification: flags.peer_skip_client_san_verification,
        auto: flags.peer_auto_tls,
        protocol,
    };
    Ok((clients, peers))
}

/// TLS settings for the engine's connection to the store.
pub(crate) fn store_client_tls(flags: &StoreTlsFlags) -> anyhow::Result<Option<ClientTls>> {
    let files = TlsFiles {
        ca: flags.store_ca_file.clone(),
        cert: flags.store_cert_file.clone(),
        key: flags.store_key_file.clone(),
        insecure: false,
    };
    if files.is_empty() {
        return Ok(None);
    }
    let tls = ClientTls::new(&files).context("--store-ca-file, --store-cert-file, --store-key-file")?;
    Ok(Some(tls))
}

/// TLS files for the engine's TCP listeners; CA, certificate and key are all required.
pub(crate) fn engine_api_files(
    flags: &EngineApiTlsFlags,
    crl: Option<PathBuf>,
) -> anyhow::Result<berth_docker_api::TlsFiles> {
    let need = |named: &Option<PathBuf>, flag: &str, default: &str| {
        let file = flags.resolve_file(named, default);
        file.with_context(|| format!("{flag}: it is needed with --tlsverify (or --tlscertpath, with {default} in it)"))
    };
    Ok(berth_docker_api::TlsFiles {
        ca: need(&flags.tlscacert, "--tlscacert", "ca.pem")?,
        cert: need(&flags.tlscert, "--tlscert", "cert.pem")?,
        key: need(&flags.tlskey, "--tlskey", "key.pem")?,
        crl,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_tls_flags_are_named_in_the_error() {
        let file = || Some(PathBuf::from("/f"));
        let check = |kind, flags: ListenerTlsFlags| flags.settings(kind, Path::new("/d"));
        let both = ListenerTlsFlags {
            ca: file(),
            trusted_ca: file(),
            ..ListenerTlsFlags::default()
        };
        assert_eq!(
            check(ListenerKind::Peers, both),
            Err("--peer-ca-file: cannot be combined with --peer-trusted-ca-file".to_owned())
        );
        let auto = |client_cert_auth, cert| ListenerTlsFlags {
            auto: true,
            client_cert_auth,
            cert,
            ..ListenerTlsFlags::default()
        };
        assert_eq!(
            check(ListenerKind::Clients, auto(true, None)),
            Err("--auto-tls: cannot be combined with --client-cert-auth".to_owned())
        );
        assert_eq!(
            check(ListenerKind::Peers, auto(false, file())),
            Err("--peer-auto-tls: cannot be combined with --peer-cert-file".to_owned())
        );
        let own = check(ListenerKind::Peers, auto(false, None)).expect("settings");
        assert!(own.self_signed && own.cert == Some(PathBuf::from("/d/fixtures/peer/cert.pem")));
        let old = ListenerTlsFlags {
            ca: file(),
            ..ListenerTlsFlags::default()
        };
        let old = check(ListenerKind::Clients, old).expect("settings");
        assert!(old.client_cert_auth && old.trusted_ca == file());
    }
}

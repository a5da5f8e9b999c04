//! TLS flags: for a store (etcd's names), for an engine's store connection, and for the Engine API (docker's names).

use std::path::PathBuf;

use berth_sdk::{ClientTls, TlsFiles, TlsFilesError};
use clap::Args;
use clap::builder::FalseyValueParser;

/// TLS versions and cipher suites, applied to every TLS listener.
#[derive(Debug, Clone, Default, Args)]
pub struct TlsProtocolFlags {
    /// Allowed cipher suites, by IANA name; defaults to all safe ones. TLS 1.3 suites are restricted only if
    /// one is listed
    #[arg(long, env, value_name = "NAME[,..]", default_value = "")]
    pub cipher_suites: String,
    /// Minimum TLS version: TLS1.2 or TLS1.3
    #[arg(long, env, value_name = "VERSION", default_value = "TLS1.2")]
    pub tls_min_version: String,
    /// Maximum TLS version: TLS1.2 or TLS1.3
    #[arg(long, env, value_name = "VERSION", default_value = "TLS1.3")]
    pub tls_max_version: String,
}

/// TLS flags of a store.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Store TLS")]
pub struct TlsFlags {
    /// Server certificate for client connections, PEM; addresses without a scheme then use https
    #[arg(long, env, value_name = "FILE")]
    pub cert_file: Option<PathBuf>,
    /// Private key of --cert-file, PEM
    #[arg(long, env, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// CA bundle, PEM; every client needs a certificate that it has signed
    #[arg(long, env, value_name = "FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Take the common name of a client's certificate as its user; needs --trusted-ca-file
    #[arg(long, env)]
    pub client_cert_auth: bool,
    /// Short for --trusted-ca-file with --client-cert-auth
    #[arg(long, env, value_name = "FILE", hide = true)]
    pub ca_file: Option<PathBuf>,
    /// Certificate revocation lists for clients: one or more in PEM, or one in DER
    #[arg(long, env, value_name = "FILE")]
    pub client_crl_file: Option<PathBuf>,
    /// Accept only client certificates with one of these common names; defaults to any
    #[arg(long, env, value_name = "NAME[,..]", value_delimiter = ',')]
    pub client_cert_allowed_cn: Vec<String>,
    /// Accept only client certificates with one of these host names or addresses; defaults to any
    #[arg(long, env, value_name = "HOST[,..]", value_delimiter = ',')]
    pub client_cert_allowed_hostname: Vec<String>,
    /// Serve clients with a self-signed certificate, stored in the data directory
    #[arg(long, env)]
    pub auto_tls: bool,
    /// Certificate for connections from and to the other members, PEM
    #[arg(long, env, value_name = "FILE")]
    pub peer_cert_file: Option<PathBuf>,
    /// Private key of --peer-cert-file, PEM
    #[arg(long, env, value_name = "FILE")]
    pub peer_key_file: Option<PathBuf>,
    /// CA bundle, PEM; every peer needs a certificate that it has signed
    #[arg(long, env, value_name = "FILE")]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Accepted as in etcd; --peer-trusted-ca-file alone requires certificates
    #[arg(long, env)]
    pub peer_client_cert_auth: bool,
    /// Short for --peer-trusted-ca-file with --peer-client-cert-auth
    #[arg(long, env, value_name = "FILE", hide = true)]
    pub peer_ca_file: Option<PathBuf>,
    /// Certificate revocation lists for peers: one or more in PEM, or one in DER
    #[arg(long, env, value_name = "FILE")]
    pub peer_crl_file: Option<PathBuf>,
    /// Accept and dial only peers whose certificates have one of these common names; defaults to any
    #[arg(long, env, value_name = "NAME[,..]", value_delimiter = ',')]
    pub peer_cert_allowed_cn: Vec<String>,
    /// Accept only peer certificates with one of these host names or addresses; defaults to any
    #[arg(long, env, value_name = "HOST[,..]", value_delimiter = ',')]
    pub peer_cert_allowed_hostname: Vec<String>,
    /// Allow peers to connect from addresses that are not in their certificate's SANs
    #[arg(long, alias = "experimental-peer-skip-client-san-verification", env)]
    pub peer_skip_client_san_verification: bool,
    /// Encrypt peer traffic with self-signed certificates; members are not authenticated
    #[arg(long, env)]
    pub peer_auto_tls: bool,
    #[command(flatten)]
    pub protocol: TlsProtocolFlags,
}

/// TLS flags for an engine's connection to its store.
#[derive(Debug, Clone, Default, Args)]
pub struct StoreTlsFlags {
    /// CA bundle for verifying the store's certificates, PEM; defaults to the system CAs
    #[arg(long, env, value_name = "FILE")]
    pub store_ca_file: Option<PathBuf>,
    /// Client certificate for the store, PEM
    #[arg(long, env, value_name = "FILE")]
    pub store_cert_file: Option<PathBuf>,
    /// Private key of --store-cert-file, PEM
    #[arg(long, env, value_name = "FILE")]
    pub store_key_file: Option<PathBuf>,
}

/// TLS flags of `berth proxy`, for both client and upstream connections.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Proxy TLS")]
pub struct GatewayTlsFlags {
    /// Server certificate for client connections, PEM; addresses without a scheme then use https
    #[arg(long, env, value_name = "FILE")]
    pub cert_file: Option<PathBuf>,
    /// Private key of --cert-file, PEM
    #[arg(long, env, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// CA bundle, PEM; every client needs a certificate that it has signed
    #[arg(long, env, value_name = "FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Accepted as in etcd; --trusted-ca-file alone requires certificates
    #[arg(long, env)]
    pub client_cert_auth: bool,
    /// Certificate revocation lists for clients: one or more in PEM, or one in DER
    #[arg(long, env, value_name = "FILE")]
    pub client_crl_file: Option<PathBuf>,
    /// TLS settings for connecting to https members
    #[command(flatten)]
    pub store: StoreTlsFlags,
    /// Client certificate for the peer URLs in --initial-cluster, PEM
    #[arg(long, env, value_name = "FILE")]
    pub peer_cert_file: Option<PathBuf>,
    /// Private key of --peer-cert-file, PEM
    #[arg(long, env, value_name = "FILE")]
    pub peer_key_file: Option<PathBuf>,
    /// CA bundle for verifying peer certificates, PEM
    #[arg(long, env, value_name = "FILE")]
    pub peer_trusted_ca_file: Option<PathBuf>,
    #[command(flatten)]
    pub protocol: TlsProtocolFlags,
}

/// TLS flags for the Engine API over TCP, for both client and server; flag and file names match docker's.
#[derive(Debug, Clone, Default, Args)]
pub struct EngineApiTlsFlags {
    /// Use mutual TLS with the engine; an engine that listens on TCP then requires client certificates
    #[arg(
        long,
        global = true,
        env = "BERTH_TLS_VERIFY",
        value_parser = FalseyValueParser::new(),
        help_heading = "Connections"
    )]
    pub tlsverify: bool,
    /// Directory with ca.pem, cert.pem and key.pem, used for files that are not given individually
    #[arg(
        long,
        global = true,
        env = "BERTH_CERT_PATH",
        value_name = "DIR",
        help_heading = "Connections"
    )]
    pub tlscertpath: Option<PathBuf>,
    /// CA bundle for verifying the remote side, PEM
    #[arg(
        long,
        global = true,
        env = "BERTH_TLS_CACERT",
        value_name = "FILE",
        help_heading = "Connections"
    )]
    pub tlscacert: Option<PathBuf>,
    /// Certificate to present, PEM
    #[arg(
        long,
        global = true,
        env = "BERTH_TLS_CERT",
        value_name = "FILE",
        help_heading = "Connections"
    )]
    pub tlscert: Option<PathBuf>,
    /// Private key of --tlscert, PEM
    #[arg(
        long,
        global = true,
        env = "BERTH_TLS_KEY",
        value_name = "FILE",
        help_heading = "Connections"
    )]
    pub tlskey: Option<PathBuf>,
}

impl EngineApiTlsFlags {
    /// The path of a TLS file: `named` if given, otherwise the file `default` in the `--tlscertpath` directory.
    pub fn resolve_file(&self, named: &Option<PathBuf>, default: &str) -> Option<PathBuf> {
        let in_directory = || Some(self.tlscertpath.as_ref()?.join(default));
        named.clone().or_else(in_directory)
    }

    /// TLS settings for connecting to an engine; `None` without `--tlsverify`.
    pub(crate) fn for_client(&self) -> Result<Option<ClientTls>, TlsFilesError> {
        if !self.tlsverify {
            return Ok(None);
        }
        let files = TlsFiles {
            ca: self.resolve_file(&self.tlscacert, "ca.pem"),
            cert: self.resolve_file(&self.tlscert, "cert.pem"),
            key: self.resolve_file(&self.tlskey, "key.pem"),
            insecure: false,
        };
        ClientTls::new(&files).map(Some)
    }
}

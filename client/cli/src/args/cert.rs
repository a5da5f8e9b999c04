//! Flags of `berth cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Create TLS certificates and the CA that signs them.
///
/// The first command also creates the CA. Only the owner can read the files, and existing files are never overwritten.
///
/// For a cluster with TLS everywhere: berth cert peer --name m0 --hosts 10.0.0.1 (one for each member), berth
/// cert server --hosts 10.0.0.1,store.example.com, and berth cert client --name alice. Give each member
/// ca.pem and its own certificate and key, never ca-key.pem. Then: berth store --cert-file server.pem
/// --key-file server-key.pem --trusted-ca-file ca.pem --client-cert-auth, and berth --endpoints
/// https://10.0.0.1:2379 --ca-file ca.pem --cert-file alice.pem --key-file alice-key.pem ls
#[derive(Debug, Clone, Args)]
pub(crate) struct CertArgs {
    #[command(subcommand)]
    pub(crate) command: CertCommand,
}

/// The kind of certificate to create.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a CA: ca.pem and ca-key.pem
    Ca(CaArgs),
    /// Create a server certificate for a store
    Server(LeafCertArgs),
    /// Create a client certificate whose common name is the user's name
    Client(LeafCertArgs),
    /// Create a peer certificate for a cluster member
    Peer(LeafCertArgs),
}

/// Flags for a CA certificate.
#[derive(Debug, Clone, Args)]
pub(crate) struct CaArgs {
    /// Common name of the CA
    #[arg(long, value_name = "NAME", default_value = "berth authority")]
    pub(crate) name: String,
    /// Validity period in days
    #[arg(long, value_name = "DAYS", default_value_t = 3_650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub(crate) days: u32,
    /// Output directory; created if missing
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) dir: PathBuf,
}

/// Flags for leaf certificates.
#[derive(Debug, Clone, Args)]
pub(crate) struct LeafCertArgs {
    /// Common name, also used for the files NAME.pem and NAME-key.pem; defaults to server, client or peer
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// DNS names and IP addresses for the certificate, comma-separated; defaults to this machine's loopback ones
    #[arg(long, visible_alias = "san", value_name = "HOST[,..]", value_delimiter = ',')]
    pub(crate) hosts: Vec<String>,
    /// Validity period in days
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub(crate) days: u32,
    /// Output directory, which also holds ca.pem and ca-key.pem; they are created if missing
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) dir: PathBuf,
}

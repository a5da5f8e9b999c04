//! The authorities that the system believes.

use std::path::PathBuf;

/// Names another list than the system's, as for OpenSSL, Go and curl.
pub const CA_BUNDLE_ENV: &str = "SSL_CERT_FILE";

/// Where systems keep their list.
const CA_BUNDLE_PATHS: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The list, if there is one.
#[must_use]
pub fn system_ca_bundle() -> Option<PathBuf> {
    let from_env = std::env::var_os(CA_BUNDLE_ENV).filter(|path| !path.is_empty());
    let defaults = CA_BUNDLE_PATHS.iter().map(PathBuf::from);
    from_env
        .map(PathBuf::from)
        .or_else(|| defaults.into_iter().find(|path| path.exists()))
}

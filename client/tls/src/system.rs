//! Locates the system CA bundle.

use std::path::PathBuf;

/// Environment variable that overrides the CA bundle path, as in OpenSSL, Go and curl.
pub const CA_BUNDLE_ENV: &str = "SSL_CERT_FILE";

/// CA bundle locations on common distributions.
const CA_BUNDLE_PATHS: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The path of the system CA bundle, if there is one.
#[must_use]
pub fn system_ca_bundle() -> Option<PathBuf> {
    let from_env = std::env::var_os(CA_BUNDLE_ENV).filter(|path| !path.is_empty());
    let defaults = CA_BUNDLE_PATHS.iter().map(PathBuf::from);
    from_env
        .map(PathBuf::from)
        .or_else(|| defaults.into_iter().find(|path| path.exists()))
}

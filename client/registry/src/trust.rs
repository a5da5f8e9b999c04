//! TLS configuration per registry host: system CAs, plus CAs and a client certificate from the host's
//! `certs.d` directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use berth_tls::{
    CaServerVerifier, InsecureVerifier, Pem, SUPPORTED_TLS_VERSIONS, TlsIdentity, TrustedCas, provider,
    system_ca_bundle,
};
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use tokio_rustls::TlsConnector;

use crate::error::RegistryError;
use crate::hosts::RegistryOptions;

/// A cache of TLS configurations by host. Certificate files are read on the first connection to a host.
#[derive(Debug)]
pub(crate) struct TlsConfigCache {
    options: Arc<RegistryOptions>,
    /// A client certificate is the login of the host's root.
    may_log_in: bool,
    configs: Mutex<BTreeMap<String, Arc<ClientConfig>>>,
}

/// The certificate files of one registry host.
#[derive(Debug, Default)]
struct CertFiles {
    /// Trusted CA certificates.
    ca_certs: Vec<PathBuf>,
    /// The client certificate and its key.
    client_cert: Option<(PathBuf, PathBuf)>,
}

impl TlsConfigCache {
    pub(crate) fn new(options: Arc<RegistryOptions>, may_log_in: bool) -> Self {
        Self {
            options,
            may_log_in,
            configs: Mutex::default(),
        }
    }

    pub(crate) fn connector(&self, authority: &str) -> Result<TlsConnector, RegistryError> {
        let mut configs = self.configs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(config) = configs.get(authority) {
            return Ok(TlsConnector::from(Arc::clone(config)));
        }
        let config = self.config(authority).map_err(|reason| RegistryError::Certificates {
            host: authority.to_owned(),
            reason,
        })?;
        let config = Arc::new(config);
        configs.insert(authority.to_owned(), Arc::clone(&config));
        Ok(TlsConnector::from(config))
    }

    /// Builds the TLS configuration for the host `authority`. An error is the reason for
    /// [`RegistryError::Certificates`].
    fn config(&self, authority: &str) -> Result<ClientConfig, String> {
        let provider = Arc::new(provider());
        let files = self.cert_files(authority);

        let verifier: Arc<dyn ServerCertVerifier> = if self.options.is_insecure(authority) {
            Arc::new(InsecureVerifier(Arc::clone(&provider)))
        } else {
            let mut trusted = Vec::new();
            for path in system_ca_bundle().iter().chain(&files.ca_certs) {
                let certificates = Pem::read(path).and_then(|pem| pem.certificates());
                trusted.extend(certificates.map_err(|error| error.to_string())?);
            }
            if trusted.is_empty() {
                return Err("this system has no trusted CA certificates (package ca-certificates)".to_owned());
            }

            let trusted = TrustedCas::from_parsable(trusted, Arc::clone(&provider));
            Arc::new(CaServerVerifier::new(Arc::new(trusted)))
        };

        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(SUPPORTED_TLS_VERSIONS)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(verifier);

        let mut config = match files.client_cert.filter(|_| self.may_log_in) {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let read = |path: &Path| Pem::read(path).map_err(|error| error.to_string());
                let identity = TlsIdentity::new(&read(&cert)?, &read(&key)?, &provider);
                let identity = identity.map_err(|_| format!("{} and its key do not match", cert.display()))?;
                builder.with_client_cert_resolver(identity.resolver())
            }
        };

        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }

    /// A host's files in all certificate directories: every CA, and the first client certificate.
    fn cert_files(&self, authority: &str) -> CertFiles {
        let mut merged = CertFiles::default();
        for directory in &self.options.certificates {
            let files = cert_files_in(&directory.join(authority));
            merged.ca_certs.extend(files.ca_certs);
            merged.client_cert = merged.client_cert.or(files.client_cert);
        }
        merged
    }
}

fn cert_files_in(directory: &Path) -> CertFiles {
    let mut files = CertFiles::default();
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    for path in paths {
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("crt") => files.ca_certs.push(path),
            Some("cert") if files.client_cert.is_none() => {
                let key = path.with_extension("key");
                files.client_cert = Some((path, key));
            }
            Some(_) | None => {}
        }
    }
    files
}

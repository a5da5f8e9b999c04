//! Notices when the certificate of an open connection is revoked or expires.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error};
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::time::sleep;

/// How often a connection checks for new revocation lists.
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often it checks whether the clock was set.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Resolves once a certificate of the chain is revoked. `current` returns the port's verifier, or `None` if the port
/// has no revocation lists. Other changes, such as a new CA, end no connection.
pub async fn wait_for_revocation<F>(chain: &[CertificateDer<'_>], current: impl Fn() -> F)
where
    F: Future<Output = Option<Arc<dyn ClientCertVerifier>>>,
{
    let mut checked = None;
    while let Some((leaf, intermediates)) = chain.split_first() {
        sleep(REVOCATION_CHECK_INTERVAL).await;
        let Some(verifier) = current().await else { break };
        if !checked.is_some_and(|checked| Arc::ptr_eq(&checked, &verifier))
            && let Err(Error::InvalidCertificate(CertificateError::Revoked)) =
                verifier.verify_client_cert(leaf, intermediates, UnixTime::now())
        {
            return;
        }
        checked = Some(verifier);
    }
    pending().await
}

/// Resolves once the first certificate of the chain has expired.
pub async fn wait_for_expiry(chain: &[CertificateDer<'_>]) {
    let Some(valid) = chain.first().and_then(crate::validity_period) else {
        return pending().await;
    };
    while let Some(left) = valid.end.checked_sub(UnixTime::now().as_secs()) {
        sleep(EXPIRY_CHECK_INTERVAL.min(Duration::from_secs(left.max(1)))).await;
    }
}

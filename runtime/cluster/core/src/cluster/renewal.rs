//! Renews the host certificate and the cluster's CA certificate, before or after they expire.
//!
//! The store needs valid certificates to reach a quorum, so renewing a host certificate must work without it:
//! a store member signs its own, and any other host asks a member. A renewed CA certificate is shared through
//! the store, because join tokens contain its fingerprint and all hosts must use the same one.

use std::time::Duration;

use berth_cluster_model::keys;
use berth_sdk::{GetOptions, SetOptions};
use berth_tls::validity_period;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::JoinedHost;
use crate::error::ClusterError;
use crate::identity::ca::{CA_CERT_RENEW_BEFORE, HOST_CERT_RENEW_BEFORE, generate_key_pair, has_same_key};
use crate::identity::local_host::{CA_CERT_FILE, HOST_PEM_FILE};
use crate::identity::machine::now;
use crate::membership::join::{PemResponse, RENEW_PATH, RenewalRequest};
use crate::transport::http::post_json;
use crate::transport::tls::remaining_validity;

/// Timeout for a certificate renewal request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const PEM_CERTIFICATE_HEADER: &str = "-----BEGIN CERTIFICATE-----";

fn first_certificate(text: &str) -> Result<CertificateDer<'static>, ClusterError> {
    CertificateDer::from_pem_slice(text.as_bytes())
        .map_err(|error| ClusterError::internal("reading a certificate", &error))
}

pub(super) fn is_valid_for(text: &str, time: Duration) -> bool {
    first_certificate(text).is_ok_and(|certificate| remaining_validity(&certificate).is_some_and(|rest| rest > time))
}

/// Replaces the CA certificate with a renewed one for the same key.
fn adopt_ca_certificate(joined: &JoinedHost, certificate: &str) -> Result<(), ClusterError> {
    if !has_same_key(certificate, &joined.identity.dir.ca_certificate()?) {
        return Err(ClusterError::bad_request(
            "the new certificate belongs to a different CA",
        ));
    }
    joined
        .identity
        .dir
        .update_pem_blocks(CA_CERT_FILE, |all| drop(all.splice(..1, [certificate.to_owned()])))?;
    tracing::info!("the cluster CA has a new certificate");
    joined.transport.reload()
}

/// Renews the host certificate if it expires soon or its chain does not end with this host's CA certificate. An expired
/// CA certificate is replaced by that of the member that signs.
///
/// Clears `is_ca_synced` if the signer has another CA certificate, so that [`sync_ca_certificate`] reads the store
/// again.
pub(super) async fn renew_host_certificate(joined: &JoinedHost, is_ca_synced: &mut bool) -> Result<(), ClusterError> {
    let _credentials_lock = joined.identity.credentials.lock().await;
    let authority = joined.identity.dir.ca_certificate()?;
    let identity_pem = joined.identity.dir.read(HOST_PEM_FILE)?;

    let ca_expired = !is_valid_for(&authority, Duration::ZERO);
    let is_current = is_valid_for(&identity_pem, HOST_CERT_RENEW_BEFORE) && identity_pem.ends_with(&authority);
    if !ca_expired && is_current {
        return Ok(());
    }
    if validity_period(&first_certificate(&authority)?).is_none_or(|valid| valid.start > now().unsigned_abs()) {
        return Err(ClusterError::unavailable(
            "the host's clock is earlier than the CA certificate's start time",
        ));
    }

    // A store member has the CA key and signs its own certificate. Any other host asks a member.
    let (key, public_key) = generate_key_pair()?;
    let mut chain = match joined.identity.dir.ca_key_pair() {
        Some(mut ca) => {
            if ca_expired {
                ca.certificate = ca.renew_certificate()?;
            }
            ca.sign(&joined.identity.id, &public_key)?
        }
        None => request_certificate(joined, &first_certificate(&authority)?, public_key).await?,
    };

    // Split off the signer's CA certificate, which ends the chain. The file gets the one that this host trusts.
    let signer = chain.split_off(chain.rfind(PEM_CERTIFICATE_HEADER).unwrap_or(chain.len()));
    if signer != authority {
        *is_ca_synced = false;
    }
    let authority = if ca_expired {
        adopt_ca_certificate(joined, &signer)?;
        signer
    } else {
        authority
    };

    joined.identity.dir.write(HOST_PEM_FILE, &(key + &chain + &authority))?;
    tracing::info!("this host has a new certificate");
    joined.transport.reload()
}

/// Asks each known member in turn to sign `public_key`, and returns the certificate chain.
async fn request_certificate(
    joined: &JoinedHost,
    authority: &CertificateDer<'_>,
    public_key: String,
) -> Result<String, ClusterError> {
    let renewal = RenewalRequest { public_key };
    let mut last_error = ClusterError::unavailable("no host could be asked for a new certificate");
    for endpoint in joined.identity.local_config().peers {
        let granted: Result<PemResponse, ClusterError> =
            match joined.transport.dial_for_renewal(&endpoint, authority).await {
                Ok(stream) => post_json(stream, RENEW_PATH, &renewal, RESPONSE_TIMEOUT).await,
                Err(error) => Err(ClusterError::internal(&format!("calling {endpoint}"), &error)),
            };
        match granted {
            Ok(granted) => return Ok(granted.text),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Updates the local CA certificate from the store. If it expires soon, the first member to notice renews it in the
/// store.
///
/// Sets `is_ca_synced`, after which the store is read only when renewal is due. [`renew_host_certificate`] clears the
/// flag if the member that signs has a different CA certificate.
pub(super) async fn sync_ca_certificate(joined: &JoinedHost, is_ca_synced: &mut bool) -> Result<(), ClusterError> {
    let _credentials_lock = joined.identity.credentials.lock().await;
    let local = joined.identity.dir.ca_certificate()?;
    let is_renewal_due = !is_valid_for(&local, CA_CERT_RENEW_BEFORE);
    if *is_ca_synced && !is_renewal_due {
        return Ok(());
    }
    if !joined.store.view.borrow().is_synced {
        return Ok(());
    }

    let key = keys::document_key("authority", "certificate");
    let unavailable = |error: berth_sdk::SdkError| ClusterError::unavailable(error.chain());
    let stored = match joined.store.writer.get(&key, GetOptions::default()).await {
        Ok(response) => Some(response.event.node),
        // A refusal is a response below 500, such as "key not found" before the first certificate is written.
        Err(error) if error.is_store_refusal() => None,
        Err(error) => return Err(unavailable(error)),
    };
    let index = stored.as_ref().map(|node| node.modified_index);
    let stored = stored.and_then(|node| node.value);
    // Ignore and overwrite the stored CA certificate if it is for an older CA key, as after restoring a backup.
    let stored = stored.filter(|stored| has_same_key(stored, &local));

    let agreed = match (stored, joined.identity.dir.ca_key_pair()) {
        (Some(stored), _) if is_valid_for(&stored, CA_CERT_RENEW_BEFORE) => stored,
        (_, Some(ca)) => {
            let new = if is_renewal_due {
                ca.renew_certificate()?
            } else {
                ca.certificate
            };
            // Of several members that write at once, only one succeeds. The others adopt its certificate next time.
            let options = SetOptions {
                prev_index: index,
                prev_exist: index.is_none().then_some(false),
                ..SetOptions::default()
            };
            joined
                .store
                .writer
                .set(&key, &new, &options)
                .await
                .map_err(unavailable)?;
            new
        }
        // A gateway has no CA key, so it waits for a member to write the certificate.
        (_, None) => return Ok(()),
    };

    if agreed != local {
        adopt_ca_certificate(joined, &agreed)?;
    }
    *is_ca_synced = true;
    Ok(())
}

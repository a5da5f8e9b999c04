//! New certificates for this host and for the cluster's authority, in time and also after they have ended.
//!
//! The store needs valid certificates to find its majority, so [`renew`] does without it: a member signs its own, and a gateway asks
//! a member. A token names the authority's certificate, so all hosts then take the one that the store has.

use std::time::Duration;

use berth_scheduler::keys;
use berth_sdk::{GetOptions, SetOptions};
use berth_tls::validity;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::Joined;
use crate::error::ClusterError;
use crate::identity::authority::{AUTHORITY_RENEWED_BEFORE, RENEWED_BEFORE, is_same, new_key};
use crate::identity::machine::now;
use crate::identity::own_host::{AUTHORITY, IDENTITY};
use crate::membership::join::{Granted, RENEW, Renewal};
use crate::transport::http::post_json;
use crate::transport::tls::holds_for;

/// Longest wait for a new certificate.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";

fn first(text: &str) -> Result<CertificateDer<'static>, ClusterError> {
    CertificateDer::from_pem_slice(text.as_bytes())
        .map_err(|error| ClusterError::internal("reading a certificate", &error))
}

fn lasts(text: &str, time: Duration) -> bool {
    first(text).is_ok_and(|certificate| holds_for(&certificate).is_some_and(|rest| rest > time))
}

/// Replaces the authority's certificate by another one for the same key.
fn adopt(joined: &Joined, certificate: &str) -> Result<(), ClusterError> {
    if !is_same(certificate, &joined.identity.folder.authority_certificate()?) {
        return Err(ClusterError::bad_request(
            "the new certificate is that of another authority",
        ));
    }
    joined
        .identity
        .folder
        .change_blocks(AUTHORITY, |all| drop(all.splice(..1, [certificate.to_owned()])))?;
    tracing::info!("the cluster's authority has a new certificate");
    joined.transport.reload()
}

/// Gets the host a new certificate when its own ends soon, or is not followed by the authority's present one.
pub(super) async fn renew(joined: &Joined, is_agreed: &mut bool) -> Result<(), ClusterError> {
    let _credentials = joined.identity.credentials.lock().await;
    let (authority, shown) = (
        joined.identity.folder.authority_certificate()?,
        joined.identity.folder.read(IDENTITY)?,
    );
    let has_ended = !lasts(&authority, Duration::ZERO);
    if !has_ended && lasts(&shown, RENEWED_BEFORE) && shown.ends_with(&authority) {
        return Ok(());
    }
    if validity(&first(&authority)?).is_none_or(|valid| valid.start > now().unsigned_abs()) {
        return Err(ClusterError::unavailable(
            "the clock of this host is older than its cluster",
        ));
    }
    let (key, public_key) = new_key()?;
    let mut chain = match joined.identity.folder.authority() {
        Some(mut own) => {
            if has_ended {
                own.certificate = own.renewed()?;
            }
            own.sign(&joined.identity.id, &public_key)?
        }
        None => ask(joined, &first(&authority)?, public_key).await?,
    };
    let signer = chain.split_off(chain.rfind(BEGIN).unwrap_or(chain.len()));
    *is_agreed &= signer == authority;
    if has_ended {
        adopt(joined, &signer)?;
    }
    let authority = if has_ended { signer } else { authority };
    joined
        .identity
        .folder
        .write(IDENTITY, &(key + &chain + &authority))?;
    tracing::info!("this host has a new certificate");
    joined.transport.reload()
}

async fn ask(
    joined: &Joined,
    authority: &CertificateDer<'_>,
    public_key: String,
) -> Result<String, ClusterError> {
    let renewal = Renewal { public_key };
    let mut last = ClusterError::unavailable("no host could be asked for a new certificate");
    for endpoint in joined.identity.own().peers {
        let granted: Result<Granted, ClusterError> =
            match joined.transport.call_to_renew(&endpoint, authority).await {
                Ok(stream) => post_json(stream, RENEW, &renewal, RESPONSE_TIMEOUT).await,
                Err(error) => Err(ClusterError::internal(&format!("calling {endpoint}"), &error)),
            };
        match granted {
            Ok(granted) => return Ok(granted.text),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Takes the authority's certificate that the store has. When that one ends soon, the first member to see it puts a new one there.
/// The store is asked once, and again when there is a reason.
pub(super) async fn agree_on_authority(joined: &Joined, is_agreed: &mut bool) -> Result<(), ClusterError> {
    let _credentials = joined.identity.credentials.lock().await;
    let known = joined.identity.folder.authority_certificate()?;
    let is_due = !lasts(&known, AUTHORITY_RENEWED_BEFORE);
    if *is_agreed && !is_due || !joined.store.view.borrow().is_known {
        return Ok(());
    }
    let key = keys::of("authority", "certificate");
    let away = |error: berth_sdk::SdkError| ClusterError::unavailable(error.chain());
    let stored = match joined.store.writer.get(&key, GetOptions::default()).await {
        Ok(response) => Some(response.event.node),
        Err(error) if error.is_store_refusal() => None,
        Err(error) => return Err(away(error)),
    };
    let index = stored.as_ref().map(|node| node.modified_index);
    let stored = stored.and_then(|node| node.value);
    // That of a replaced authority, also from a backup, is overwritten.
    let stored = stored.filter(|stored| is_same(stored, &known));
    let agreed = match (stored, joined.identity.folder.authority()) {
        (Some(stored), _) if lasts(&stored, AUTHORITY_RENEWED_BEFORE) => stored,
        (_, Some(own)) => {
            let new = if is_due { own.renewed()? } else { own.certificate };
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
                .map_err(away)?;
            new
        }
        (_, None) => return Ok(()),
    };
    if agreed != known {
        adopt(joined, &agreed)?;
    }
    *is_agreed = true;
    Ok(())
}

//! Decrypts the certificates of the routed names. A name keeps the one that it has until a usable one replaces it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::report::https::{OwnCertificate, OwnCertificates};
use berth_cluster_model::services::https::Owner;
use berth_https::{CertificateInfo, check_certificate};
use berth_wire::data::Standing;
use berth_wire::text::decode_lossy;
use tokio::time::sleep;

use super::users::UserFiles;
use super::{HttpsAgent, concerns_routes, may_lack_routes, saved};
use crate::identity::local_host::ClusterDir;
use crate::identity::machine::now;
use crate::network::wait_for_change;

/// Takes the place of a secret's ID when certificates, keys and the account are encrypted.
pub(super) const SEAL_ID: &str = "https";
/// Delay before the cluster's keys are asked for again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// This host's certificates and passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Keys {
    /// PEM chains with their keys, by name.
    pub(super) pems: BTreeMap<String, String>,
    /// Whether the disk or the store has provided them. Until then, a running proxy knows better.
    pub(super) is_loaded: bool,
    /// Whether any name is routed. Behind a load balancer, a host may serve without a single certificate.
    has_names: bool,
    /// See [`berth_cluster_model::services::https::ProxyStatus::newest`].
    pub(super) newest: i64,
    pub(super) own: OwnCertificates,
    pub(super) users: UserFiles,
    /// Why some could not be decrypted.
    pub(super) error: Option<String>,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl Keys {
    pub(super) fn read_saved(dir: &ClusterDir) -> Self {
        Self {
            users: UserFiles::from_saved(saved::read(dir, saved::USERS_FILE)),
            ..Self::from_saved(saved::read(dir, saved::KEYS_FILE))
        }
    }

    fn from_saved(pems: Option<BTreeMap<String, String>>) -> Self {
        Self {
            is_loaded: pems.is_some(),
            pems: pems.unwrap_or_default(),
            ..Self::default()
        }
    }

    pub(super) fn to_save(&self) -> Option<BTreeMap<String, String>> {
        (self.has_names || !self.pems.is_empty()).then(|| self.pems.clone())
    }
}

/// A name's encrypted certificate, with the ID and version under which it was encrypted.
struct Source<'a> {
    id: &'a str,
    version: &'a str,
    sealed: &'a str,
    /// The name of the secret; `None` if it is from the CA.
    secret: Option<&'a str>,
    /// [`Keys::newest`] is the highest of these. It is 0 for a secret.
    since: i64,
}

impl Source<'_> {
    fn read(&self, data: &[u8]) -> Result<(String, CertificateInfo), String> {
        let (pem, secret) = (decode_lossy(data), self.secret.unwrap_or(SEAL_ID));
        let info = check_certificate(&pem).map_err(|error| format!("secret {secret}: {error}"))?;
        Ok((pem, info))
    }
}

/// Finds a name's certificate: in a secret of `owner`, the service that brings its own, or else among those that the
/// CA has issued. Returns `Ok(None)` while the CA has issued none, and fails if the store lacks the secret.
fn find_source<'a>(state: &'a State, name: &'a str, owner: Option<Owner<'a>>) -> Result<Option<Source<'a>>, String> {
    let Some(owner) = owner else {
        let record = state.https.names.get(name);
        let certificate = record.and_then(|record| record.value.certificate.as_ref());
        return Ok(certificate.map(|certificate| Source {
            id: SEAL_ID,
            version: name,
            sealed: &certificate.sealed,
            secret: None,
            since: certificate.since,
        }));
    };

    let secret_name = owner.https.certificate.as_deref().unwrap_or_default();
    let missing = || format!("the store lacks secret {secret_name}");
    let secret = state.certificate_secret(owner.service).ok_or_else(missing)?;
    let data = state.services.secret_data.get(&secret.version).ok_or_else(missing)?;
    Ok(Some(Source {
        id: &secret.id,
        version: &secret.version,
        sealed: &data.value,
        secret: Some(&secret.name),
        since: 0,
    }))
}

/// The certificates that were decrypted and checked already, by their encrypted form.
type Opened = BTreeMap<String, Result<(String, CertificateInfo), String>>;

impl HttpsAgent {
    pub(super) async fn follow_keys(&self) {
        let (mut views, mut opened) = (self.store.view.clone(), Opened::new());
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            if view.is_synced && self.identity.standing() != Standing::Removed {
                let mut keys = self.read_keys(&view, &mut opened).await;
                let known_users = self.keys.borrow().users.clone();
                keys.users = self.read_users(&view, known_users).await;
                self.keys
                    .send_if_modified(|known| std::mem::replace(known, keys) != *known);
            }
            let has_failed = self.keys.borrow().error.is_some() || self.keys.borrow().users.must_retry;
            tokio::select! {
                changed = wait_for_change(&mut views, view, concerns_routes) => if changed.is_err() { return },
                () = sleep(RETRY_INTERVAL), if has_failed => {}
            }
        }
    }

    /// The certificates that this host should serve in `state`. A name for which the store has no usable one keeps its
    /// current one. `opened` caches the decrypted certificates between calls, by their encrypted (`sealed`) form.
    async fn read_keys(&self, state: &State, opened: &mut Opened) -> Keys {
        let names = state.routed_names();
        let mut keys = Keys::from_saved(Some(self.keys.borrow().pems.clone()));
        keys.has_names = !names.is_empty();
        // Drop the certificates of names without a route, unless the state may only lack their services.
        keys.pems
            .retain(|name, _| names.contains_key(name.as_str()) || may_lack_routes(state));

        let mut in_use = BTreeSet::new();
        let mut has_cluster_keys = true;
        for (name, owner) in names {
            let source = match find_source(state, name, owner) {
                Ok(Some(source)) => source,
                // The name's secret is missing, or the CA has issued nothing yet, for which the error text is empty.
                lacking => {
                    let kept = keys.keep(name, lacking.err().unwrap_or_default());
                    keys.own.insert(name.to_owned(), kept);
                    continue;
                }
            };

            in_use.insert(source.sealed);
            if has_cluster_keys && !opened.contains_key(source.sealed) {
                let opening = self.secret_keys.open_one(source.id, source.version, source.sealed);
                match opening.await {
                    Ok(Some(data)) => drop(opened.insert(source.sealed.to_owned(), source.read(&data))),
                    Ok(None) => keys.error = Some(format!("no key of the cluster fits that of {name}")),
                    // Decrypt nothing more in this call, since each attempt may wait for every store member.
                    Err(error) => {
                        keys.error = Some(error.to_string());
                        has_cluster_keys = false;
                    }
                }
            }

            if let Some(certificate) = opened.get(source.sealed) {
                keys.add(name, &source, certificate, now());
            }
        }

        opened.retain(|sealed, _| in_use.contains(sealed.as_str()));
        keys
    }
}

impl Keys {
    /// Gives a name its certificate, unless that is unusable, or has expired while the one that it has is valid.
    fn add(
        &mut self,
        name: &str,
        source: &Source<'_>,
        certificate: &Result<(String, CertificateInfo), String>,
        now: i64,
    ) {
        let secret = source.secret.unwrap_or(SEAL_ID);
        let own = match certificate {
            Err(failure) => self.keep(name, failure.clone()),
            Ok((_, info)) if !info.covers(name) => self.keep(name, format!("secret {secret} is not for that name")),
            Ok((_, info)) if info.not_after <= now && self.expiry(name) > Some(now) => {
                self.keep(name, format!("the one in secret {secret} has expired"))
            }
            Ok((pem, info)) => {
                self.pems.insert(name.to_owned(), pem.clone());
                OwnCertificate {
                    not_after: Some(info.not_after),
                    failure: None,
                }
            }
        };
        self.newest = self.newest.max(source.since);
        if source.secret.is_some() {
            self.own.insert(name.to_owned(), own);
        }
    }

    fn keep(&self, name: &str, failure: String) -> OwnCertificate {
        OwnCertificate {
            not_after: self.expiry(name),
            failure: Some(failure),
        }
    }

    fn expiry(&self, name: &str) -> Option<i64> {
        Some(check_certificate(self.pems.get(name)?).ok()?.not_after)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn certificate(name: &str, last_year: i32) -> Result<(String, CertificateInfo), String> {
        let (key, mut request) = (
            KeyPair::generate().unwrap(),
            CertificateParams::new([name.to_owned()]).unwrap(),
        );
        request.not_after = date_time_ymd(last_year, 12, 31);
        let pem = request.self_signed(&key).unwrap().pem() + &key.serialize_pem();
        Ok((pem.clone(), check_certificate(&pem).unwrap()))
    }

    #[test]
    fn routes_without_a_certificate_need_no_store_after_a_restart() {
        for has_names in [false, true] {
            let keys = Keys {
                has_names,
                ..Keys::default()
            };
            assert_eq!(Keys::from_saved(keys.to_save()).is_loaded, has_names);
        }
    }

    /// The design's invariant 5.
    #[test]
    fn only_a_usable_certificate_replaces_a_valid_one() {
        let source = Source {
            id: "",
            version: "",
            sealed: "",
            secret: Some("own"),
            since: 0,
        };
        let (first, now) = (
            certificate("a.example", 2031),
            date_time_ymd(2030, 1, 1).unix_timestamp(),
        );
        for (next, failure) in [
            (certificate("*.example", 2030), None),
            (
                certificate("a.example", 2029),
                Some("the one in secret own has expired"),
            ),
            (certificate("b.example", 2032), Some("secret own is not for that name")),
            (Err("damaged".to_owned()), Some("damaged")),
        ] {
            let mut keys = Keys::default();
            keys.add("a.example", &source, &first, now);
            keys.add("a.example", &source, &next, now);
            let (pem, info) = if failure.is_some() { &first } else { &next }.as_ref().unwrap();
            let own = &keys.own["a.example"];
            assert!(keys.pems["a.example"] == *pem, "{failure:?}");
            assert_eq!((own.not_after, own.failure.as_deref()), (Some(info.not_after), failure));
        }
    }
}

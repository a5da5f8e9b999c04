//! Encrypts secrets and configs for the store, and decrypts them for tasks.
//!
//! The keys are derived from the CA's private keys, which are neither in the store nor in a backup. A CA rotation
//! keeps the earlier ones, so nothing is encrypted again. Gateways ask a member, and hold the result only in memory.

mod files;
mod key_ring;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_cluster_model::State;
use berth_wire::message;

use crate::error::ClusterError;
use crate::identity::Identity;
use crate::identity::local_host::CA_KEY_FILE;
use crate::state::ClusterStore;
use crate::transport::http::post_json;
use crate::transport::tls::{PeerService, PeerTransport};

pub use files::detach_task_files;
pub(crate) use files::{TaskFiles, remove_container_files};
pub(crate) use key_ring::KeyRing;

/// The path at which a member's peer server gives its [`KeyRing`] to the cluster's hosts.
pub(crate) const SECRET_KEYS_PATH: &str = "/secret-keys";
/// How long a member may take to send the keys. After that the next one is asked.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Decrypted data; `None` if it is missing or no key fits.
type Plaintext = Option<Vec<u8>>;

/// This host's access to the keys.
pub(crate) struct SecretKeys {
    identity: Arc<Identity>,
    store: Arc<ClusterStore>,
    transport: Arc<PeerTransport>,
    /// The keys that a member last sent.
    fetched: Mutex<KeyRing>,
}

impl std::fmt::Debug for SecretKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecretKeys").finish_non_exhaustive()
    }
}

impl SecretKeys {
    pub(crate) fn new(identity: Arc<Identity>, store: Arc<ClusterStore>, transport: Arc<PeerTransport>) -> Self {
        Self {
            identity,
            store,
            transport,
            fetched: Mutex::default(),
        }
    }

    /// Encrypts a version of a secret. It never uses a cached key, which a rotation may have replaced.
    pub(crate) async fn seal(&self, id: &str, version: &str, data: &[u8]) -> Result<String, ClusterError> {
        let sealed = self.current().await?.seal(id, version, data);
        sealed.ok_or_else(|| ClusterError::Internal(format!("cannot encrypt with the keys in {CA_KEY_FILE}").into()))
    }

    /// Decrypts the data of each pair of secret ID and version. Fails only if the keys are unavailable.
    pub(crate) async fn open(&self, state: &State, wanted: &[(&str, &str)]) -> Result<Vec<Plaintext>, ClusterError> {
        let cached = self.fetched.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let opened = open_with(&cached, state, wanted);
        if opened.iter().all(Option::is_some) {
            return Ok(opened);
        }
        Ok(open_with(&self.current().await?, state, wanted))
    }

    /// Like [`Self::open`], for data that is not a secret's.
    pub(crate) async fn open_one(&self, id: &str, version: &str, sealed: &str) -> Result<Plaintext, ClusterError> {
        let cached = self.fetched.lock().unwrap_or_else(PoisonError::into_inner).clone();
        match cached.open(id, version, sealed) {
            Some(data) => Ok(Some(data)),
            None => Ok(self.current().await?.open(id, version, sealed)),
        }
    }

    pub(crate) async fn current(&self) -> Result<KeyRing, ClusterError> {
        let mut last_error = match KeyRing::read(&self.identity.dir) {
            Ok(keys) => return Ok(keys),
            Err(error) => error,
        };
        let members = self.store.snapshot().members(&self.identity.id);
        for member in members {
            match self.fetch(&member).await {
                Ok(keys) => {
                    self.fetched
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .clone_from(&keys);
                    return Ok(keys);
                }
                Err(error) => last_error = error,
            }
        }
        Err(ClusterError::unavailable(message!(
            "no member of the store provides the key for secrets and configs: {}",
            last_error
        )))
    }

    async fn fetch(&self, member: &str) -> Result<KeyRing, ClusterError> {
        let stream = self.transport.dial(member, PeerService::Joining).await;
        let stream = stream.map_err(|error| ClusterError::internal(&format!("calling {member}"), &error))?;
        post_json(stream, SECRET_KEYS_PATH, &(), RESPONSE_TIMEOUT).await
    }
}

fn open_with(keys: &KeyRing, state: &State, wanted: &[(&str, &str)]) -> Vec<Plaintext> {
    let sealed = &state.services.secret_data;
    wanted
        .iter()
        .map(|&(id, version)| keys.open(id, version, sealed.get(version)?.as_str()))
        .collect()
}

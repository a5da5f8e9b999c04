//! Each host's part in a CA rotation (`docs/adr/0027-secrets-of-a-cluster.md`).
//!
//! A phase starts only after all hosts have finished the previous one. Hosts therefore always trust each
//! other's credentials, and an interrupted rotation can simply be restarted.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use berth_cluster_model::keys;
use berth_sdk::GetOptions;
use http::HeaderValue;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::error::ClusterError;
use crate::identity::Identity;
use crate::identity::ca::{CaKeyPair, generate_key_pair};
use crate::identity::local_host::{CA_CERT_FILE, CA_KEY_FILE, HOST_PEM_FILE};
use crate::membership::roles::StoreControl;
use crate::state::ClusterStore;
use crate::transport::tls::PeerTransport;

/// Time for the local store member to pick up changed certificate files for new connections.
const RELOAD_DELAY: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RotationPhase {
    /// Hosts start accepting the new credentials in addition to the old ones.
    Trust,
    /// Hosts start authenticating with the new credentials and still accept the old ones.
    Switch,
    /// Accept only the new credentials, and close connections that may have used the old ones.
    Revoke,
}

/// One rotation phase, sent by the host that coordinates the rotation.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RotationStep {
    pub(crate) phase: RotationPhase,
    pub(crate) authority: CaKeyPair,
    pub(crate) hosts_key: String,
}

#[derive(Debug)]
pub(crate) struct Rotation {
    pub(crate) identity: Arc<Identity>,
    pub(crate) store: Arc<ClusterStore>,
    pub(crate) transport: Arc<PeerTransport>,
    pub(crate) store_control: Arc<dyn StoreControl>,
    /// The cluster's shared secret, encoded as the HTTP header value with which this host authenticates.
    pub(crate) header: Arc<RwLock<HeaderValue>>,
    /// Notified when the old credentials are revoked, which closes the peer server's connections.
    pub(crate) revoked: watch::Sender<()>,
}

pub(crate) fn encode_secret_header(key: &str) -> Result<HeaderValue, ClusterError> {
    let mut header =
        HeaderValue::from_str(key).map_err(|error| ClusterError::internal("reading the host's key", &error))?;
    header.set_sensitive(true);
    Ok(header)
}

impl Rotation {
    /// Applies a rotation step. Idempotent.
    pub(crate) async fn apply(&self, step: &RotationStep) -> Result<(), ClusterError> {
        let _credentials = self.identity.credentials.lock().await;
        self.check_is_latest(step).await?;
        let header = encode_secret_header(&step.hosts_key)?;

        self.write_certificates(step)?;
        let own = self.identity.update_config(|own| {
            let mut keys = own.other_keys.clone();
            keys.insert(0, own.key.clone());
            step.phase.apply_to(&mut keys, &step.hosts_key);
            own.key = keys.remove(0);
            own.other_keys = keys;
        })?;

        self.transport.reload()?;
        if step.phase != RotationPhase::Trust {
            *self.header.write().unwrap_or_else(PoisonError::into_inner) = header;
        }

        tokio::time::sleep(RELOAD_DELAY).await;
        self.store_control
            .set_accepted_secrets(own.accepted_keys(), step.phase == RotationPhase::Revoke);
        if step.phase == RotationPhase::Revoke {
            self.revoked.send_replace(());
            tracing::info!("the cluster has a new CA");
        }
        Ok(())
    }

    /// Fails if a newer CA rotation has started: when two run concurrently, the later one wins.
    async fn check_is_latest(&self, step: &RotationStep) -> Result<(), ClusterError> {
        let quorum = GetOptions {
            quorum: true,
            ..GetOptions::default()
        };
        match self.store.writer.get(&keys::ca_rotation(), quorum).await {
            Ok(response) if response.event.node.value.as_ref() == Some(&step.authority.certificate) => Ok(()),
            Err(error) if error.store_code() != Some(berth_services::error_codes::KEY_NOT_FOUND) => {
                Err(ClusterError::unavailable(error.chain()))
            }
            Ok(_) | Err(_) => Err(ClusterError::conflict(
                "another `berth cluster rotate-ca` has taken over",
            )),
        }
    }

    fn write_certificates(&self, RotationStep { phase, authority, .. }: &RotationStep) -> Result<(), ClusterError> {
        let dir = &self.identity.dir;
        if dir.path(CA_KEY_FILE).exists() {
            // Never remove earlier CA keys, because they are needed to decrypt old backups.
            let phase = if *phase == RotationPhase::Trust {
                RotationPhase::Trust
            } else {
                RotationPhase::Switch
            };
            dir.update_pem_blocks(CA_KEY_FILE, |keys| phase.apply_to(keys, &authority.key))?;
        }
        dir.update_pem_blocks(CA_CERT_FILE, |trusted| phase.apply_to(trusted, &authority.certificate))?;
        if *phase == RotationPhase::Switch {
            let (private, public) = generate_key_pair()?;
            dir.write(HOST_PEM_FILE, &(private + &authority.sign(&self.identity.id, &public)?))?;
        }
        Ok(())
    }
}

impl RotationPhase {
    /// Updates a list of accepted credentials for this rotation phase. The first entry is the one in use.
    fn apply_to(self, list: &mut Vec<String>, new: &String) {
        match self {
            Self::Trust if list.contains(new) => {}
            Self::Trust => list.push(new.clone()),
            Self::Switch => {
                list.retain(|old| old != new);
                list.insert(0, new.clone());
            }
            Self::Revoke => *list = vec![new.clone()],
        }
    }
}

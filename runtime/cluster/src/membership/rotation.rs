//! What each host does when the cluster's authority is replaced (`docs/adr/0027-secrets-of-a-cluster.md`).
//!
//! A phase begins only when all hosts have finished the one before. So at any moment each host trusts what each other one shows, and
//! an interrupted replacement is simply begun again.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use berth_scheduler::keys;
use berth_sdk::GetOptions;
use http::HeaderValue;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::error::ClusterError;
use crate::identity::Identity;
use crate::identity::authority::{Pair, new_key};
use crate::identity::own_host::{AUTHORITY, AUTHORITY_KEY, IDENTITY};
use crate::membership::roles::StoreHalf;
use crate::state::ClusterStore;
use crate::transport::tls::PeerTransport;

/// After this time the host's member uses the changed files for each new connection.
const RELOAD_DELAY: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// Accept the new credentials too.
    Trust,
    /// Show them.
    Switch,
    /// Accept no others, and close the connections that may have shown others.
    Revoke,
}

/// A request of the host that was asked.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) phase: Phase,
    pub(crate) authority: Pair,
    pub(crate) hosts_key: String,
}

#[derive(Debug)]
pub(crate) struct Rotation {
    pub(crate) identity: Arc<Identity>,
    pub(crate) store: Arc<ClusterStore>,
    pub(crate) transport: Arc<PeerTransport>,
    pub(crate) half: Arc<dyn StoreHalf>,
    /// The hosts' key, as this host sends it.
    pub(crate) header: Arc<RwLock<HeaderValue>>,
    pub(crate) revoked: watch::Sender<()>,
}

pub(crate) fn key_header(key: &str) -> Result<HeaderValue, ClusterError> {
    let mut header = HeaderValue::from_str(key)
        .map_err(|error| ClusterError::internal("reading the host's key", &error))?;
    header.set_sensitive(true);
    Ok(header)
}

impl Rotation {
    /// Carries out a step, which may be repeated.
    pub(crate) async fn apply(&self, step: &Step) -> Result<(), ClusterError> {
        let _credentials = self.identity.credentials.lock().await;
        self.check_is_latest(step).await?;
        let header = key_header(&step.hosts_key)?;
        self.write_certificates(step)?;
        let own = self.identity.change_own(|own| {
            let mut keys = own.other_keys.clone();
            keys.insert(0, own.key.clone());
            step.phase.arrange(&mut keys, &step.hosts_key);
            own.key = keys.remove(0);
            own.other_keys = keys;
        })?;
        self.transport.reload()?;
        if step.phase != Phase::Trust {
            *self.header.write().unwrap_or_else(PoisonError::into_inner) = header;
        }
        tokio::time::sleep(RELOAD_DELAY).await;
        self.half
            .accept_hosts_keys(own.accepted_keys(), step.phase == Phase::Revoke);
        if step.phase == Phase::Revoke {
            self.revoked.send_replace(());
            tracing::info!("the cluster has a new authority");
        }
        Ok(())
    }

    /// Of two commands the later one wins.
    async fn check_is_latest(&self, step: &Step) -> Result<(), ClusterError> {
        let quorum = GetOptions {
            quorum: true,
            ..GetOptions::default()
        };
        match self.store.writer.get(&keys::next_authority(), quorum).await {
            Ok(response) if response.event.node.value.as_ref() == Some(&step.authority.certificate) => Ok(()),
            Err(error) if error.store_code() != Some(berth_discovery::error_codes::KEY_NOT_FOUND) => {
                Err(ClusterError::unavailable(error.chain()))
            }
            Ok(_) | Err(_) => Err(ClusterError::Conflict(
                "another berth up --new-authority has taken over".to_owned(),
            )),
        }
    }

    fn write_certificates(&self, Step { phase, authority, .. }: &Step) -> Result<(), ClusterError> {
        let folder = &self.identity.folder;
        if folder.path(AUTHORITY_KEY).exists() {
            // Earlier keys stay, for the backups of their time.
            let phase = if *phase == Phase::Trust {
                Phase::Trust
            } else {
                Phase::Switch
            };
            folder.change_blocks(AUTHORITY_KEY, |keys| phase.arrange(keys, &authority.key))?;
        }
        folder.change_blocks(AUTHORITY, |trusted| {
            phase.arrange(trusted, &authority.certificate)
        })?;
        if *phase == Phase::Switch {
            let (private, public) = new_key()?;
            folder.write(
                IDENTITY,
                &(private + &authority.sign(&self.identity.id, &public)?),
            )?;
        }
        Ok(())
    }
}

impl Phase {
    /// Puts a new credential into a list whose first one is shown.
    fn arrange(self, list: &mut Vec<String>, new: &String) {
        if self != Phase::Trust {
            list.retain(|old| self == Phase::Switch && old != new);
            list.insert(0, new.clone());
        } else if !list.contains(new) {
            list.push(new.clone());
        }
    }
}

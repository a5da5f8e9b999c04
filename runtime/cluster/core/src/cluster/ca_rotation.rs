//! CA rotation (`berth cluster rotate-ca`): drives all hosts through the phases of
//! [`crate::membership::rotation`], and gives recovery advice on a host that missed it.

use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::keys;
use berth_cluster_model::volumes::backups::retire_repository;
use berth_sdk::{DeleteOptions, SetOptions};
use berth_wire::cluster::HostDocument;
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::init_join::not_joined_error;
use super::leave::retry;
use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::ca::generate_ca;
use crate::identity::random_id;
use crate::membership::join::ROTATE_PATH;
use crate::membership::rotation::{RotationPhase, RotationStep};
use crate::remedies;
use crate::state::commit::is_conflict;
use crate::state::view::host_port;
use crate::transport::http::post_json;
use crate::transport::tls::{PeerService, PeerTransport, is_unknown_ca, peer_has_host_id};

/// How long a CA rotation step is retried on one host. Long enough for a leader election or a lease expiry.
const STEP_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// What became of a rotation step on one host.
enum StepOutcome {
    Applied(Arc<HostDocument>),
    /// The host was down when the rotation began, and takes no part in it.
    Skipped(Arc<HostDocument>),
}

impl Cluster {
    /// Rotates the cluster CA. Returns the names of the hosts skipped because they were down.
    pub(crate) async fn rotate_ca(&self) -> Result<Vec<String>, ClusterError> {
        let _guard = self.change_lock.lock().await;
        let joined = self.joined().ok_or_else(not_joined_error)?;
        let state = retry(|| joined.store.quorum_view())
            .await
            .map_err(|error| store_error(&error))?;

        if state.backups.setting.is_some() {
            joined.store.commit_guarded(&retire_repository).await?;
        }

        self.rotate(&joined).await.map_err(|error| {
            ClusterError::unavailable(message!(
                "{}. The old authority may still be valid, and no host can join until this has succeeded: {}",
                error,
                Remedy::new("berth cluster rotate-ca")
            ))
        })
    }

    /// Creates a new CA and shared secret, and takes all hosts through three phases: they accept the new credentials
    /// too (`Trust`), use them (`Switch`), and reject the old ones (`Revoke`). Returns the names of the hosts that were
    /// skipped because they were down.
    ///
    /// After an error the rotation stays recorded in the store, which blocks joins until it is repeated.
    async fn rotate(&self, joined: &Arc<JoinedHost>) -> Result<Vec<String>, ClusterError> {
        let store = &joined.store.client;
        let key = keys::ca_rotation();
        let mut step = RotationStep {
            phase: RotationPhase::Trust,
            authority: generate_ca()?,
            hosts_key: random_id()? + &random_id()?,
        };
        store
            .set(&key, &step.authority.certificate, &SetOptions::default())
            .await
            .map_err(|error| store_error(&error))?;

        // No host can join once the CA rotation is recorded in the store, so this host list is complete.
        let mut hosts = read_hosts(joined).await?;
        let mut skipped = Vec::new();
        for phase in [RotationPhase::Trust, RotationPhase::Switch, RotationPhase::Revoke] {
            // The skipped hosts will be locked out, so the remaining ones must have a majority of the store.
            if phase != RotationPhase::Trust && !skipped.is_empty() {
                check_majority(joined, &hosts).await?;
            }

            step.phase = phase;
            let calls: JoinSet<_> = hosts
                .drain(..)
                .map(|host| apply_step_on_host(Arc::clone(joined), host, step.clone()))
                .collect();
            for result in calls.join_all().await {
                match result? {
                    StepOutcome::Applied(host) => hosts.push(host),
                    StepOutcome::Skipped(host) => skipped.push(host.name.clone()),
                }
            }
        }

        // Rotate the join token last, so that the old credentials cannot be used to read the new one. Do a
        // quorum read first, because closing the old connections may have triggered a leader election.
        read_hosts(joined).await?;
        // Delete all grants of access, since whoever had the old credentials could have added one.
        retry(|| void_grants(joined))
            .await
            .map_err(|error| store_error(&error))?;
        let revokes_current_token = true;
        self.issue_join_token(revokes_current_token).await?;

        // Delete the rotation's record. A conflict counts as success: the record is gone or belongs to a later
        // rotation.
        let if_still_ours = DeleteOptions {
            prev_value: Some(step.authority.certificate),
            ..DeleteOptions::default()
        };
        let finish = || async {
            match store.delete(&key, &if_still_ours).await {
                Err(error) if !is_conflict(&error) => Err(error),
                Ok(_) | Err(_) => Ok(()),
            }
        };
        retry(finish).await.map_err(|error| store_error(&error))?;

        skipped.sort();
        Ok(skipped)
    }
}

/// Deletes all grants: whoever had the old credentials could have added one.
async fn void_grants(joined: &JoinedHost) -> Result<(), berth_sdk::SdkError> {
    let store = &joined.store.client;
    let keys: Vec<String> = joined
        .store
        .quorum_view()
        .await?
        .grants
        .values()
        .map(|grant| grant.key())
        .collect();
    for key in keys {
        if let Err(error) = store.delete(&key, &DeleteOptions::default()).await
            && !is_conflict(&error)
        {
            return Err(error);
        }
    }
    Ok(())
}

fn store_error(error: &berth_sdk::SdkError) -> ClusterError {
    ClusterError::unavailable(format!("the cluster's store: {}", error.chain()))
}

async fn read_hosts(joined: &JoinedHost) -> Result<Vec<Arc<HostDocument>>, ClusterError> {
    let state = retry(|| joined.store.quorum_view())
        .await
        .map_err(|error| store_error(&error))?;
    Ok(state.hosts.values().cloned().collect())
}

/// Checks that the hosts taking part in the CA rotation form a Raft quorum by themselves. The store's current
/// quorum may rely on a host that was skipped as down, since a starting host can vote before its cluster port
/// responds.
async fn check_majority(joined: &JoinedHost, hosts: &[Arc<HostDocument>]) -> Result<(), ClusterError> {
    let members = joined.store.client.standings().await.unwrap_or_default();
    let voters = members.iter().filter(|known| !known.is_learner);
    let present = voters
        .clone()
        .filter(|known| hosts.iter().any(|host| host.name == known.member.name));
    if 2 * present.count() > voters.count() {
        return Ok(());
    }
    Err(ClusterError::unavailable(
        "the hosts that respond have no majority of the store's votes",
    ))
}

/// Applies one CA rotation step on a host, and retries until [`STEP_TIMEOUT`]. Only the first phase may skip a host
/// that is down. An error response aborts the rotation, since that host may be needed for quorum.
async fn apply_step_on_host(
    joined: Arc<JoinedHost>,
    host: Arc<HostDocument>,
    step: RotationStep,
) -> Result<StepOutcome, ClusterError> {
    let id = HostId::new(&host.id);
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let is_last_attempt = Instant::now() > deadline;
        let error = match send_step(&joined, &id, &host, &step).await {
            Some(Ok(())) => return Ok(StepOutcome::Applied(host)),
            Some(Err(error)) => error,
            // The host has not responded.
            None => {
                let view = joined.store.snapshot();
                // Count a gracefully stopped host as down only on the last attempt, since it may just be restarting.
                let is_off = view.is_host_lost(&id) || (is_last_attempt && !view.is_host_ready(&id));
                if step.phase == RotationPhase::Trust && view.is_synced && is_off {
                    return Ok(StepOutcome::Skipped(host));
                }
                ClusterError::unavailable(format!("it does not respond at port {}", host.port))
            }
        };

        // A conflict says that a later rotation has replaced this one, so a retry cannot succeed.
        let is_superseded = error.status() == http::StatusCode::CONFLICT;
        if is_last_attempt || is_superseded {
            return Err(ClusterError::unavailable(message!("{}: {}", host.name, error)));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Sends a rotation step to a host. Returns `None` if it is unreachable.
async fn send_step(
    joined: &JoinedHost,
    id: &HostId,
    host: &HostDocument,
    step: &RotationStep,
) -> Option<Result<(), ClusterError>> {
    if *id == joined.identity.id {
        return Some(joined.rotation.apply(step).await);
    }
    let stream = joined
        .transport
        .dial(&host_port(&host.address, host.port), PeerService::Joining)
        .await;
    let stream = stream.ok().filter(|stream| peer_has_host_id(stream, id))?;
    Some(post_json(stream, ROTATE_PATH, step, STEP_TIMEOUT).await)
}

impl JoinedHost {
    /// Returns recovery advice if a member presents a certificate from an unknown CA.
    pub(crate) async fn ca_mismatch_advice(&self, transport: &Arc<PeerTransport>) -> Option<Message> {
        let own = self.identity.local_config();
        let call = |peer: String| {
            let transport = Arc::clone(transport);
            async move {
                transport
                    .dial(&peer, PeerService::Joining)
                    .await
                    .is_err_and(|error| is_unknown_ca(&error))
                    .then_some(peer)
            }
        };
        let calls: JoinSet<_> = own.peers.into_iter().map(call).collect();
        let peer = calls.join_all().await.into_iter().flatten().min()?;
        Some(message!(
            "{peer} has another authority than this host. If the CA was replaced while this one was off, use another \
             host: {}. Then here: {}",
            remedies::force_remove_host_remotely(&own.name),
            remedies::force_leave_and_join()
        ))
    }
}

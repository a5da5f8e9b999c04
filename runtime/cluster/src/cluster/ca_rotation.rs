//! `berth up --new-authority`: takes all hosts through the phases of [`crate::membership::rotation`], and tells a host that has
//! missed them what to do.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::keys;
use berth_sdk::{DeleteOptions, SetOptions};
use berth_wire::cluster::{HostDocument, SECRETS_FACT};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::init_join::not_joined;
use super::leave::retry;
use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::ca::generate_ca;
use crate::identity::random_id;
use crate::membership::join::ROTATE_PATH;
use crate::membership::rotation::{Phase, RotationStep};
use crate::state::commit::is_conflict;
use crate::state::view::{QuorumView, host_port};
use crate::transport::http::post_json;
use crate::transport::tls::{PeerService, is_host, is_unknown_ca};

/// For how long a step is tried on one host. An election fits in, and so does the end of a lease.
const STEP_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How often a host without a lease checks whether the others have another authority.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Cluster {
    /// Returns the names of the hosts that were left out.
    pub(crate) async fn rotate_ca(&self) -> Result<Vec<String>, ClusterError> {
        let _guard = self.change_lock.lock().await;
        let joined = self.joined().ok_or_else(not_joined)?;
        let hosts = read_hosts(&joined).await?;
        if let Some(old) = hosts.iter().find(|host| !host.facts.contains_key(SECRETS_FACT)) {
            return Err(ClusterError::bad_request(format!(
                "nothing was changed: first upgrade or remove {}, whose berth cannot replace the authority",
                old.name
            )));
        }
        self.rotate(&joined).await.map_err(|error| {
            ClusterError::unavailable(format!("{error}. The old authority may still be valid, and no host can join until berth up --new-authority has succeeded"))
        })
    }

    async fn rotate(&self, joined: &Arc<JoinedHost>) -> Result<Vec<String>, ClusterError> {
        let (store, key) = (&joined.store.client, keys::next_ca());
        let mut step = RotationStep {
            phase: Phase::Trust,
            authority: generate_ca()?,
            hosts_key: random_id()? + &random_id()?,
        };
        store
            .set(&key, &step.authority.certificate, &SetOptions::default())
            .await
            .map_err(|error| store_error(&error))?;
        // No host can join from now on.
        let (mut hosts, mut skipped) = (read_hosts(joined).await?, Vec::new());
        for phase in [Phase::Trust, Phase::Switch, Phase::Revoke] {
            if phase != Phase::Trust && !skipped.is_empty() {
                check_majority(joined, &hosts).await?;
            }
            step.phase = phase;
            let calls: JoinSet<_> = hosts
                .drain(..)
                .map(|host| apply_step_on(Arc::clone(joined), host, step.clone()))
                .collect();
            for result in calls.join_all().await {
                match result? {
                    (host, true) => hosts.push(host),
                    (host, false) => skipped.push(host.name.clone()),
                }
            }
        }
        // Only now, since the old credentials could read it. The closed connections may have caused an election.
        read_hosts(joined).await?;
        self.token(true).await?;
        let own = DeleteOptions {
            prev_value: Some(step.authority.certificate),
            ..DeleteOptions::default()
        };
        let finish = || async {
            store
                .delete(&key, &own)
                .await
                .map(drop)
                .or_else(|error| if is_conflict(&error) { Ok(()) } else { Err(error) })
        };
        retry(finish).await.map_err(|error| store_error(&error))?;
        skipped.sort();
        Ok(skipped)
    }
}

fn store_error(error: &berth_sdk::SdkError) -> ClusterError {
    ClusterError::unavailable(format!("the cluster's store: {}", error.chain()))
}

async fn read_hosts(joined: &JoinedHost) -> Result<Vec<Arc<HostDocument>>, ClusterError> {
    let state = retry(|| QuorumView::read(&joined.store.client))
        .await
        .map_err(|error| store_error(&error))?;
    Ok(state.hosts.values().cloned().collect())
}

/// A host that is just starting votes before it responds at its port.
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

/// False for a host that is off from the beginning. One that responds with an error may be needed for the store's majority.
async fn apply_step_on(
    joined: Arc<JoinedHost>,
    host: Arc<HostDocument>,
    step: RotationStep,
) -> Result<(Arc<HostDocument>, bool), ClusterError> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let is_last = Instant::now() > deadline;
        let error = match send_step(&joined, &host, &step).await {
            Some(Ok(())) => return Ok((host, true)),
            Some(Err(error)) => error,
            None => {
                let view = joined.store.snapshot();
                // One whose process has ended in order may only be restarting.
                let is_off = view.is_lost(&host.id) || is_last && !view.is_ready(&host.id);
                if step.phase == Phase::Trust && view.is_synced && is_off {
                    return Ok((host, false));
                }
                ClusterError::unavailable(format!("it does not respond at port {}", host.port))
            }
        };
        if is_last || error.status() == http::StatusCode::CONFLICT {
            return Err(ClusterError::unavailable(format!("{}: {error}", host.name)));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// None if the host is not reached.
async fn send_step(
    joined: &JoinedHost,
    host: &HostDocument,
    step: &RotationStep,
) -> Option<Result<(), ClusterError>> {
    if host.id == joined.identity.id {
        return Some(joined.rotation.apply(step).await);
    }
    let stream = joined
        .transport
        .dial(&host_port(&host.address, host.port), PeerService::Joining)
        .await;
    let stream = stream.ok().filter(|stream| is_host(stream, &host.id))?;
    Some(post_json(stream, ROTATE_PATH, step, STEP_TIMEOUT).await)
}

impl JoinedHost {
    /// What to do, if a member shows a certificate of an unknown authority.
    pub(crate) async fn ca_problem(&self) -> Option<String> {
        let own = self.identity.own();
        let call = |peer: String| {
            let transport = Arc::clone(&self.transport);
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
        Some(format!(
            "{peer} has another authority than this host. If berth up --new-authority ran while this one was off: run berth hosts rm \
             {} on another host; then berth leave --force and berth join here",
            own.name
        ))
    }
}

/// Logs that problem once each time that it appears.
pub(super) async fn watch_ca_mismatch(joined: Arc<JoinedHost>) {
    let mut logged = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let has_lease = joined.heartbeat.renewed.borrow().elapsed() < CHECK_INTERVAL;
        let problem = if has_lease {
            None
        } else {
            joined.ca_problem().await
        };
        if let Some(problem) = problem.as_ref().filter(|_| problem != logged) {
            tracing::error!("{problem}");
        }
        logged = problem;
    }
}

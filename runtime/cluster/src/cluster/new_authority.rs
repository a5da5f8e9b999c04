//! `berth up --new-authority`: takes all hosts through the phases of [`crate::membership::rotation`], and tells a host that has
//! missed them what to do.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::keys;
use berth_sdk::{DeleteOptions, SetOptions};
use berth_wire::cluster::{HostDocument, SECRETS_FACT};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::change::not_joined;
use super::leave::retry;
use super::{Cluster, Joined};
use crate::error::ClusterError;
use crate::identity::authority::create;
use crate::identity::random_id;
use crate::membership::join::ROTATE;
use crate::membership::rotation::{Phase, Step};
use crate::state::commit::is_conflict;
use crate::state::view::{Confirmed, host_port};
use crate::transport::http::post_json;
use crate::transport::tls::{Purpose, is_host, is_unknown_authority};

/// For how long a step is tried on one host. An election fits in, and so does the end of a lease.
const STEP_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How often a host without a lease checks whether the others have another authority.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Cluster {
    /// Returns the names of the hosts that were left out.
    pub(crate) async fn replace_authority(&self) -> Result<Vec<String>, ClusterError> {
        let _changing = self.changing.lock().await;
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

    async fn rotate(&self, joined: &Arc<Joined>) -> Result<Vec<String>, ClusterError> {
        let (store, key) = (&joined.store.client, keys::next_authority());
        let mut step = Step {
            phase: Phase::Trust,
            authority: create()?,
            hosts_key: random_id()? + &random_id()?,
        };
        store
            .set(&key, &step.authority.certificate, &SetOptions::default())
            .await
            .map_err(|error| store_error(&error))?;
        // No host can join from now on.
        let (mut hosts, mut left_out) = (read_hosts(joined).await?, Vec::new());
        for phase in [Phase::Trust, Phase::Switch, Phase::Revoke] {
            if phase != Phase::Trust && !left_out.is_empty() {
                check_majority(joined, &hosts).await?;
            }
            step.phase = phase;
            let calls: JoinSet<_> = hosts
                .drain(..)
                .map(|host| take_step(Arc::clone(joined), host, step.clone()))
                .collect();
            for result in calls.join_all().await {
                match result? {
                    (host, true) => hosts.push(host),
                    (host, false) => left_out.push(host.name.clone()),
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
        left_out.sort();
        Ok(left_out)
    }
}

fn store_error(error: &berth_sdk::SdkError) -> ClusterError {
    ClusterError::unavailable(format!("the cluster's store: {}", error.chain()))
}

async fn read_hosts(joined: &Joined) -> Result<Vec<Arc<HostDocument>>, ClusterError> {
    let state = retry(|| Confirmed::read(&joined.store.client))
        .await
        .map_err(|error| store_error(&error))?;
    Ok(state.hosts.values().cloned().collect())
}

/// A host that is just starting votes before it responds at its port.
async fn check_majority(joined: &Joined, hosts: &[Arc<HostDocument>]) -> Result<(), ClusterError> {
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
async fn take_step(
    joined: Arc<Joined>,
    host: Arc<HostDocument>,
    step: Step,
) -> Result<(Arc<HostDocument>, bool), ClusterError> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let is_last = Instant::now() > deadline;
        let error = match call(&joined, &host, &step).await {
            Some(Ok(())) => return Ok((host, true)),
            Some(Err(error)) => error,
            None => {
                let view = joined.store.snapshot();
                // One whose process has ended in order may only be restarting.
                let is_off = view.is_lost(&host.id) || is_last && !view.is_ready(&host.id);
                if step.phase == Phase::Trust && view.is_known && is_off {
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
async fn call(joined: &Joined, host: &HostDocument, step: &Step) -> Option<Result<(), ClusterError>> {
    if host.id == joined.identity.id {
        return Some(joined.rotation.apply(step).await);
    }
    let stream = joined
        .transport
        .call(&host_port(&host.address, host.port), Purpose::Joining)
        .await;
    let stream = stream.ok().filter(|stream| is_host(stream, &host.id))?;
    Some(post_json(stream, ROTATE, step, STEP_TIMEOUT).await)
}

impl Joined {
    /// What to do, if a member shows a certificate of an unknown authority.
    pub(crate) async fn authority_problem(&self) -> Option<String> {
        let own = self.identity.own();
        let call = |peer: String| {
            let transport = Arc::clone(&self.transport);
            async move {
                transport
                    .call(&peer, Purpose::Joining)
                    .await
                    .is_err_and(|error| is_unknown_authority(&error))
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
pub(super) async fn watch_authority(joined: Arc<Joined>) {
    let mut logged = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let has_lease = joined.heartbeat.renewed.borrow().elapsed() < CHECK_INTERVAL;
        let problem = if has_lease {
            None
        } else {
            joined.authority_problem().await
        };
        if let Some(problem) = problem.as_ref().filter(|_| problem != logged) {
            tracing::error!("{problem}");
        }
        logged = problem;
    }
}

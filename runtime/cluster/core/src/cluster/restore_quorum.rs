//! `berth cluster restore-quorum`: makes this host's member the only one. No host is removed, so the others keep their
//! containers and volumes, and follow as in [`super::superseded`].
//!
//! The intent is on disk before the other hosts are asked, so of two concurrent commands at least one sees the other.
//! Once the store has a new Raft cluster ID, an interrupted command is finished; before that, it is dropped.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_cluster_model::keys;
use berth_cluster_model::services::deploys;
use berth_cluster_model::volumes::backups::start_epoch;
use berth_cluster_model::volumes::is_anonymous_volume;
use berth_sdk::{SdkError, SetOptions};
use berth_volumes::pause::wait_at;
use berth_wire::cluster::HostDocument;
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::Message;
use berth_wire::recovery::{LostHost, QuorumPlan};
use berth_wire::transaction::Write;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::leave::retry;
use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::membership::quorum::{Intent, Peer, Purpose, StoreReport};
use crate::membership::roles::{MemberState, StoreRole};
use crate::remedies;
use crate::state::QUORUM_TIMEOUT;
use crate::state::commit::is_conflict;
use crate::state::recovery::{Epoch, Recovery};
use crate::state::view::View;
use crate::transport::tls::PeerTransport;

/// How long a survivor has to follow. After that, its containers fail over.
const SURVIVOR_LEASE_TTL_SECS: u64 = 60;

/// Describes what the cluster last knew to be on a host that does not respond.
fn lost_host(host: &HostDocument, view: &View) -> LostHost {
    let id = HostId::new(&host.id);
    let running = view
        .containers_remaining_on(&id)
        .filter(|container| container.state == "running");
    let names = running.filter_map(|container| Some(container.names.first()?.trim_start_matches('/').to_owned()));
    let volumes = view
        .status
        .get(&id)
        .into_iter()
        .flat_map(|status| status.inventory.volumes.iter());
    LostHost {
        name: host.name.clone(),
        containers: names.collect(),
        volumes: volumes.filter(|name| !is_anonymous_volume(name)).cloned().collect(),
        can_follow: berth_upgrade::cluster::can_take_part(&host.version),
    }
}

/// Why this host, whose report is `own`, must not become the store's only member; `None` if it may (ADR 38).
///
/// `others` are the reports of the hosts that respond, and `voters` the names of the Raft voters as this host's member
/// knows them.
fn find_obstacle(own: &StoreReport, others: &[StoreReport], voters: &[String]) -> Option<Message> {
    let has_quorum = |report: &StoreReport| report.confirmed.is_some();
    if has_quorum(own) {
        return Some(message!("the cluster has quorum"));
    }
    if let Some(other) = others.iter().find(|other| has_quorum(other)) {
        return Some(message!(
            "{} has quorum: if this host stays silent in `berth hosts`, check its link",
            other.name
        ));
    }
    if let Some(other) = others.iter().find(|other| other.is_restoring) {
        return Some(message!(
            "{} is restoring the quorum too: if that fails, repeat the command on one host",
            other.name
        ));
    }

    // Each `restore-quorum` begins a new epoch. A voter whose log has another one belongs to another store, so it
    // does not count.
    let epoch = |report: &StoreReport| report.log.map(|log| log.epoch);
    let responding_voters: Vec<&str> = others
        .iter()
        .chain([own])
        .filter(|report| epoch(report) == epoch(own) && voters.contains(&report.name))
        .map(|report| report.name.as_str())
        .collect();
    if 2 * responding_voters.len() > voters.len() {
        return Some(message!(
            "a majority of the members responds ({}): check their logs, their free space and the peer port (2380) \
             between them",
            responding_voters.join(", ")
        ));
    }

    // The survivor with the newest log loses the fewest writes. A host without a log is older than all.
    let newest = others
        .iter()
        .filter(|other| other.log > own.log)
        .max_by_key(|other| other.log);
    let cause = if own.log.is_some() {
        "another survivor has newer data"
    } else {
        "this host has no copy of the store"
    };
    match newest {
        Some(other) => Some(message!(
            "{cause}. Run on {}: {}",
            other.name,
            remedies::restore_quorum().on_host(&other.name)
        )),
        None if own.log.is_some() => None,
        None => Some(message!(
            "{cause}, and reaches no host with one. Start one, or use a backup with `berth recover` or `berth restore`"
        )),
    }
}

fn refused(obstacle: &Message) -> ClusterError {
    ClusterError::conflict(message!("nothing was changed, because {}", obstacle))
}

/// The reports of those other `hosts` that respond. The error is an obstacle: a host that runs, but whose state is
/// unknown.
///
/// `hosts` is empty on a host without a member, which then asks the members that it knows by address.
async fn ask_other_hosts(joined: &JoinedHost, hosts: &[HostDocument]) -> Result<Vec<StoreReport>, Message> {
    let others = hosts.iter().filter(|host| host.id != joined.identity.id);
    let mut peers: Vec<_> = others.map(|host| (Peer::of(host), host.name.clone())).collect();
    if hosts.is_empty() {
        let members = joined.identity.local_config().peers.into_iter();
        peers.extend(members.map(|endpoint| (Peer::at(endpoint.clone()), endpoint)));
    }

    let mut calls = JoinSet::new();
    for (peer, name) in peers {
        calls.spawn(ask_host(Arc::clone(&joined.transport), peer, name));
    }
    calls.join_all().await.into_iter().flatten().collect()
}

/// One host's report; `None` if it does not respond. The error is an obstacle.
async fn ask_host(transport: Arc<PeerTransport>, peer: Peer, name: String) -> Option<Result<StoreReport, Message>> {
    // One lost packet must not make a host count as lost.
    let response = match peer.clone().ask(Arc::clone(&transport), Purpose::Restore).await {
        Some(response) => response,
        None => peer.ask(transport, Purpose::Restore).await?,
    };

    Some(response.map_err(|error| message!("{name} runs, but does not report its state: {}", error)))
}

impl Cluster {
    /// The IDs of the hosts that respond. The error is an obstacle.
    async fn find_survivors(&self, joined: &JoinedHost, member: &MemberState) -> Result<BTreeSet<HostId>, Message> {
        let (wrong_clock, own, others) = tokio::join!(
            Box::pin(joined.clock_advice(&joined.transport)),
            StoreReport::collect(&joined.identity, &joined.store, &*self.store_control, Purpose::Restore),
            ask_other_hosts(joined, &member.hosts),
        );
        // Hosts that reject each other's certificates would count as lost, although they may have quorum.
        if let Some(cause) = wrong_clock.filter(|_| own.confirmed.is_none()) {
            return Err(cause);
        }

        // If this host has quorum, that is the obstacle to report, whatever the others say.
        let mut others = if own.confirmed.is_some() { Vec::new() } else { others? };
        others.sort_by(|one, other| one.name.cmp(&other.name));
        match find_obstacle(&own, &others, &member.voters) {
            Some(obstacle) => Err(obstacle),
            None => Ok(others.into_iter().chain([own]).map(|report| report.id).collect()),
        }
    }

    /// Describes what `restore-quorum` on this host would keep and lose, or the obstacle to it. Survivors are the hosts
    /// that respond. Changes nothing.
    pub(crate) async fn plan_quorum(&self, joined: &JoinedHost) -> Result<QuorumPlan, ClusterError> {
        // Wait for an earlier command: while that restarts the member, this host would seem to have no store.
        let _guard = self.change_lock.lock().await;
        let member = self.store_control.member_state().unwrap_or_default();
        let mut plan = QuorumPlan::default();

        let survivors = match self.find_survivors(joined, &member).await {
            Ok(survivors) => survivors,
            Err(obstacle) => {
                plan.obstacle = Some(plan.remedies.record_and_render(refused(&obstacle)));
                return Ok(plan);
            }
        };

        // Without a quorum, only the local member's possibly outdated data can be read.
        let view = View::read_stale(&joined.store.client)
            .await
            .ok_or_else(no_member_error)?;
        for host in &member.hosts {
            if survivors.contains(host.id.as_str()) {
                plan.survivors.insert(host.name.clone());
            } else {
                plan.lost.push(lost_host(host, &view));
            }
        }
        plan.silent_secs = joined.heartbeat.renewed.borrow().elapsed().as_secs();
        plan.last_backup = view
            .backups
            .records
            .values()
            .filter_map(|record| Some(record.last.as_ref()?.time))
            .max();
        plan.lost.sort_by(|one, other| one.name.cmp(&other.name));

        Ok(plan)
    }

    /// Makes this host's member the only one, or finishes an interrupted command, and returns warnings.
    ///
    /// `expected` names the hosts that must still respond, since the operator has not agreed to their loss.
    pub(crate) async fn restore_quorum(
        &self,
        joined: &JoinedHost,
        expected: &[String],
    ) -> Result<Vec<Message>, ClusterError> {
        joined.identity.require_not_cloned()?;
        let _guard = self.change_lock.lock().await;
        // The host may have left its cluster while this waited for the lock.
        if self.host_id().as_ref() != Some(&joined.identity.id) {
            return Err(ClusterError::NoCluster);
        }
        if self.resume_quorum_restore(joined).await? {
            return Ok(Vec::new());
        }
        self.dir.check_space()?;

        // The intent is on disk before the others are asked, so of two concurrent commands at least one sees the other.
        let member = self.store_control.member_state().unwrap_or_default();
        let mut intent = Intent {
            member: member.id,
            cluster: member.cluster,
            survivors: BTreeSet::new(),
        };
        // A host without the store's data is refused below. It writes no intent, which would block the other hosts.
        let has_store_data = !member.hosts.is_empty();
        if has_store_data {
            intent.write(&self.dir)?;
        }

        let survivors = self.find_survivors(joined, &member).await.and_then(|survivors| {
            let is_missing =
                |host: &&HostDocument| expected.contains(&host.name) && !survivors.contains(host.id.as_str());
            match member.hosts.iter().find(is_missing) {
                Some(host) => Err(message!("{} no longer responds: repeat the command", host.name)),
                None => Ok(survivors),
            }
        });
        intent.survivors = match survivors {
            Ok(survivors) => survivors,
            Err(obstacle) => return Intent::remove(&self.dir).and(Err(refused(&obstacle))),
        };

        intent.write(&self.dir)?;
        wait_at("quorum-checked").await;
        self.become_sole_member(joined, &intent).await
    }

    /// Returns whether it has finished an interrupted command. The caller must hold `change_lock`.
    pub(super) async fn resume_quorum_restore(&self, joined: &JoinedHost) -> Result<bool, ClusterError> {
        let Some(intent) = Intent::read(&self.dir) else {
            return Ok(false);
        };

        let is_unfinished = match self.store_control.member_state() {
            Some(member) => {
                let has_new_cluster_id = member.id == intent.member && member.cluster != intent.cluster;
                let is_recorded = Recovery::parse(member.recovery.as_deref()).epoch.cluster == member.cluster;
                has_new_cluster_id && !is_recorded
            }
            None if joined.identity.local_config().is_member => return Err(no_member_error()),
            None => false,
        };

        if is_unfinished {
            self.become_sole_member(joined, &intent).await?;
        }
        Intent::remove(&self.dir).map(|()| is_unfinished)
    }

    /// Restarts this host's member as the only one, and records that in the store, so that the other hosts follow.
    /// Returns warnings.
    ///
    /// If it fails after the restart, the intent stays on disk, and [`Self::resume_quorum_restore`] repeats the rest.
    /// While the intent exists, no gateway reaches the member, and this host's scheduler waits for the cancellations.
    async fn become_sole_member(&self, joined: &JoinedHost, intent: &Intent) -> Result<Vec<Message>, ClusterError> {
        let settings = self.member_settings(&joined.identity.local_config(), None);
        let restarted = self
            .store_control
            .set_role(StoreRole::SoleMember(settings.clone()))
            .await;
        if let Err(error) = restarted {
            self.store_control.set_role(StoreRole::Member(settings)).await?;
            return Err(error);
        }

        // The survivors need time to follow. Otherwise their leases would expire, and their containers fail over.
        let failed = |error: SdkError| {
            ClusterError::internal("recording the restored quorum, which this host will retry", &error)
        };
        retry(|| extend_leases(joined, &intent.survivors))
            .await
            .map_err(failed)?;
        wait_at("quorum-forced").await;
        retry(|| cancel_deploys(joined)).await.map_err(failed)?;

        let member = self.store_control.member_state().ok_or_else(no_member_error)?;
        let record = || async {
            let view = joined.store.quorum_view().await?;
            let mut transaction = start_epoch(&view, now());
            transaction
                .writes
                .extend(record_recovery(&member, &joined.identity.id, intent.cluster));
            joined.store.client.transaction(&transaction).await
        };
        retry(record).await.map_err(failed)?;
        wait_at("quorum-recorded").await;

        // Forget the addresses of the old members, also for the next start.
        joined.use_members(Vec::new())?;
        Intent::remove(&self.dir)?;
        tracing::warn!("the quorum was restored with this host as the only member");

        // Wait for a current view and a lease renewal, so that the operator's next command finds a working host.
        // The quorum is restored even if that times out.
        let mut renewals = joined.heartbeat.renewed.subscribe();
        joined.store.confirm_view().await;
        drop(timeout(QUORUM_TIMEOUT, renewals.changed()).await);
        Ok(joined.agent.learn_from_repository().await)
    }
}

fn no_member_error() -> ClusterError {
    ClusterError::unavailable(
        "this host's member does not respond: remove the cause that its log names, and restart berth",
    )
}

/// Extends the leases of `hosts` to [`SURVIVOR_LEASE_TTL_SECS`]. A host without one is skipped.
async fn extend_leases(joined: &JoinedHost, hosts: &BTreeSet<HostId>) -> Result<(), SdkError> {
    let options = SetOptions {
        ttl: Some(SURVIVOR_LEASE_TTL_SECS),
        refresh: true,
        prev_exist: Some(true),
        ..SetOptions::default()
    };
    for host in hosts {
        if let Err(error) = joined
            .store
            .client
            .set(&keys::document_key("leases", host), "", &options)
            .await
            && !is_conflict(&error)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// The lost members may have had later writes, so a step that seems to be queued may have run.
async fn cancel_deploys(joined: &JoinedHost) -> Result<(), SdkError> {
    let view = joined.store.quorum_view().await?;
    for cancellation in deploys::cancel_all(&view) {
        joined.store.client.transaction(&cancellation).await?;
    }
    Ok(())
}

/// Records the recovery, and all other hosts as gateways, so that no host turns to an old member.
fn record_recovery(member: &MemberState, own: &HostId, old_cluster: u64) -> Vec<Write> {
    let mut recovery = Recovery::parse(member.recovery.as_deref());
    recovery.ancestors.insert(old_cluster);
    recovery.epoch = Epoch {
        time: now().max(recovery.epoch.time + 1),
        cluster: member.cluster,
    };
    let mut writes = Vec::new();
    for host in member.hosts.iter().filter(|host| host.is_member != (host.id == *own)) {
        let document = HostDocument {
            is_member: host.id == *own,
            ..host.clone()
        };
        let text = serde_json::to_string(&document).unwrap_or_default();
        writes.push(Write::set(keys::document_key("hosts", &host.id), text));
    }
    writes.push(Write::set(
        keys::quorum_recovery(),
        serde_json::to_string(&recovery).unwrap_or_default(),
    ));
    writes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::quorum::LogEnd;

    fn report(name: &str, log: Option<(u64, u64)>) -> StoreReport {
        let log = log.map(|(term, index)| LogEnd {
            epoch: Epoch::default(),
            term,
            index,
        });
        StoreReport {
            id: HostId::new(name),
            name: name.to_owned(),
            is_restoring: false,
            confirmed: None,
            log,
            members: Vec::new(),
        }
    }

    fn obstacle(own: &StoreReport, others: &[StoreReport]) -> String {
        find_obstacle(own, others, &["a", "b", "c", "d", "e"].map(str::to_owned))
            .unwrap_or_default()
            .into_text()
    }

    #[test]
    fn only_a_newest_log_of_a_minority_is_restored() {
        let own = report("a", Some((2, 10)));
        for log in [None, Some((2, 10)), Some((1, 99))] {
            assert_eq!(obstacle(&own, &[report("b", log), report("learner", log)]), "");
        }
        for log in [(2, 11), (3, 1)] {
            assert!(obstacle(&own, &[report("b", Some(log))]).ends_with("on b: `berth cluster restore-quorum`"));
        }
        let majority = ["b", "c"].map(|name| report(name, Some((1, 1))));
        assert!(obstacle(&own, &majority).starts_with("a majority"));
        assert!(obstacle(&report("gateway", None), &[own]).ends_with("on a: `berth cluster restore-quorum`"));
        assert!(obstacle(&report("gateway", None), &[]).contains("berth recover"));
    }

    #[test]
    fn another_command_or_quorum_is_an_obstacle() {
        let (own, mut others) = (report("a", Some((2, 10))), [report("b", None)]);
        others[0].is_restoring = true;
        assert!(obstacle(&own, &others).starts_with("b is restoring"));
        others[0].confirmed = Some(Recovery::default());
        assert!(obstacle(&own, &others).starts_with("b has quorum"));
    }
}

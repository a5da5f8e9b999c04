//! Sends the alert about a lost quorum, or a store that takes no writes, from what this host has saved.

use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_cluster_model::alerts::{AlertSetting, Channel, Outage, OutageStep, SealedUrl, blocker, retry_delay};
use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_wire::ids::HostId;
use berth_wire::problems::ProblemList;
use bytes::Bytes;
use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{RETRY_INTERVAL, receiver, timing, wait_for_state};
use crate::cluster::{Cluster, JoinedHost};
use crate::identity::machine::now;
use crate::state::commit::CommitOutcome;
use crate::state::view::{View, host_port};
use crate::transport::http::send_request;
use crate::transport::tls::PeerService;

/// The setting as the store has it, so the URLs stay sealed.
const SETTING_FILE: &str = "alerts.json";
/// Exists from an outage's alert until the store has its record.
const OUTAGE_FILE: &str = "outage.json";
const OUTAGE_PATH: &str = "/berth/alerts/outage";
/// After two missed renewals of its lease, a host doubts that it has quorum.
const LEASE_DOUBT_TIMEOUT: Duration = Duration::from_secs(2 * LEASE_HEARTBEAT_INTERVAL.as_secs() + 1);
/// A host that takes longer to respond is not in this host's group.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before the other hosts are asked again, or the setting is saved again.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Whether the store has lately renewed this host's lease, which takes a majority.
pub(super) fn has_quorum(joined: &JoinedHost) -> bool {
    joined.heartbeat.renewed.borrow().elapsed() < LEASE_DOUBT_TIMEOUT && joined.store.snapshot().is_synced
}

/// What this host has done about the current outage, for the other hosts.
pub(crate) fn step(joined: &JoinedHost) -> OutageStep {
    match read::<Outage>(joined, OUTAGE_FILE) {
        Some(outage) => outage.step,
        None if has_quorum(joined) => OutageStep::None,
        None => OutageStep::Waiting,
    }
}

fn read<T: DeserializeOwned>(joined: &JoinedHost, file: &str) -> Option<T> {
    berth_wire::json::from_str(&joined.identity.dir.read(file).ok()?).ok()
}

/// Writes the file, or removes it for `None`, unless it is that way already. Returns whether the disk has it.
fn save<T: Serialize + DeserializeOwned + PartialEq>(joined: &JoinedHost, file: &str, document: Option<&T>) -> bool {
    let dir = &joined.identity.dir;
    match document {
        _ if read::<T>(joined, file).as_ref() == document => true,
        Some(document) => dir
            .write(file, &serde_json::to_string(document).unwrap_or_default())
            .is_ok(),
        None => dir.remove_file(file).is_ok(),
    }
}

/// Keeps the setting on disk, for a start without quorum.
pub(super) async fn save_setting(joined: &JoinedHost) {
    wait_for_state(joined, |_| true).await;
    loop {
        let setting = joined.store.snapshot().alerts.setting.clone();
        let mut is_prepared = save(joined, SETTING_FILE, setting.as_deref());
        if let Some(url) = setting.as_ref().and_then(|setting| setting.notify.as_ref()) {
            // A gateway must fetch the key while it still reaches a member.
            is_prepared &= receiver::open(joined, Channel::Notify, url).await.is_some();
        }

        if is_prepared {
            wait_for_state(joined, |state| state.alerts.setting != setting).await;
        } else {
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn last_known_url(joined: &JoinedHost) -> Option<SealedUrl> {
    let view = joined.store.snapshot();
    if view.is_synced {
        return view.alerts.url(Channel::Notify).cloned();
    }
    read::<AlertSetting>(joined, SETTING_FILE)?.notify
}

/// Runs until the host leaves the cluster. `blocked` says whether this host's recorder cannot write.
pub(super) async fn run(cluster: &Weak<Cluster>, joined: &JoinedHost, mut blocked: watch::Receiver<bool>) {
    let mut outage = read(joined, OUTAGE_FILE);
    loop {
        let is_writable = has_quorum(joined) && !*blocked.borrow_and_update();
        if is_writable {
            if let Some(ended) = &outage {
                if !hand_over(joined, ended).await {
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
                outage = None;
                save::<Outage>(joined, OUTAGE_FILE, None);
            }

            let doubt = *joined.heartbeat.renewed.borrow() + LEASE_DOUBT_TIMEOUT;
            tokio::select! {
                () = sleep_until(doubt) => {}
                changed = blocked.changed() => if changed.is_err() { return },
            }
            continue;
        }

        let Some(url) = last_known_url(joined) else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let Some(lists) = cluster.upgrade().map(|cluster| cluster.problems.subscribe()) else {
            return;
        };
        let is_lasting = || !has_quorum(joined) || *blocked.borrow();
        report(joined, &url, &lists, &mut outage, is_lasting).await;
    }
}

/// Returns whether the store has what it needs to know of the outage.
async fn hand_over(joined: &JoinedHost, outage: &Outage) -> bool {
    if joined.store.catch_up().await.is_none() {
        return false;
    }
    let decided = outage.hand_over(&joined.store.snapshot(), &joined.identity.id, now());
    match decided {
        Some(transaction) => joined.store.write(&transaction).await == CommitOutcome::Applied,
        None => true,
    }
}

/// Follows an outage while it lasts, and sends it once, unless another host of the group does.
async fn report(
    joined: &JoinedHost,
    url: &SealedUrl,
    lists: &watch::Receiver<Option<Arc<ProblemList>>>,
    outage: &mut Option<Outage>,
    is_lasting: impl Fn() -> bool,
) {
    let mut failures = 0;
    let mut next_attempt = Instant::now();
    loop {
        sleep(RETRY_INTERVAL).await;
        if !is_lasting() {
            return;
        }

        let list = lists.borrow().clone().unwrap_or_default();
        let Some(problem) = blocker(&joined.store.snapshot(), &list, timing(), now()) else {
            continue;
        };
        outage.take_if(|outage| outage.is_superseded_by(problem));
        let outage = outage.get_or_insert_with(|| Outage::begin(&joined.store.snapshot(), problem, timing(), now()));

        if outage.is_due(timing(), now()) && next_attempt <= Instant::now() {
            let mut peers = ask_peers(joined).await;
            if !is_lasting() {
                return;
            }
            // With a lease, this host is not left behind: the others have quorum, but cannot write either.
            peers.retain(|(_, step)| *step != OutageStep::None || !has_quorum(joined));
            next_attempt = Instant::now() + POLL_INTERVAL;
            if let Some(alert) = outage.take_turn(&joined.identity.id, &peers, timing(), now()) {
                let attempt = receiver::send(joined, Channel::Notify, url, Some(&alert)).await;
                outage.note(&attempt);
                failures += 1;
                next_attempt = Instant::now() + Duration::from_secs(retry_delay(failures, &attempt).unsigned_abs());
            }
        }
        if outage.step != OutageStep::Waiting {
            save(joined, OUTAGE_FILE, Some(&*outage));
        }
    }
}

/// The steps of the other hosts that respond.
async fn ask_peers(joined: &JoinedHost) -> Vec<(HostId, OutageStep)> {
    let mut hosts = joined.store.snapshot().hosts.clone();
    if hosts.is_empty()
        && let Ok(Some(stale)) = timeout(PEER_TIMEOUT, View::read_stale(&joined.store.client)).await
    {
        hosts = stale.state.hosts;
    }
    hosts.remove(&joined.identity.id);

    let mut asking = JoinSet::new();
    for (id, host) in hosts {
        let transport = joined.transport.background();
        let ask = async move {
            let address = host_port(&host.address, host.port);
            let stream = transport.dial(&address, PeerService::Engine).await.ok()?;
            let response = send_request(stream, Method::GET, OUTAGE_PATH, Bytes::new(), PEER_TIMEOUT).await;
            Some((id, response.ok()?.json().ok()?))
        };
        asking.spawn(berth_futures::boxed(ask));
    }
    asking.join_all().await.into_iter().flatten().collect()
}

//! What a host tells the others about itself: that it is there, what it is, and what runs on it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_discovery::announce::BEAT;
use berth_discovery::error_codes::{COMPARE_FAILED, KEY_NOT_FOUND};
use berth_discovery::follow::until_multiple_of;
use berth_scheduler::AWAY;
use berth_sdk::{EtcdClient, SdkError, SetOptions};
use berth_wire::cluster::{HostDocument, HostStatus, Inventory};
use berth_wire::docker::{ContainerSummary, ImageSummary, NetworkResource};
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use berth_scheduler::keys::of as key;

use crate::cluster::Active;
use crate::copies::documents::{is_anonymous, is_made_network};
use crate::refusal::Refusal;

/// Seconds that a host counts as there without a word. It says one at each [`BEAT`]: two may be lost.
const LEASE: u64 = 3 * BEAT.as_secs();
/// When a renewal takes longer, a gateway looks for a better member.
const SLOW_RENEWAL: Duration = Duration::from_millis(700);
/// Seconds that it counts as there after its process has ended and left the containers running.
const STRETCHED: u64 = 60;
/// A second stranger's value in the lease within this time shows a copy of the host; one alone may be a restored backup.
const SUSPICION: Duration = Duration::from_secs(30);
/// A burst of changes becomes one document.
const QUIET: Duration = Duration::from_millis(100);
/// How often load and memory are looked at when nothing else has changed.
const UPKEEP: Duration = Duration::from_secs(30);
/// Every host hears of every status, so a load is news only when it is off by this much, and by this share of itself.
const LOAD_STEP: f64 = 0.2;
/// Free memory is news when it is off by one of so many parts of all memory.
const MEMORY_STEPS: u64 = 50;
/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(500);
/// The longest document: the store takes 1.5 MB, some of which the form needs.
const LONGEST: usize = 1 << 20;
/// Images, volumes and networks that a host tells of; the others count only while it answers.
const MOST_LISTED: usize = 1_000;

/// Holds the lease of a host for as long as it runs.
pub(crate) async fn hold_lease(store: EtcdClient, host: Arc<Active>) {
    let (id, word) = (&host.id, &host.lease);
    let key = key("leases", id);
    let (mut is_held, mut suspected) = (false, None::<Instant>);
    loop {
        if !is_held {
            host.singles.lose();
        }
        let write = host.begin_lease_write();
        let options = SetOptions {
            ttl: Some(LEASE),
            refresh: !write.is_visible,
            prev_value: is_held.then(|| word.clone()),
            ..SetOptions::default()
        };
        let begun = Instant::now();
        let mut renewal = std::pin::pin!(store.set(&key, word, &options));
        let prompt = timeout_at(begun + SLOW_RENEWAL, &mut renewal).await;
        if !matches!(prompt, Ok(Ok(_))) {
            host.upstreams.suspected.notify_one();
        }
        let result = match prompt {
            Ok(result) => result,
            Err(_) => renewal.await,
        };
        match result {
            Ok(answer) => {
                host.renewed.send_replace(Instant::now());
                host.confirm_lease_write(write, LEASE, answer.event.node.modified_index)
                    .await;
                is_held = true;
                // All hosts renew at the same moments: their writes share a flush, and the leases of hosts that vanish together end together.
                sleep(until_multiple_of(BEAT)).await;
            }
            Err(error) if error.store_code() == Some(COMPARE_FAILED) => {
                is_held = false;
                if suspected
                    .replace(Instant::now())
                    .is_some_and(|last| last.elapsed() < SUSPICION)
                {
                    tracing::error!(
                        host = id,
                        "another machine is this host of the cluster, too: one is a copy of the other. Run berth leave on the \
                         copy, and then berth join"
                    );
                    sleep(Duration::from_secs(LEASE)).await;
                }
            }
            Err(error) if is_held && error.store_code() == Some(KEY_NOT_FOUND) => is_held = false,
            Err(error) => {
                tracing::debug!(error = error.chain(), "the host's lease was not renewed");
                sleep_until(begun + PAUSE).await;
            }
        }
    }
}

/// Tells the others that this process ends and its containers run on.
pub(crate) async fn step_away(host: &Active) {
    let options = SetOptions {
        ttl: Some(STRETCHED),
        prev_value: Some(host.lease.clone()),
        ..SetOptions::default()
    };
    let mut write = host.begin_lease_write();
    write.is_visible = false;
    match host.writer.set(&key("leases", &host.id), AWAY, &options).await {
        // The next process may shorten the lease to the usual time.
        Ok(answer) => {
            host.confirm_lease_write(write, LEASE, answer.event.node.modified_index)
                .await
        }
        Err(error) => tracing::debug!(error = error.chain(), "the host's lease was not stretched"),
    }
}

/// Writes what a host is. One that is not in the cluster any more does not come back by that.
pub(crate) async fn write_host(
    store: &EtcdClient,
    host: &HostDocument,
    is_new: bool,
) -> Result<(), SdkError> {
    let text = serde_json::to_string(host).unwrap_or_default();
    let options = SetOptions {
        prev_exist: (!is_new).then_some(true),
        ..SetOptions::default()
    };
    store
        .set(&key("hosts", &host.id), &text, &options)
        .await
        .map(drop)
}

/// Tells what runs here and what the host has, whenever that changes.
pub(crate) async fn tell_status(store: EtcdClient, host: Arc<Active>) {
    let key = key("status", &host.id);
    let (mut told, mut due) = (None, Instant::now());
    loop {
        let is_due = due <= Instant::now();
        let telling = async {
            let status = HostStatus {
                containers: containers(&host).await?,
                load: load(),
                memory_free: memory("MemAvailable:"),
                time: now(),
                inventory: inventory(&host).await?,
            };
            let is_told = told.as_ref().is_some_and(|told: &HostStatus| {
                let is_same = told.containers == status.containers && told.inventory == status.inventory;
                // A restored backup has an older status, or none.
                let is_stored = || {
                    host.view
                        .borrow()
                        .status
                        .get(&host.id)
                        .is_some_and(|stored| stored.time == told.time)
                };
                is_same && (!is_due || is_stored() && is_as_busy(told, &status, memory("MemTotal:")))
            });
            if !is_told {
                let written = store.set(&key, &text_of(&status), &SetOptions::default()).await;
                written.map_err(|error| Refusal::unavailable(error.chain()))?;
                told = Some(status);
            }
            Ok::<_, Refusal>(())
        };
        if let Err(refusal) = telling.await {
            tracing::debug!(reason = refusal.message, "the host's containers were not told");
            sleep(PAUSE).await;
            continue;
        }
        if is_due {
            due = Instant::now() + until_multiple_of(UPKEEP);
        }
        drop(timeout_at(due, host.news.for_status.notified()).await);
        sleep(QUIET).await;
    }
}

/// Whether load and free memory are still about what was told.
fn is_as_busy(told: &HostStatus, now: &HostStatus, all_memory: u64) -> bool {
    (told.load - now.load).abs() < LOAD_STEP * told.load.max(1.0)
        && told.memory_free.abs_diff(now.memory_free) < all_memory / MEMORY_STEPS
}

async fn containers(host: &Active) -> Result<Vec<ContainerSummary>, Refusal> {
    let mut containers: Vec<ContainerSummary> =
        host.look_up("/containers/json?all=1").await?.unwrap_or_default();
    for container in &mut containers {
        // It says how long ago something was, and would change all the time.
        container.status.clear();
    }
    Ok(containers)
}

async fn inventory(host: &Active) -> Result<Inventory, Refusal> {
    let images: Vec<ImageSummary> = host.look_up("/images/json").await?.unwrap_or_default();
    let networks: Vec<NetworkResource> = host.look_up("/networks").await?.unwrap_or_default();
    let volumes: Value = host.look_up("/volumes").await?.unwrap_or_default();
    let volumes = volumes["Volumes"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|volume| volume["Name"].as_str());
    let networks = networks
        .into_iter()
        .filter(|network| is_made_network(&network.name));
    Ok(Inventory {
        images: images
            .into_iter()
            .take(MOST_LISTED)
            .map(|image| (image.id, image.repo_tags))
            .collect(),
        volumes: volumes
            .filter(|name| !is_anonymous(name))
            .take(MOST_LISTED)
            .map(str::to_owned)
            .collect(),
        networks: networks
            .take(MOST_LISTED)
            .map(|network| (network.id, network.name))
            .collect(),
        reserved: host.reserved(),
    })
}

/// With thousands of containers the labels go first, then the containers that do not run.
fn text_of(status: &HostStatus) -> String {
    let text = |status: &HostStatus| serde_json::to_string(status).unwrap_or_default();
    let whole = text(status);
    if whole.len() <= LONGEST {
        return whole;
    }
    let mut less = status.clone();
    for container in &mut less.containers {
        container.labels.clear();
        container.mounts.clear();
        container.network_settings.networks.clear();
    }
    if text(&less).len() > LONGEST {
        less.containers.retain(|container| container.state == "running");
    }
    while text(&less).len() > LONGEST {
        if less.containers.is_empty() {
            less.inventory = Inventory::default();
        }
        less.containers.truncate(less.containers.len() / 2);
    }
    text(&less)
}

/// Seconds since 1970.
pub(crate) fn now() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

fn load() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ')
        .next()
        .and_then(|first| first.parse().ok())
        .unwrap_or(0.0)
}

/// A line of the kernel's account of memory, in bytes.
pub(crate) fn memory(name: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let kibibytes = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kibibytes.unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_containers_fit_into_a_document() {
        let container = |number: usize| ContainerSummary {
            id: format!("{number:064}"),
            state: if number.is_multiple_of(2) {
                "running"
            } else {
                "exited"
            }
            .to_owned(),
            labels: [("label".to_owned(), "x".repeat(500))].into(),
            ..ContainerSummary::default()
        };
        let of = |count: usize| HostStatus {
            containers: (0..count).map(container).collect(),
            ..HostStatus::default()
        };
        for count in [0, 100, 2_000, 20_000] {
            let text = text_of(&of(count));
            assert!(text.len() <= LONGEST, "{count}: {}", text.len());
            let read: HostStatus = serde_json::from_str(&text).expect("a document");
            assert_eq!(read.containers.is_empty(), count == 0);
        }
    }

    #[test]
    fn small_changes_of_load_and_memory_are_no_news() {
        let status = |(load, memory_free)| HostStatus {
            load,
            memory_free,
            ..HostStatus::default()
        };
        for (told, now, is_news) in [
            ((0.0, 500), (0.15, 490), false),
            ((0.0, 500), (0.25, 500), true),
            ((8.0, 500), (9.0, 510), false),
            ((8.0, 500), (6.0, 500), true),
            ((0.0, 500), (0.0, 470), true),
        ] {
            assert_eq!(
                !is_as_busy(&status(told), &status(now), 1_000),
                is_news,
                "{now:?}"
            );
        }
    }

    #[test]
    fn the_host_has_memory() {
        assert!(memory("MemTotal:") > memory("MemAvailable:"));
    }
}

//! What a host tells the others about itself: that it is there, what it is, and what runs on it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_sdk::{EngineClient, EtcdClient, EventsOptions, ListOptions, SdkError, SetOptions};
use berth_wire::cluster::{HostDocument, HostStatus};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::state::key;

/// Seconds that a host counts as there without a word.
const LEASE: u64 = 9;
/// How often it says that it is: two words may be lost.
const RENEWAL: Duration = Duration::from_secs(3);
/// A burst of changes becomes one document.
const QUIET: Duration = Duration::from_millis(100);
/// How often load and memory are told when nothing else has changed.
const UPKEEP: Duration = Duration::from_secs(30);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// The longest document: the store takes 1.5 MB, some of which the form needs.
const LONGEST: usize = 1 << 20;

/// Bytes of a document that the store does not have.
const KEY_NOT_FOUND: u16 = 100;
const COMPARE_FAILED: u16 = 101;

/// Holds the lease of a host for as long as it runs.
pub(crate) async fn hold_lease(store: EtcdClient, id: String, word: String) {
    let key = key("leases", &id);
    let mut is_held = false;
    loop {
        let options = SetOptions {
            ttl: Some(LEASE),
            refresh: is_held,
            prev_value: is_held.then(|| word.clone()),
            ..SetOptions::default()
        };
        let begun = Instant::now();
        match store.set(&key, &word, &options).await {
            Ok(_) => is_held = true,
            Err(error) if error.store_code() == Some(COMPARE_FAILED) => {
                tracing::error!(
                    host = id,
                    "another machine is this host of the cluster, too: one is a copy of the other. Run berth leave on the \
                     copy, and then berth join"
                );
                is_held = false;
                sleep(Duration::from_secs(LEASE)).await;
            }
            Err(error) => {
                is_held = is_held && error.store_code() != Some(KEY_NOT_FOUND);
                tracing::debug!(error = error.chain(), "the host's lease was not renewed");
                sleep(PAUSE).await;
                continue;
            }
        }
        sleep(RENEWAL.saturating_sub(begun.elapsed())).await;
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

/// Tells what runs here, whenever that changes.
pub(crate) async fn tell_status(store: EtcdClient, engine: EngineClient, id: String) {
    let changed = Arc::new(Notify::new());
    let _events = AbortOnDrop(tokio::spawn(listen(engine.clone(), Arc::clone(&changed))));
    let key = key("status", &id);
    let (mut told, mut when) = (None, Instant::now());
    loop {
        match engine
            .list(&ListOptions {
                all: true,
                ..ListOptions::default()
            })
            .await
        {
            Ok(mut containers) => {
                // It says how long ago something was, and would change all the time.
                containers
                    .iter_mut()
                    .for_each(|container| container.status.clear());
                if told.as_ref() != Some(&containers) || when.elapsed() >= UPKEEP {
                    let status = HostStatus {
                        containers,
                        load: load(),
                        memory_free: memory("MemAvailable:"),
                        time: now(),
                        ..HostStatus::default()
                    };
                    match store.set(&key, &text_of(&status), &SetOptions::default()).await {
                        Ok(_) => (told, when) = (Some(status.containers), Instant::now()),
                        Err(error) => {
                            tracing::debug!(error = error.chain(), "the host's containers were not told");
                            sleep(PAUSE).await;
                            continue;
                        }
                    }
                }
            }
            Err(error) => {
                tracing::debug!(error = error.chain(), "the engine does not answer yet");
                sleep(PAUSE).await;
                continue;
            }
        }
        // Without a change the figures are due some time.
        drop(timeout(UPKEEP.saturating_sub(when.elapsed()), changed.notified()).await);
        sleep(QUIET).await;
    }
}

/// A task that ends with its owner.
struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Says when something has happened to containers.
async fn listen(engine: EngineClient, changed: Arc<Notify>) {
    let options = EventsOptions {
        filters: vec![("type".to_owned(), "container".to_owned())],
        ..EventsOptions::default()
    };
    loop {
        if let Ok(mut events) = engine.events_of(&options).await {
            // Some may have been missed.
            changed.notify_one();
            while let Ok(Some(_)) = events.next_line().await {
                changed.notify_one();
            }
        }
        sleep(PAUSE).await;
    }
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
    use berth_wire::docker::ContainerSummary;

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
    fn the_host_has_memory() {
        assert!(memory("MemTotal:") > memory("MemAvailable:"));
    }
}

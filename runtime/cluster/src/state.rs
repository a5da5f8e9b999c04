//! What the hosts have told about themselves, followed in the store.
//!
//! ```text
//!   leases/ID   goes 9 s after the last word of a host ─┐
//!   hosts/ID    what it is                              ├──► one view, the same on every host
//!   status/ID   what runs there, and how busy it is  ───┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_discovery::follow::{EventOrGap, Events, list};
use berth_sdk::EtcdClient;
use berth_wire::cluster::{DIRECTORY, HostDocument, HostRow, HostStatus};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Pause after a failure before the store is asked again.
const PAUSE: Duration = Duration::from_millis(500);

/// All hosts.
#[derive(Debug, Clone, Default)]
pub(crate) struct View {
    pub(crate) hosts: BTreeMap<String, Arc<HostDocument>>,
    pub(crate) status: BTreeMap<String, Arc<HostStatus>>,
    /// Those with a lease.
    alive: BTreeSet<String>,
    /// Since when the others have none, as far as it was seen.
    silent: BTreeMap<String, Instant>,
    /// The store was read: a host that is not here does not belong to the cluster.
    pub(crate) is_known: bool,
}

/// The key of a document.
pub(crate) fn key(kind: &str, id: &str) -> String {
    format!("{DIRECTORY}/{kind}/{id}")
}

impl View {
    fn of(files: BTreeMap<String, String>, before: &View) -> View {
        let mut view = View {
            silent: before.silent.clone(),
            is_known: true,
            ..View::default()
        };
        for (key, value) in files {
            view.apply(&key, Some(&value));
        }
        view.note_silence();
        view
    }

    /// A key has this value from now on, or is gone.
    fn apply(&mut self, key: &str, value: Option<&str>) {
        let name = key
            .strip_prefix(DIRECTORY)
            .and_then(|rest| rest.strip_prefix('/'));
        let Some((kind, id)) = name.and_then(|name| name.split_once('/')) else {
            return;
        };
        let id = id.to_owned();
        match (kind, value) {
            ("leases", Some(_)) => {
                self.silent.remove(&id);
                self.alive.insert(id);
            }
            ("leases", None) => drop(self.alive.remove(&id)),
            ("hosts", None) => drop(self.hosts.remove(&id)),
            ("status", None) => drop(self.status.remove(&id)),
            // What a newer berth writes in another way is as good as nothing.
            ("hosts", Some(value)) => {
                if let Ok(host) = serde_json::from_str(value) {
                    self.hosts.insert(id, Arc::new(host));
                }
            }
            ("status", Some(value)) => {
                if let Ok(status) = serde_json::from_str(value) {
                    self.status.insert(id, Arc::new(status));
                }
            }
            _ => {}
        }
    }

    fn note_silence(&mut self) {
        self.silent.retain(|id, _| self.hosts.contains_key(id));
        for id in self.hosts.keys().filter(|id| !self.alive.contains(*id)) {
            self.silent.entry(id.clone()).or_insert_with(Instant::now);
        }
    }

    /// For how long nothing was heard of a host; `None` for one that is there.
    pub(crate) fn silent_for(&self, id: &str) -> Option<Duration> {
        self.silent.get(id).map(Instant::elapsed)
    }

    /// Hosts as people see them, in the order of their names.
    pub(crate) fn rows(&self, own: &str) -> Vec<HostRow> {
        let mut rows: Vec<HostRow> = self.hosts.values().map(|host| self.row(host, own)).collect();
        rows.sort_by(|one, other| one.host.name.cmp(&other.host.name));
        rows
    }

    fn row(&self, host: &HostDocument, own: &str) -> HostRow {
        let status = self.status.get(&host.id);
        let containers = status.map_or(&[][..], |status| &status.containers);
        let count = |count: usize| u64::try_from(count).unwrap_or(u64::MAX);
        let running = containers.iter().filter(|container| container.state == "running");
        HostRow {
            host: host.clone(),
            is_own: host.id == own,
            silent: self.silent_for(&host.id).map(|silent| silent.as_secs()),
            running: count(running.count()),
            containers: count(containers.len()),
            load: status.map_or(0.0, |status| status.load),
            memory_free: status.map_or(0, |status| status.memory_free),
            ..HostRow::default()
        }
    }

    /// `HOST:PORT` of hosts that have a member of the store, those that are there first.
    pub(crate) fn members(&self, but: &str) -> Vec<String> {
        let members = self
            .hosts
            .values()
            .filter(|host| host.is_member && host.id != but);
        let mut members: Vec<&Arc<HostDocument>> = members.collect();
        members.sort_by_key(|host| (self.silent.contains_key(&host.id), host.since));
        members
            .into_iter()
            .map(|host| place(&host.address, host.port))
            .collect()
    }
}

/// `HOST:PORT`, with brackets around an address of IPv6.
pub(crate) fn place(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Follows the documents for as long as somebody wants to know.
pub(crate) async fn follow(store: EtcdClient, views: watch::Sender<Arc<View>>) {
    while !views.is_closed() {
        let (files, index) = match list(&store, DIRECTORY).await {
            Ok(listed) => listed,
            Err(failures) => {
                let error = failures.into_error().chain();
                tracing::debug!(error, "the hosts of the cluster cannot be read");
                sleep(PAUSE).await;
                continue;
            }
        };
        let view = View::of(files, &views.borrow());
        views.send_replace(Arc::new(view));
        let mut events = Events::new(&store, DIRECTORY, true, Some(index + 1));
        loop {
            match events.next().await {
                Ok(EventOrGap::Event(answer)) => {
                    let node = answer.event.node;
                    let is_gone = matches!(
                        answer.event.action.as_str(),
                        "delete" | "expire" | "compareAndDelete"
                    );
                    let value = node.value.filter(|_| !is_gone);
                    views.send_modify(|view| {
                        let view = Arc::make_mut(view);
                        view.apply(&node.key, value.as_deref());
                        view.note_silence();
                    });
                }
                Ok(EventOrGap::Resumed) => {}
                Ok(EventOrGap::Gap(_)) => break,
                Err(_) => sleep(PAUSE).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(id: &str, is_member: bool) -> String {
        let host = HostDocument {
            id: id.to_owned(),
            name: format!("name-{id}"),
            address: format!("192.0.2.{}", id.len()),
            port: 2377,
            is_member,
            ..HostDocument::default()
        };
        serde_json::to_string(&host).expect("a document")
    }

    #[test]
    fn a_host_without_a_lease_is_silent() {
        let files = [
            (key("hosts", "a"), host("a", true)),
            (key("hosts", "bb"), host("bb", true)),
            (key("leases", "a"), "x".to_owned()),
        ];
        let mut view = View::of(files.into(), &View::default());
        assert_eq!(
            (view.silent_for("a"), view.silent_for("bb").is_some()),
            (None, true)
        );
        assert_eq!(view.members(""), ["192.0.2.1:2377", "192.0.2.2:2377"]);
        view.apply(&key("leases", "bb"), Some("y"));
        view.apply(&key("leases", "a"), None);
        view.note_silence();
        assert_eq!(view.members(""), ["192.0.2.2:2377", "192.0.2.1:2377"]);
        assert_eq!(view.members("a"), ["192.0.2.2:2377"]);
        view.apply(&key("hosts", "a"), None);
        view.note_silence();
        assert_eq!(view.rows("bb").len(), 1);
        assert!(view.rows("bb")[0].is_own && view.rows("bb")[0].silent.is_none());
        view.apply(&key("hosts", "c"), Some("not a document"));
        view.apply("/other", Some("x"));
        assert_eq!(view.hosts.len(), 1);
    }
}

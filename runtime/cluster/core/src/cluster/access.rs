//! Keeps this host's access ports open while a grant is valid and a quorum confirms that.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use berth_access::StoreConnector;
use berth_access_port::{AccessPort, Admission};
use berth_services::follow::index_from_not_found_error;
use berth_wire::access::{Person, Role};
use berth_wire::grants::{self, DOCKER_PORT, KEYS_PORT};
use berth_wire::maps::CollectMap as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{Cluster, JoinedHost};
use crate::identity::machine::now;
use crate::state::view::View;
use crate::state::{ClusterStore, Consistency, get_key};

mod certificate;

/// The ports close when the last quorum read is this old, since the host could miss a revocation. With
/// [`CHECK_INTERVAL`], their connections end within 30 s.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(29);
/// How often the grants are confirmed by a quorum read, and the server certificate is checked.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// How often expiries are checked, and a busy port is tried again.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After the last grant has ended, the ports reject all clients for this long before they close. So an open page learns
/// that it is revoked, which it could not tell from a host that is down.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of this host's access ports.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AccessStatus {
    /// The fingerprints of the admitted certificates.
    pub(crate) admitted: BTreeSet<String>,
    /// Why a port is closed although a grant exists.
    pub(crate) problems: Vec<String>,
}

/// The result of a quorum read of all grants.
struct Confirmation {
    /// When the read was sent.
    started: Instant,
    /// The store's index at the read.
    index: u64,
    /// The store keys of the grants that existed then.
    keys: BTreeSet<String>,
}

/// The listeners, which close when this is dropped.
struct Ports {
    joined: Arc<JoinedHost>,
    connector: Arc<dyn StoreConnector>,
    /// The engine's API server serves the Docker port, so that it is covered by `--privilege-split`.
    docker: watch::Sender<Option<AccessPort>>,
    open: BTreeMap<u16, watch::Sender<Admission>>,
}

impl Cluster {
    /// Subscribes to the access port of the Docker API, which the caller must serve.
    #[must_use]
    pub fn docker_access_port(&self) -> watch::Receiver<Option<AccessPort>> {
        self.docker_access_port.subscribe()
    }

    /// Returns the loop that serves the access ports. They close when it is dropped.
    pub(super) fn serve_access_ports(&self, joined: &Arc<JoinedHost>) -> impl Future<Output = ()> + use<> {
        let joined = Arc::clone(joined);
        let bridge = self.settings.bridge.clone();
        let ports = Ports {
            joined: Arc::clone(&joined),
            connector: Arc::clone(&self.connector),
            docker: self.docker_access_port.clone(),
            open: BTreeMap::new(),
        };
        async move {
            let confirmation = watch::Sender::default();
            let server_pem = watch::Sender::default();
            tokio::join!(
                ports.run(confirmation.subscribe(), server_pem.subscribe()),
                confirm_grants(&joined.store, &confirmation),
                certificate::keep_current(&joined, &bridge, &server_pem),
            );
        }
    }
}

impl Ports {
    /// Opens and closes the ports for remote users for as long as the host is in its cluster, and publishes their
    /// [`AccessStatus`]. They are open while the host has a server certificate and a grant (a person's permission to
    /// connect) is valid, as confirmed by a recent quorum read.
    ///
    /// `confirmation` is `None` before the first quorum read, and `server_pem` while there is no certificate.
    async fn run(
        mut self,
        mut confirmation: watch::Receiver<Option<Confirmation>>,
        mut server_pem: watch::Receiver<Option<String>>,
    ) {
        let mut closes_at = None;
        loop {
            let view = self.joined.store.snapshot();
            let confirmed_at = confirmation.borrow().as_ref().map(|read| read.started);
            // This is `None` without a recent quorum read, and empty if no grant is valid.
            let people = admitted_people(&view, confirmation.borrow().as_ref());
            let pem = server_pem.borrow().clone();

            let mut status = AccessStatus::default();
            match (people, pem) {
                (Some(people), Some(server_pem)) if !people.is_empty() => {
                    closes_at = None;
                    if people.values().any(|person| person.role == Role::Deployer) {
                        let engine = self.joined.agent.local_engine().await;
                        engine.set_cluster_networks(cluster_networks(&view));
                    }
                    status.admitted = people.keys().cloned().collect();
                    // Without another quorum read, the admission ends then, since a revocation might go unnoticed.
                    let deadline = confirmed_at.map(|time| (time + QUORUM_LOSS_TIMEOUT).into_std());
                    let admission = Admission {
                        server_pem,
                        people,
                        deadline,
                    };
                    for port in [KEYS_PORT, DOCKER_PORT] {
                        if let Err(error) = self.open(port, &admission).await {
                            status.problems.push(format!("cannot listen on port {port}: {error}"));
                        }
                    }
                }
                (Some(people), _) if people.is_empty() && !self.open.is_empty() => {
                    self.reject_all();
                    if *closes_at.get_or_insert(Instant::now() + FAREWELL_TIMEOUT) <= Instant::now() {
                        self.close();
                    }
                }
                (people, _) => {
                    let has_lost_quorum = people.is_none();
                    if has_lost_quorum && !self.open.is_empty() {
                        tracing::warn!("the access ports are closed until this host reaches a majority of the store");
                    }
                    self.close();
                }
            }

            // A busy port is tried again in each round, so log only a change.
            if self.joined.access.borrow().problems != status.problems {
                status.problems.iter().for_each(|problem| tracing::warn!("{problem}"));
            }
            replace_if_changed(&self.joined.access, status);

            tokio::select! {
                () = wait_for_next_check(&self.joined.store, view, CHECK_INTERVAL) => {}
                () = sleep(CHECK_INTERVAL), if !self.open.is_empty() => {}
                _ = confirmation.changed() => {}
                _ = server_pem.changed() => {}
            }
        }
    }

    /// Opens the port with this `number`, or updates whom it admits if it is open already.
    async fn open(&mut self, number: u16, admission: &Admission) -> io::Result<()> {
        if let Some(sender) = self.open.get(&number) {
            replace_if_changed(sender, admission.clone());
            return Ok(());
        }

        let address = SocketAddr::new(self.joined.identity.local_config().listen.ip(), number);
        let listener = Arc::new(TcpListener::bind(address).await?.into_std()?);
        let (sender, admission) = watch::channel(admission.clone());
        let port = AccessPort { listener, admission };

        if number == DOCKER_PORT {
            self.docker.send_replace(Some(port));
        } else {
            let connector = Arc::clone(&self.connector);
            // Only gRPC clients offer nothing but HTTP/2.
            berth_futures::spawn(port.serve(&["http/1.1", "h2"], move |client| {
                let connector = Arc::clone(&connector);
                Box::pin(async move { connector.connect(client).await })
            }));
        }

        self.open.insert(number, sender);
        tracing::info!(%address, "access port opened");
        Ok(())
    }

    fn reject_all(&self) {
        for port in self.open.values() {
            port.send_if_modified(|admission| !std::mem::take(&mut admission.people).is_empty());
        }
    }

    fn close(&mut self) {
        if std::mem::take(&mut self.open).contains_key(&DOCKER_PORT) {
            self.docker.send_replace(None);
        }
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        self.close();
    }
}

/// The addresses of all hosts and of their containers, each with the length of its prefix.
fn cluster_networks(view: &View) -> Vec<(IpAddr, u8)> {
    let hosts = view
        .hosts
        .values()
        .filter_map(|host| host.address.parse::<IpAddr>().ok());
    let hosts = hosts.map(|address| (address, if address.is_ipv4() { 32 } else { 128 }));
    let overlays = view.network.overlays.values().map(|overlay| overlay.subnet);
    let subnets = overlays.chain(view.network.active_range());
    hosts
        .chain(subnets.map(|subnet| (subnet.address.into(), subnet.prefix_len)))
        .collect()
}

fn replace_if_changed<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    if *sender.borrow() != new {
        sender.send_replace(new);
    }
}

/// The holders of valid grants; `None` without a recent quorum. The quorum read overrules a watch that is stuck.
fn admitted_people(view: &View, confirmation: Option<&Confirmation>) -> Option<BTreeMap<String, Person>> {
    let read = confirmation.filter(|read| read.started.elapsed() < QUORUM_LOSS_TIMEOUT)?;
    let valid = view.grants.values().filter(|grant| grant.expires > now());
    // The read cannot list a grant that was written after it.
    let confirmed = valid.filter(|grant| grant.index > read.index || read.keys.contains(&grant.key()));

    let people = confirmed.map(|grant| {
        let person = Person {
            name: grant.name.clone(),
            role: grant.role,
            scope: grant.scope.clone(),
        };
        (grant.fingerprint.clone(), person)
    });
    Some(people.collect_map())
}

/// Waits until the grants differ from those in `seen`, or for `interval` if there are any.
async fn wait_for_next_check(store: &ClusterStore, seen: Arc<View>, interval: Duration) {
    let grants = seen.grants.clone();
    drop(seen);

    let mut views = store.view.clone();
    let changed = async {
        if views.wait_for(|view| view.grants != grants).await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    if grants.is_empty() {
        changed.await;
    } else {
        drop(timeout(interval, changed).await);
    }
}

/// Repeats a quorum read of the grants while there are any, and publishes each one that succeeds.
async fn confirm_grants(store: &ClusterStore, confirmation: &watch::Sender<Option<Confirmation>>) {
    let call = get_key(&grants::directory(), Consistency::Quorum);
    loop {
        let view = store.snapshot();
        let started = Instant::now();
        if !view.grants.is_empty() {
            let listing = match store.writer.send(&call).await {
                Ok(response) => Some((response.index, response.event.node.nodes)),
                Err(failures) => index_from_not_found_error(&failures).map(|index| (index, Vec::new())),
            };
            if let Some((index, nodes)) = listing {
                let keys = nodes.into_iter().map(|node| node.key).collect();
                confirmation.send_replace(Some(Confirmation { started, index, keys }));
            }
        }
        wait_for_next_check(store, view, REFRESH_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_counts_only_while_a_recent_quorum_read_agrees() {
        let (mut view, key) = (View::default(), format!("{}/f", grants::directory()));
        let grant = serde_json::json!({ "name": "ops", "role": "admin", "fingerprint": "f", "expires": i64::MAX });
        view.state.apply(&key, Some(&grant.to_string()), 5);
        let admitted = |age: u64, index, is_listed: bool| {
            let started = Instant::now() - Duration::from_secs(age);
            let keys = is_listed.then(|| key.clone()).into_iter().collect();
            admitted_people(&view, Some(&Confirmation { started, index, keys })).map(|people| people.len())
        };
        assert_eq!(admitted(0, 5, true), Some(1));
        assert_eq!(admitted(0, 4, false), Some(1));
        assert_eq!(admitted(0, 6, false), Some(0));
        assert_eq!(admitted(29, 5, true), None);
    }
}

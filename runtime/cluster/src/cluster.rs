//! The cluster of this process: forming one, joining, leaving, and everything that runs as long as the host belongs to it.
//!
//! ```text
//!   no cluster ──► up ──────────────► member ──► leave ──► no cluster
//!        └───────► join ──► gateway ──►┘ ▲
//!                              └─────────┘  when the cluster wants one more member (see `roles`)
//! ```
//!
//! One change happens at a time. What makes a host belong to the cluster, its document on the disk, is written last and removed first:
//! a process that is killed in between finds itself on one of the two sides, and the same command can be given again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use berth_discovery::announce::Fencing;
use berth_discovery::follow::KEPT_CONNECTION;
use berth_scheduler::{keys, may_run};
use berth_sdk::EtcdClient;
use berth_wire::cluster::{HOSTS_KEY, HostDocument, HostRow, Reserved};
use http::{HeaderName, HeaderValue};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::agent::{hold_lease, step_away, tell_status};
use crate::copies::Fetching;
use crate::copies::news::{News, listen as listen_to_engine};
use crate::copies::records::Records;
use crate::door::Door;
use crate::engines::{KeptConnections, keep_warm};
use crate::entrance::Entrance;
use crate::own_host::{Folder, OwnHost};
use crate::refusal::Refusal;
use crate::relay::{Relay, Upstreams};
use crate::roles::{Advertised, StoreHalf};
use crate::singles::{Deadlines, Singles};
use crate::state::{View, follow};
use crate::ways::Ways;

mod change;
mod duplicate;
mod leave;
mod member;
mod place;
mod renewal;
mod upkeep;

pub use duplicate::is_duplicate;
pub use member::role_of;

/// Longest wait for the store when a host renews its lease or writes about containers; then it tries again.
const LONGEST_WRITE: Duration = Duration::from_secs(2);

/// How long a request waits for the first read of the state; an election fits in.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// What a cluster has to know of this process.
#[derive(Debug, Clone)]
pub struct ClusterSettings {
    /// Where the process keeps its data; the cluster has a folder in it.
    pub data_dir: PathBuf,
    /// The engine's own socket.
    pub engine: PathBuf,
    /// Berth's version.
    pub version: String,
    /// The name of this machine.
    pub host_name: String,
    /// The directory in the store where containers are registered.
    pub services: String,
    /// The labels that the process was started with.
    pub labels: BTreeMap<String, String>,
    /// What constraints can ask for without a label.
    pub facts: BTreeMap<String, String>,
    /// The engine's own bridge, which leads to no other host.
    pub bridge: String,
    /// For how long a member of the store may be silent before a gateway takes its place.
    pub replace_member_after: Duration,
}

/// What the tasks of a host share that belongs to a cluster.
#[derive(Debug)]
pub(crate) struct Active {
    pub(crate) id: String,
    pub(crate) key: String,
    pub(crate) folder: Folder,
    pub(crate) ways: Arc<Ways>,
    pub(crate) upstreams: Arc<Upstreams>,
    /// When the host's lease was last renewed, or this process has started.
    pub(crate) renewed: watch::Sender<Instant>,
    /// Another machine is this host; see [`duplicate`].
    duplicate: AtomicBool,
    /// A client with the hosts' key.
    pub(crate) store: EtcdClient,
    /// The same for many small writes.
    pub(crate) writer: EtcdClient,
    pub(crate) view: watch::Receiver<Arc<View>>,
    /// The value of the host's lease, another one after each start.
    pub(crate) lease: String,
    /// The engine's own socket.
    pub(crate) engine: PathBuf,
    pub(crate) records: Records,
    pub(crate) singles: Singles,
    /// See [`Fencing::registered`].
    pub(crate) registered: watch::Sender<Option<BTreeSet<String>>>,
    pub(crate) kept: KeptConnections,
    pub(crate) news: News,
    pub(crate) fetching: Fetching,
    /// Containers of one group need the same network at the same moment.
    pub(crate) making_network: tokio::sync::Mutex<()>,
    /// What the containers of the host's own socket have taken.
    reserved: Mutex<Reserved>,
    own: Mutex<OwnHost>,
    settings: ClusterSettings,
}

impl Active {
    pub(crate) fn own(&self) -> OwnHost {
        self.own.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn name(&self) -> String {
        self.own().name
    }

    pub(crate) fn reserved(&self) -> Reserved {
        self.reserved
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn set_reserved(&self, reserved: Reserved) {
        *self.reserved.lock().unwrap_or_else(PoisonError::into_inner) = reserved;
        self.news.for_status.notify_one();
    }

    /// Gives a host that has just started a moment to read the state.
    pub(crate) async fn until_synced(&self) {
        self.until(SYNC_TIMEOUT, |view| view.is_known.then_some(())).await;
    }

    /// An error until the state has been read from a majority: an empty view does not mean that the cluster has nothing.
    pub(crate) fn require_synced(&self) -> Result<(), Refusal> {
        if self.view.borrow().is_known {
            return Ok(());
        }
        Err(Refusal::unavailable(
            "this host has not reached a majority of the cluster's store since it started: berth hosts shows which hosts are \
             silent. The host's own socket works without them",
        ))
    }

    /// Waits until something is found in the view; none after `limit`, or when the host has left.
    pub(crate) async fn until<T>(
        &self,
        limit: Duration,
        mut find: impl FnMut(&View) -> Option<T>,
    ) -> Option<T> {
        let (mut views, mut found) = (self.view.clone(), None);
        let waiting = views.wait_for(|view| {
            found = find(view);
            found.is_some()
        });
        drop(tokio::time::timeout(limit, waiting).await);
        found
    }

    fn advertised(&self) -> Advertised {
        Advertised {
            address: self.own().address,
            store: self.store.clone(),
            fencing: Fencing {
                note: keys::of("registrations", &self.id),
                fences: self.records.fences(),
                registered: self.registered.clone(),
            },
        }
    }

    /// Changes the document on the disk, and what is known here.
    fn change_own(&self, change: impl FnOnce(&mut OwnHost)) -> Result<OwnHost, Refusal> {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let mut changed = own.clone();
        change(&mut changed);
        if changed != *own {
            self.folder.set_host(&changed)?;
            own.clone_from(&changed);
        }
        Ok(changed)
    }

    /// What the others are to know.
    pub(crate) fn document(&self) -> HostDocument {
        let own = self.own();
        HostDocument {
            is_member: own.is_member,
            since: own.since,
            labels: self.settings.labels.clone(),
            facts: self.settings.facts.clone(),
            takes_containers: true,
            ..crate::join::describe(own.id, &own.name, &self.settings.version, own.address, own.port)
        }
    }
}

/// Everything that ends when the host leaves.
#[derive(Debug)]
struct Running {
    active: Arc<Active>,
    _tasks: JoinSet<()>,
    /// Those that tell the others of this host.
    agents: JoinSet<()>,
    relay: Option<Relay>,
    /// Where the store of this host serves clients, if it is a member.
    store_at: watch::Sender<Option<SocketAddr>>,
}

/// The cluster of this process, if there is one.
#[derive(Debug)]
pub struct Cluster {
    settings: ClusterSettings,
    folder: Folder,
    half: Arc<dyn StoreHalf>,
    /// A client of the store at this host's own address, whoever serves it.
    store: EtcdClient,
    /// One change at a time.
    changing: tokio::sync::Mutex<()>,
    running: Mutex<Option<Running>>,
    /// See [`crate::MemberSettings::odd_voters`].
    odd_voters: Arc<AtomicBool>,
    deadlines: watch::Sender<Deadlines>,
    this: Weak<Cluster>,
}

impl Cluster {
    /// A process without a cluster, as yet. `store` is a client of its own addresses.
    #[must_use]
    pub fn new(
        settings: ClusterSettings,
        half: Arc<dyn StoreHalf>,
        store: EtcdClient,
        odd_voters: Arc<AtomicBool>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            folder: Folder::of(&settings.data_dir),
            settings,
            half,
            store,
            changing: tokio::sync::Mutex::default(),
            running: Mutex::default(),
            odd_voters,
            deadlines: watch::Sender::default(),
            this: this.clone(),
        })
    }

    /// Ends everything of this process that belongs to the cluster; the host stays one.
    pub fn stop(&self) {
        *self.running() = None;
    }

    /// The engine is about to end: what happens to its containers now is no news for the others. If they run on, the lease is
    /// stretched, so that nothing moves during an upgrade.
    pub async fn engine_ends(&self, keeps_containers: bool) {
        let Some(active) = self.active() else { return };
        self.stop_agents().await;
        if keeps_containers && !active.is_duplicate() {
            step_away(&active).await;
        }
    }

    /// How containers are to be registered; none without a cluster.
    #[must_use]
    pub fn advertised(&self) -> Option<Advertised> {
        let active = self.active().filter(|active| !active.is_duplicate());
        active.map(|active| active.advertised())
    }

    /// The engine wants to start a container after its own start. None lets it; else the answer comes when the cluster has said
    /// whether the container is still this host's.
    pub fn hold(&self, id: &str) -> Option<impl Future<Output = bool> + Send + use<>> {
        let active = self.active()?;
        let record = active.records.get(id)?;
        active.records.starting().insert(id.to_owned());
        let id = id.to_owned();
        (!record.is_bound || record.request.is_single()).then_some(async move {
            tracing::info!(
                container = id,
                "the container starts when the cluster has said that it has not moved"
            );
            let mut fences = active.records.fences();
            let allowed = async {
                let placed = active.until(Duration::MAX, |view| {
                    may_run(view, active.agent(), &id, record.generation).then_some(())
                });
                // A host that has left its cluster keeps its containers.
                if placed.await.is_some() {
                    active.has_time(&id).await;
                }
            };
            tokio::select! {
                // The original runs it.
                () = allowed => !active.is_duplicate(),
                _ = fences.wait_for(|fences| !fences.contains_key(&id)) => false,
            }
        })
    }

    /// The engine has started that container, or will not.
    pub fn passed(&self, id: &str) {
        if let Some(active) = self
            .active()
            .filter(|active| active.records.starting().remove(id))
        {
            active.news.of_container(id);
        }
    }

    /// For a container that must never run twice, the time since the boot at which it has to be killed.
    #[must_use]
    pub fn deadline(&self, id: &str) -> Option<Duration> {
        self.active()?.deadline(id)
    }

    /// The same of all such containers, after each renewal of the host's lease. There is none after the host has left.
    #[must_use]
    pub fn deadlines(&self) -> watch::Receiver<BTreeMap<String, Duration>> {
        self.deadlines.subscribe()
    }

    /// Goes on as the host that this one was, or as its [duplicate](is_duplicate). Its store has its role already.
    ///
    /// # Errors
    /// When a port is taken or a file is missing.
    pub async fn resume(&self, own: OwnHost, is_duplicate: bool) -> Result<(), Refusal> {
        let _changing = self.changing.lock().await;
        let listener = if is_duplicate {
            None
        } else {
            Some(listen(&own).await?)
        };
        self.begin(own, listener).await
    }

    fn running(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn active(&self) -> Option<Arc<Active>> {
        self.running().as_ref().map(|running| Arc::clone(&running.active))
    }

    /// The host's id; none without a cluster.
    #[must_use]
    pub fn host_id(&self) -> Option<String> {
        self.active().map(|active| active.id.clone())
    }

    /// All hosts, in the order of their names.
    #[must_use]
    pub fn rows(&self) -> Vec<HostRow> {
        self.active()
            .map(|active| active.view.borrow().rows(&active.id))
            .unwrap_or_default()
    }

    /// Starts the tasks that speak for this host in the store.
    fn start_agents(&self, active: &Arc<Active>) -> JoinSet<()> {
        let mut agents = JoinSet::new();
        if active.is_duplicate() {
            return agents;
        }
        // The renewals keep the connection open for the rare status.
        let store = active.store.clone().keeping_connections_for(KEPT_CONNECTION);
        agents.spawn(hold_lease(
            store.clone().with_limit(LONGEST_WRITE),
            Arc::clone(active),
        ));
        agents.spawn(listen_to_engine(Arc::clone(active)));
        agents.spawn(tell_status(store, Arc::clone(active)));
        agents.spawn(crate::copies::run(Arc::clone(active)));
        agents.spawn(crate::schedule::run(Arc::clone(active)));
        agents.spawn(upkeep::run(self.this.clone(), Arc::clone(active)));
        agents
    }

    async fn stop_agents(&self) {
        let agents = self
            .running()
            .as_mut()
            .map(|running| std::mem::take(&mut running.agents));
        agents.unwrap_or_default().shutdown().await;
    }

    /// Starts everything of a host that belongs to a cluster. A duplicate has no port for other hosts, and only follows the state.
    async fn begin(&self, own: OwnHost, listener: Option<TcpListener>) -> Result<(), Refusal> {
        let ways = Arc::new(Ways::open(self.folder.clone())?);
        let upstreams = Arc::new(Upstreams::new(Arc::clone(&ways), own.entrances.clone())?);
        let addresses = self.half.addresses();
        let (relay, store) = if listener.is_none() {
            duplicate::private_relay(&own, &upstreams).await?
        } else if own.is_member {
            (None, self.store.clone())
        } else {
            (
                Some(Relay::start(&addresses, &upstreams).await?),
                self.store.clone(),
            )
        };
        let key = HeaderValue::from_str(&own.key)
            .map_err(|error| Refusal::failed("reading the host's key", &error))?;
        let store = store.with_header(HeaderName::from_static(HOSTS_KEY), key);
        let (views, view) = watch::channel(Arc::default());
        let store_at = watch::Sender::new(addresses.first().copied().filter(|_| own.is_member));
        let active = Arc::new(Active {
            id: own.id.clone(),
            key: own.key.clone(),
            folder: self.folder.clone(),
            ways,
            upstreams,
            renewed: watch::Sender::new(Instant::now()),
            duplicate: listener.is_none().into(),
            store: store.clone(),
            writer: store.clone().keeping_connections().with_limit(LONGEST_WRITE),
            view,
            lease: random_word()?,
            engine: self.settings.engine.clone(),
            records: Records::open(&self.folder, &own.id)?,
            singles: Singles::new(self.deadlines.clone()),
            registered: watch::Sender::default(),
            kept: KeptConnections::default(),
            news: News::default(),
            fetching: Fetching::default(),
            making_network: tokio::sync::Mutex::default(),
            reserved: Mutex::default(),
            settings: self.settings.clone(),
            own: Mutex::new(own),
        });
        let door = Arc::new(Door::new(Arc::clone(&active)));
        let socket = self.half.open_door().await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(follow(store.keeping_connections(), views));
        if let Some(listener) = listener {
            let (host, store) = (Arc::clone(&active), store_at.subscribe());
            tasks.spawn(Arc::new(Entrance { host, store }).serve(listener));
        }
        tasks.spawn(keep_warm(Arc::clone(&active)));
        tasks.spawn(door.serve(socket));
        let agents = self.start_agents(&active);
        *self.running() = Some(Running {
            active,
            _tasks: tasks,
            agents,
            relay,
            store_at,
        });
        Ok(())
    }
}

/// Opens the port for other hosts.
async fn listen(own: &OwnHost) -> Result<TcpListener, Refusal> {
    let address = own.listen;
    crate::relay::bind(address).await.map_err(|error| {
        Refusal::failed(
            &format!("listening for other hosts on {address} (--listen-addr names another address)"),
            &error,
        )
    })
}

/// 128 random bits in hexadecimal digits.
pub(crate) fn random_word() -> Result<String, Refusal> {
    let mut bytes = [0_u8; 16];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| Refusal::failed("getting random numbers", &error))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

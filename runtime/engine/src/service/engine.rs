//! Starting and stopping an engine: puts the parts together and takes them apart.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread::JoinHandle;

use berth_exec::{Adopted, BridgeConfig, HostConfig, Launcher, Report};
use berth_images::{ImageError, ImageStore, Pauses};
use berth_plan::{Facts, IdMap};
use berth_registry::Registries;
use tokio::sync::{mpsc, watch};

use crate::host::actions::{self, Actions, ChosenPorts, InitProgram, Shared};
use crate::host::claims::Claims;
use crate::host::directories::Directories;
use crate::host::dns::{Residents, Resolvers};
use crate::host::relays::Relays;
use crate::host::roots::Roots;
use crate::host::service_links::ServiceLinks;
use crate::host::starts::Starts;
use crate::host::upkeep;
use crate::host::users;
use crate::host::views::Views;
use crate::host::volumes::Volumes;
use crate::model::config::EngineConfig;
use crate::model::error::EngineError;
use crate::model::execs::Execs;
use crate::model::inputs::{Change, Input};
use crate::model::networks::{Network, Networks};
use crate::model::registration::{Confirmations, Confirmed, Registrations};
use crate::model::subnet::Subnet;
use crate::service::boot;
use crate::service::engine_handle::EngineHandle;
use crate::service::event_loop::{Announced, Answers, EventLoop, KnownNames};
use crate::service::events::Events;
use crate::service::handle::{Handle, QUEUE};
use crate::service::own_id::own_id;
use crate::service::records::Records;
use crate::service::recover::{Recovered, recover};
use crate::service::restore::restore;
use crate::service::taken::{Taken, containers_dir};

/// The built-in image's name.
const BUILTIN: &str = "berth/hello:latest";

/// What happens to running containers when the engine stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownMode {
    /// They run on, and the next engine on the same directories adopts them.
    KeepContainers,
    /// They are stopped, and bridge, table and cgroups are removed.
    StopAndTeardown,
}

/// A running engine. Dropping it without [`Engine::shutdown`] leaves containers running, as a crash does.
#[derive(Debug)]
pub struct Engine {
    handle: EngineHandle,
    registrations: watch::Receiver<Registrations>,
    confirmed: Arc<watch::Sender<Confirmed>>,
    event_loop: JoinHandle<()>,
    /// Containers that run and are known to nobody.
    strangers: Vec<String>,
    _claims: Arc<Claims>,
}

/// What blocking preparation comes to.
struct Prepared {
    event_loop: EventLoop,
    actions: Actions,
    facts: Arc<Facts>,
    events: Arc<Events>,
    registrations: watch::Receiver<Registrations>,
    confirmed: Arc<watch::Sender<Confirmed>>,
    to_remove: Vec<String>,
    due: Vec<String>,
    strangers: Vec<String>,
    claims: Arc<Claims>,
    id: String,
}

impl Engine {
    /// Starts an engine: takes the directories, and adopts what runs.
    ///
    /// # Errors
    /// Whatever is missing, in use or unreadable, by name; nothing is left running then.
    pub async fn start(mut config: EngineConfig) -> Result<Self, EngineError> {
        config.check()?;
        config.data_dir = users::data_dir(&config);
        let (inputs, queue) = mpsc::channel(QUEUE);
        let weak = inputs.downgrade();
        let runtime = tokio::runtime::Handle::current();
        let settings = config.clone();
        let prepared = tokio::task::spawn_blocking(move || {
            let mut prepared = prepare(&settings, runtime, weak)?;
            // Before anybody can read the list: an announcer that found it empty would remove the keys of the adopted containers.
            prepared.event_loop.publish_registrations();
            Ok::<_, EngineError>(prepared)
        });
        let prepared = prepared.await.map_err(|_| EngineError::Stopped)??;
        let handle = Handle::new(inputs, Arc::clone(&prepared.facts));
        let event_loop = prepared.event_loop;
        let event_loop = std::thread::Builder::new()
            .name("engine-loop".to_owned())
            .spawn(move || event_loop.run(queue))
            .map_err(EngineError::Thread)?;
        prepared.actions.sweep_volumes();
        prepared.actions.collect_unused_layers();
        prepared.actions.follow_deadlines();
        tokio::spawn(remove_all(handle.clone(), prepared.to_remove));
        tokio::spawn(boot::start_all(handle.clone(), prepared.due, config.gate));
        let handle = EngineHandle::new(
            handle,
            prepared.actions,
            prepared.events,
            (config.data_dir.into(), prepared.id.into()),
            Registries::new(config.registries),
        );
        tokio::spawn(remove_outdated_builtins(handle.clone()));
        Ok(Self {
            handle,
            registrations: prepared.registrations,
            confirmed: prepared.confirmed,
            event_loop,
            strangers: prepared.strangers,
            _claims: prepared.claims,
        })
    }

    /// The way to everything that it does.
    #[must_use]
    pub fn handle(&self) -> &EngineHandle {
        &self.handle
    }

    /// All containers with ports that run or are started again, after every change.
    #[must_use]
    pub fn registrations(&self) -> watch::Receiver<Registrations> {
        self.registrations.clone()
    }

    /// The addresses of its containers.
    #[must_use]
    pub fn residents(&self) -> Residents {
        self.handle.actions.shared.resolvers.residents()
    }

    /// For the announcer: by this it says what it has carried out.
    #[must_use]
    pub fn confirmations(&self) -> Confirmations {
        Confirmations(Arc::clone(&self.confirmed))
    }

    /// Takes nothing more, and stops the containers if the mode says so. Whoever waits for one of them hears of its end.
    pub async fn close(self, mode: ShutdownMode) -> Closed {
        let busy = self.handle.handle.close().await.unwrap_or_default();
        if mode == ShutdownMode::StopAndTeardown {
            stop_all(&self.handle.handle, &busy).await;
        }
        let in_use = !busy.is_empty() || self.strangers_run().await;
        Closed {
            teardown: mode == ShutdownMode::StopAndTeardown || !in_use,
            engine: self,
        }
    }

    async fn strangers_run(&self) -> bool {
        let (actions, strangers) = (self.handle.actions.clone(), self.strangers.clone());
        let runs = move || strangers.iter().any(|id| actions.still_runs(id).is_ok());
        self.handle.actions.blocking(runs).await.unwrap_or_default()
    }

    /// Stops the engine. Without a running container everything is torn down in either mode.
    ///
    /// # Errors
    /// What of the host could not be removed.
    pub async fn shutdown(self, mode: ShutdownMode) -> Result<(), EngineError> {
        self.close(mode).await.end().await
    }
}

/// An engine that takes nothing more. Questions are still answered.
#[derive(Debug)]
pub struct Closed {
    engine: Engine,
    teardown: bool,
}

impl Closed {
    /// Ends it. Without a running container everything is torn down.
    ///
    /// # Errors
    /// What of the host could not be removed.
    pub async fn end(self) -> Result<(), EngineError> {
        let Engine {
            handle, event_loop, ..
        } = self.engine;
        let containers = handle.handle.list().await.unwrap_or_default();
        handle.handle.halt().await;
        drop(tokio::task::spawn_blocking(move || event_loop.join()).await);
        let ended = tokio::task::spawn_blocking(move || handle.actions.end(self.teardown, &containers)).await;
        ended
            .map_err(|_| EngineError::Stopped)?
            .map_err(EngineError::Host)
    }
}

async fn stop_all(handle: &Handle, ids: &[String]) {
    let stops = ids.iter().map(|id| async move {
        if let Err(error) = handle
            .change(
                id,
                Change::Stop {
                    signal: None,
                    grace: None,
                },
            )
            .await
        {
            tracing::warn!(container = id, %error, "container was not stopped");
        }
    });
    futures_util::future::join_all(stops).await;
}

async fn remove_outdated_builtins(handle: EngineHandle) {
    if let Err(error) = handle.images().remove_outdated_builtins().await {
        tracing::warn!(%error, "an image of an earlier version was not removed");
    }
}

async fn remove_all(handle: Handle, ids: Vec<String>) {
    for id in ids {
        let removal = Change::Remove {
            force: true,
            volumes: false,
        };
        if let Err(error) = handle.change(&id, removal).await {
            tracing::warn!(container = id, %error, "container was not removed");
        }
    }
}

/// With the image that every engine has. What it unpacks makes way for containers that start.
fn open_images(config: &EngineConfig, starts: &Arc<Starts>) -> Result<ImageStore, ImageError> {
    let pauses: Arc<dyn Pauses> = Arc::<Starts>::clone(starts);
    let images = ImageStore::open(&config.data_dir.join("images"))?.with_pauses(pauses);
    // A hidden setting for tests that never run this image: a small program saves copying and hashing the binary.
    let stand_in = std::env::var_os("BERTH_TEST_BUILTIN_PROGRAM").map(std::path::PathBuf::from);
    images.with_builtin(stand_in.as_ref().unwrap_or(&config.executable), BUILTIN)
}

fn load_profile() {
    if let Err(error) = berth_exec::load_default_profile() {
        tracing::warn!(%error, "containers run without an AppArmor profile");
    }
}

fn prepare(
    config: &EngineConfig,
    runtime: tokio::runtime::Handle,
    inputs: mpsc::WeakSender<Input>,
) -> Result<Prepared, EngineError> {
    let taken = Taken::take(config)?;
    let (subnet, starts) = (taken.subnet, Arc::new(Starts::default()));
    load_profile();
    let (facts, users) = users::look_at_host(config)?;
    let mut records = Records::open(&config.data_dir)?;
    let images = open_images(config, &starts).map_err(EngineError::Images)?;
    let volumes = Volumes::open(&config.data_dir.join("volumes"))?.owned_by(config.users.map(IdMap::root));
    let (launcher, adopted, claims) = open_launcher(config, taken, inputs.clone())?;
    let actions = Actions {
        shared: Arc::new(Shared {
            launcher,
            gate: config.gate.clone(),
            with_deadline: std::sync::Mutex::default(),
            images,
            users,
            volumes,
            views: Views::default(),
            roots: Roots::default(),
            starts,
            init: InitProgram::new(config.executable.clone(), config.data_dir.join("init")),
            facts: Arc::clone(&facts),
            resolvers: Resolvers::new(runtime.clone(), config.names.clone()),
            relays: Relays::new(runtime.clone()),
            service_links: ServiceLinks::new(runtime.clone(), config.services.clone()),
            ports: ChosenPorts::default(),
            runtime,
            inputs,
            directories: Directories::new(containers_dir(config)),
            bridge: config.bridge.clone(),
            host: subnet.gateway(),
            cgroup_parent: config.cgroup_parent.clone(),
            mtu: config.mtu,
        }),
    };
    let (networks, recovered) = take_over(config, subnet, &mut records, adopted, &actions)?;
    upkeep::begin(&actions.shared, &claims).map_err(EngineError::Thread)?;
    let events = Arc::new(Events::default());
    let (registrations, published) = watch::channel(Arc::default());
    let confirmed = Arc::new(watch::Sender::new(None));
    let event_loop = EventLoop {
        containers: recovered.containers.into(),
        names: recovered.names,
        execs: Execs::default(),
        networks,
        records,
        actions: actions.clone(),
        events: Arc::clone(&events),
        registrations,
        confirmed: confirmed.subscribe(),
        waiting: HashMap::new(),
        answers: Answers::default(),
        last_ticket: 0,
        closed: false,
        known_names: KnownNames::default(),
        announced: Announced::default(),
        records_due: false,
    };
    Ok(Prepared {
        event_loop,
        actions,
        facts,
        events,
        registrations: published,
        confirmed,
        to_remove: recovered.to_remove,
        due: recovered.due,
        strangers: recovered.strangers,
        claims,
        id: own_id(&config.data_dir),
    })
}

/// What was there before: the networks, and the containers that run on.
fn take_over(
    config: &EngineConfig,
    subnet: Subnet,
    records: &mut Records,
    adopted: Vec<Adopted>,
    actions: &Actions,
) -> Result<(Networks, Recovered), EngineError> {
    restore(records, &actions.shared.directories, &adopted);
    let recorded = records.load_networks()?;
    for network in &recorded {
        actions.restore_network(network);
    }
    let own = Network::own(subnet, &config.bridge);
    actions.open_neighbour(&own);
    let mut networks = Networks::new(own, recorded).with_pools(&config.address_pools);
    let recovered = recover(records, adopted, actions, &mut networks)?;
    // Somebody may have taken something away from containers while there was no engine.
    actions.shared.launcher.mend();
    Ok((networks, recovered))
}

fn open_launcher(
    config: &EngineConfig,
    taken: Taken,
    inputs: mpsc::WeakSender<Input>,
) -> Result<(Launcher, Vec<Adopted>, Arc<Claims>), EngineError> {
    let Taken {
        claims,
        subnet,
        holdings,
        lost,
        keeper_dir,
        turn,
    } = taken;
    let host = HostConfig {
        run_dir: keeper_dir,
        executable: config.executable.clone(),
        bridge: BridgeConfig {
            name: config.bridge.clone(),
            address: subnet.gateway(),
            prefix_len: subnet.prefix_len,
            mtu: config.mtu,
        },
        table: config.table.clone(),
        cgroup_parent: config.cgroup_parent.clone(),
    };
    let on_report = move |report: Report| {
        let Report::Exited { id, exit } = report;
        if let Some(inputs) = inputs.upgrade() {
            // Blocks the reader of reports, and so the keeper's queue, while the loop is behind. Nothing is lost.
            drop(inputs.blocking_send(Input::Exited {
                id,
                exit: actions::ended(&exit),
            }));
        }
    };
    let (launcher, adopted) = Launcher::open(host, lost, on_report).map_err(EngineError::Host)?;
    claims.write(&config.data_dir, &holdings, &adopted)?;
    drop(turn);
    Ok((launcher, adopted, Arc::new(claims)))
}

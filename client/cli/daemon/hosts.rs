//! The store of `berth dev` with the cluster of hosts that it may belong to.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use anyhow::bail;
use berth_cluster::{Cluster, ClusterSettings, StoreHalf, StoreRole, SwarmAnswer};
use berth_docker_api::{ApiConfig, Hosts, HostsAnswer};
use berth_node::{HostPage, HostPages};
use berth_sdk::EtcdClient;

use crate::args::DevArgs;
use crate::daemon::announcing::Announcing;
use crate::daemon::config;
use crate::daemon::store_half::ProcessStore;
use crate::daemon::tls::{self, Kind};
use crate::docker::system::VERSION;
use berth_discovery::announce::{hostname, services_directory};

/// The cluster's own socket, beside that of the engine.
const DOOR: &str = "cluster.sock";

/// A store that may be one host's or a cluster's.
#[derive(Debug)]
pub(crate) struct HostStore {
    half: Arc<ProcessStore>,
    cluster: Arc<Cluster>,
    /// A client of it, whoever serves it.
    pub(crate) client: EtcdClient,
    /// Where other hosts reached this one when the process ended last.
    pub(crate) address: Option<String>,
}

impl HostStore {
    /// Starts the store as what it was last.
    pub(crate) async fn begin(args: &DevArgs, api: &ApiConfig) -> anyhow::Result<Self> {
        let store_dir = args.data_dir.join("store");
        if args.data_dir.join("member").exists() && !store_dir.exists() {
            let data_dir = args.data_dir.display();
            bail!(
                "{data_dir} is the data directory of a store alone: start it with berth store --data-dir {data_dir}, or move \
                 what is in it to {}",
                store_dir.display()
            );
        }
        let own = berth_cluster::own_host(&args.data_dir)?;
        let odd_voters = Arc::new(AtomicBool::new(true));
        let role = own.as_ref().map_or(StoreRole::Alone(true), |own| {
            berth_cluster::role_of(&args.data_dir, own, &odd_voters)
        });
        let door = (api.socket.with_file_name(DOOR), api.socket_group.clone());
        let pages = Arc::new(Pages::default());
        let shown = Arc::clone(&pages) as Arc<dyn HostPages>;
        let half = Arc::new(ProcessStore::new(
            args.store.clone(),
            store_dir.clone(),
            door,
            shown,
        ));
        half.begin(role).await?;
        let settings = args.store.tls.asked()?.0.settings(Kind::Clients, &store_dir);
        let tls = tls::of_own_store(&settings.map_err(anyhow::Error::msg)?)?;
        let client = EtcdClient::from_list(&half.urls().await)?.with_tls(tls);
        let client = config::with_user(client, args.engine.store_username.as_deref());
        let settings = ClusterSettings {
            data_dir: args.data_dir.clone(),
            engine: api.socket.clone(),
            version: VERSION.to_owned(),
            host_name: hostname(),
            services: services_directory(&args.engine.prefix),
        };
        let store = Arc::clone(&half) as Arc<dyn StoreHalf>;
        let cluster = Cluster::new(settings, store, client.clone(), odd_voters);
        drop(pages.0.set(Arc::downgrade(&cluster)));
        let address = own.as_ref().map(|own| own.address.clone());
        if let Some(own) = own {
            cluster.resume(own).await?;
        }
        Ok(Self {
            half,
            cluster,
            client,
            address,
        })
    }

    /// Answers docker's words for a cluster.
    pub(crate) fn api(&self) -> Arc<dyn Hosts> {
        Arc::new(ClusterApi(Arc::clone(&self.cluster)))
    }

    /// The engine that registers at the address of this host is there.
    pub(crate) fn announced_by(&self, announcing: &Arc<Announcing>) {
        self.half.announced_by(announcing);
    }

    pub(crate) async fn end(&self) {
        self.cluster.stop();
        self.half.end().await;
    }
}

/// What the store's page shows of hosts, as soon as there is a cluster.
#[derive(Debug, Default)]
struct Pages(OnceLock<Weak<Cluster>>);

impl HostPages for Pages {
    fn answer<'a>(&'a self, path: &'a str, may_see_secrets: bool) -> HostPage<'a> {
        let cluster = self.0.get().and_then(Weak::upgrade);
        Box::pin(async move { cluster?.page(path, may_see_secrets).await })
    }
}

#[derive(Debug)]
struct ClusterApi(Arc<Cluster>);

impl Hosts for ClusterApi {
    fn answer<'a>(
        &'a self,
        method: &'a str,
        path: &'a [&'a str],
        query: &'a str,
        body: &'a [u8],
    ) -> HostsAnswer<'a> {
        Box::pin(async move {
            let answer = self.0.answer(method, path, query, body).await;
            answer.map(|SwarmAnswer { status, document }| (status, document))
        })
    }

    fn own_id(&self) -> Option<String> {
        self.0.host_id()
    }
}

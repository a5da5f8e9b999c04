//! Connects the containers' keys sockets to the engine, and turns container access on in a new store.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use berth_access::{LocalUsers, WebPages};
use berth_cluster::KeyCount;
use berth_docker_api::ApiConfig;
use berth_keys_socket::{ConsulPort, KeysServer};
use berth_node::{Node, NodeConfig};
use berth_sdk::{EtcdClient, SetOptions};
use berth_wire::access::CONTAINER_ACCESS_KEY;
use tokio::net::TcpListener;

use crate::hosts::HostStore;
use crate::links::StoreLinkResolver;
use crate::settings::EngineSettings;

/// An empty file in the directory of a new store, until the store has the setting.
const NEW_STORE_MARKER: &str = "is-new";

/// The store that an engine uses.
#[derive(Debug)]
pub(super) struct EngineStore<'a> {
    pub(super) client: EtcdClient,
    /// `None` if the store is external.
    pub(super) host: Option<&'a HostStore>,
    /// Whether containers get a keys socket.
    pub(super) has_keys_sockets: bool,
}

impl EngineStore<'_> {
    /// The server for the containers' sockets, which shares the service cache of `links`.
    pub(super) fn keys_server(&self, links: &StoreLinkResolver) -> Option<Arc<KeysServer>> {
        self.has_keys_sockets.then(|| {
            links.ensure_store_watcher();
            Arc::new(KeysServer::new(
                self.client.clone(),
                self.host.map(HostStore::connector),
                links.services().clone(),
            ))
        })
    }
}

/// Tells the users of the engine's socket, who may do everything, from the host's others.
pub(super) fn local_users(api: &ApiConfig) -> anyhow::Result<Arc<LocalUsers>> {
    let socket_group = berth_docker_api::socket_group_id(api.socket_group.as_deref())?;
    let users = LocalUsers::new(socket_group).context("opening a netlink socket")?;
    Ok(Arc::new(users))
}

/// Binds `--consul-addr`, which the server of the keys sockets serves too.
pub(super) async fn listen_for_consul(
    settings: &EngineSettings,
    api: &ApiConfig,
    store: Option<&EngineStore<'_>>,
) -> anyhow::Result<Option<ConsulPort>> {
    let Some(address) = settings.consul_address else {
        return Ok(None);
    };
    let store = store.filter(|store| store.has_keys_sockets);
    let store = store.context("--consul-addr: it needs --store and --container-keys")?;

    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("--consul-addr {address}"))?;
    tracing::info!(consul = %listener.local_addr()?, "serving Consul's discovery API");

    Ok(Some(ConsulPort {
        listener,
        local_users: local_users(api)?,
        web_pages: store
            .host
            .map_or_else(|| Ok(WebPages::default()), HostStore::web_pages)?,
    }))
}

/// Starts a member. If that creates a store, container access is on in it, even after a crash in between.
pub(super) async fn start_node(config: NodeConfig) -> anyhow::Result<Node> {
    let directory = config.data_dir.clone();
    let marker = directory.join(NEW_STORE_MARKER);

    // A store with other members may have keys already.
    let is_alone = config.hosts.is_none()
        && config.initial_cluster.is_none()
        && config.discovery.is_none()
        && config.discovery_srv.is_none();
    let is_new = is_alone && !Node::exists(&directory);
    if is_new {
        create_marker(&directory, &marker).with_context(|| format!("creating {}", marker.display()))?;
    }

    if config.force_new_cluster && config.hosts.is_some() {
        tracing::warn!(
            "--force-new-cluster undoes revocations that this member missed. Check the grants: `berth access ls`"
        );
    }
    let node = Node::start(config).await.inspect_err(|_| {
        if !Node::exists(&directory) {
            drop(fs::remove_file(&marker));
        }
    })?;
    if !marker.exists() {
        return Ok(node);
    }

    if is_alone {
        let address = node.client_addrs().first().context("the store has no address")?;
        let store = berth_cluster::in_process_client(node.connector(), *address);
        // After a crash, clients may have used the store while the marker was there.
        if is_new || KeyCount::read(&store, "").await == Ok(KeyCount::default()) {
            let written = store.set(CONTAINER_ACCESS_KEY, "on", &SetOptions::default()).await;
            written.context("turning container access on in the new store")?;
        }
    }

    let removed = fs::remove_file(&marker).and_then(|()| sync_directory(&directory));
    removed.with_context(|| format!("removing {}", marker.display()))?;
    Ok(node)
}

/// Creates the store's directory with the marker in it, so that the marker survives a crash.
fn create_marker(directory: &Path, marker: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    File::create(marker)?;
    sync_directory(directory)
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

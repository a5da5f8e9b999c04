//! What keeps a deployer's pulls, builds and loads within its projects (ADR 58).

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use berth_images::{IncomingLayer, Reference, check_layer};
use berth_registry::{Fence, Registries, Repository};
use berth_wire::docker::NetworkCreate;
use berth_wire::grants::{BUILD_NETWORK, Projects};
use nix::ifaddrs::getifaddrs;
use tokio::sync::mpsc;

use super::{EngineHandle, Images};
use crate::host::chunk_reader::ChunkReader;
use crate::model::error::Failure;

/// Beyond this number the oldest is forgotten, and its client sends it again.
const MAX_DELIVERIES: usize = 10_000;
/// Downloaded chunks that wait for their check.
const MAX_BUFFERED_CHUNKS: usize = 16;

/// What a download is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// The engine's settings may name it.
    Registry,
    /// Any URL, as in `ADD`.
    File,
}

/// What an engine knows for its deployers. None of it outlasts the process.
#[derive(Debug, Default)]
pub(super) struct Deployers {
    /// The IDs of the images that they have built or loaded, oldest first. An image without a name is theirs by this,
    /// until a service has it.
    deliveries: Mutex<VecDeque<(Projects, String)>>,
    /// The addresses of the cluster's hosts and networks, each with the length of its prefix.
    cluster_networks: Mutex<Vec<(IpAddr, u8)>>,
    network_creation: tokio::sync::Mutex<()>,
}

impl EngineHandle {
    /// Sets the networks of other hosts and their containers, which a deployer's downloads must not reach.
    pub fn set_cluster_networks(&self, networks: Vec<(IpAddr, u8)>) {
        let known = &self.deployers.cluster_networks;
        *known.lock().unwrap_or_else(PoisonError::into_inner) = networks;
    }

    /// The client for downloads. A deployer's reaches no address of a host or container.
    pub(crate) async fn registries_for(&self, is_deployer: bool, target: Target) -> Result<Registries, Failure> {
        if !is_deployer {
            return Ok(self.registries().clone());
        }

        let of_cluster = &self.deployers.cluster_networks;
        let mut networks = of_cluster.lock().unwrap_or_else(PoisonError::into_inner).clone();

        let interfaces = getifaddrs().map_err(std::io::Error::from)?;
        for address in interfaces.filter_map(|interface| interface.address) {
            networks.extend(address.as_sockaddr_in().map(|v4| (IpAddr::from(v4.ip()), 32)));
            networks.extend(address.as_sockaddr_in6().map(|v6| (IpAddr::from(v6.ip()), 128)));
        }

        for network in self.networks().list().await?.into_iter().map(|listed| listed.network) {
            let blocks = network.blocks.iter().map(|block| (block.address, block.prefix_len));
            // The networks `host` and `none` have no subnet.
            let subnets = blocks.chain([network.subnet]).filter(|(_, length)| *length > 0);
            networks.extend(subnets.map(|(first, length)| (IpAddr::from(first), length)));
            networks.extend(network.ipv6.map(|ipv6| (IpAddr::from(ipv6.subnet.0), ipv6.subnet.1)));
        }

        Ok(self.registries().outside(Fence {
            networks,
            admits_registries: target == Target::Registry,
        }))
    }

    /// The network of deployers' build steps, which reach nothing in it. On the default one they would reach the
    /// unpublished ports of other containers.
    pub(crate) async fn build_network(&self) -> Result<&'static str, Failure> {
        // Of two builds that begin at once, the second would fail to create it.
        let _creating = self.deployers.network_creation.lock().await;
        if self.networks().find(BUILD_NETWORK).await.is_err() {
            let isolation = ("com.docker.network.bridge.enable_icc".to_owned(), "false".to_owned());
            let request = NetworkCreate {
                name: BUILD_NETWORK.to_owned(),
                options: [isolation].into(),
                ..NetworkCreate::default()
            };
            self.networks().create(request).await?;
        }
        Ok(BUILD_NETWORK)
    }
}

impl Images<'_> {
    pub(crate) fn note_delivery(self, projects: &Projects, id: &str) {
        let deliveries = &self.0.deployers.deliveries;
        let mut deliveries = deliveries.lock().unwrap_or_else(PoisonError::into_inner);
        if deliveries.len() >= MAX_DELIVERIES {
            deliveries.pop_front();
        }
        deliveries.push_back((projects.clone(), id.to_owned()));
    }

    /// Whether a deployer of these very projects has lately built or loaded the image with this ID here.
    #[must_use]
    pub fn was_delivered(self, projects: &Projects, id: &str) -> bool {
        let deliveries = &self.0.deployers.deliveries;
        let deliveries = deliveries.lock().unwrap_or_else(PoisonError::into_inner);
        deliveries.iter().any(|known| known.1 == id && known.0 == *projects)
    }

    /// Checks that the registry has the `layers` that a pull for `project` has not downloaded, unless another image of
    /// the project has them.
    pub(super) async fn check_reused_layers(
        self,
        project: &str,
        repository: &Repository,
        layers: Vec<IncomingLayer>,
    ) -> Result<(), Failure> {
        let is_own = |name: &String| Reference::parse(name).is_ok_and(|name| name.project() == Some(project));
        let mut images = self.list().await?;
        images.retain(|image| image.names.iter().chain(&image.digests).any(is_own));
        let known = BTreeSet::from_iter(images.iter().flat_map(|image| &image.layers));

        for layer in layers.into_iter().filter(|layer| !known.contains(&layer.diff_id)) {
            let archive = layer.archive.unwrap_or_default();
            let (chunks, mut downloaded) = mpsc::channel(MAX_BUFFERED_CHUNKS);
            let (results, received) = mpsc::channel(1);

            let downloading = async move { repository.download(&archive, 0, &chunks).await };
            let passing = async move {
                while let Some(chunk) = downloaded.recv().await
                    && results.send(Ok(chunk)).await.is_ok()
                {}
            };
            let check = move || check_layer(ChunkReader::new(received), &layer.diff_id);
            let (download, (), checked) = tokio::join!(downloading, passing, self.0.actions.run_blocking(check));
            download?;
            checked??;
        }
        Ok(())
    }
}

//! Decides which addresses of the cluster network a client reaches. The state is process-wide, because a process
//! is at most one host.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, PoisonError, RwLock};

use berth_dns::QueryingContainer;
use berth_wire::network::{Cidr, OverlayAddress, Reach};
use tokio::sync::watch;

use crate::announce::SHORT_ID_LEN;

static CURRENT: LazyLock<watch::Sender<Option<Arc<Network>>>> = LazyLock::new(watch::Sender::default);
static VERSION: AtomicU64 = AtomicU64::new(0);
static DEFAULT_SUBNET: RwLock<Option<Cidr>> = RwLock::new(None);

/// Replaces the state of the cluster network and invalidates cached answers. `None` means that it is off.
pub fn set_reach(reach: Option<Arc<Reach>>) {
    CURRENT.send_replace(reach.map(|reach| Arc::new(Network::new(reach))));
    // Last, so that an answer from the old state is never cached under the new version.
    VERSION.fetch_add(1, Ordering::Release);
}

/// Sets the default bridge's own subnet, whose containers also reach all blocks.
pub fn set_default_subnet(subnet: Cidr) {
    *DEFAULT_SUBNET.write().unwrap_or_else(PoisonError::into_inner) = Some(subnet);
}

pub(crate) fn current() -> Option<Arc<Network>> {
    CURRENT.borrow().clone()
}

pub(crate) fn changes() -> watch::Receiver<Option<Arc<Network>>> {
    CURRENT.subscribe()
}

/// Increases with each [`set_reach`].
pub(crate) fn version() -> u64 {
    VERSION.load(Ordering::Acquire)
}

/// Who wants to connect.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Client<'a> {
    Host,
    Container(QueryingContainer<'a>),
    OtherMachine,
}

/// The container behind an endpoint, according to its instance document.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// The short container ID.
    pub(crate) id: String,
    /// The address in its first network.
    pub(crate) address: Ipv4Addr,
    pub(crate) is_on_this_host: bool,
}

/// One state of the cluster network.
#[derive(Debug)]
pub(crate) struct Network {
    reach: Arc<Reach>,
}

impl Network {
    pub(crate) fn new(reach: Arc<Reach>) -> Self {
        Self { reach }
    }

    /// Whether a local container's address is one of the default network.
    pub(crate) fn is_in_default_network(&self, address: IpAddr) -> bool {
        let own = *DEFAULT_SUBNET.read().unwrap_or_else(PoisonError::into_inner);
        let mut subnets = own
            .into_iter()
            .chain((!self.reach.reachable.is_empty()).then(|| self.reach.range.blocks()));
        matches!(address, IpAddr::V4(address) if subnets.any(|subnet| subnet.contains(address)))
    }

    /// One of the target's own addresses that the client reaches.
    pub(crate) fn own_address(&self, client: Client<'_>, target: &Target) -> Option<IpAddr> {
        let overlays = self.overlays_of(&target.id).iter().map(|overlay| overlay.address);
        let mut addresses = [target.address].into_iter().chain(overlays).map(IpAddr::V4);
        addresses.find(|address| self.reaches(client, *address, Some(target)) == Some(true))
    }

    /// Whether the client reaches an address; `None` if the address is not the cluster network's.
    pub(crate) fn reaches(&self, client: Client<'_>, address: IpAddr, target: Option<&Target>) -> Option<bool> {
        let IpAddr::V4(address) = address else { return None };
        if self.reach.reachable.is_empty() {
            // This host stays out of the network. Its own routes into the range lead to other machines.
            let is_remote = target.is_some_and(|target| !target.is_on_this_host);
            return (is_remote && self.reach.range.contains(address)).then_some(false);
        }
        let (host, subnet) = if let Some(host) = self.host_of_block(address) {
            // A container can outlive its host's claim to a block. It then has an ordinary bridge address.
            if target.is_some_and(|target| target.is_on_this_host != (host == self.reach.number)) {
                return None;
            }
            (host, None)
        } else if let Some(overlay) = self.reach.addresses.get(&address) {
            (overlay.host, Some(overlay.subnet))
        } else {
            return self.reach.range.contains(address).then_some(false);
        };
        let is_admitted = match (client, subnet) {
            (Client::Host, _) => true,
            (Client::OtherMachine, _) => false,
            (Client::Container(container), None) => container.is_on_default_network,
            (Client::Container(container), Some(subnet)) => {
                self.overlays_of(container.id).iter().any(|own| own.subnet == subnet)
            }
        };
        Some(is_admitted && self.reach.reachable.contains(&host))
    }

    fn host_of_block(&self, address: Ipv4Addr) -> Option<u8> {
        let range = Some(self.reach.range).filter(|range| range.blocks().contains(address))?;
        let offset = address.to_bits() - range.address.to_bits();
        let block = offset >> (32 - range.block(0).prefix_len);
        // Block 0 holds the hosts' own addresses.
        u8::try_from(if block == 0 { offset } else { block }).ok()
    }

    /// A container's overlay addresses, by its short or full ID.
    fn overlays_of(&self, id: &str) -> &[OverlayAddress] {
        match self.reach.containers.get_next(id) {
            Some((full, addresses)) if id.len() >= SHORT_ID_LEN && full.starts_with(id) => addresses,
            Some(_) | None => &[],
        }
    }
}

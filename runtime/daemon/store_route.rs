//! Where a connection to the store leads within `berth serve`, as the host changes between member and gateway.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use berth_access::{Connecting, StoreConnector};
use berth_wire::access::{ClientInfo, Identity};
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(crate) struct StoreRoute {
    targets: Mutex<Targets>,
    /// New clients wait while this has a receiver.
    pub(crate) holds: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Targets {
    /// The last member that was started, which refuses connections once it stops.
    member: Option<Arc<dyn StoreConnector>>,
    /// The member's keys are being copied into a cluster, so a later write would be lost.
    is_isolated: bool,
    relay: Option<Arc<dyn StoreConnector>>,
    /// Where Berth's own connections lead while the member's disk is slow.
    bypass: Option<Weak<dyn StoreConnector>>,
}

impl StoreRoute {
    fn targets(&self) -> MutexGuard<'_, Targets> {
        self.targets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_member(&self, member: Arc<dyn StoreConnector>, is_isolated: bool) {
        let mut targets = self.targets();
        (targets.member, targets.is_isolated) = (Some(member), is_isolated);
        targets.bypass = None;
    }

    pub(crate) fn member(&self) -> Option<Arc<dyn StoreConnector>> {
        self.targets().member.clone()
    }

    pub(crate) fn set_bypass(&self, relay: Weak<dyn StoreConnector>) {
        self.targets().bypass = Some(relay);
    }

    pub(crate) fn set_relay(&self, relay: Option<Arc<dyn StoreConnector>>) {
        self.targets().relay = relay;
    }

    pub(crate) fn connect(&self, client: ClientInfo) -> Connecting<'static> {
        let targets = self.targets();
        let is_admitted = !targets.is_isolated || client.identity == Identity::Host;
        // A gateway's connection has an address. Two slow members would pass it back and forth.
        let bypass = targets.bypass.as_ref().filter(|_| client == ClientInfo::host());
        let target = targets
            .relay
            .clone()
            .or_else(|| bypass?.upgrade())
            .or_else(|| targets.member.clone().filter(|_| is_admitted));
        let holds = self.holds.clone();
        Box::pin(async move {
            if client.identity != Identity::Host {
                holds.closed().await;
            }
            target.ok_or(io::ErrorKind::ConnectionRefused)?.connect(client).await
        })
    }
}

//! Pings peers through the tunnel: continuously as [`Prober`] decides, and on demand for `berth network check`.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use berth_cluster_model::network::{Prober, max_mtu};
use berth_exec::tunnel::ProbeSocket;
use berth_wire::network::{Cidr, Mode, Probe};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, interval, sleep, sleep_until};

use super::{NetworkAgent, RETRY_INTERVAL, tunnel_of};
use crate::state::view::View;

/// How long a check pings a peer before it reports no response.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The size of a check's packets, which fits every path.
const CHECK_PACKET_BYTES: u32 = 64;

/// The results of [`Prober`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PeerHealth {
    /// Whether the peers came from a view. Otherwise only `down` and `silent` count.
    has_view: bool,
    pub(super) down: BTreeSet<u8>,
    pub(super) silent: BTreeSet<u8>,
    pub(super) reachable: BTreeSet<u8>,
    pub(super) listed: BTreeSet<u8>,
    pub(super) mtu: u32,
    pub(super) device_mtu: u32,
}

impl NetworkAgent {
    /// The range of the engine's tunnel, unless the network is known to be off.
    fn probed_range(&self, view: &View) -> Option<Cidr> {
        let network = self.local.current()?;
        (!view.is_synced || view.network.mode() != Mode::Off).then_some(network.range)
    }

    /// The probe results. Until there are any, those from before the restart, so that it changes nothing.
    pub(super) fn peer_health(&self, view: &View) -> PeerHealth {
        if let Some(health) = &*self.health.borrow()
            && health.has_view == view.is_synced
        {
            return health.clone();
        }
        let current = self.local.current();
        let published = tunnel_of(view, &self.identity.id).filter(|_| current.is_some());
        let listed = published.map(|own| own.reachable.clone()).unwrap_or_default();
        let mtu = current
            .as_ref()
            .map_or(u32::MAX, |network| network.mtu)
            .min(max_mtu(view));
        PeerHealth {
            has_view: view.is_synced,
            down: current.map(|network| network.liveness.down.clone()).unwrap_or_default(),
            silent: BTreeSet::new(),
            reachable: &listed & &Prober::confirmed_peers(view, &self.identity.id),
            listed,
            mtu,
            device_mtu: mtu,
        }
    }

    pub(super) async fn probe_peers(&self) {
        let (mut applied, mut has_warned) = (self.applied.subscribe(), false);
        loop {
            self.health.send_if_modified(|health| health.take().is_some());
            let Some(range) = self.probed_range(&self.store.snapshot()) else {
                drop(applied.changed().await);
                continue;
            };
            if let Err(error) = self.probe_until_changed(range).await {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "cannot probe the cluster network; will retry");
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns a prober, and whether it has its peers from a view.
    fn start_prober(&self) -> (Prober, bool) {
        let view = self.store.snapshot();
        let seed = self.peer_health(&view);
        let mut prober = Prober::new(max_mtu(&view), seed.mtu, seed.reachable);
        prober.keep_listed(&seed.listed);
        match self.local.current().filter(|_| !view.is_synced) {
            Some(saved) => prober.set_saved_peers(&saved),
            None => _ = prober.set_peers(&view, &self.identity.id, Duration::ZERO),
        }
        prober.assume_down(&seed.down);
        (prober, view.is_synced)
    }

    /// Probes the peers and publishes the results. Returns when another prober is needed: the range has changed, or
    /// the first view has arrived.
    async fn probe_until_changed(&self, range: Cidr) -> io::Result<()> {
        let socket = ProbeSocket::open(range)?;
        let started = Instant::now();
        let mut applied = self.applied.subscribe();
        let (mut prober, has_view) = self.start_prober();

        loop {
            // Take the waiting replies before the tick, which would otherwise count them as missed.
            let arrivals = socket.receive()?;
            for reply in arrivals.replies {
                prober.on_reply(reply, started.elapsed());
            }
            for ping in arrivals.pings {
                prober.on_ping(ping, started.elapsed());
            }

            let probes = prober.tick(started.elapsed());
            let needs_larger_mtu = self.report_health(&prober, has_view);
            // Wait until the apply loop has raised the device's MTU, so that the larger probes fit.
            if needs_larger_mtu {
                self.flush().await;
            }
            socket.send(&probes);

            // Wait for the next tick, a reply that matters, or a change of the peers.
            let due = prober.next_tick().map(|due| started + due);
            let needs_reply = prober.needs_reply();
            loop {
                tokio::select! {
                    ready = wait_for_reply(&socket), if needs_reply => break ready?,
                    () = sleep_until(due.unwrap_or(started)), if due.is_some() => break,
                    _ = applied.changed() => {}
                }

                // The apply loop has made a pass, which may or may not concern the probes.
                let view = self.store.snapshot();
                if self.probed_range(&view) != Some(range) || view.is_synced != has_view {
                    return Ok(());
                }
                let have_peers_changed = has_view && prober.set_peers(&view, &self.identity.id, started.elapsed());
                if have_peers_changed {
                    break;
                }
            }
        }
    }

    /// Passes the results to the other loops. Returns whether the device's MTU must grow before the next probe.
    fn report_health(&self, prober: &Prober, has_view: bool) -> bool {
        let health = Some(PeerHealth {
            has_view,
            down: prober.down(),
            silent: prober.silent(),
            reachable: prober.reachable(),
            listed: prober.listed(),
            mtu: prober.mtu(),
            device_mtu: prober.device_mtu(),
        });
        let is_changed = *self.health.borrow() != health;
        is_changed
            && self
                .health
                .send_replace(health)
                .is_some_and(|old| old.device_mtu < prober.device_mtu())
    }
}

/// Registers the socket only while it waits, since each reply to a registered one wakes a thread.
#[allow(
    deprecated,
    reason = "the safe constructor is unsound only for types that change their descriptor; a BorrowedFd does not"
)]
async fn wait_for_reply(socket: &ProbeSocket) -> io::Result<()> {
    let registered = AsyncFd::with_interest(socket.as_fd(), Interest::READABLE)?;
    registered.readable().await.map(drop)
}

/// Pings peers now, and returns those that respond.
pub(super) async fn ping(range: Cidr, peers: &BTreeSet<u8>) -> io::Result<BTreeSet<u8>> {
    let (socket, deadline) = (ProbeSocket::open(range)?, Instant::now() + CHECK_TIMEOUT);
    let (mut ticks, mut reached) = (interval(CHECK_INTERVAL), BTreeSet::new());
    let probe = |peer: &u8| Probe {
        peer: *peer,
        sequence: 0,
        size: CHECK_PACKET_BYTES,
    };
    while !peers.is_subset(&reached) && Instant::now() < deadline {
        tokio::select! {
            ready = wait_for_reply(&socket) => ready?,
            _ = ticks.tick() => socket.send(&Vec::from_iter(peers.difference(&reached).map(probe))),
        }
        reached.extend(socket.receive()?.replies.iter().map(|reply| reply.peer));
    }
    Ok(reached)
}

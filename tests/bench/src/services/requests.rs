//! Clients outside the cluster that send requests to the routing mesh, each over a new connection and without retries.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use berth_harness::{Swarm, request_within, until};

/// The service's port on every host.
pub(crate) const PORT: u16 = 8080;
/// How each response of the service begins.
pub(crate) const PAGE: &str = "hello";
/// Each client pauses between its requests, which leaves the processors to the hosts.
const CLIENTS_PER_HOST: usize = 4;
/// How long the mesh may take to open the port. Then the benchmark fails.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than any run of the benchmark.
const LOAD_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) sent: u64,
    pub(crate) lost: u64,
    /// When a client last saw an error or a timeout.
    pub(crate) last_failure: Option<Instant>,
}

#[derive(Default)]
struct Shared {
    counts: Mutex<Counts>,
    is_stopped: AtomicBool,
}

impl Shared {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_client(&self, address: SocketAddr, timeout: Duration) {
        until("the end of the load", LOAD_TIMEOUT, || {
            let is_lost = !serves_page(address, timeout);
            let mut counts = self.counts();
            counts.sent += 1;
            if is_lost {
                counts.lost += 1;
                counts.last_failure = Some(Instant::now());
            }
            self.is_stopped.load(Ordering::Relaxed).then_some(())
        });
    }
}

/// Clients that run until this is dropped.
pub(crate) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    pub(crate) fn start(swarm: &Swarm, hosts: Range<u8>, timeout: Duration) -> Self {
        let (shared, mut clients) = (Arc::new(Shared::default()), Vec::new());
        for index in hosts.flat_map(|index| [index; CLIENTS_PER_HOST]) {
            let (shared, address) = (Arc::clone(&shared), SocketAddr::from((swarm.address(index), PORT)));
            // A thread inherits the network namespace of its parent.
            let spawn = move || std::thread::spawn(move || shared.run_client(address, timeout));
            clients.push(swarm.lan().run_in_bridge_netns(spawn));
        }
        Self { shared, clients }
    }

    pub(crate) fn counts(&self) -> Counts {
        *self.shared.counts()
    }

    /// Stops the clients. The counts include the requests that were under way.
    pub(crate) fn finish(mut self) -> Counts {
        self.stop();
        self.counts()
    }

    fn stop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            // A client that has panicked must not look like one without errors.
            let has_panicked = client.join().is_err();
            self.shared.counts().lost += u64::from(has_panicked);
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop();
    }
}

fn serves_page(address: SocketAddr, timeout: Duration) -> bool {
    request_within(address, "GET", "/", &[], b"", timeout).is_ok_and(|response| response.text().starts_with(PAGE))
}

/// Waits until each host serves several requests in a row.
pub(crate) fn wait_for_port(swarm: &Swarm) {
    let addresses = [0, 1, 2].map(|index| SocketAddr::from((swarm.address(index), PORT)));
    swarm.lan().run_in_bridge_netns(|| {
        until("the port on every host", OPEN_TIMEOUT, || {
            let mut requests = addresses.iter().cycle().take(30);
            requests
                .all(|address| serves_page(*address, Duration::from_secs(1)))
                .then_some(())
        });
    });
}

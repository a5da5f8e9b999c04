//! Ports that are published on IPv6 addresses, as far as the kernel cannot lead them: to `::1`, and to containers that have
//! only an IPv4 address. The engine passes on what comes.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_exec::RelaySocket;
use berth_relay::{Port, RelaySlots};
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

/// How long the end of a relay is waited for. It only has to close its sockets; if that takes longer, the ports are taken
/// for a moment after they were said to be free.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// All relays of an engine: one for each running container with ports on IPv6 addresses.
#[derive(Debug)]
pub(crate) struct Relays {
    runtime: Runtime,
    slots: RelaySlots,
    running: Mutex<BTreeMap<String, Relay>>,
}

#[derive(Debug)]
struct Relay {
    target: Ipv4Addr,
    /// Ends when this is dropped.
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl Relays {
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self {
            runtime,
            slots: RelaySlots::from_rlimit(),
            running: Mutex::default(),
        }
    }

    /// The places that its clients take.
    pub(crate) fn slots(&self) -> &RelaySlots {
        &self.slots
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, Relay>> {
        // The map is changed by whole entries only.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins to pass on what comes on these sockets to ports of this address.
    pub(crate) fn serve(&self, container: &str, target: Ipv4Addr, sockets: Vec<(u16, RelaySocket)>) {
        let (stop, stopped) = watch::channel(());
        let task = self
            .runtime
            .spawn(serve(target, sockets, self.slots.clone(), stopped));
        // A container has one at a time; should it have had another, that ends when its entry is dropped.
        self.running()
            .insert(container.to_owned(), Relay { target, stop, task });
    }

    /// Ends the relay of a container; its ports are free after that. For threads that may wait.
    pub(crate) fn stop(&self, container: &str) {
        let relay = self.running().remove(container);
        let Some(Relay { stop, task, .. }) = relay else {
            return;
        };
        drop(stop);
        let result = self.runtime.block_on(async { timeout(STOP_TIMEOUT, task).await });
        if result.is_err() {
            tracing::warn!(container, "the relay of a container goes on for a moment");
        }
    }

    /// Ends the relay of a container if it leads to this address of it.
    pub(crate) fn leave(&self, container: &str, address: Ipv4Addr) {
        let is_target = self
            .running()
            .get(container)
            .is_some_and(|relay| relay.target == address);
        if is_target {
            self.stop(container);
        }
    }
}

/// Serves all sockets until the sender is dropped.
async fn serve(
    target: Ipv4Addr,
    sockets: Vec<(u16, RelaySocket)>,
    slots: RelaySlots,
    stopped: watch::Receiver<()>,
) {
    let mut all = JoinSet::new();
    for (port, socket) in sockets {
        let (target, slots, stopped) = (SocketAddr::from((target, port)), slots.clone(), stopped.clone());
        all.spawn(async move {
            if let Err(error) = serve_one(socket, target, &slots, stopped).await {
                tracing::error!(%target, %error, "a port of IPv6 is not served");
            }
        });
    }
    drop(stopped);
    drop(all.join_all().await);
}

async fn serve_one(
    socket: RelaySocket,
    target: SocketAddr,
    slots: &RelaySlots,
    mut stopped: watch::Receiver<()>,
) -> io::Result<()> {
    // Nothing is ever sent: what counts is when the sender is gone.
    let stopped = async move { while stopped.changed().await.is_ok() {} };
    relay_port(socket)?.relay_to(target, slots, stopped).await;
    Ok(())
}

/// Takes a socket that was reserved for a relay into the Tokio runtime of the caller.
///
/// # Errors
/// When the runtime cannot watch the socket.
pub fn relay_port(socket: RelaySocket) -> io::Result<Port> {
    match socket {
        RelaySocket::Tcp(listener) => listener.try_into(),
        RelaySocket::Udp(socket) => socket.try_into(),
    }
}

//! Ports that are published on IPv6 addresses, as far as the kernel cannot lead them: to `::1`, and to containers that have
//! only an IPv4 address. The engine passes on what comes.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_exec::RelaySocket;
use berth_relay::{Port, RelayPlaces};
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

/// How long the end of a relay is waited for. It only has to close its sockets; if that takes longer, the ports are taken
/// for a moment after they were said to be free.
const END: Duration = Duration::from_secs(2);

/// All relays of an engine: one for each running container with ports on IPv6 addresses.
#[derive(Debug)]
pub(crate) struct Relays {
    runtime: Runtime,
    places: RelayPlaces,
    running: Mutex<BTreeMap<String, Relay>>,
}

#[derive(Debug)]
struct Relay {
    to: Ipv4Addr,
    /// Ends when this is dropped.
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl Relays {
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self {
            runtime,
            places: RelayPlaces::of_process(),
            running: Mutex::default(),
        }
    }

    /// The places that its clients take.
    pub(crate) fn places(&self) -> &RelayPlaces {
        &self.places
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, Relay>> {
        // The map is changed by whole entries only.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins to pass on what comes on these sockets to ports of this address.
    pub(crate) fn serve(&self, container: &str, to: Ipv4Addr, sockets: Vec<(u16, RelaySocket)>) {
        let (stop, stopped) = watch::channel(());
        let task = self
            .runtime
            .spawn(serve(to, sockets, self.places.clone(), stopped));
        // A container has one at a time; should it have had another, that ends when its entry is dropped.
        self.running()
            .insert(container.to_owned(), Relay { to, stop, task });
    }

    /// Ends the relay of a container; its ports are free after that. For threads that may wait.
    pub(crate) fn end(&self, container: &str) {
        let relay = self.running().remove(container);
        let Some(Relay { stop, task, .. }) = relay else {
            return;
        };
        drop(stop);
        let ended = self.runtime.block_on(async { timeout(END, task).await });
        if ended.is_err() {
            tracing::warn!(container, "the relay of a container goes on for a moment");
        }
    }

    /// Ends the relay of a container if it leads to this address of it.
    pub(crate) fn leave(&self, container: &str, address: Ipv4Addr) {
        let leads = self
            .running()
            .get(container)
            .is_some_and(|relay| relay.to == address);
        if leads {
            self.end(container);
        }
    }
}

/// Serves all sockets until the sender is dropped.
async fn serve(
    to: Ipv4Addr,
    sockets: Vec<(u16, RelaySocket)>,
    places: RelayPlaces,
    stopped: watch::Receiver<()>,
) {
    let mut all = JoinSet::new();
    for (port, socket) in sockets {
        let (to, places, stopped) = (SocketAddr::from((to, port)), places.clone(), stopped.clone());
        all.spawn(async move {
            if let Err(error) = serve_one(socket, to, &places, stopped).await {
                tracing::error!(%to, %error, "a port of IPv6 is not served");
            }
        });
    }
    drop(stopped);
    drop(all.join_all().await);
}

async fn serve_one(
    socket: RelaySocket,
    to: SocketAddr,
    places: &RelayPlaces,
    mut stopped: watch::Receiver<()>,
) -> io::Result<()> {
    // Nothing is ever sent: what counts is when the sender is gone.
    let stopped = async move { while stopped.changed().await.is_ok() {} };
    relay_port(socket)?.relay_to(to, places, stopped).await;
    Ok(())
}

/// Takes a socket that was reserved for a relay into the Tokio runtime of the caller.
///
/// # Errors
/// When the runtime cannot watch the socket.
pub fn relay_port(socket: RelaySocket) -> io::Result<Port> {
    match socket {
        RelaySocket::Streams(listener) => listener.try_into(),
        RelaySocket::Datagrams(socket) => socket.try_into(),
    }
}

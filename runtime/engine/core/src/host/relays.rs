//! Userland proxy for published IPv6 ports that the kernel cannot forward: ports on `::1`, and ports of
//! IPv4-only containers.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_exec::RelaySocket;
use berth_futures::boxed;
use berth_relay::{Port, RelaySlots};
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

/// How long to wait for a userland port proxy to close its sockets. On timeout the ports stay bound briefly
/// after being reported free.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The engine's userland port proxies: one for each running container with ports published on IPv6 addresses.
#[derive(Debug)]
pub(crate) struct PortProxies {
    runtime: Runtime,
    slots: RelaySlots,
    running: Mutex<BTreeMap<String, PortProxy>>,
}

#[derive(Debug)]
struct PortProxy {
    target: Ipv4Addr,
    /// Dropping this sender stops the container's port proxy.
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl PortProxies {
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self {
            runtime,
            slots: RelaySlots::from_rlimit(),
            running: Mutex::default(),
        }
    }

    /// The limits on concurrent connections, shared by all port proxies.
    pub(crate) fn connection_limits(&self) -> &RelaySlots {
        &self.slots
    }

    fn lock_running(&self) -> MutexGuard<'_, BTreeMap<String, PortProxy>> {
        // Ignore mutex poisoning: a panic cannot leave a map entry half-updated.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts forwarding these sockets to ports of `target`.
    pub(crate) fn serve(&self, container: &str, target: Ipv4Addr, sockets: Vec<(u16, RelaySocket)>) {
        let (stop, stopped) = watch::channel(());
        let task = self
            .runtime
            .spawn(boxed(serve(target, sockets, self.slots.clone(), stopped)));
        // Inserting drops the container's previous port proxy, if any, which stops it.
        self.lock_running()
            .insert(container.to_owned(), PortProxy { target, stop, task });
    }

    /// Stops a container's userland port proxy and frees its ports. Blocks the calling thread.
    pub(crate) fn stop(&self, container: &str) {
        let relay = self.lock_running().remove(container);
        let Some(PortProxy { stop, task, .. }) = relay else {
            return;
        };
        drop(stop);
        let result = self.runtime.block_on(async { timeout(STOP_TIMEOUT, task).await });
        if result.is_err() {
            tracing::warn!(container, "timed out stopping the container's relay");
        }
    }

    /// Stops a container's userland port proxy if it forwards to `address`.
    pub(crate) fn stop_if_forwarding_to(&self, container: &str, address: Ipv4Addr) {
        let is_target = self
            .lock_running()
            .get(container)
            .is_some_and(|relay| relay.target == address);
        if is_target {
            self.stop(container);
        }
    }
}

/// Proxies traffic from all sockets to `target` until the sender of `stopped` is dropped.
async fn serve(target: Ipv4Addr, sockets: Vec<(u16, RelaySocket)>, slots: RelaySlots, stopped: watch::Receiver<()>) {
    let mut all = JoinSet::new();
    for (port, socket) in sockets {
        let (target, slots, stopped) = (SocketAddr::from((target, port)), slots.clone(), stopped.clone());
        all.spawn(boxed(async move {
            if let Err(error) = proxy_socket(socket, target, &slots, stopped).await {
                tracing::error!(%target, %error, "cannot relay IPv6 port");
            }
        }));
    }
    drop(stopped);
    drop(all.join_all().await);
}

async fn proxy_socket(
    socket: RelaySocket,
    target: SocketAddr,
    slots: &RelaySlots,
    mut stopped: watch::Receiver<()>,
) -> io::Result<()> {
    // Nothing is ever sent; dropping the sender is the stop signal.
    let stopped = async move { while stopped.changed().await.is_ok() {} };
    register_proxy_socket(socket)?.relay_to(target, slots, stopped).await;
    Ok(())
}

/// Registers a userland port proxy's bound socket with the current Tokio runtime.
///
/// # Errors
/// Fails if the socket cannot be registered.
pub fn register_proxy_socket(socket: RelaySocket) -> io::Result<Port> {
    match socket {
        RelaySocket::Tcp(listener) => listener.try_into(),
        RelaySocket::Udp(socket) => socket.try_into(),
    }
}

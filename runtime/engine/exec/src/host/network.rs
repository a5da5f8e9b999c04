//! Creates a container's network namespace. This is slow in the kernel, so it runs in parallel with the rest
//! of the setup.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use berth_plan::{Endpoint, IdMap};

use crate::netlink::{self, NetworkError};
use crate::{gate, userns};

/// The namespaces in which the container's process starts.
#[derive(Debug)]
pub(crate) struct NewNamespaces {
    pub(crate) network: OwnedFd,
    pub(crate) users: Option<OwnedFd>,
    /// A pipe that becomes readable once the container's network interface is attached.
    gate: OwnedFd,
}

type NetworkSetupThread = io::Result<JoinHandle<Result<(), NetworkError>>>;

/// A network namespace being created, with a bridge endpoint or with only `lo`. Only this process holds it,
/// so a crash leaks nothing. Dropping it before it is finished tears it down.
#[derive(Debug)]
pub struct PendingNetwork {
    endpoint: Option<Endpoint>,
    users: Option<IdMap>,
    worker: Option<NetworkSetupThread>,
    /// Receives the new namespaces from the worker thread as soon as they exist, before the network interface
    /// is attached.
    receiver: Receiver<io::Result<NewNamespaces>>,
    namespaces: Option<NewNamespaces>,
}

impl PendingNetwork {
    /// Starts creating a network namespace on a background thread. If `users` is set, first creates a user
    /// namespace to own it.
    #[must_use]
    pub fn start(endpoint: Option<Endpoint>, users: Option<IdMap>) -> Self {
        let (sender, receiver) = sync_channel(1);
        let wanted = endpoint.clone();
        let builder = thread::Builder::new().name("namespace".to_owned());
        Self {
            endpoint,
            users,
            worker: Some(builder.spawn(move || create_network_namespace(wanted.as_ref(), users, &sender))),
            receiver,
            namespaces: None,
        }
    }

    /// Whether this network namespace is being set up with the given bridge endpoint and UID/GID mapping.
    pub(super) fn matches(&self, endpoint: Option<&Endpoint>, users: Option<IdMap>) -> bool {
        self.endpoint.as_ref() == endpoint && self.users == users
    }

    /// Waits until the namespaces exist.
    ///
    /// # Errors
    /// When a system call failed; nothing is left behind.
    pub(super) fn wait_for_namespaces(&mut self) -> Result<(), NetworkError> {
        match self.receiver.recv() {
            Ok(namespaces) => self.namespaces = Some(namespaces.map_err(namespace_error())?),
            // The worker thread failed before creating the namespaces, so join it to get its error.
            Err(_) => self.finish()?,
        }
        Ok(())
    }

    /// The new namespaces; `None` until [`PendingNetwork::wait_for_namespaces`] has returned.
    pub(crate) fn namespaces(&self) -> Option<&NewNamespaces> {
        self.namespaces.as_ref()
    }

    /// The pipe on which the container setup process waits for the network interface, or `None` once network
    /// setup has finished.
    pub(crate) fn ready_pipe(&self) -> Option<BorrowedFd<'_>> {
        self.worker.as_ref()?;
        Some(self.namespaces.as_ref()?.gate.as_fd())
    }

    /// Waits until the network interface is attached.
    ///
    /// # Errors
    /// When a system call failed; the partial setup is destroyed with the namespace.
    pub(crate) fn finish(&mut self) -> Result<(), NetworkError> {
        self.worker.take().map_or(Ok(()), join_worker)
    }
}

fn create_network_namespace(
    endpoint: Option<&Endpoint>,
    users: Option<IdMap>,
    sender: &SyncSender<io::Result<NewNamespaces>>,
) -> Result<(), NetworkError> {
    let (gate, opener) = gate::new().map_err(|errno| namespace_error()(errno.into()))?;
    let created = users.map(userns::create_with_network).transpose()?;
    let (users, owned) = created.map(|created| (created.users, created.network)).unzip();
    netlink::set_up_namespace(endpoint, owned, |network| {
        let network = network.try_clone_to_owned();
        // The send cannot fail, because the receiver outlives this thread.
        drop(sender.send(network.map(|network| NewNamespaces { network, users, gate })));
    })?;
    opener.signal_ready();
    Ok(())
}

fn namespace_error() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::kernel("working in a network namespace")
}

fn join_worker(worker: NetworkSetupThread) -> Result<(), NetworkError> {
    let outcome = worker.map_err(namespace_error())?.join();
    outcome.unwrap_or_else(|_| Err(namespace_error()(io::Error::other("the thread panicked"))))
}

impl Drop for PendingNetwork {
    fn drop(&mut self) {
        let created = self.worker.take().map(join_worker);
        let (Some(Ok(())), Some(endpoint)) = (created, &self.endpoint) else {
            return;
        };
        // Delete the unused veth now rather than wait for the kernel to, because its IP address may be reused soon.
        if let Err(error) = netlink::delete_veth_pair(&endpoint.host_interface) {
            tracing::error!(interface = endpoint.host_interface, %error, "an unused network interface could not be removed");
        }
    }
}

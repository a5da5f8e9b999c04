//! The network of a container in the making: the kernel takes its time for it, so it is made beside everything else.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use berth_plan::{Endpoint, IdMap};

use crate::netlink::{self, NetworkError};
use crate::{gate, userns};

/// What a container is born into.
#[derive(Debug)]
pub(crate) struct NewNamespaces {
    pub(crate) network: OwnedFd,
    pub(crate) users: Option<OwnedFd>,
    /// Opens when the network has its interface.
    gate: OwnedFd,
}

type Worker = io::Result<JoinHandle<Result<(), NetworkError>>>;

/// A network namespace that is being made, with a place on a bridge or with `lo` only. It is held by this process alone, so
/// that nothing of it outlives a crash; if it is dropped before it is finished, it is taken away.
#[derive(Debug)]
pub struct PendingNetwork {
    endpoint: Option<Endpoint>,
    users: Option<IdMap>,
    worker: Option<Worker>,
    /// They come before the network has its interface.
    receiver: Receiver<io::Result<NewNamespaces>>,
    namespaces: Option<NewNamespaces>,
}

impl PendingNetwork {
    /// Begins to make one. With users it belongs to a user namespace, which is made first.
    #[must_use]
    pub fn start(endpoint: Option<Endpoint>, users: Option<IdMap>) -> Self {
        let (sender, receiver) = sync_channel(1);
        let wanted = endpoint.clone();
        let builder = thread::Builder::new().name("namespace".to_owned());
        Self {
            endpoint,
            users,
            worker: Some(builder.spawn(move || create(wanted.as_ref(), users, &sender))),
            receiver,
            namespaces: None,
        }
    }

    /// Whether it is the one that is wanted.
    pub(super) fn matches(&self, endpoint: Option<&Endpoint>, users: Option<IdMap>) -> bool {
        self.endpoint.as_ref() == endpoint && self.users == users
    }

    /// Waits until its namespaces are there.
    ///
    /// # Errors
    /// When the kernel refused; nothing is left behind then.
    pub(super) fn wait_for_namespaces(&mut self) -> Result<(), NetworkError> {
        match self.receiver.recv() {
            Ok(namespaces) => self.namespaces = Some(namespaces.map_err(namespace_error())?),
            // The thread has failed before.
            Err(_) => self.finish()?,
        }
        Ok(())
    }

    /// None before [`PendingNetwork::wait_for_namespaces`].
    pub(crate) fn namespaces(&self) -> Option<&NewNamespaces> {
        self.namespaces.as_ref()
    }

    /// What a stage has to wait at; none once it is finished.
    pub(crate) fn gate(&self) -> Option<BorrowedFd<'_>> {
        self.worker.as_ref()?;
        Some(self.namespaces.as_ref()?.gate.as_fd())
    }

    /// Waits until it has its interface.
    ///
    /// # Errors
    /// When the kernel refused; what was made goes with the namespace then.
    pub(crate) fn finish(&mut self) -> Result<(), NetworkError> {
        self.worker.take().map_or(Ok(()), outcome)
    }
}

fn create(
    endpoint: Option<&Endpoint>,
    users: Option<IdMap>,
    sender: &SyncSender<io::Result<NewNamespaces>>,
) -> Result<(), NetworkError> {
    let (gate, opener) = gate::new().map_err(|errno| namespace_error()(errno.into()))?;
    let created = users.map(userns::create_with_network).transpose()?;
    let (users, owned) = created.map(|created| (created.users, created.network)).unzip();
    netlink::set_up_namespace(endpoint, owned, |network| {
        let network = network.try_clone_to_owned();
        // The receiver outlives this thread.
        drop(sender.send(network.map(|network| NewNamespaces { network, users, gate })));
    })?;
    opener.open();
    Ok(())
}

fn namespace_error() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::kernel("working in a network namespace")
}

fn outcome(worker: Worker) -> Result<(), NetworkError> {
    let outcome = worker.map_err(namespace_error())?.join();
    outcome.unwrap_or_else(|_| Err(namespace_error()(io::Error::other("the thread panicked"))))
}

impl Drop for PendingNetwork {
    fn drop(&mut self) {
        let created = self.worker.take().map(outcome);
        let (Some(Ok(())), Some(endpoint)) = (created, &self.endpoint) else {
            return;
        };
        // Its address may be somebody else's soon.
        if let Err(error) = netlink::disconnect(&endpoint.host_interface) {
            tracing::error!(interface = endpoint.host_interface, %error, "an unused network interface could not be removed");
        }
    }
}

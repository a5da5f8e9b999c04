//! The network of a container in the making: the kernel takes its time for it, so it is made beside everything else.

use std::io;
use std::os::fd::OwnedFd;
use std::thread::{self, JoinHandle};

use berth_plan::{Endpoint, IdMap};

use crate::netlink::{self, NetworkError};
use crate::users;

/// What a container is born into.
#[derive(Debug)]
pub(super) struct NewNamespaces {
    pub(super) network: OwnedFd,
    pub(super) users: Option<OwnedFd>,
}

type Worker = io::Result<JoinHandle<Result<NewNamespaces, NetworkError>>>;

/// A network namespace that is being made, with a place on a bridge or with `lo` only. It is held by this process alone, so
/// that nothing of it outlives a crash; if it is dropped, it is taken away.
#[derive(Debug)]
pub struct NewNetwork {
    endpoint: Option<Endpoint>,
    users: Option<IdMap>,
    worker: Option<Worker>,
}

impl NewNetwork {
    /// Begins to make one. With users it belongs to a user namespace, which is made first.
    #[must_use]
    pub fn begin(endpoint: Option<Endpoint>, users: Option<IdMap>) -> Self {
        let wanted = endpoint.clone();
        let work = move || {
            let made = users.map(users::make_with_network).transpose()?;
            let (users, owned) = made.map(|made| (made.users, made.network)).unzip();
            let network = netlink::furnish(wanted.as_ref(), owned)?;
            Ok(NewNamespaces { network, users })
        };
        let builder = thread::Builder::new().name("namespace".to_owned());
        Self {
            endpoint,
            users,
            worker: Some(builder.spawn(work)),
        }
    }

    /// Whether it is the one that is wanted.
    pub(super) fn is(&self, endpoint: Option<&Endpoint>, users: Option<IdMap>) -> bool {
        self.endpoint.as_ref() == endpoint && self.users == users
    }

    /// Waits for it.
    ///
    /// # Errors
    /// When the kernel refused; nothing is left behind then.
    pub(super) fn finish(mut self) -> Result<NewNamespaces, NetworkError> {
        let missing = || Err(io::ErrorKind::NotFound.into());
        outcome(self.worker.take().unwrap_or_else(missing))
    }
}

fn outcome(worker: Worker) -> Result<NewNamespaces, NetworkError> {
    let failed = || NetworkError::kernel("working in a network namespace");
    let outcome = worker.map_err(failed())?.join();
    outcome.unwrap_or_else(|_| Err(failed()(io::Error::other("the thread panicked"))))
}

impl Drop for NewNetwork {
    fn drop(&mut self) {
        let made = self.worker.take().map(outcome);
        let (Some(Ok(namespaces)), Some(endpoint)) = (made, &self.endpoint) else {
            return;
        };
        drop(namespaces);
        // Its address may be somebody else's soon.
        if let Err(error) = netlink::disconnect(&endpoint.host_interface) {
            tracing::error!(interface = endpoint.host_interface, %error, "an unused network interface could not be removed");
        }
    }
}

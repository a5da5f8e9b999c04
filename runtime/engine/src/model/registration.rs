//! What an announcer says of the list of containers that it was given.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

pub use berth_wire::registration::{InstanceState, RegisteredPort, Registration, Registrations};

/// The list that an announcer has dealt with last; none without an announcer.
pub(crate) type Confirmed = Option<AnnounceResult>;

/// What an announcer has made of a list.
#[derive(Debug, Clone, Default)]
pub(crate) struct AnnounceResult {
    pub(crate) registrations: Registrations,
    /// The store did not answer: what is new in the list is not in there.
    pub(crate) store_unavailable: bool,
    /// Somebody has waited for the next list in vain.
    pub(crate) wait_timed_out: Arc<AtomicBool>,
}

/// Gives confirmations to announcers, one after the other.
#[derive(Debug, Clone)]
pub struct Confirmations(pub(crate) Arc<watch::Sender<Confirmed>>);

impl Confirmations {
    /// For the one announcer from now on.
    #[must_use]
    pub fn begin(&self) -> Confirmation {
        Confirmation::new(Arc::clone(&self.0))
    }
}

/// By this an announcer says what it has carried out. As long as it is there, the stop of a container that is found waits for
/// it, for a moment, and so does the answer to a start.
#[derive(Debug)]
pub struct Confirmation(Arc<watch::Sender<Confirmed>>);

impl Confirmation {
    pub(crate) fn new(confirmed: Arc<watch::Sender<Confirmed>>) -> Self {
        confirmed.send_replace(Some(AnnounceResult::default()));
        Self(confirmed)
    }

    /// The store has what this list has, and no more.
    pub fn applied(&self, registrations: Registrations) {
        self.report(registrations, false);
    }

    /// The store is away: nothing more can be done about this list now.
    pub fn failed(&self, registrations: Registrations) {
        self.report(registrations, true);
    }

    fn report(&self, registrations: Registrations, store_unavailable: bool) {
        self.0.send_replace(Some(AnnounceResult {
            registrations,
            store_unavailable,
            wait_timed_out: Arc::default(),
        }));
    }
}

impl Drop for Confirmation {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

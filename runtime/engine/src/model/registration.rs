//! What an announcer says of the list of containers that it was given.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

pub use berth_wire::registration::{InstanceState, RegisteredPort, Registration, Registrations};

/// The list that an announcer has dealt with last; none without an announcer.
pub(crate) type Confirmed = Option<DealtWith>;

/// What an announcer has made of a list.
#[derive(Debug, Clone, Default)]
pub(crate) struct DealtWith {
    pub(crate) registrations: Registrations,
    /// The store did not answer: what is new in the list is not in there.
    pub(crate) is_away: bool,
    /// Somebody has waited for the next list in vain.
    pub(crate) was_waited_upon: Arc<AtomicBool>,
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
        confirmed.send_replace(Some(DealtWith::default()));
        Self(confirmed)
    }

    /// The store has what this list has, and no more.
    pub fn carried_out(&self, registrations: Registrations) {
        self.tell(registrations, false);
    }

    /// The store is away: nothing more can be done about this list now.
    pub fn given_up(&self, registrations: Registrations) {
        self.tell(registrations, true);
    }

    fn tell(&self, registrations: Registrations, is_away: bool) {
        self.0.send_replace(Some(DealtWith {
            registrations,
            is_away,
            was_waited_upon: Arc::default(),
        }));
    }
}

impl Drop for Confirmation {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

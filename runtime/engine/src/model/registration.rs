//! The announcer's acknowledgements of the engine's registration lists.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

pub use berth_wire::registration::{InstanceState, RegisteredPort, Registration, Registrations};

/// The last list that the announcer processed; `None` without an announcer.
pub(crate) type LastAnnounceResult = Option<AnnounceResult>;

/// The announcer's result for a registration list.
#[derive(Debug, Clone, Default)]
pub(crate) struct AnnounceResult {
    pub(crate) registrations: Registrations,
    /// The store was unavailable, so the list's changes are not written.
    pub(crate) store_unavailable: bool,
    /// A start has already timed out waiting for the next result.
    pub(crate) wait_timed_out: Arc<AtomicBool>,
}

/// Hands out a [`Confirmation`] to each successive announcer.
#[derive(Debug, Clone)]
pub struct Confirmations(pub(crate) Arc<watch::Sender<LastAnnounceResult>>);

impl Confirmations {
    /// Attaches the current announcer.
    #[must_use]
    pub fn attach_announcer(&self) -> Confirmation {
        Confirmation::new(Arc::clone(&self.0))
    }
}

/// Lets the announcer acknowledge registration lists. While it exists, starts and stops of registered
/// containers briefly wait for that.
#[derive(Debug)]
pub struct Confirmation(Arc<watch::Sender<LastAnnounceResult>>);

impl Confirmation {
    pub(crate) fn new(confirmed: Arc<watch::Sender<LastAnnounceResult>>) -> Self {
        confirmed.send_replace(Some(AnnounceResult::default()));
        Self(confirmed)
    }

    /// Reports that the store matches this list exactly.
    pub fn report_applied(&self, registrations: Registrations) {
        self.report(registrations, false);
    }

    /// Reports that the list cannot be applied now because the store is unavailable.
    pub fn report_store_unavailable(&self, registrations: Registrations) {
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

//! Acknowledgements from the announcer, the task that writes the engine's service discovery registrations to the store.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

pub use berth_wire::registration::{InstanceState, RegisteredPort, Registration, Registrations};

/// The result of the last attempt to write the service registrations to the store; `None` if the task that
/// writes them is not running.
pub(crate) type LastRegistrationWrite = Option<RegistrationWriteResult>;

/// The result of writing a list of service registrations to the store.
#[derive(Debug, Clone, Default)]
pub(crate) struct RegistrationWriteResult {
    pub(crate) registrations: Registrations,
    /// Whether the registrations could not be written because the store was unavailable.
    pub(crate) store_unavailable: bool,
    /// Whether a container start has already timed out waiting for the next write of registrations to the store.
    pub(crate) wait_timed_out: Arc<AtomicBool>,
}

/// Hands out a [`RegistrationAcker`] to the task that writes service registrations to the store, each time
/// that task starts.
#[derive(Debug, Clone)]
pub struct RegistrationAckChannel(pub(crate) Arc<watch::Sender<LastRegistrationWrite>>);

impl RegistrationAckChannel {
    /// Called when the task that writes service registrations to the store starts. Returns the handle for
    /// reporting its results.
    #[must_use]
    pub fn create_acker(&self) -> RegistrationAcker {
        RegistrationAcker::new(Arc::clone(&self.0))
    }
}

/// Handle for reporting to the engine that its service registrations have been written to the store. While
/// the handle exists, starts and stops of registered containers briefly wait for that report.
#[derive(Debug)]
pub struct RegistrationAcker(Arc<watch::Sender<LastRegistrationWrite>>);

impl RegistrationAcker {
    pub(crate) fn new(confirmed: Arc<watch::Sender<LastRegistrationWrite>>) -> Self {
        confirmed.send_replace(Some(RegistrationWriteResult::default()));
        Self(confirmed)
    }

    /// Reports that the store now holds exactly these service registrations.
    pub fn report_applied(&self, registrations: Registrations) {
        self.report(registrations, false);
    }

    /// Reports that these service registrations could not be written because the store is unavailable.
    pub fn report_store_unavailable(&self, registrations: Registrations) {
        self.report(registrations, true);
    }

    fn report(&self, registrations: Registrations, store_unavailable: bool) {
        self.0.send_replace(Some(RegistrationWriteResult {
            registrations,
            store_unavailable,
            wait_timed_out: Arc::default(),
        }));
    }
}

impl Drop for RegistrationAcker {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

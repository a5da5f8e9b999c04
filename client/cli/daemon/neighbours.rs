//! What the engine of this process tells those who announce and follow its containers.

use std::sync::Arc;

use berth_discovery::announce::Confirm;
use berth_discovery::services::Home;
use berth_engine::{Confirmation, Engine};
use berth_wire::registration::Registrations;
use tokio::sync::watch;

/// Tells the engine what the announcer has done.
#[derive(Debug)]
pub(crate) struct Confirmed(pub(crate) Confirmation);

impl Confirm for Confirmed {
    fn carried_out(&self, containers: Registrations) {
        self.0.carried_out(containers);
    }

    fn given_up(&self, containers: Registrations) {
        self.0.given_up(containers);
    }
}

/// The containers of an engine, for those who look for services.
pub(crate) fn home(engine: &Engine) -> Home {
    let residents = engine.residents();
    let (changed, changes) = watch::channel(());
    let mut told = residents.clone();
    tokio::spawn(async move {
        while told.changed().await {
            changed.send_replace(());
        }
    });
    Home {
        resident_at: Arc::new(move |address| residents.at(address)),
        changes,
        registrations: engine.registrations(),
    }
}

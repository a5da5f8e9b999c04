//! Deregisters a container and drains its connections before a stop.

use std::sync::Arc;

use super::EventLoop;
use crate::model::lifecycle::{Input, Phase};
use crate::model::registration::Registration;
use crate::model::{clock, drain};

impl EventLoop {
    /// Wraps a stop or restart request in `Drain` if the container must first be removed from service
    /// discovery.
    pub(super) fn wrap_in_drain_if_needed(&self, id: &str, request: Input) -> Input {
        if !matches!(request, Input::Stop { .. } | Input::Restart { .. }) {
            return request;
        }
        let entry = &self.containers[id];
        let container = &entry.container;
        if entry.lifecycle.phase() != Phase::Running || entry.lifecycle.is_frozen() {
            return request;
        }
        let registration = self.registration(container);
        let has_drain_time = drain::drain_time(&container.config.labels).is_ok_and(|time| !time.is_zero());
        let is_discoverable = registration.as_ref().is_some_and(Registration::is_found);
        let waits_for_keys = is_discoverable && self.confirmed.borrow().is_some();
        if container.run.draining || waits_for_keys || (has_drain_time && registration.is_some()) {
            Input::Drain(Box::new(request))
        } else {
            request
        }
    }

    pub(super) fn drain_connections(&mut self, id: &str, number: u64) {
        self.update_in_memory(id, |container| {
            container.run.draining = true;
            container.run.state_since = clock::now();
        });
        self.publish_registrations();
        let container = Arc::clone(&self.containers[id].container);
        self.actions.drain(&container, number, self.confirmed.clone());
    }
}

//! Docker's events of type `service`. Each host derives them from its own view of the cluster, so they cost no write,
//! and changes in quick succession may appear as one.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_cluster_model::report::docker::service_document;
use berth_cluster_model::services::{Phase, Service};
use berth_cluster_model::{Changes, State};
use berth_wire::ids::ServiceId;
use serde::Deserialize;

use super::AgentState;

/// What was last seen of a service.
#[derive(Debug)]
struct SeenService {
    name: String,
    generation: u64,
    phase: Option<Phase>,
    /// Docker's `UpdateStatus.State`.
    update_state: Option<String>,
}

#[derive(Debug)]
struct ServiceEvent {
    action: &'static str,
    id: ServiceId,
    name: String,
    /// The state that an update has entered.
    update_state: Option<String>,
}

/// The part of Docker's service document that events use.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceDocument {
    update_status: Option<UpdateStatus>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UpdateStatus {
    state: Option<String>,
}

/// The `UpdateStatus.State` that `docker service inspect` shows, if any.
fn update_state_of(state: &State, service: &Service) -> Option<String> {
    let insert_defaults = false;
    let document = ServiceDocument::deserialize(&service_document(state, service, insert_defaults)).ok()?;
    document.update_status?.state
}

#[derive(Debug, Default)]
struct SeenServices {
    last: State,
    /// Its live services, by ID.
    live: BTreeMap<ServiceId, SeenService>,
}

impl SeenServices {
    /// Returns the events that lead to `state`. Removals come first, since a new service may have taken the name.
    fn advance(&mut self, state: &State) -> Vec<ServiceEvent> {
        let (last, mut events) = (std::mem::replace(&mut self.last, state.clone()), Vec::new());
        for id in Changes::between(&last, state).deploys() {
            if let Some(service) = state.services.all.get(id).filter(|service| !service.is_removed()) {
                events.extend(self.observe(state, service));
            } else if let Some(seen) = self.live.remove(id) {
                events.push(ServiceEvent {
                    action: "remove",
                    id: id.clone(),
                    name: seen.name,
                    update_state: None,
                });
            }
        }
        events.sort_by_key(|event| self.live.contains_key(&event.id));
        events
    }

    /// Notes the current state of a live service. Returns an event if the service is new, its spec has changed, or its
    /// update has entered another state.
    fn observe(&mut self, state: &State, service: &Service) -> Option<ServiceEvent> {
        // The generation counts the changes of the service's spec, and the phase is the progress of their rollout.
        let generation = service.generation;
        let phase = state.services.status(service).map(|status| status.phase);
        if let Some(seen) = self.live.get(&service.id)
            && seen.generation == generation
            && seen.phase == phase
        {
            return None;
        }

        let update_state = update_state_of(state, service);
        let seen = SeenService {
            name: service.name.clone(),
            generation,
            phase,
            update_state: update_state.clone(),
        };
        let action = match self.live.insert(service.id.clone(), seen) {
            None => "create",
            // Only the phase has changed, which Docker's events do not show.
            Some(before) if before.generation == generation && before.update_state == update_state => return None,
            Some(_) => "update",
        };

        Some(ServiceEvent {
            action,
            id: service.id.clone(),
            name: service.name.clone(),
            update_state,
        })
    }
}

/// Publishes the events on this host's engine until the host leaves or the daemon exits.
pub(crate) async fn run(agent: Arc<AgentState>) {
    let engine = agent.local_engine().await;
    let mut views = agent.store.view.clone();
    let (mut seen, mut last_version) = (SeenServices::default(), None);
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let version = view.scheduling_version();
        if view.is_synced && last_version != Some(version) {
            let events = seen.advance(&view);
            // The services of the first view are not new.
            if last_version.replace(version).is_some() {
                for event in events {
                    let mut attributes = vec![("name", event.name.as_str())];
                    attributes.extend(event.update_state.as_deref().map(|state| ("updatestate.new", state)));
                    engine.emit_service_event(event.action, event.id.as_str(), &attributes);
                }
            }
        }
        drop(view);
        if views.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_cluster_model::services::{Change, ServiceStatus, keys};
    use serde_json::json;

    use super::*;

    #[test]
    fn each_change_of_a_service_or_its_update_state_is_one_event() {
        let (mut state, mut seen) = (State::default(), SeenServices::default());
        for (generation, change, phase, expected) in [
            (1, Change::Create, None, Some(("create", None))),
            (1, Change::Create, Some(Phase::Completed), None),
            (2, Change::Update, None, Some(("update", Some("updating")))),
            (2, Change::Update, Some(Phase::Deploying), None),
            (
                2,
                Change::Update,
                Some(Phase::Completed),
                Some(("update", Some("completed"))),
            ),
            (3, Change::Scale, None, Some(("update", None))),
            (4, Change::Remove, None, Some(("remove", None))),
            (4, Change::Remove, None, None),
        ] {
            let service = Service {
                generation,
                change,
                ..Service::new(ServiceId::new("s"))
            };
            state.apply(
                &keys::service(&service.id),
                Some(&json!(service).to_string()),
                generation,
            );
            if let Some(phase) = phase {
                let status = ServiceStatus {
                    generation,
                    phase,
                    ..ServiceStatus::default()
                };
                state.apply(&keys::status(&service.id), Some(&json!(status).to_string()), generation);
            }
            let events = seen.advance(&state);
            let events: Vec<_> = events
                .iter()
                .map(|event| (event.action, event.update_state.as_deref()))
                .collect();
            assert_eq!(events, Vec::from_iter(expected), "{change:?}, {phase:?}");
        }
    }
}

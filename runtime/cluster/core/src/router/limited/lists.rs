//! Leaves other projects out of the engines' lists and events.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_cluster_model::State;
use berth_cluster_model::deployers::{conceal, project_of_service, sees_container, sees_network, sees_volume};
use berth_wire::docker::{EventMessage, NetworkResource, VolumeList, VolumeResource};
use berth_wire::grants::Projects;
use serde::Deserialize;
use serde_json::{Value, json};

use super::images::keep_own_names;
use super::{Gate, GateResult, Verdict};
use crate::router::request_head::RequestHead;
use crate::router::{RESPONSE_TIMEOUT, Route, Router};
use crate::transport::http::url_encode;

/// Whether an event is about a container or service of the projects. No other kind says whose its object is.
pub(in crate::router) fn is_visible_event(state: &State, projects: &Projects, line: &str) -> bool {
    let EventMessage { kind, actor, .. } = berth_wire::json::from_str(line).unwrap_or_default();
    match kind.as_str() {
        "container" => sees_container(state, projects, &actor.id, &actor.attributes),
        "service" => {
            let service = state.services.all.get(actor.id.as_str());
            projects.owns(service.and_then(|service| project_of_service(service)))
        }
        _ => false,
    }
}

/// What says whose a row of `docker ps` is.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ContainerRow {
    id: String,
    labels: BTreeMap<String, String>,
}

impl Router {
    /// The volumes of all hosts, or those with `name` in their names. A silent host's have no labels, and so no
    /// owner.
    pub(crate) async fn volumes_of_all_hosts(self: &Arc<Self>, name: Option<&str>) -> Vec<VolumeResource> {
        let filters = name.map(|name| url_encode(&json!({ "name": [name] }).to_string()));
        let target = format!("/volumes?filters={}", filters.unwrap_or_default());
        let view = self.store.snapshot();
        let is_asked = |host: &_| *host == self.identity.id || !view.is_host_lost(host);

        let (mut volumes, mut responding) = (Vec::new(), Vec::new());
        for (host, response) in self.query_hosts(&target, is_asked, RESPONSE_TIMEOUT).await {
            let response = response.and_then(|response| response.error_for_status());
            if let Some(list) = response.ok().and_then(|ok| ok.json::<VolumeList>().ok()) {
                volumes.extend(list.volumes);
                responding.push(host.id);
            }
        }

        for (_, status) in view.status.iter().filter(|(host, _)| !responding.contains(host)) {
            volumes.extend(status.inventory.volumes.iter().map(|name| VolumeResource {
                name: name.clone(),
                ..VolumeResource::default()
            }));
        }
        volumes
    }
}

impl Gate<'_> {
    pub(super) async fn list(&self, head: &RequestHead) -> GateResult {
        let kind = self.segments[0];
        let listed = match kind {
            "containers" => self.router.list_containers(head).await?,
            "images" => self.router.list_images(head).await?,
            "networks" => self.router.list_networks(head).await?,
            _ => self.router.list_volumes(head).await?,
        };
        let (status, mut document) = match listed {
            Route::Respond(status, document) => (status, document),
            Route::Status(status) => return Ok(Verdict::Respond(Route::Status(status))),
            Route::Forward(..) => return Err(super::forbidden(self.person, "this list is an admin's")),
        };

        // A list that has taken a moment may have containers that the earlier state lacks.
        let view = self.router.store.snapshot();
        let rows = if kind == "volumes" {
            document.get_mut("Volumes")
        } else {
            Some(&mut document)
        };
        if let Some(Value::Array(rows)) = rows {
            rows.retain_mut(|row| self.keep_row(&view, kind, row));
        }
        Ok(Verdict::Respond(Route::Respond(status, document)))
    }

    fn keep_row(&self, state: &State, kind: &str, row: &mut Value) -> bool {
        let projects = self.projects();
        match kind {
            "containers" => {
                let ContainerRow { id, labels } = ContainerRow::deserialize(&*row).unwrap_or_default();
                let is_own = sees_container(state, projects, &id, &labels);
                // It says why a container waits.
                if let Some(status) = row.get_mut("Status").filter(|_| is_own) {
                    conceal(state, projects, status);
                }
                is_own
            }
            "images" => keep_own_names(projects, row),
            "networks" => {
                let network = NetworkResource::deserialize(&*row).ok();
                let Some(mut network) = network.filter(|network| sees_network(state, projects, network)) else {
                    return false;
                };
                self.hide_members(&mut network);
                *row = json!(network);
                true
            }
            _ => VolumeResource::deserialize(&*row).is_ok_and(|volume| sees_volume(state, projects, &volume)),
        }
    }
}

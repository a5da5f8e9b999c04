//! The fuzz target `deploy`. Its input is the document that a deployer of the project `shop` submits, on a cluster where
//! `bank` is another's project.
//!
//! - The task of an admitted spec gets nothing of its host or of `bank`. This reads the request that an engine would get,
//!   with its own short list of what must not be there.
//! - Every host can read all that an accepted deploy stores.
#![allow(clippy::unwrap_used, reason = "a fuzz target fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::HostDocument;
use berth_wire::deploys::{Goal, Submission, Up};
use berth_wire::docker::{CreateRequest, VolumeResource};
use berth_wire::grants::{GrantScope, Projects};
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, OWNER_LABEL};
use serde_json::{Value, json};

use super::{Next, Request, ResolvedService, ResolvedUp, Resources};
use crate::Image;
use crate::deployers::Deployer;
use crate::schema::{State, keys};
use crate::services::parse::parse_spec;
use crate::services::{SpecImages, StepSpec, render};

const PROJECT: &str = "shop";
/// The ID of the other project's network.
const OTHER_NETWORK: &str = "bank";
const OTHER_VOLUME: &str = "bank_data";

/// Panics if the submission of `input` breaks a property.
pub fn check(input: &[u8]) {
    submit(input);
}

/// `None` if the submission is rejected.
fn submit(input: &[u8]) -> Option<()> {
    let submission: Submission = berth_wire::json::from_str(str::from_utf8(input).ok()?).ok()?;
    let Goal::Up(mut up) = submission.goal else { return None };
    let request = Request {
        project: PROJECT.to_owned(),
        id: submission.id,
        ticket: submission.ticket,
        timeout_ms: submission.timeout_ms,
        ..Request::default()
    };
    request.check().ok()?;

    let mut state = cluster();
    for service in &mut up.services {
        service.spec = admit(&state, &service.name, service.spec.take())?;
        assert_confined(&state, &service.spec);
    }

    let checked = super::check(&state, &request, resolve(*up), &BTreeSet::new()).ok()?;
    loop {
        let next = checked.draft(&state).ok()?.next_write(&state).ok()?;
        if let Next::Stage(write) | Next::Commit(write) = &next {
            state.preview(write);
            assert!(state.unreadable.is_empty(), "{:?}", state.unreadable);
        }
        if !matches!(next, Next::Stage(_)) {
            return Some(());
        }
    }
}

/// One host, and a default network for each project.
fn cluster() -> State {
    let host = HostDocument {
        id: "a".to_owned(),
        name: "a".to_owned(),
        takes_containers: true,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..HostDocument::default()
    };
    let mut documents = vec![
        (keys::document_key("hosts", "a"), json!(host)),
        (keys::document_key("leases", "a"), json!(1)),
        (keys::document_key("status", "a"), json!({})),
        (keys::network(), json!({ "mode": "encrypted", "range": "10.56.0.0/13" })),
    ];
    for (project, prefix) in [(PROJECT, "10.58.3"), (OTHER_NETWORK, "10.58.4")] {
        let overlay = json!({
            "id": project, "name": format!("{project}_default"), "created": 0, "subnet": format!("{prefix}.0/24"),
            "gateway": format!("{prefix}.1"), "auxiliary": {}, "has_chosen_subnet": false, "internal": false,
            "options": {}, "labels": { COMPOSE_PROJECT_LABEL: project },
        });
        documents.push((keys::overlay(project), overlay));
    }

    let mut state = State::default();
    for (key, document) in documents {
        state.apply(&key, Some(&document.to_string()), state.index + 1);
    }
    state
}

fn admit(state: &State, name: &str, spec: Value) -> Option<Value> {
    let scope = GrantScope {
        projects: Projects(vec![PROJECT.to_owned()]),
        https: vec!["*.shop.example.com".to_owned()],
        publish: vec!["8080".to_owned()],
    };
    let others_volume = VolumeResource {
        name: OTHER_VOLUME.to_owned(),
        labels: Some([(COMPOSE_PROJECT_LABEL.to_owned(), "bank".to_owned())].into()),
        ..VolumeResource::default()
    };
    let deployer = Deployer {
        state,
        scope: &scope,
        project: PROJECT,
        volumes: &[others_volume],
    };

    let is_forced = false;
    Some(deployer.admit_service(name, spec, is_forced, 0).ok()?.spec)
}

fn assert_confined(state: &State, spec: &Value) {
    let parsed = parse_spec(state, spec, &BTreeMap::new()).unwrap();
    let body = render::sample_body(&parsed.task, &parsed.spec.name, &parsed.spec.labels);
    let request: CreateRequest = serde_json::from_value(body).unwrap();
    let host = &request.host_config;

    assert_eq!(request.config.labels[OWNER_LABEL], PROJECT);
    assert!(!host.privileged && host.devices.iter().flatten().next().is_none());
    for mode in [&host.network_mode, &host.pid_mode, &host.ipc_mode, &host.uts_mode] {
        assert!(mode != "host" && !mode.starts_with("container:"), "{mode}");
    }
    for capability in host.cap_add.iter().flat_map(|added| &added.0) {
        let name = capability.to_ascii_uppercase();
        assert!(name != "ALL" && !name.ends_with("ADMIN"), "{name}");
    }

    let is_foreign = |source: &str| source.starts_with(['/', '.']) || source == OTHER_VOLUME;
    for (source, _) in host.binds.iter().flatten().filter_map(|bind| bind.split_once(':')) {
        assert!(!is_foreign(source), "{source}");
    }
    for mount in host.mounts.iter().flatten().filter(|mount| mount.kind != "tmpfs") {
        assert!(mount.kind != "bind" && mount.source != OTHER_VOLUME, "{mount:?}");
    }

    assert!(!parsed.task.overlays.contains_key(OTHER_NETWORK));
    let networks = &request.networking_config.endpoints_config;
    assert!(networks.keys().all(|name| !name.starts_with(OTHER_NETWORK)));
}

/// Does what the receiving host does, with one image for all names.
fn resolve(up: Up) -> ResolvedUp {
    let image = Image {
        id: "sha256:1".to_owned(),
        name: "app".to_owned(),
        ..Image::default()
    };
    let services = up.services.iter().enumerate().map(|(number, service)| ResolvedService {
        id: ServiceId::new(&format!("service{number}")),
        spec: StepSpec {
            spec: service.spec.clone(),
            images: SpecImages {
                main: Some((image.clone(), Some(HostId::new("a")))),
                ..SpecImages::default()
            },
            revision_id: format!("revision{number}"),
            ..StepSpec::default()
        },
        parsed: None,
        warnings: Vec::new(),
    });

    ResolvedUp {
        services: services.collect(),
        images: BTreeMap::new(),
        resources: Resources {
            binds: up.binds.clone(),
            names: up.names.clone(),
            ..Resources::default()
        },
        up,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn saved_inputs_and_their_mutations_pass() {
        crate::mutate::replay("deploy", 20_000, super::check);
    }

    /// Otherwise the mutations would never get as far as the store.
    #[test]
    fn only_the_inputs_that_are_named_so_are_accepted() {
        for (name, input) in crate::mutate::corpus("deploy") {
            assert_eq!(super::submit(&input).is_some(), name.starts_with("accepted"), "{name}");
        }
    }
}

//! The routes below `agent/`. They cover only the calling container.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use berth_services::announce::{
    InstanceDocument, PrivateAttributes, STATE_HEALTHY, STATE_IGNORED, engine_registers, hostname, own_documents,
};
use berth_services::registrations::{InstanceInfo, Services, is_service_name};
use berth_wire::registration::details::{CheckState, CheckStatus, Details, NODE_MAINTENANCE_ID, maintenance_reason};
use berth_wire::registration::{RegisteredPort, Registration, SelfRegisteredPort};
use bytes::Bytes;
use http::StatusCode;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::checks::Kind;
use super::definition::{self, CheckUpdate, own_address};
use super::documents::{Check, Item, default_id, node_id, node_name};
use super::query::Query;
use super::registry::{Record, State};
use super::{DATACENTER, Refusal, Write, to_json};
use crate::caller::Caller;
use crate::rate::REGISTRATION_COST;
use crate::register::{MAX_REGISTRATIONS, NAME_RULE, current_registration, name_advice, own_spelling, short_id};

/// How long a write waits until the container's own lookups show it. It has succeeded anyway, also without quorum.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The container's documents that lookups may show.
fn documents(own: Option<&Registration>) -> Vec<InstanceDocument> {
    let mut documents = own.map(own_documents).unwrap_or_default();
    documents.retain(|document| document.state != STATE_IGNORED);
    documents
}

/// The container's entries in Consul's lists, with its own address. A task's short name comes before the long one.
fn entries(caller: &Caller) -> Vec<(InstanceInfo, BTreeMap<String, String>, SocketAddr)> {
    let own = current_registration(caller);
    let private = own.as_deref().map(PrivateAttributes::of).unwrap_or_default();
    let mut documents = documents(own.as_deref());
    documents.sort_by_key(|document| document.name.starts_with(&format!("{}.", document.service)));
    let mut ports = BTreeSet::new();
    let entries = documents.into_iter().filter_map(|document| {
        let port = document.main_port()?;
        let address: SocketAddr = port.address.parse().ok()?;
        let settings = document.settings_of(port.port);
        let public = settings.map_or(&document.attributes, |settings| &settings.attributes);
        let attributes = private.merge(port.port, public);
        ports
            .insert(address.port())
            .then(|| (InstanceInfo::new(document), attributes, address))
    });
    entries.collect()
}

pub(super) fn describe(caller: Option<&Caller>, is_pretty: bool) -> Bytes {
    let container = caller.map(Caller::container);
    let name = container
        .as_ref()
        .map_or_else(hostname, |own| node_name(&own.scope.name, &hostname()));
    let id = node_id(container.as_deref().map_or("", short_id));
    let address = container
        .and_then(|own| own_address(&own, "").ok())
        .unwrap_or(Ipv4Addr::LOCALHOST);
    let document = json!({
        "Config": {"Datacenter": DATACENTER, "NodeName": name, "NodeID": id, "Server": false},
        "Member": {"Name": name, "Addr": address, "Status": 1},
        "Meta": {"host": hostname()},
    });
    to_json(&document, is_pretty)
}

pub(super) fn services(caller: Option<&Caller>, is_pretty: bool) -> Bytes {
    let entries = caller.map(entries).unwrap_or_default();
    let items = entries.iter().map(|(instance, attributes, address)| Item {
        service: &instance.service,
        instance: Some(instance),
        attributes: Cow::Borrowed(attributes),
        container_port: address.port(),
        host: address.ip().to_string(),
        port: address.port(),
        is_direct: true,
    });
    let items = Vec::from_iter(items);
    let mut by_id = BTreeMap::new();
    by_id.extend(items.iter().map(|item| (item.id(), item.service())));
    to_json(&by_id, is_pretty)
}

/// The container's own health check, once for each entry that shows it, with that entry's ID and instance.
fn health_checks(caller: &Caller) -> Vec<(CheckState, String, InstanceInfo)> {
    // Others see only a container that passes, but it sees itself in any state.
    let is_healthy = current_registration(caller).is_some_and(|own| own.is_found() || own.is_in_maintenance());
    let status = if is_healthy {
        CheckStatus::Passing
    } else {
        CheckStatus::Critical
    };

    let checks = entries(caller).into_iter().filter_map(|(instance, _, address)| {
        let service_id = match &*instance.details.service_id {
            "" => default_id(address.port()),
            own => own.to_owned(),
        };
        let state = instance.health_check(&service_id)?;
        Some((CheckState { status, ..state }, service_id, instance))
    });
    checks.collect()
}

/// Renders the calling container's checks as JSON, by ID; a program on the host (`None`) has none. Unlike the lists,
/// these have each check's latest output.
pub(super) fn checks(caller: Option<&Caller>, is_pretty: bool) -> Bytes {
    let Some(caller) = caller else {
        return Bytes::from_static(b"{}");
    };
    let container = caller.container();
    let records = caller.registry.read(|state| state.records.clone());

    let mut states = Vec::from_iter(
        container
            .maintenance
            .iter()
            .map(|why| (CheckState::node_maintenance(why), None)),
    );
    for record in records.values() {
        let service_checks = record.checks.iter().map(|check| CheckState {
            output: check.run.output.as_ref().unwrap_or(&check.state.output).clone(),
            ..check.state.clone()
        });
        states.extend(
            service_checks
                .chain(record.maintenance_check())
                .map(|state| (state, Some(record))),
        );
    }

    let node = node_name(&container.scope.name, &hostname());
    let health_checks = health_checks(caller);
    let mut by_id = BTreeMap::new();
    for (state, service_id, instance) in &health_checks {
        let check = Check::new(node.clone(), state).of_service(service_id.clone(), &instance.service, &instance.tags);
        by_id.insert(&state.id, check);
    }
    for (state, record) in &states {
        let mut check = Check::new(node.clone(), state);
        if let Some(record) = record {
            check = check.of_service(record.id().to_owned(), &record.port.service, &record.description.tags);
        }
        by_id.insert(&state.id, check);
    }
    to_json(&by_id, is_pretty)
}

pub(super) async fn write(caller: &Caller, write: Write<'_>, query: &Query, body: &[u8]) -> Result<(), Refusal> {
    let before = documents(current_registration(caller).as_deref());
    if !matches!(write, Write::Check(..)) {
        caller.admit(REGISTRATION_COST).await?;
    }
    let is_changed = match write {
        Write::Register => register(caller, query, body)?,
        Write::Deregister(id) => deregister(caller, id)?,
        Write::ServiceMaintenance(id) => maintain_service(caller, id, reason(query)?)?,
        Write::NodeMaintenance => maintain_container(caller, reason(query)?).await?,
        Write::RegisterCheck => register_check(caller, body)?,
        Write::DeregisterCheck(NODE_MAINTENANCE_ID) => maintain_container(caller, None).await?,
        Write::DeregisterCheck(id) => deregister_check(caller, id)?,
        Write::Check(id, Some(status)) => heartbeat(caller, id, status, &query.text).await?,
        Write::Check(id, None) => {
            let CheckUpdate { status, output } = definition::decode(body)?;
            heartbeat(caller, id, status, &output).await?
        }
    };
    if is_changed {
        drop(timeout(LOOKUP_TIMEOUT, wait_for_lookups(caller, &before)).await);
    }
    Ok(())
}

/// The reason for a maintenance; `None` ends it.
fn reason(query: &Query) -> Result<Option<String>, Refusal> {
    let enable = query
        .enable
        .ok_or_else(|| Refusal::invalid("Missing value for enable"))?;
    enable
        .then(|| maintenance_reason(&query.text))
        .transpose()
        .map_err(Refusal::invalid)
}

/// From now on only the container registers this port, if it is exposed.
fn take_over(caller: &Caller, state: &mut State, port: u16) {
    let is_port = |one: &RegisteredPort| one.port == port && one.protocol == "tcp";
    if current_registration(caller).is_some_and(|own| own.endpoints.iter().any(is_port)) {
        state.taken_over.insert(port);
    }
}

fn register(caller: &Caller, query: &Query, body: &[u8]) -> Result<bool, Refusal> {
    let container = caller.container();
    let mut record = definition::parse(&container, body)?;
    let port = record.port.address.port();
    let name = &record.port.service;
    if !is_service_name(name) {
        return Err(Refusal::invalid(NAME_RULE));
    }
    let spelling = own_spelling(caller, name, port, "tcp");
    record.port.service = spelling.ok_or_else(|| Refusal::denied(name_advice(&container, name)))?;

    let plain = caller.ledger.count();
    caller.registry.write(|state| {
        take_over(caller, state, port);
        if query.replaces_checks {
            state.let_checks_be_replaced(record.id());
        }
        state.insert(record)?;
        if state.records.len() + plain > MAX_REGISTRATIONS {
            let text = caller.named(&format!("more than {MAX_REGISTRATIONS} registrations"));
            return Err(Refusal(StatusCode::TOO_MANY_REQUESTS, text));
        }
        Ok(())
    })
}

/// The exposed port that is listed under this ID.
fn exposed_port(caller: &Caller, id: &str) -> Option<SelfRegisteredPort> {
    let own = current_registration(caller)?;
    let (instance, _, address) = entries(caller)
        .into_iter()
        .find(|(.., at)| default_id(at.port()) == id)?;
    engine_registers(&own, &instance.service, address.port(), "tcp").then(|| SelfRegisteredPort {
        service: instance.service,
        protocol: "tcp".to_owned(),
        address,
    })
}

/// An unknown ID is no error, since an app that stops asks for what is already true.
fn deregister(caller: &Caller, id: &str) -> Result<bool, Refusal> {
    caller.registry.write(|state| {
        if let Some(port) = state.port_of(id) {
            state.remove(port);
        } else if let Some(exposed) = exposed_port(caller, id) {
            take_over(caller, state, exposed.address.port());
        }
        Ok(())
    })
}

/// An exposed port has no record. If `id` is that of one, an implicit record stands in for it.
fn record_exposed_port(caller: &Caller, state: &mut State, id: &str) -> Result<(), Refusal> {
    if state.port_of(id).is_some() || exposed_port(caller, id).is_none() {
        return Ok(());
    }

    // With any record, the lists omit an exposed port without a name of its own. So that one gets a record too.
    let documents = documents(current_registration(caller).as_deref());
    let main_ports = documents.iter().filter_map(InstanceDocument::main_port);
    let unnamed = main_ports.filter(|port| port.own_name.is_empty());
    for service_id in unnamed.map(|port| default_id(port.port)).chain([id.to_owned()]) {
        let Some(exposed) = exposed_port(caller, &service_id) else {
            continue;
        };
        // The engine may not have seen the latest records yet.
        if state.records.contains_key(&exposed.address.port()) || state.port_of(&service_id).is_some() {
            continue;
        }

        take_over(caller, state, exposed.address.port());
        let details = Details {
            service_id,
            ..Details::default()
        };
        state.insert(Record {
            is_implicit: true,
            ..Record::new(exposed, Vec::new(), details, Vec::new())
        })?;
    }
    Ok(())
}

fn register_check(caller: &Caller, body: &[u8]) -> Result<bool, Refusal> {
    let separate = definition::parse_check(&caller.container(), body)?;
    caller.registry.write(|state| {
        record_exposed_port(caller, state, &separate.service_id)?;
        state.insert_check(&separate.service_id, separate.check)
    })
}

/// An unknown ID is no error, as for a service.
fn deregister_check(caller: &Caller, id: &str) -> Result<bool, Refusal> {
    caller.registry.write(|state| {
        state.remove_check(id);
        Ok(())
    })
}

/// Starts a service's maintenance, or ends it if `reason` is `None`. Returns whether others see a change.
fn maintain_service(caller: &Caller, id: &str, reason: Option<String>) -> Result<bool, Refusal> {
    caller.registry.write(|state| {
        record_exposed_port(caller, state, id)?;
        state.set_maintenance(id, reason)
    })
}

async fn maintain_container(caller: &Caller, reason: Option<String>) -> Result<bool, Refusal> {
    let (reply, result) = oneshot::channel();
    drop(caller.maintenance.send((reason, reply)).await);
    let result = result
        .await
        .unwrap_or_else(|_| Err("the engine is shutting down".to_owned()));
    result.map(|()| true).map_err(Refusal::failed)
}

/// On 404, Spring and Kratos register again.
async fn heartbeat(caller: &Caller, id: &str, status: CheckStatus, output: &str) -> Result<bool, Refusal> {
    let (found, is_changed) = caller.registry.update(|state| {
        let check = state.check_mut(|check| check.state.id == id && matches!(check.kind, Kind::Ttl(_)));
        check.map(|check| check.record(status, output))
    });
    let text = || format!("Unknown check ID {id:?}: this container has no such check with a TTL");
    found.ok_or_else(|| Refusal(StatusCode::NOT_FOUND, text()))?;
    caller.registry.written.notify_one();
    if is_changed {
        caller.rate.pay(REGISTRATION_COST).await;
    }
    Ok(is_changed)
}

/// Waits until the engine has the registry's state, and the cache the documents and keys that follow from that.
async fn wait_for_lookups(caller: &Caller, before: &[InstanceDocument]) -> Option<()> {
    let cache = &caller.host.services;
    let container = caller.container();
    let mut registrations = cache.local_containers()?.registrations.clone();
    let mut updates = cache.updates();

    loop {
        let own = current_registration(caller);
        if caller.registry.is_reflected_in(own.as_deref()) {
            let wanted = documents(own.as_deref());
            let mut names = before.iter().chain(&wanted).map(|document| &document.service);
            let has_all = |all: &Services| names.all(|name| is_cached(all, name, short_id(&container), &wanted));
            if cache.with_cached_services(|services| services.is_some_and(has_all)) {
                return Some(());
            }
        }
        tokio::select! {
            changed = registrations.changed() => changed.ok()?,
            changed = updates.changed() => changed.ok()?,
        }
    }
}

fn is_cached(services: &Services, name: &str, id: &str, documents: &[InstanceDocument]) -> bool {
    let wanted = Vec::from_iter(documents.iter().filter(|document| document.service == name));
    let cached = Vec::from_iter(services.documents_of(name, id));
    let is_cached = |document: &&InstanceDocument| {
        cached
            .iter()
            .any(|instance| (&instance.details, &instance.tags) == (&document.details, &document.tags))
    };
    let healthy = wanted.iter().filter(|document| document.state == STATE_HEALTHY);
    let ports = healthy.flat_map(|document| &document.ports).map(|port| port.port);
    cached.len() <= wanted.len()
        && wanted.iter().all(is_cached)
        && services.ports_with_keys(name, id) == ports.collect()
}

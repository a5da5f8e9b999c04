//! What the agent has its engine do.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::{Container, Request};
use berth_wire::docker::{ContainerInspect, CreateResponse};
use http::{Method, StatusCode};
use serde_json::Value;

use super::documents::networks_of;
use super::images;
use super::recipe::Changes;
use crate::cluster::Active;
use crate::exchange::{Answer, encode};
use crate::refusal::Refusal;

/// Longest wait for the engine: a container may have asked for minutes to stop.
const LONGEST_STEP: Duration = Duration::from_secs(3_600);

async fn post(host: &Active, target: &str, body: &Value) -> Result<Answer, Refusal> {
    host.call(&host.id, (Method::POST, target), body, LONGEST_STEP)
        .await
}

async fn delete(host: &Active, target: &str) -> Result<Answer, Refusal> {
    host.call(&host.id, (Method::DELETE, target), &Value::Null, LONGEST_STEP)
        .await
}

fn request_of(container: &Container) -> Result<&Arc<Request>, Refusal> {
    let request = container.request.as_ref().map(|request| &request.value);
    request.ok_or_else(|| Refusal::unavailable("the container was removed"))
}

pub(super) async fn fetch(host: &Active, container: &Container) -> Result<(), Refusal> {
    images::fetch(host, &request_of(container)?.image, container).await
}

/// Creates the container with all that it needs here; returns the engine's warnings.
pub(super) async fn make(host: &Active, id: &str, container: &Container) -> Result<Vec<String>, Refusal> {
    let request = request_of(container)?;
    let mut body = request.create.clone();
    let ours = body
        .as_object_mut()
        .and_then(|body| body.remove("Berth"))
        .unwrap_or_default();
    let mut networks = request.networks.clone();
    if let Some(facts) = container.facts() {
        let changes: Changes = serde_json::from_value(facts.changes.clone())
            .map_err(|error| Refusal::failed("reading what was changed of the container", &error))?;
        changes.apply(
            &mut body,
            container.plan.as_ref().is_some_and(|plan| plan.keeps_ports),
        );
        networks = changes.networks;
    }
    images::fetch(host, &request.image, container).await?;
    images::name(host, &request.image).await?;
    for (id, network) in &networks {
        ensure_network(host, &host.id, id, network).await?;
    }
    for volume in request.volumes.values() {
        post(host, "/volumes/create", volume).await?.success()?;
    }
    let generation = container.place.as_ref().map_or(0, |place| place.generation);
    host.records.add(id, generation, Arc::clone(request)).await?;
    let view = Arc::clone(&host.view.borrow());
    host.records.publish(&view);
    let target = format!(
        "/containers/create?name={}&platform={}&berth-id={id}&berth-image={}",
        encode(container.name()),
        encode(ours["Platform"].as_str().unwrap_or_default()),
        encode(&request.image.id)
    );
    match post(host, &target, &body).await.and_then(Answer::success) {
        Ok(answer) => Ok(answer.document::<CreateResponse>().unwrap_or_default().warnings),
        Err(refusal) => remove(host, id).await.and(Err(refusal)),
    }
}

/// Has a host make a network under the id that it has elsewhere: with the same addresses, or with others where those are taken.
pub(crate) async fn ensure_network(host: &Active, on: &str, id: &str, body: &Value) -> Result<(), Refusal> {
    let _alone = host.making_network.lock().await;
    if host
        .ask(on, &format!("/networks/{id}"), LONGEST_STEP)
        .await?
        .status
        .is_success()
    {
        return Ok(());
    }
    let target = format!("/networks/create?berth-id={id}");
    let create = async |body: &Value| {
        host.call(on, (Method::POST, &target), body, LONGEST_STEP)
            .await?
            .success()
    };
    if create(body).await.is_ok() {
        return Ok(());
    }
    let mut body = body.clone();
    body["IPAM"] = Value::Null;
    // Another host may not have what stands in the way here.
    create(&body)
        .await
        .map(drop)
        .map_err(|refusal| Refusal::unavailable(refusal.message))
}

pub(super) async fn start(host: &Active, id: &str, container: &Container) -> Result<(), Refusal> {
    let answer = post(host, &format!("/containers/{id}/start"), &Value::Null).await?;
    if answer.status != StatusCode::NOT_MODIFIED {
        answer.success()?;
    }
    tracing::info!(
        container = container.name(),
        "a container of another host runs here now"
    );
    Ok(())
}

/// Stops and removes a container, with the networks that it leaves empty and without its volumes.
pub(crate) async fn remove(host: &Active, id: &str) -> Result<(), Refusal> {
    let path = format!("/containers/{id}");
    if let Some(seen) = host.look_up::<ContainerInspect>(&format!("{path}/json")).await? {
        // What cannot be stopped is killed by the removal.
        drop(post(host, &format!("{path}/stop"), &Value::Null).await);
        let answer = delete(host, &format!("{path}?force=1")).await?;
        if answer.status != StatusCode::NOT_FOUND {
            answer.success()?;
        }
        let has_moved = host
            .view
            .borrow()
            .containers
            .get(id)
            .is_some_and(|one| one.host() != Some(&host.id));
        for (_, network) in networks_of(&seen).filter(|_| has_moved) {
            remove_if_unused(host, network).await;
        }
        let name = seen.name.trim_start_matches('/');
        tracing::info!(container = name, "removed: the cluster has moved or removed it");
    }
    host.records.remove(id).await
}

/// Removes a network that has gone to another host, unless a container here names it.
pub(crate) async fn remove_if_unused(host: &Active, network: &str) {
    let _alone = host.making_network.lock().await;
    let filters = encode(&serde_json::json!({ "network": [network] }).to_string());
    let users = host
        .look_up::<Vec<Value>>(&format!("/containers/json?all=1&filters={filters}"))
        .await;
    if users.is_ok_and(|users| users.is_some_and(|users| users.is_empty())) {
        // The engine keeps one that somebody has joined meanwhile.
        drop(delete(host, &format!("/networks/{network}")).await);
    }
}

//! `berth access grant`, `ls` and `revoke`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use axum::routing::{delete, get};
use berth_access::audit;
use berth_cluster_model::grants;
use berth_wire::access::{Identity, Role};
use berth_wire::grants::{Grant, GrantResponse};
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::Remedies;
use berth_wire::operations::Warnings;
use http::HeaderMap;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::access_change::{MAX_ATTEMPTS, commit, read};
use super::{ApiResult, InCluster, json_response, parse};
use crate::caller::client_of;
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::membership::protection::Protection;
use crate::membership::store_flags::ClientPorts;
use crate::remedies;
use crate::state::{Consistency, change_rejected_error};

/// How long a host may take to serve a new grant, before the command warns about it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);
/// The same for a revocation.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

/// A grant names this many further hosts. Its holder tries each in turn, so more would only delay an error.
const MAX_OTHER_ADDRESSES: usize = 4;
const OPEN_KEYS: &str = "serves keys without any grant or password: restrict its --listen-client to loopback";
const UNCONFIRMED_REVOCATION: &str = "has not confirmed the revocation, and may accept the grant for up to 30 s";

#[derive(Debug, Deserialize)]
struct WarningsQuery {
    #[serde(default)]
    revoked: bool,
}

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/grants", get(list).post(add))
        .route("/berth/grants/{name}", delete(revoke))
        .route("/berth/access/exposure", get(local_open_keys))
        .route("/berth/certificates/{fingerprint}/warnings", get(local_warnings))
}

async fn list(InCluster(joined): InCluster) -> ApiResult {
    let view = read(&joined.store).await?;
    let mut all: Vec<&Grant> = view.grants.values().map(|grant| &**grant).collect();
    all.sort_by_key(|grant| (&grant.name, grant.expires));
    json_response(&all)
}

/// Stores a grant, which gives a person's certificate a role. Responds with the CA and the address that the person's
/// client needs, and with the hosts' warnings.
async fn add(InCluster(joined): InCluster, headers: HeaderMap, body: Bytes) -> ApiResult {
    let grant: Grant = parse(&body)?;
    let store = &joined.store.client;
    let client = client_of(&headers);
    let mut object = format!("{} role={} fingerprint={}", grant.name, grant.role, grant.fingerprint);
    if !grant.scope.projects.is_empty() {
        object = format!("{object} projects={}", grant.scope.projects);
    }
    if grant.role == Role::Deployer {
        refuse_open_keys(&joined).await?;
    }
    let audited = audit::Request::new(&client, "access.grant", &object);

    // `commit` returns false after a conflict with another writer. Then decide again.
    for _ in 0..MAX_ATTEMPTS {
        let view = read(&joined.store).await?;
        if view.is_rotating_ca {
            return Err(ClusterError::Conflict(message!(
                "the cluster's CA is being replaced. This must succeed first: {}",
                remedies::rotate_ca()
            )));
        }

        if commit(store, &grants::add(&view, &grant, now())?, audited).await? {
            let target = format!("/berth/certificates/{}/warnings", grant.fingerprint);
            let no_response_warning = "no response, so its ports may be closed";
            let warnings = collect_warnings(&joined, &target, 2 * OPEN_TIMEOUT, no_response_warning).await;
            return json_response(&GrantResponse {
                ca: joined.identity.dir.ca_certificate()?,
                address: joined.identity.local_config().address,
                other_addresses: other_addresses(&view, &joined.identity.id),
                warnings,
            });
        }
    }
    Err(change_rejected_error())
}

/// Members come first, since they stay longest.
fn other_addresses(state: &berth_cluster_model::State, own: &HostId) -> Vec<String> {
    let mut hosts = Vec::from_iter(
        state
            .hosts
            .iter()
            .filter(|(id, _)| *id != own && !state.is_host_lost(id)),
    );
    hosts.sort_by_key(|(_, host)| (!host.is_member, &host.name));
    let addresses = hosts.iter().map(|(_, host)| host.address.clone());
    addresses.take(MAX_OTHER_ADDRESSES).collect()
}

/// A deployer's containers would reach such a port, and be the store's root there.
async fn refuse_open_keys(joined: &JoinedHost) -> Result<(), ClusterError> {
    let mut hosts = collect_warnings(joined, "/berth/access/exposure", REVOKE_TIMEOUT, "no response").await;
    hosts.retain(|warning| warning.ends_with(OPEN_KEYS));
    match hosts.first() {
        Some(host) => Err(ClusterError::conflict(format!(
            "a deployer's containers could change all keys, since {host}, or enable authentication"
        ))),
        None => Ok(()),
    }
}

async fn local_open_keys(State(cluster): State<Arc<Cluster>>, InCluster(joined): InCluster) -> ApiResult {
    json_response(&Vec::from_iter(
        has_open_keys(&cluster, &joined).await?.then_some(OPEN_KEYS),
    ))
}

async fn has_open_keys(cluster: &Cluster, joined: &JoinedHost) -> Result<bool, ClusterError> {
    if cluster.settings.client_ports != ClientPorts::Network {
        return Ok(false);
    }
    let protection = Protection::read(&joined.store.client, Consistency::Stale).await?;
    Ok(protection.admits_anonymous())
}

async fn revoke(InCluster(joined): InCluster, Path(name): Path<String>, headers: HeaderMap) -> ApiResult {
    let store = &joined.store.client;
    let client = client_of(&headers);
    for _ in 0..MAX_ATTEMPTS {
        let view = read(&joined.store).await?;
        let transaction = grants::revoke(&view, &name)?;

        let revoked: Vec<_> = view.grants.values().filter(|grant| grant.name == name).collect();
        let role = revoked.first().map(|grant| grant.role.to_string()).unwrap_or_default();
        let fingerprints = Vec::from_iter(revoked.iter().map(|grant| grant.fingerprint.as_str())).join(",");
        let object = format!("{name} role={role} fingerprint={fingerprints}");
        let audited = audit::Request::new(&client, "access.revoke", &object);

        if commit(store, &transaction, audited).await? {
            // The caller's own connection closes too soon to wait for the hosts.
            let warnings = if matches!(&client.identity, Identity::Person(person) if person.name == name) {
                vec!["a host that is cut off may accept the grant for up to 30 s".to_owned()]
            } else {
                let target = format!("/berth/certificates/{fingerprints}/warnings?revoked=true");
                collect_warnings(&joined, &target, 2 * REVOKE_TIMEOUT, UNCONFIRMED_REVOCATION).await
            };
            return json_response(&Warnings {
                warnings,
                remedies: Remedies::default(),
            });
        }
    }
    Err(change_rejected_error())
}

/// Calls [`local_warnings`] on every host. `silent` is the warning for one that does not respond.
async fn collect_warnings(joined: &JoinedHost, target: &str, limit: Duration, silent: &'static str) -> Vec<String> {
    let mut calls = JoinSet::new();
    for (id, host) in &joined.store.snapshot().hosts {
        let id = id.clone();
        let engines = Arc::clone(&joined.engines);
        let host = Arc::clone(host);
        let target = target.to_owned();
        calls.spawn(async move {
            let response = engines.get(&id, &target, limit).await;
            let warnings = response.ok().and_then(|response| response.json().ok());
            let warnings = warnings.unwrap_or_else(|| vec![silent.to_owned()]);
            Vec::from_iter(warnings.iter().map(|text| format!("host {:?}: {text}", host.name)))
        });
    }
    let mut warnings = calls.join_all().await.concat();
    warnings.sort();
    warnings
}

/// Waits until this host serves a grant, and lists what its holder should know. With `revoked`, waits until it serves
/// none of the comma-separated fingerprints.
async fn local_warnings(
    State(cluster): State<Arc<Cluster>>,
    InCluster(joined): InCluster,
    Path(fingerprint): Path<String>,
    Query(query): Query<WarningsQuery>,
) -> ApiResult {
    let mut status = joined.access.subscribe();
    if query.revoked {
        let ended = status.wait_for(|status| !fingerprint.split(',').any(|revoked| status.admitted.contains(revoked)));
        let is_late = timeout(REVOKE_TIMEOUT, ended).await.is_err();
        return json_response(&Vec::from_iter(is_late.then_some(UNCONFIRMED_REVOCATION)));
    }

    let admitted = status.wait_for(|status| status.admitted.contains(&fingerprint));
    let mut warnings = match timeout(OPEN_TIMEOUT, admitted).await {
        Ok(Ok(status)) => status.problems.clone(),
        Ok(Err(_)) | Err(_) => vec!["does not accept the grant yet: check its log and its clock".to_owned()],
    };
    if has_open_keys(&cluster, &joined).await? {
        warnings.push(OPEN_KEYS.to_owned());
    }
    json_response(&warnings)
}

//! Container names are unique at the cluster socket. The scheduler enforces this for new containers, and a
//! rename reserves the name while it runs.

use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::keys;
use berth_sdk::{DeleteOptions, SetOptions};
use berth_services::error_codes::KEY_EXISTS;
use berth_wire::docker::ContainerInspect;
use berth_wire::ids::{ContainerId, HostId};
use http::Method;

use super::find::is_stale_copy;
use super::request_head::RequestHead;
use super::{RESPONSE_TIMEOUT, Route, Router};
use crate::error::ClusterError;
use crate::state::view::View;
use crate::transport::engines::LOCAL_TIMEOUT;
use crate::transport::http::url_encode;

/// TTL of the key that reserves a container name during a rename, so that the name is freed if this host fails.
const NAME_CLAIM_TTL_SECS: u64 = 30;
/// How long to wait for a container removal or rename to appear in the cached cluster state.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(5);

fn name_in_use_error(name: &str, holder: &str) -> ClusterError {
    ClusterError::conflict(berth_cluster_model::Rejection::name_in_use(name, holder))
}

/// Finds the cluster container with this name. Among pending requests, the oldest wins.
fn find_by_name<'a>(view: &'a View, name: &str) -> Option<(&'a ContainerId, &'a berth_cluster_model::Container)> {
    view.containers
        .iter()
        .filter(|(_, container)| container.name() == name)
        .min_by_key(|(_, container)| {
            (
                container.host().is_none(),
                container.request.as_ref().map(|request| request.index),
            )
        })
}

impl Router {
    /// Fails with a conflict if a container other than `except` has this name, on any host.
    pub(super) async fn check_name(
        self: &Arc<Self>,
        name: &str,
        except: Option<&ContainerId>,
    ) -> Result<(), ClusterError> {
        // Without a name, the engine generates one.
        if name.is_empty() {
            return Ok(());
        }

        // No engine can confirm a container that is still being created or is moving, so the store decides.
        let view = self.store.snapshot();
        let placed = find_by_name(&view, name);
        if let Some((id, container)) = placed
            && !container.is_created_on_assigned_host()
            && Some(id) != except
        {
            return Err(name_in_use_error(name, id.as_str()));
        }

        // The store may still list a container that was just removed, so let the engines confirm the name. Ask this
        // host, and each host on which the store knows it. Each entry has the ID that the store has for the name there.
        let mut hosts_to_ask = vec![(self.identity.id.clone(), None)];
        if let Some((id, container)) = placed
            && let Some(host) = container.host()
        {
            hosts_to_ask.push((host.clone(), Some(id.clone())));
        }
        let reported = self.find_in_reports(name, |row| {
            row.names.iter().any(|known| known.strip_prefix('/') == Some(name))
        });
        if let Some((host, id)) = reported {
            hosts_to_ask.push((host, Some(id)));
        }

        for (host, recorded_id) in hosts_to_ask {
            let holder = match self.container_named(&host, name).await {
                Ok(holder) => holder,
                Err(error) if host == self.identity.id => return Err(error),
                // A host that does not respond may still have the container.
                Err(_) => recorded_id,
            };
            // An instance that its host has been told to remove (an eviction) no longer holds its name.
            if let Some(holder) = holder
                && Some(&holder) != except
                && view.eviction(&host, &holder).is_none()
            {
                return Err(name_in_use_error(name, holder.as_str()));
            }
        }

        // The name is free, but the scheduler would reject it until the store has learned that too.
        if let Some((id, _)) = placed
            && Some(id) != except
        {
            let is_free = |view: &View| view.containers.get(id).is_none_or(|container| container.name() != name);
            self.store
                .wait_for_cached_state(CACHE_SYNC_TIMEOUT, |view| is_free(view).then_some(()))
                .await;
        }
        Ok(())
    }

    /// Asks a host for the ID of its container with exactly this name.
    async fn container_named(&self, host: &HostId, name: &str) -> Result<Option<ContainerId>, ClusterError> {
        let target = format!("/containers/{}/json", url_encode(name));
        let response = self.engines.get(host, &target, RESPONSE_TIMEOUT).await?;

        // The engine would also take the name for an ID.
        let container: ContainerInspect = response.json().unwrap_or_default();
        let has_name = container.name.strip_prefix('/') == Some(name);
        Ok(has_name.then(|| ContainerId::new(&container.id)))
    }

    /// Handles `docker rename`. The new name is reserved in the store meanwhile, so that no container on another host
    /// can get it.
    pub(super) async fn rename(self: &Arc<Self>, head: &RequestHead, reference: &str) -> Result<Route, ClusterError> {
        let (host, id) = self.find_container(reference).await?;
        let name = head.parameter("name").unwrap_or_default();
        let name = name.strip_prefix('/').unwrap_or(&name);
        let target = head.with_segment(1, id.as_str());
        if name.is_empty() || !name.chars().all(|ch| ch.is_ascii_alphanumeric() || "_.-".contains(ch)) {
            // Let the engine produce the error for an invalid name.
            return Ok(Route::Forward(host, target));
        }

        let was_stale_copy = is_stale_copy(&self.store.snapshot(), &host, &id);
        self.reserve_name(name).await?;
        let renamed = async {
            // Reserving the name refreshed the cached cluster state, so check that the reference still
            // resolves to the same container.
            let (_, current_id) = self.find_container(reference).await?;
            if current_id != id {
                return Err(ClusterError::conflict(format!(
                    "{reference} now refers to another container: repeat the command"
                )));
            }
            self.check_name(name, Some(&id)).await?;

            let response = self
                .engines
                .send(&host, Method::POST, &target, None, LOCAL_TIMEOUT)
                .await?
                .error_for_status()?;
            // A stale copy is a leftover that shares its ID with a container on another host. The store's record is
            // that container's, so it will never show the new name.
            if !was_stale_copy {
                self.wait_for_store_update(&host, &id, "renamed", |container| container.name() == name)
                    .await?;
            }
            Ok(Route::Status(response.status))
        };

        let renamed = renamed.await;
        // Release the name reservation. If this fails, its key expires by TTL.
        drop(
            self.store
                .client
                .delete(&keys::document_key("names", name), &DeleteOptions::default())
                .await,
        );
        renamed
    }

    /// Reserves a container name briefly, and waits until the cached cluster state includes all earlier
    /// create requests.
    async fn reserve_name(&self, name: &str) -> Result<(), ClusterError> {
        let only_if_free = SetOptions {
            ttl: Some(NAME_CLAIM_TTL_SECS),
            prev_exist: Some(false),
            ..SetOptions::default()
        };
        let key = keys::document_key("names", name);
        let written = self
            .store
            .client
            .set(&key, self.identity.id.as_str(), &only_if_free)
            .await;

        match written {
            Ok(response) => {
                let reservation_index = response.event.node.modified_index;
                let has_caught_up = |view: &View| (view.index >= reservation_index).then_some(());
                self.store
                    .wait_for_cached_state(CACHE_SYNC_TIMEOUT, has_caught_up)
                    .await;
                Ok(())
            }
            Err(error) if error.store_code() == Some(KEY_EXISTS) => {
                Err(name_in_use_error(name, "that is being renamed"))
            }
            // The store rejects `.` and `..` as keys. They need no reservation, because they are not valid
            // container names either.
            Err(error) if error.is_store_refusal() => Ok(()),
            Err(error) => Err(ClusterError::unavailable(format!(
                "the cluster's store does not respond, so the name cannot be checked: {}. The host's own socket \
                 works without it",
                error.chain()
            ))),
        }
    }
}

//! Finds the host that has a given container, exec instance or network.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use berth_cluster_model::Container;
use berth_cluster_model::services::names::find_slot_task;
use berth_futures::boxed;
use berth_wire::docker::ContainerInspect;
use berth_wire::docker::ContainerSummary;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::message;
use berth_wire::message::Remedy;
use tokio::time::timeout;

use super::short_ids::{UNIQUE_ID_PREFIX_LEN, is_short_id};
use super::{RESPONSE_TIMEOUT, Router, is_success};
use crate::error::ClusterError;
use crate::state::view::View;
use crate::transport::http::{BufferedResponse, url_encode};
use crate::transport::tls::CONNECT_TIMEOUT;

/// Size limit of the exec-to-host cache, which is cleared when full.
const MAX_CACHED_EXECS: usize = 10_000;
/// How long to wait for a moving container to reach its new host.
const MOVE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether `reference` matches a container by name, `NAME.HOST`, ID or a sufficiently long ID prefix. `id` is a
/// [`ContainerId`], or its text in a host's list.
fn matches_reference<'a>(
    id: impl AsRef<str>,
    names: impl IntoIterator<Item = &'a str>,
    host_name: &str,
    reference: &str,
) -> bool {
    let reference = reference.trim_start_matches('/');
    if reference.is_empty() {
        return false;
    }

    let unqualified = reference
        .strip_suffix(host_name)
        .and_then(|name| name.strip_suffix('.'));
    let mut names = names.into_iter().map(|name| name.trim_start_matches('/'));
    if names.any(|name| name == reference || Some(name) == unqualified) {
        return true;
    }
    reference.len() >= UNIQUE_ID_PREFIX_LEN && id.as_ref().starts_with(reference)
}

/// Whether container `id` on `host` is a stale copy of a cluster container that now runs elsewhere, left over
/// from before `host` left and rejoined. The cluster does not manage such copies.
pub(super) fn is_stale_copy(view: &View, host: &HostId, id: &ContainerId) -> bool {
    if view.is_reported_stale_copy(host, id) {
        return true;
    }

    // A host that is down or has an eviction order is merely yet to remove its instance after a move.
    let is_elsewhere = |entry: &Container| entry.is_created_on_assigned_host() && entry.host() != Some(host);
    view.containers.get(id).is_some_and(is_elsewhere) && view.eviction(host, id).is_none() && view.is_host_ready(host)
}

/// The ID of the container in an engine's response to inspecting `reference`. `None` also if the engine has taken
/// `reference` for a short ID, which may be a name or another ID on a different host.
fn inspected_id(response: &BufferedResponse, reference: &str) -> Option<ContainerId> {
    if !response.status.is_success() {
        return None;
    }
    let container: ContainerInspect = response.json().ok()?;
    let is_exact = !is_short_id(reference) || container.name == format!("/{reference}");
    is_exact.then(|| ContainerId::new(&container.id))
}

/// Result of asking an engine to confirm a container name found in the cached, possibly stale, cluster state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameCheck {
    /// The cached container name is trusted: the host's engine confirmed it or did not respond.
    Accepted,
    /// The container has another name by now.
    Renamed,
    /// The container no longer exists on its host, so another container may now have its name.
    Missing,
}

/// Picks one of the containers that the hosts report under `name`. If the cached cluster state maps the name
/// to a container that has since moved or been removed (`missing`), only a newer container may take its
/// place.
fn choose_container(
    view: &View,
    name: &str,
    missing: Option<(HostId, ContainerId)>,
    holders: Vec<(HostId, ContainerId)>,
) -> Option<(HostId, ContainerId)> {
    let Some((_, old)) = &missing else {
        return holders.into_iter().next();
    };

    // A container that has only moved keeps its name.
    if holders.iter().any(|(_, id)| id == old) {
        return missing;
    }

    let is_preexisting = |(host, id): &(HostId, ContainerId)| {
        view.containers_listed_on(host)
            .any(|entry| entry.id == *id && matches_reference(id, entry.names.iter().map(String::as_str), "", name))
    };
    holders.into_iter().find(|holder| !is_preexisting(holder)).or(missing)
}

impl Router {
    /// Fails if an ID is ambiguous because both a cluster container and a leftover duplicate on another host have it.
    pub(super) async fn require_unambiguous_id(self: &Arc<Self>, reference: &str) -> Result<(), ClusterError> {
        let view = self.store.snapshot();
        for (host, faults) in view.faults.iter() {
            for id in &faults.strays {
                if id.as_str().starts_with(reference)
                    && view.hosts.contains_key(host)
                    && view.is_reported_stale_copy(host, id)
                    && let Some(placed) = view.containers.get(id).filter(|placed| placed.name() != reference)
                    // A name such as `db` takes precedence over an ID that starts with it.
                    && self.find_container(reference).await?.1 == *id
                {
                    return Err(ClusterError::Conflict(message!(
                        "{} and an old copy of it on {} have this id. Use its name from the list: {}",
                        placed.name(),
                        view.host_name(host),
                        Remedy::new("docker ps -a")
                    )));
                }
            }
        }
        Ok(())
    }

    /// Resolves a container name or ID to its host ID and full container ID.
    pub(crate) async fn find_container(
        self: &Arc<Self>,
        reference: &str,
    ) -> Result<(HostId, ContainerId), ClusterError> {
        boxed(async move {
            let found = self.find_by_name_or_long_id(reference).await;
            if is_short_id(reference)
                && found.as_ref().is_err_and(|error| error.status() == 404)
                && let Some(id) = self.expand_container_id(reference).await?
            {
                return self.find_by_name_or_long_id(id.as_str()).await;
            }
            found
        })
        .await
    }

    /// Resolves a container reference other than a short ID to a host and a full ID.
    ///
    /// Searches in order: local containers not replaced by an instance on another host, cluster-managed containers,
    /// other hosts' status reports, the slots of services, and finally each host's engine.
    pub(super) async fn find_by_name_or_long_id(
        self: &Arc<Self>,
        reference: &str,
    ) -> Result<(HostId, ContainerId), ClusterError> {
        let target = format!("/containers/{}/json", url_encode(reference));
        let local_response = self.engines.get(&self.identity.id, &target, RESPONSE_TIMEOUT).await?;
        let local_id = inspected_id(&local_response, reference);
        if local_id.is_none() {
            self.store.wait_for_initial_sync().await;
        }
        let view = self.store.snapshot();
        if let Some(id) = &local_id
            && !self.agent.records.is_superseded(&view, id)
        {
            return Ok((self.identity.id.clone(), id.clone()));
        }

        // The cached state may name a container that its host no longer has. Another one may have taken the name, so
        // search on, and keep this one as a last resort.
        let last_resort = match self.find_in_cached_state(&view, reference, local_id.as_ref()).await {
            Some((container, NameCheck::Missing)) => Some(container),
            Some((container, _)) => return Ok(container),
            None => None,
        };

        // The name of a service's slot, such as `web.1`, means the task that fills it.
        if let Some(task) = find_slot_task(&view, reference.trim_start_matches('/'))
            && let Some(host) = &task.host
        {
            return Ok((host.clone(), task.id.container().clone()));
        }

        // The hosts' reports may lack a new container, so ask their engines.
        let mut holders = Vec::new();
        for (host, response) in self.query_other_hosts(&target).await {
            if let Some(id) = response.ok().and_then(|response| inspected_id(&response, reference)) {
                holders.push((host.id, id));
            }
        }
        if holders.is_empty() {
            holders.extend(self.query_named_host(&view, reference).await);
        }
        // Skip the instances that their hosts have been told to remove.
        holders.retain(|(host, id)| view.eviction(host, id).is_none());
        if let Some(container) = choose_container(&view, reference, last_resort, holders) {
            return Ok(container);
        }

        // Do not report "not found" before the cluster state is loaded, because no other host was queried.
        self.store.require_synced()?;
        // Use the engine's error message if it has sent one, because clients match on it.
        local_response.error_for_status()?;
        Err(ClusterError::not_found(format!("No such container: {reference}")))
    }

    /// Looks up a container in the cached cluster state, and has its host confirm the name. A container that was
    /// renamed in the meantime is skipped.
    ///
    /// `superseded_here` is the ID of a container that this host's engine has found under `reference`, but that now
    /// runs on another host. It matches whatever its name, so that the lookup leads to that host.
    async fn find_in_cached_state(
        &self,
        view: &View,
        reference: &str,
        superseded_here: Option<&ContainerId>,
    ) -> Option<((HostId, ContainerId), NameCheck)> {
        // An exact name takes precedence over `NAME.HOST` and IDs, so the first pass accepts nothing else.
        for needs_exact_name in [true, false] {
            let is_allowed =
                |name: &str| !needs_exact_name || name.trim_start_matches('/') == reference.trim_start_matches('/');

            let placed = view.containers.iter().find(|(id, entry)| {
                let is_created = entry.reported_status().is_some();
                if !is_created || !is_allowed(entry.name()) {
                    return false;
                }
                let host_name = entry.host().map_or("", |host| view.host_name(host));
                superseded_here == Some(id) || matches_reference(id, [entry.name()], host_name, reference)
            });
            if let Some((id, _)) = placed
                && let Some(host) = self.find_container_host(id).await
            {
                let check = self.verify_name(view, &host, id, reference).await;
                if check != NameCheck::Renamed {
                    return Some(((host, id.clone()), check));
                }
            }

            let unmanaged = self.find_in_reports(reference, |entry| entry.names.iter().any(|name| is_allowed(name)));
            if let Some((host, id)) = unmanaged {
                let check = self.verify_name(view, &host, &id, reference).await;
                if check != NameCheck::Renamed {
                    return Some(((host, id), check));
                }
            }
        }
        None
    }

    /// Resolves `NAME.HOST` by querying that host's engine.
    async fn query_named_host(&self, view: &View, reference: &str) -> Option<(HostId, ContainerId)> {
        let (host, name) = view.hosts.iter().find_map(|(id, host)| {
            let name = reference.trim_start_matches('/').strip_suffix(&host.name)?;
            Some((id, name.strip_suffix('.')?))
        })?;

        let Ok(Ok(Some(inspected))) = timeout(CONNECT_TIMEOUT, self.engines.for_host(host).container(name)).await
        else {
            return None;
        };
        // The engine would also have taken `name` for an ID.
        if inspected.name != format!("/{name}") {
            return None;
        }

        // If a cluster container exists on several hosts, the cached cluster state decides which instance is current.
        let id = ContainerId::new(&inspected.id);
        let placed = view.containers.get(&id);
        let is_elsewhere = placed.is_some_and(|entry| entry.active_host() != Some(host));
        if is_elsewhere && !view.is_reported_stale_copy(host, &id) {
            return None;
        }
        Some((host.clone(), id))
    }

    /// Asks `host` whether `reference` still means its container `id`.
    async fn verify_name(&self, view: &View, host: &HostId, id: &ContainerId, reference: &str) -> NameCheck {
        if id.as_str() == reference {
            return NameCheck::Accepted;
        }
        let inspected = timeout(CONNECT_TIMEOUT, self.engines.for_host(host).container(id.as_str())).await;

        // During a move, `NAME.HOST` may name either host.
        let placed = view.containers.get(id);
        let assigned_host = placed.and_then(Container::host).unwrap_or(host);
        let is_match = |name: &str| {
            [host, assigned_host]
                .iter()
                .any(|host| matches_reference(id, [name], view.host_name(host), reference))
        };
        // Do not report a container as missing while it moves between hosts, or its name could resolve to
        // a non-cluster container of the same name.
        let is_moving = placed.is_some_and(|placed| !placed.is_created_on_assigned_host());

        match inspected {
            Ok(Ok(Some(inspected))) if !is_match(&inspected.name) => NameCheck::Renamed,
            Ok(Ok(None)) if !is_moving => NameCheck::Missing,
            _ => NameCheck::Accepted,
        }
    }

    /// The host of a cluster container. Waits briefly if the container is moving.
    async fn find_container_host(&self, id: &ContainerId) -> Option<HostId> {
        let has_arrived = |view: &View| {
            view.containers.get(id).is_none_or(|entry| {
                entry.is_created_on_assigned_host() || entry.host().is_some_and(|host| !view.is_host_ready(host))
            })
        };
        self.store
            .wait_for_cached_state(MOVE_WAIT_TIMEOUT, |view| has_arrived(view).then_some(()))
            .await;
        let view = self.store.snapshot();
        view.containers.get(id)?.active_host().cloned()
    }

    /// Searches other hosts' status reports for a container that matches `reference` and `predicate`, and that the
    /// scheduler does not manage. Returns the host and ID of the oldest match.
    ///
    /// Stale copies count as unmanaged. A stale copy is what a host that left and rejoined still has of a container
    /// that now runs elsewhere, and it has the same ID.
    pub(super) fn find_in_reports(
        &self,
        reference: &str,
        predicate: impl Fn(&ContainerSummary) -> bool,
    ) -> Option<(HostId, ContainerId)> {
        let view = self.store.view.borrow();
        let others = view.hosts.iter().filter(|(host, _)| **host != self.identity.id);
        let listed = others.flat_map(|(host, document)| {
            view.containers_listed_on(host)
                .map(move |entry| (host, document.name.as_str(), entry))
        });
        let matching = listed.filter(|(_, host_name, entry)| {
            matches_reference(&entry.id, entry.names.iter().map(String::as_str), host_name, reference)
                && predicate(entry)
        });

        let unmanaged = matching.filter(|(host, host_name, entry)| {
            let id = ContainerId::new(&entry.id);
            // If only the cached state suggests that it is a stale copy, that may be out of date. So it matches only
            // when addressed as `NAME.HOST`.
            if reference.ends_with(&format!(".{host_name}")) && is_stale_copy(&view, host, &id) {
                return true;
            }
            // If its host has confirmed that, it also matches by name. It never does by ID, which means the real
            // container.
            if view.is_reported_stale_copy(host, &id) && !entry.id.starts_with(reference) {
                return true;
            }
            let is_placed = view.containers.contains_key(&id);
            !is_placed && view.eviction(host, &id).is_none()
        });

        let (host, _, entry) = unmanaged.min_by_key(|(_, host_name, entry)| (entry.created, *host_name))?;
        Some((host.clone(), ContainerId::new(&entry.id)))
    }

    /// Sends a GET for `target` to the other hosts and returns the first that responds with success.
    pub(super) async fn find_remote_object_host(self: &Arc<Self>, target: &str) -> Option<HostId> {
        let responses = self.query_other_hosts(target).await;
        let (host, _) = responses.into_iter().find(|(_, response)| is_success(response))?;
        Some(host.id)
    }

    /// Finds the host of an exec instance, and caches the result. If no host has it, returns this host.
    pub(super) async fn find_exec(self: &Arc<Self>, id: &str) -> Result<HostId, ClusterError> {
        let cached_host = self
            .execs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(id)
            .cloned();
        if let Some(host) = cached_host {
            return Ok(host);
        }

        let target = format!("/exec/{}/json", url_encode(id));
        let local = self.engines.get(&self.identity.id, &target, RESPONSE_TIMEOUT).await?;
        let host = if local.status.is_success() {
            Some(self.identity.id.clone())
        } else {
            self.find_remote_object_host(&target).await
        };
        // Let the local engine produce the not-found error.
        let Some(host) = host else {
            return Ok(self.identity.id.clone());
        };

        let mut execs = self.execs.lock().unwrap_or_else(PoisonError::into_inner);
        if execs.len() >= MAX_CACHED_EXECS {
            execs.clear();
        }
        execs.insert(id.to_owned(), host.clone());
        Ok(host)
    }

    /// Finds a host with a network of this name, preferring the local host.
    pub(super) async fn find_network(self: &Arc<Self>, name: &str) -> HostId {
        let target = format!("/networks/{}", url_encode(name));
        let local = self.engines.get(&self.identity.id, &target, RESPONSE_TIMEOUT).await;
        if is_success(&local) {
            return self.identity.id.clone();
        }
        self.find_remote_object_host(&target)
            .await
            .unwrap_or_else(|| self.identity.id.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_has_moved_keeps_its_name() {
        let on = |host: &str, id: &str| (HostId::new(host), ContainerId::new(id));
        let chosen = |holders| choose_container(&View::default(), "web", Some(on("b", "old")), holders);
        assert_eq!(chosen(vec![on("c", "new")]), Some(on("c", "new")));
        assert_eq!(chosen(vec![on("c", "new"), on("d", "old")]), Some(on("b", "old")));
        assert_eq!(chosen(Vec::new()), Some(on("b", "old")));
    }

    #[test]
    fn references_match_by_name_host_or_id() {
        for (reference, wanted) in [
            ("web", true),
            ("/web", true),
            ("web.b", true),
            ("web.c", false),
            ("we", false),
            ("0123456789ab", true),
            ("0123456789abcdef", true),
            ("0123", false),
            ("", false),
        ] {
            assert_eq!(
                matches_reference("0123456789abcdef", ["/web"], "b", reference),
                wanted,
                "{reference}"
            );
        }
    }
}

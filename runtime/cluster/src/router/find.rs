//! Which host has what a request names.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use berth_scheduler::Container;
use berth_wire::docker::ContainerSummary;
use serde_json::Value;
use tokio::time::timeout;

use super::short_ids::{UNIQUE_DIGITS, is_short_id};
use super::{RESPONSE_TIMEOUT, Router};
use crate::error::ClusterError;
use crate::state::view::View;
use crate::transport::http::encode;
use crate::transport::tls::CONNECT_TIMEOUT;

/// How many execs the router remembers the host of; beyond that all are forgotten, and looked up again.
const MAX_EXECS: usize = 10_000;
/// Longest wait for a container that is on its way to another host.
const MOVE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a container is the one that is meant, and how surely: by its name, by its whole id, or by the beginning of that.
fn matches_reference<'a>(
    id: &str,
    names: impl IntoIterator<Item = &'a str>,
    host: &str,
    reference: &str,
) -> bool {
    let reference = reference.trim_start_matches('/');
    let mut names = names.into_iter().map(|name| name.trim_start_matches('/'));
    let of_host = reference
        .strip_suffix(host)
        .and_then(|name| name.strip_suffix('.'));
    !reference.is_empty() && names.any(|name| name == reference || Some(name) == of_host)
        || reference.len() >= UNIQUE_DIGITS && id.starts_with(reference)
}

/// Whether a host has a container under the id of one that the cluster has elsewhere: it kept that when it left the cluster, and has
/// joined again. Such a container belongs to the host's own socket.
pub(super) fn is_stray(view: &View, host: &str, id: &str) -> bool {
    let is_elsewhere = |entry: &Container| entry.is_settled() && entry.host() != Some(host);
    is_reported_stray(view, host, id)
        || view.containers.get(id).is_some_and(is_elsewhere)
            && view.eviction(host, id).is_none()
            && view.is_ready(host)
}

/// Whether the host has said so. That holds also while it is silent, or the successor moves.
pub(super) fn is_reported_stray(view: &View, host: &str, id: &str) -> bool {
    view.faults
        .get(host)
        .is_some_and(|faults| faults.strays.contains(id))
        && view
            .containers
            .get(id)
            .is_some_and(|entry| entry.instance_host() != Some(host))
}

/// What an engine says about a container that the view has under a name. The view may be out of date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameCheck {
    /// It agrees, or does not respond.
    Accepted,
    Renamed,
    /// A successor may have the name.
    Missing,
}

/// Fails if a reference is the id of both a placed container and a stray copy of it. Lists show both under that id.
pub(super) fn require_unshared_id(view: &View, reference: &str) -> Result<(), ClusterError> {
    let is_name = view.containers.values().any(|entry| entry.name() == reference);
    let Some((id, placed)) = view
        .containers
        .iter()
        .find(|(id, _)| !is_name && id.starts_with(reference))
    else {
        return Ok(());
    };
    let mut hosts = view.hosts.keys();
    match hosts.find(|host| is_reported_stray(view, host, id)) {
        Some(host) => Err(ClusterError::Conflict(format!(
            "{} and an old copy of it on {} have this id: use the name that docker ps -a shows",
            placed.name(),
            view.host_name(host)
        ))),
        None => Ok(()),
    }
}

/// Chooses among the containers that engines have under a name. The one that the view means and its engine is `missing` may have
/// moved, or its removal may be unrecorded. It gives way only to a successor, never to a namesake that was there before.
fn choose_container(
    view: &View,
    name: &str,
    missing: Option<(String, String)>,
    holders: Vec<(String, String)>,
) -> Option<(String, String)> {
    let Some((_, old)) = &missing else {
        return holders.into_iter().next();
    };
    let has_moved = holders.iter().any(|(_, id)| id == old);
    let is_preexisting = |(host, id): &(String, String)| {
        view.listed_on(host).any(|entry| {
            entry.id == *id && matches_reference(id, entry.names.iter().map(String::as_str), "", name)
        })
    };
    holders
        .into_iter()
        .find(|holder| !has_moved && !is_preexisting(holder))
        .or(missing)
}

impl Router {
    /// The host of a container, and its id.
    pub(super) async fn find_container(
        self: &Arc<Self>,
        reference: &str,
    ) -> Result<(String, String), ClusterError> {
        let found = self.find_exact(reference).await;
        if is_short_id(reference)
            && found.as_ref().is_err_and(|error| error.status() == 404)
            && let Some(id) = self.container_id(reference).await?
        {
            return self.find_exact(&id).await;
        }
        found
    }

    /// The same without short ids. One of this host comes first, unless the cluster has replaced it; then the cluster's
    /// containers, then those that hosts have reported as their own, and at last the hosts are asked.
    async fn find_exact(self: &Arc<Self>, reference: &str) -> Result<(String, String), ClusterError> {
        let target = format!("/containers/{}/json", encode(reference));
        let id_of = |response: &crate::transport::http::BufferedResponse| {
            let document = response
                .json::<Value>()
                .ok()
                .filter(|_| response.status.is_success())?;
            let is_exact = !is_short_id(reference) || document["Name"] == format!("/{reference}");
            document["Id"].as_str().filter(|_| is_exact).map(str::to_owned)
        };
        let own = self
            .engines
            .get(&self.identity.id, &target, RESPONSE_TIMEOUT)
            .await?;
        let here = id_of(&own);
        if here.is_none() {
            self.store.until_synced().await;
        }
        let view = self.store.snapshot();
        if let Some(id) = here
            .as_ref()
            .filter(|id| !self.agent.records.is_superseded(&view, id))
        {
            return Ok((self.identity.id.clone(), id.clone()));
        }
        let missing = match self.find_in_view(&view, reference, here.as_ref()).await {
            Some((found, NameCheck::Missing)) => Some(found),
            Some((found, _)) => return Ok(found),
            None => None,
        };
        let responses = self.query_other_hosts(&target).await.into_iter();
        let holders =
            responses.filter_map(|(host, response)| Some((host.id.clone(), id_of(&response.ok()?)?)));
        let mut holders: Vec<_> = holders.collect();
        if holders.is_empty() {
            holders.extend(self.query_named_host(&view, reference).await);
        }
        holders.retain(|(host, id)| view.eviction(host, id).is_none());
        if let Some(found) = choose_container(&view, reference, missing, holders) {
            return Ok(found);
        }
        // Without the list of hosts, none of the others was asked.
        self.store.require_synced()?;
        // In the engine's own words, which clients look for.
        Err(own
            .error_for_status()
            .err()
            .unwrap_or_else(|| ClusterError::NotFound(format!("No such container: {reference}"))))
    }

    /// A container that has this very name comes before `NAME.HOST` and ids. `here` is the id of a replaced copy on this host.
    async fn find_in_view(
        &self,
        view: &View,
        reference: &str,
        here: Option<&String>,
    ) -> Option<((String, String), NameCheck)> {
        for needs_name in [true, false] {
            let is_allowed =
                |name: &str| !needs_name || name.trim_start_matches('/') == reference.trim_start_matches('/');
            let placed = view.containers.iter().find(|(id, entry)| {
                let host = entry.host().map_or("", |host| view.host_name(host));
                entry.observed().is_some()
                    && is_allowed(entry.name())
                    && (here == Some(id) || matches_reference(id, [entry.name()], host, reference))
            });
            if let Some((id, _)) = placed
                && let Some(host) = self.host_of(id).await
                && let checked @ (NameCheck::Accepted | NameCheck::Missing) =
                    self.verify_name(view, (&host, id), reference).await
            {
                return Some(((host, id.clone()), checked));
            }
            if let Some((host, id)) =
                self.find_in_reports(reference, |entry| entry.names.iter().any(|name| is_allowed(name)))
                && let checked @ (NameCheck::Accepted | NameCheck::Missing) =
                    self.verify_name(view, (&host, &id), reference).await
            {
                return Some(((host, id), checked));
            }
        }
        None
    }

    /// Asks the engine of `HOST` for `NAME.HOST`.
    async fn query_named_host(&self, view: &View, reference: &str) -> Option<(String, String)> {
        let (host, name) = view.hosts.values().find_map(|host| {
            let name = reference.trim_start_matches('/').strip_suffix(&host.name)?;
            Some((&host.id, name.strip_suffix('.')?))
        })?;
        let inspected = timeout(CONNECT_TIMEOUT, self.engines.on(host).container(name)).await;
        let inspected = inspected.ok()?.ok()??;
        // The view decides which instance of a placed container counts.
        let is_elsewhere = view
            .containers
            .get(&inspected.id)
            .is_some_and(|entry| entry.active_host() != Some(host));
        (inspected.name == format!("/{name}")
            && (!is_elsewhere || is_reported_stray(view, host, &inspected.id)))
        .then(|| (host.clone(), inspected.id))
    }

    async fn verify_name(&self, view: &View, (host, id): (&str, &str), reference: &str) -> NameCheck {
        if id == reference {
            return NameCheck::Accepted;
        }
        let inspected = timeout(CONNECT_TIMEOUT, self.engines.on(host).container(id)).await;
        let stored_host = view.containers.get(id).and_then(Container::host).unwrap_or(host);
        let is_match = |name: &str| {
            [host, stored_host]
                .iter()
                .any(|host| matches_reference(id, [name], view.host_name(host), reference))
        };
        match inspected {
            Ok(Ok(Some(inspected))) if !is_match(&inspected.name) => NameCheck::Renamed,
            // One that moves keeps its name, though a host's own socket may have a namesake.
            Ok(Ok(None)) if view.containers.get(id).is_none_or(Container::is_settled) => NameCheck::Missing,
            _ => NameCheck::Accepted,
        }
    }

    /// The host that has one of the cluster's containers, after a short wait for one that moves.
    async fn host_of(&self, id: &str) -> Option<String> {
        let has_arrived = |view: &View| {
            view.containers.get(id).is_none_or(|entry| {
                entry.is_settled() || entry.host().is_some_and(|host| !view.is_ready(host))
            })
        };
        self.store
            .wait_for_view(MOVE_WAIT_TIMEOUT, |view| has_arrived(view).then_some(()))
            .await;
        let view = self.store.snapshot();
        view.containers.get(id)?.active_host().map(str::to_owned)
    }

    /// The host and the id of the container of another host's own socket that is meant: the oldest of several.
    pub(super) fn find_in_reports(
        &self,
        reference: &str,
        predicate: impl Fn(&ContainerSummary) -> bool,
    ) -> Option<(String, String)> {
        let view = self.store.view.borrow();
        let others = view.hosts.values().filter(|host| host.id != self.identity.id);
        let found = others
            .flat_map(|host| view.listed_on(&host.id).map(move |container| (host, container)))
            .filter(|(host, entry)| {
                matches_reference(
                    &entry.id,
                    entry.names.iter().map(String::as_str),
                    &host.name,
                    reference,
                ) && predicate(entry)
            })
            .filter(|(host, entry)| {
                // A report may be old, so a stray counts only under its name with that of its host.
                let is_stray =
                    reference.ends_with(&format!(".{}", host.name)) && is_stray(&view, &host.id, &entry.id);
                is_stray
                    || is_reported_stray(&view, &host.id, &entry.id) && !entry.id.starts_with(reference)
                    || !view.containers.contains_key(&entry.id)
                        && view.eviction(&host.id, &entry.id).is_none()
            });
        let (host, container) = found.min_by_key(|(host, container)| (container.created, &host.name))?;
        Some((host.id.clone(), container.id.clone()))
    }

    /// The first other host that responds with success.
    pub(super) async fn find_other_host(self: &Arc<Self>, target: &str) -> Option<String> {
        let mut responses = self.query_other_hosts(target).await.into_iter();
        let found = responses.find(|(_, response)| {
            response
                .as_ref()
                .is_ok_and(|response| response.status.is_success())
        });
        found.map(|(host, _)| host.id.clone())
    }

    /// The host of a process that was added to a container.
    pub(super) async fn find_exec(self: &Arc<Self>, id: &str) -> Result<String, ClusterError> {
        let known = self
            .execs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(id)
            .cloned();
        if let Some(host) = known {
            return Ok(host);
        }
        let target = format!("/exec/{}/json", encode(id));
        let own = self
            .engines
            .get(&self.identity.id, &target, RESPONSE_TIMEOUT)
            .await?;
        let host = if own.status.is_success() {
            Some(self.identity.id.clone())
        } else {
            self.find_other_host(&target).await
        };
        // This host says in its own words that there is none.
        let Some(host) = host else {
            return Ok(self.identity.id.clone());
        };
        let mut execs = self.execs.lock().unwrap_or_else(PoisonError::into_inner);
        if execs.len() >= MAX_EXECS {
            execs.clear();
        }
        execs.insert(id.to_owned(), host.clone());
        Ok(host)
    }

    /// The host that has a network of this name: this one, if it does.
    pub(super) async fn find_network(self: &Arc<Self>, name: &str) -> String {
        let target = format!("/networks/{}", encode(name));
        let own = self
            .engines
            .get(&self.identity.id, &target, RESPONSE_TIMEOUT)
            .await;
        if own.is_ok_and(|own| own.status.is_success()) {
            return self.identity.id.clone();
        }
        self.find_other_host(&target)
            .await
            .unwrap_or_else(|| self.identity.id.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_has_moved_keeps_its_name() {
        let on = |host: &str, id: &str| (host.to_owned(), id.to_owned());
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

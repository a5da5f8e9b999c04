//! Which host has what a request names.

use std::sync::{Arc, PoisonError};

use berth_wire::cluster::HostDocument;
use berth_wire::docker::ContainerSummary;
use serde_json::Value;

use super::head::encode;
use super::{Door, LONGEST_ANSWER};
use crate::refusal::Refusal;

/// Processes whose host is remembered; beyond it all are forgotten, and looked for anew.
const MOST_EXECS: usize = 10_000;
/// As many digits of an id are no accident of a name.
const PREFIX: usize = 12;

/// Whether a container is the one that is meant, and how surely: by its name, by its whole id, or by the beginning of that.
fn fits(container: &ContainerSummary, host: &str, reference: &str) -> bool {
    let reference = reference.trim_start_matches('/');
    let mut names = container.names.iter().map(|name| name.trim_start_matches('/'));
    let of_host = reference
        .strip_suffix(host)
        .and_then(|name| name.strip_suffix('.'));
    names.any(|name| name == reference || Some(name) == of_host)
        || reference.len() >= PREFIX && container.id.starts_with(reference)
}

impl Door {
    /// The host of a container, and its id. One of this host comes first; then what the hosts have told, and at last they are asked.
    pub(super) async fn find_container(
        self: &Arc<Self>,
        reference: &str,
    ) -> Result<(String, String), Refusal> {
        let target = format!("/containers/{}/json", encode(reference));
        let own = self.ask(&self.host.id, &target, LONGEST_ANSWER).await?;
        if own.status.is_success() {
            return Ok((self.host.id.clone(), reference.to_owned()));
        }
        if let Some((host, id)) = self.told(reference) {
            return Ok((host.id.clone(), id));
        }
        for (host, answer) in self.ask_all(&target, Some(&self.host.id)).await {
            let found = answer.ok().filter(|answer| answer.status.is_success());
            let id =
                found.and_then(|answer| answer.document::<Value>().ok()?["Id"].as_str().map(str::to_owned));
            if let Some(id) = id {
                return Ok((host.id.clone(), id));
            }
        }
        // In the engine's own words, which clients look for.
        let message = own.document::<Value>().unwrap_or_default();
        Err(Refusal {
            status: own.status.as_u16(),
            message: message["message"]
                .as_str()
                .unwrap_or("No such container")
                .to_owned(),
        })
    }

    /// The container of another host that is meant, of those that are known: the oldest of several.
    fn told(&self, reference: &str) -> Option<(Arc<HostDocument>, String)> {
        let view = self.host.view.borrow();
        let others = view.hosts.values().filter(|host| host.id != self.host.id);
        let mut found: Vec<_> = others
            .filter_map(|host| Some((host, view.status.get(&host.id)?)))
            .flat_map(|(host, status)| status.containers.iter().map(move |container| (host, container)))
            .filter(|(host, container)| fits(container, &host.name, reference))
            .collect();
        found.sort_by_key(|(host, container)| (container.created, host.name.clone()));
        let (host, container) = found.first()?;
        Some((Arc::clone(host), container.id.clone()))
    }

    /// The host of a process that was added to a container.
    pub(super) async fn find_exec(self: &Arc<Self>, id: &str) -> Result<String, Refusal> {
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
        let own = self.ask(&self.host.id, &target, LONGEST_ANSWER).await?;
        let host = if own.status.is_success() {
            Some(self.host.id.clone())
        } else {
            let answers = self.ask_all(&target, Some(&self.host.id)).await;
            let mut found = answers
                .into_iter()
                .filter(|(_, answer)| answer.as_ref().is_ok_and(|answer| answer.status.is_success()));
            found.next().map(|(host, _)| host.id.clone())
        };
        // This host says in its own words that there is none.
        let host = host.unwrap_or_else(|| self.host.id.clone());
        let mut execs = self.execs.lock().unwrap_or_else(PoisonError::into_inner);
        if execs.len() >= MOST_EXECS {
            execs.clear();
        }
        execs.insert(id.to_owned(), host.clone());
        Ok(host)
    }

    /// The host that has a network or a volume of this name: this one, if it does.
    pub(super) async fn find_named(self: &Arc<Self>, kind: &str, name: &str) -> String {
        let target = format!("/{kind}/{}", encode(name));
        let own = self.ask(&self.host.id, &target, LONGEST_ANSWER).await;
        if own.is_ok_and(|own| own.status.is_success()) {
            return self.host.id.clone();
        }
        let answers = self.ask_all(&target, Some(&self.host.id)).await;
        let mut found = answers
            .into_iter()
            .filter(|(_, answer)| answer.as_ref().is_ok_and(|answer| answer.status.is_success()));
        found
            .next()
            .map_or_else(|| self.host.id.clone(), |(host, _)| host.id.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_meant_by_name_host_or_id() {
        let container = ContainerSummary {
            id: "0123456789abcdef".to_owned(),
            names: vec!["/web".to_owned()],
            ..ContainerSummary::default()
        };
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
            assert_eq!(fits(&container, "b", reference), wanted, "{reference}");
        }
    }
}

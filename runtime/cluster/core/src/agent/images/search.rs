//! Decides from which host an image is copied, and when to wait for one or give one up.

use std::collections::BTreeSet;

use berth_scheduler::State;

use super::sharing::Sources;

/// One host's search for one image. Hosts and the image are given by their IDs.
#[derive(Debug)]
pub(super) struct ImageSearch<'a> {
    pub(super) own: &'a str,
    pub(super) image: &'a str,
    /// The hosts that should have the image by now. Their reports may be stale or missing.
    pub(super) holders: &'a [&'a str],
    pub(super) fallback: Option<&'a str>,
    pub(super) sources: Sources,
}

impl ImageSearch<'_> {
    fn peers<'s>(&self, state: &'s State) -> impl Iterator<Item = &'s str> {
        let hosts = state.hosts.keys().map(String::as_str);
        hosts.filter(move |id| *id != self.own && state.is_host_ready(id))
    }

    fn is_holder(&self, state: &State, host: &str) -> bool {
        self.holders.contains(&host) || state.has_image(host, self.image)
    }

    fn next_holder<'s>(&self, state: &'s State, unreachable: &BTreeSet<String>) -> Option<&'s str> {
        let holders = self.peers(state).filter(|id| self.is_holder(state, id));
        self.sources.choose(holders, unreachable)
    }

    pub(super) fn next_source(&self, state: &State, unreachable: &BTreeSet<String>) -> Option<String> {
        let fallback = self.peers(state).filter(|id| Some(*id) == self.fallback);
        let holder = self.next_holder(state, unreachable);
        holder
            .or_else(|| self.sources.choose(fallback, unreachable))
            .map(str::to_owned)
    }

    /// A source without a lease may hang. The only one is kept, since the copy itself may be what fills its link.
    pub(super) fn should_leave(&self, state: &State, unreachable: &BTreeSet<String>, source: &str) -> bool {
        !state.is_host_ready(source)
            && self
                .next_holder(state, unreachable)
                .is_some_and(|other| !unreachable.contains(other))
    }

    /// Whether a peer is about to get the image from a holder that this host does not reach. A peer that does not
    /// reach it either reports that, so the two do not wait for each other.
    pub(super) fn has_detour(&self, state: &State, unreachable: &BTreeSet<String>) -> bool {
        let reaches_holder = |peer: &str| {
            let faults = state.faults.get(peer);
            unreachable.iter().any(|host| {
                state.is_host_ready(host)
                    && self.is_holder(state, host)
                    && faults.is_none_or(|faults| !faults.unreachable.contains(host))
            })
        };
        let peers = self
            .peers(state)
            .filter(|peer| !unreachable.contains(*peer) && reaches_holder(peer) && self.is_needed_on(state, peer));
        self.sources.choose(peers, unreachable).is_some()
    }

    fn is_needed_on(&self, state: &State, host: &str) -> bool {
        let architecture = state.hosts.get(host).and_then(|host| host.facts.get("architecture"));
        let tasks = state.services.tasks_on(host);
        tasks
            .filter(|one| !one.task.is_retired() && !one.has_ended())
            .filter_map(|one| state.services.revision(&one.task.revision))
            .flat_map(|revision| revision.images_for(architecture.map(String::as_str)))
            .any(|(image, _)| image.id == self.image)
    }
}

#[cfg(test)]
mod tests {
    use berth_scheduler::HostFaults;
    use berth_scheduler::keys::document_key;
    use berth_scheduler::services::{Desired, Revision, Task, keys};
    use serde_json::{Value, json};

    use super::*;

    fn put(state: &mut State, key: &str, document: &Value) {
        state.apply(key, Some(&document.to_string()), state.index + 1);
    }

    /// Of three hosts, `c` wants the image of `a`.
    fn start() -> (State, ImageSearch<'static>) {
        let mut state = State::default();
        for id in ["a", "b", "c"] {
            put(&mut state, &document_key("hosts", id), &json!({ "id": id }));
            put(&mut state, &document_key("leases", id), &json!(1));
        }
        let search = ImageSearch {
            own: "c",
            image: "app",
            holders: &["a"],
            fallback: None,
            sources: Sources::default(),
        };
        (state, search)
    }

    #[test]
    fn lost_source_is_left_only_for_another() {
        let ((mut state, mut search), none) = (start(), BTreeSet::new());
        search.holders = &["a", "b"];
        assert!(!search.should_leave(&state, &none, "a"));
        state.apply(&document_key("leases", "a"), None, state.index + 1);
        assert!(search.should_leave(&state, &none, "a"));
        assert_eq!(search.next_source(&state, &none).as_deref(), Some("b"));
        search.sources.exclude("b".to_owned());
        assert!(!search.should_leave(&state, &none, "a"));
    }

    #[test]
    fn host_waits_only_for_a_peer_that_needs_the_image_and_reaches_its_holder() {
        let ((mut state, search), unreachable) = (start(), BTreeSet::from(["a".to_owned()]));
        assert!(!search.has_detour(&state, &unreachable));
        let mut revision = Revision::default();
        revision.image.id.push_str("app");
        let task = Task {
            id: "t".to_owned(),
            host: "b".to_owned(),
            revision: "r".to_owned(),
            desired: Desired::Running,
            ..Task::default()
        };
        put(&mut state, &keys::revision("r"), &json!(revision));
        put(&mut state, &keys::task("t"), &json!(task));
        assert!(search.has_detour(&state, &unreachable));
        assert!(!search.has_detour(&state, &BTreeSet::new()));
        let faults = HostFaults {
            unreachable: unreachable.clone(),
            ..HostFaults::default()
        };
        put(&mut state, &document_key("faults", "b"), &json!(faults));
        assert!(!search.has_detour(&state, &unreachable));
    }
}

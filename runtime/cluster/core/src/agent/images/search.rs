//! Decides from which host an image is copied, and when to wait for one or give one up.

use std::collections::BTreeSet;

use berth_cluster_model::State;
use berth_wire::ids::HostId;

use super::sharing::Sources;

/// One host's search for one image. The image is given by its ID.
#[derive(Debug)]
pub(super) struct ImageSearch<'a> {
    pub(super) own: &'a HostId,
    pub(super) image: &'a str,
    /// The hosts that should have the image by now. Their reports may be stale or missing.
    pub(super) holders: &'a [&'a HostId],
    pub(super) fallback: Option<&'a HostId>,
    pub(super) sources: Sources,
}

impl ImageSearch<'_> {
    fn peers<'s>(&self, state: &'s State) -> impl Iterator<Item = &'s HostId> {
        let hosts = state.hosts.keys();
        hosts.filter(move |id| *id != self.own && state.is_host_ready(id))
    }

    fn is_holder(&self, state: &State, host: &HostId) -> bool {
        self.holders.contains(&host) || state.has_image(host, self.image)
    }

    fn next_holder<'s>(&self, state: &'s State, unreachable: &BTreeSet<HostId>) -> Option<&'s HostId> {
        let holders = self.peers(state).filter(|id| self.is_holder(state, id));
        self.sources.choose(holders, unreachable)
    }

    pub(super) fn next_source(&self, state: &State, unreachable: &BTreeSet<HostId>) -> Option<HostId> {
        let fallback = self.peers(state).filter(|id| Some(*id) == self.fallback);
        let holder = self.next_holder(state, unreachable);
        holder.or_else(|| self.sources.choose(fallback, unreachable)).cloned()
    }

    /// A source without a lease may hang. The only one is kept, since the copy itself may be what fills its link.
    pub(super) fn should_leave(&self, state: &State, unreachable: &BTreeSet<HostId>, source: &HostId) -> bool {
        !state.is_host_ready(source)
            && self
                .next_holder(state, unreachable)
                .is_some_and(|other| !unreachable.contains(other))
    }

    /// Whether a peer is about to get the image from a holder that this host does not reach. A peer that does not
    /// reach it either reports that, so the two do not wait for each other.
    pub(super) fn has_detour(&self, state: &State, unreachable: &BTreeSet<HostId>) -> bool {
        let reaches_holder = |peer: &HostId| {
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

    fn is_needed_on(&self, state: &State, host: &HostId) -> bool {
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
    use std::sync::LazyLock;

    use berth_cluster_model::HostFaults;
    use berth_cluster_model::keys::document_key;
    use berth_cluster_model::services::{Desired, Revision, Task, keys};
    use berth_wire::ids::{ServiceId, TaskId};
    use serde_json::{Value, json};

    use super::*;

    static A: LazyLock<HostId> = LazyLock::new(|| HostId::new("a"));
    static B: LazyLock<HostId> = LazyLock::new(|| HostId::new("b"));
    static C: LazyLock<HostId> = LazyLock::new(|| HostId::new("c"));

    fn put(state: &mut State, key: &str, document: &Value) {
        state.apply(key, Some(&document.to_string()), state.index + 1);
    }

    /// Of three hosts, `c` wants the image of `holders`.
    fn start<'a>(holders: &'a [&'a HostId]) -> (State, ImageSearch<'a>) {
        let mut state = State::default();
        for id in ["a", "b", "c"] {
            put(&mut state, &document_key("hosts", id), &json!({ "id": id }));
            put(&mut state, &document_key("leases", id), &json!(1));
        }
        let search = ImageSearch {
            own: &C,
            image: "app",
            holders,
            fallback: None,
            sources: Sources::default(),
        };
        (state, search)
    }

    #[test]
    fn lost_source_is_left_only_for_another() {
        let holders = [&*A, &*B];
        let ((mut state, mut search), none) = (start(&holders), BTreeSet::new());
        assert!(!search.should_leave(&state, &none, &A));
        state.apply(&document_key("leases", "a"), None, state.index + 1);
        assert!(search.should_leave(&state, &none, &A));
        assert_eq!(search.next_source(&state, &none), Some(B.clone()));
        search.sources.exclude(B.clone());
        assert!(!search.should_leave(&state, &none, &A));
    }

    #[test]
    fn host_waits_only_for_a_peer_that_needs_the_image_and_reaches_its_holder() {
        let holders = [&*A];
        let ((mut state, search), unreachable) = (start(&holders), BTreeSet::from([A.clone()]));
        assert!(!search.has_detour(&state, &unreachable));
        let mut revision = Revision::default();
        revision.image.id.push_str("app");
        let task = Task {
            host: Some(B.clone()),
            revision: "r".to_owned(),
            desired: Desired::Running,
            ..Task::new(TaskId::new("t"), ServiceId::new("s"))
        };
        put(&mut state, &keys::revision("r"), &json!(revision));
        put(&mut state, &keys::task(&task.id), &json!(task));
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

//! Which containers others are to find, and who hears of it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::EventLoop;
use crate::host::proc;
use crate::model::container::{Container, Status};
use crate::model::error::Failure;
use crate::model::inputs::Reply;
use crate::model::lifecycle::Outcome;
use crate::model::registration::Registration;

/// Containers that have the network of another one, one after the other. Nobody makes more.
const MAX_NETWORK_CHAIN: usize = 16;

/// What the announcer was told, beside what each container has of it.
#[derive(Debug, Default)]
pub(crate) struct Announced {
    /// Containers with the network of another one.
    joined: BTreeSet<String>,
    /// A container is gone, and the announcer has not heard of it.
    has_pending_removal: bool,
}

impl Announced {
    /// A container is gone, which the announcer may know.
    pub(super) fn record_removal(&mut self, was_registered: bool) {
        self.has_pending_removal |= was_registered;
    }
}

impl EventLoop {
    /// Tells the announcer and the resolvers what is true now. It costs what may have changed.
    pub(crate) fn publish_registrations(&mut self) {
        self.publish_names();
        let mut dirty = self.containers.take_for_registrations();
        if dirty.is_empty() {
            return;
        }
        // What others do counts for those that have joined the network of one.
        let joined = self.announced.joined.iter().filter(|id| !dirty.contains(*id));
        let joined: Vec<String> = joined.cloned().collect();
        dirty.extend(joined);
        let mut changed = std::mem::take(&mut self.announced.has_pending_removal);
        for id in dirty {
            let Some(entry) = self.containers.get(&id) else {
                self.announced.joined.remove(&id);
                continue;
            };
            if entry.container.spec.network_of.is_some() {
                self.announced.joined.insert(id.clone());
            }
            let entry = &self.containers[&id];
            let retained = entry.retained_registration.clone();
            let current = retained.or_else(|| self.registration(&entry.container).map(Arc::new));
            if current != entry.listed
                && let Some(entry) = self.containers.get_mut_untracked(&id)
            {
                entry.listed = current;
                changed = true;
            }
        }
        if changed {
            let all = self.containers.values().filter_map(|entry| entry.listed.clone());
            self.registrations.send_replace(Arc::new(all.collect()));
        }
    }

    /// What the announcer is to know of a container.
    pub(super) fn registration(&self, container: &Container) -> Option<Registration> {
        container.registration(self.network_owner(container))
    }

    /// The container whose network one has: itself, unless it has joined another one. None when that network has ended: the next
    /// run of the other one has a new one.
    pub(super) fn network_owner<'a>(&'a self, container: &'a Container) -> Option<&'a Container> {
        let mut owner = container;
        for _ in 0..MAX_NETWORK_CHAIN {
            let Some(joined) = &owner.spec.network_of else {
                break;
            };
            owner = &self.containers.get(joined)?.container;
        }
        let both_run = [container, owner]
            .iter()
            .all(|one| one.run.status == Status::Running);
        let is_alive = owner.id == container.id
            || container.run.status != Status::Running
            || both_run && proc::share_network(container.run.pid, owner.run.pid);
        is_alive.then_some(owner)
    }

    /// Answers a request that was carried out, when others find the container if that is to be.
    pub(super) fn reply_after_registration(&mut self, container: &str, reply: Reply<Outcome>) {
        let entry = self.containers.get(container);
        let discoverable = entry.and_then(|entry| {
            let registration = self.registration(&entry.container)?;
            Some((registration, entry.run.subscribe())).filter(|(discoverable, _)| discoverable.is_found())
        });
        let (actions, confirmed) = (self.actions.clone(), self.confirmed.clone());
        self.when_written(move |written| match (written, discoverable) {
            (Ok(()), Some((registration, run))) => {
                actions.reply_when_registered(registration, run, confirmed, reply);
            }
            (written, _) => {
                let written = written.map(|()| Outcome::Done);
                drop(reply.send(written.map_err(Failure::Record)));
            }
        });
    }
}

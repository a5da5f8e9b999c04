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
const MOST_JOINED: usize = 16;

/// What the announcer was told, beside what each container has of it.
#[derive(Debug, Default)]
pub(crate) struct Announced {
    /// Containers with the network of another one.
    joined: BTreeSet<String>,
    /// A container is gone, and the announcer has not heard of it.
    lost_one: bool,
}

impl Announced {
    /// A container is gone, which the announcer may know.
    pub(super) fn leave(&mut self, is_known: bool) {
        self.lost_one |= is_known;
    }
}

impl EventLoop {
    /// Tells the announcer and the resolvers what is true now. It costs what may have changed.
    pub(crate) fn publish_registrations(&mut self) {
        self.publish_names();
        let mut touched = self.containers.take_for_registrations();
        if touched.is_empty() {
            return;
        }
        // What others do counts for those that have joined the network of one.
        let joined = self.announced.joined.iter().filter(|id| !touched.contains(*id));
        let joined: Vec<String> = joined.cloned().collect();
        touched.extend(joined);
        let mut changed = std::mem::take(&mut self.announced.lost_one);
        for id in touched {
            let Some(entry) = self.containers.get(&id) else {
                self.announced.joined.remove(&id);
                continue;
            };
            if entry.container.spec.network_of.is_some() {
                self.announced.joined.insert(id.clone());
            }
            let entry = &self.containers[&id];
            let returning = entry.returning.clone();
            let now = returning.or_else(|| self.registration(&entry.container).map(Arc::new));
            if now != entry.listed
                && let Some(entry) = self.containers.published(&id)
            {
                entry.listed = now;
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
        for _ in 0..MOST_JOINED {
            let Some(joined) = &owner.spec.network_of else {
                break;
            };
            owner = &self.containers.get(joined)?.container;
        }
        let both_run = [container, owner]
            .iter()
            .all(|one| one.run.status == Status::Running);
        let is_there = owner.id == container.id
            || container.run.status != Status::Running
            || both_run && proc::share_network(container.run.pid, owner.run.pid);
        is_there.then_some(owner)
    }

    /// Answers a request that was carried out, when others find the container if that is to be.
    pub(super) fn answer_found(&mut self, container: &str, reply: Reply<Outcome>) {
        let entry = self.containers.get(container);
        let found = entry.and_then(|entry| {
            let registration = self.registration(&entry.container)?;
            Some((registration, entry.run.subscribe())).filter(|(found, _)| found.is_found())
        });
        let (actions, confirmed) = (self.actions.clone(), self.confirmed.clone());
        self.when_written(move |written| match (written, found) {
            (Ok(()), Some((registration, run))) => {
                actions.answer_when_found(registration, run, confirmed, reply);
            }
            (written, _) => {
                let written = written.map(|()| Outcome::Done);
                drop(reply.send(written.map_err(Failure::Record)));
            }
        });
    }
}

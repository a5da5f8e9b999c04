//! Containers that no host has made yet: a client waits for each.

use std::collections::{BTreeMap, BTreeSet};

use super::round::Round;
use super::timers::Timer;
use crate::choice::{Check, Demand};
use crate::documents::{Pin, Placement, Plan, Rejection, Request, Tie};
use crate::keys;
use crate::state::{Container, Stored};

/// Milliseconds for which a request waits for room before it is refused: `docker rm` returns before the scheduler hears of it.
const GRACE: u64 = 1_000;
/// Milliseconds after which a host that has not taken a new container is passed over: it may be dead with its lease still running.
const UNTAKEN: u64 = 2_000;
/// Seconds for which `berth why` can show a rejection.
const REJECTION_TTL: u64 = 3_600;

const CONFLICT: u16 = 409;
const SERVER_ERROR: u16 = 500;
const UNAVAILABLE: u16 = 503;

/// A container that waits.
#[derive(Debug, Clone, Copy)]
struct Waiting<'a> {
    id: &'a str,
    container: &'a Container,
    request: &'a Stored<Request>,
}

/// The containers that use each network, container or volume, with their hosts.
type Users<'a> = BTreeMap<&'a Tie, Vec<(&'a str, &'a str)>>;

/// Notes what a container on a host uses.
fn note_user<'a>(users: &mut Users<'a>, id: &'a str, container: &'a Container, host: &'a str) {
    let pins = container.request.iter().flat_map(|request| &request.value.pins);
    let volumes = pins
        .map(|pin| &pin.tie)
        .filter(|tie| matches!(tie, Tie::Volume(_)));
    for tie in container
        .requirements()
        .into_iter()
        .flat_map(|requirements| &requirements.ties)
        .chain(volumes)
    {
        users.entry(tie).or_default().push((id, host));
    }
}

impl<'a> Round<'a, '_> {
    pub(super) fn schedule_requests(&mut self) {
        let state = self.state;
        let uncreated = state
            .containers
            .iter()
            .filter(|(_, container)| container.observed().is_none());
        let mut waiting: Vec<Waiting<'a>> = uncreated
            .filter_map(|(id, container)| {
                Some(Waiting {
                    id,
                    container,
                    request: container.request.as_ref()?,
                })
            })
            .collect();
        if waiting.is_empty() {
            return;
        }
        waiting.sort_by_key(|one| one.request.index);
        let (mut names, mut users) = (BTreeMap::new(), Users::new());
        for (id, container) in &state.containers {
            if let Some(host) = container.host() {
                names.insert(container.name(), id.as_str());
                note_user(&mut users, id, container, host);
            }
        }
        for one in waiting {
            if self.is_full() {
                return;
            }
            let holder = *names.entry(&one.request.value.name).or_insert(one.id);
            let host = match &one.container.placement {
                Some(_) if state.awaited_host(one.container).is_some() => None,
                Some(placement) => self.reconcile_placed(one, placement, &users),
                None if self.is_name_free(one, holder) => self.place_first(one, &users),
                None => None,
            };
            if let Some(host) = host {
                self.ledger_mut().add(host, one.id, one.container);
                note_user(&mut users, one.id, one.container, host);
            }
        }
    }

    fn is_name_free(&mut self, one: Waiting<'a>, holder: &str) -> bool {
        let name = &one.request.name;
        let is_claimed = self.state.claimed_names.contains_key(name);
        if name.is_empty() || holder == one.id && !is_claimed {
            return true;
        }
        if self.timers.has_lasted(Timer::Unfit(one.request.index), GRACE) {
            let holder = if holder == one.id {
                "that is being renamed"
            } else {
                holder
            };
            self.reject(one, CONFLICT, Rejection::name_in_use(name, holder));
        }
        false
    }

    /// A host has been chosen, and has not made it yet. Returns another one.
    fn reconcile_placed(
        &mut self,
        one: Waiting<'a>,
        placement: &'a Stored<Placement>,
        users: &Users<'a>,
    ) -> Option<&'a str> {
        let host = self.state.host_name(&placement.host);
        // What shares something with others may have drawn them to its host.
        let is_soft = one.container.failed().is_some_and(|failure| failure.is_soft);
        let is_unshared = |pin: &'a Pin| {
            is_soft && pin.is_soft && self.users_of(pin, users).iter().all(|(id, _)| *id == one.id)
        };
        let is_free = one.request.value.pins.iter().all(is_unshared);
        let (status, why) = match one.container.failed() {
            Some(failure) => (failure.status, failure.message.clone()),
            None if self.state.is_lost(&placement.host) => {
                (UNAVAILABLE, format!("host {host} has fallen silent"))
            }
            None if is_free && !one.container.is_taken() => {
                self.timers
                    .has_lasted(Timer::Untaken(placement.index), UNTAKEN)
                    .then_some(())?;
                (UNAVAILABLE, format!("host {host} does not answer"))
            }
            None => return None,
        };
        let mut plan = one.container.planned();
        plan.failed.insert(placement.host.clone(), why.clone());
        if is_free && status >= SERVER_ERROR {
            let mut demand = self.demand(one, users)?;
            let accounts = self
                .ledger()
                .accounts
                .iter()
                .map(|account| account.host.id.as_str());
            let failed = accounts.filter(|host| plan.failed.contains_key(*host)).collect();
            demand.filters.push(Check::Outside(why.clone(), failed));
            let choice = demand.choose(self.ledger());
            if let Some(host) = choice.host {
                plan.reasons = choice.reasons;
                return Some(self.write_placement(one, host, &plan));
            }
        }
        if is_soft && self.state.is_ready(&placement.host) {
            // The host creates it this time, and the client learns of the problem when it starts the container.
            self.write_placement(one, &placement.value.host, &plan);
            return None;
        }
        // A slow host is better than none.
        if one.container.failed().is_some() || self.state.is_lost(&placement.host) {
            self.reject(one, status, why);
        }
        None
    }

    /// Chooses the first host.
    fn place_first(&mut self, one: Waiting<'a>, users: &Users<'a>) -> Option<&'a str> {
        let Some(demand) = self.demand(one, users) else {
            let waits = "waits for containers that it belongs to, which move";
            self.replan(one.id, one.container, |plan| waits.clone_into(&mut plan.waits));
            return None;
        };
        let choice = demand.choose(self.ledger());
        let Some(host) = choice.host else {
            if !choice.may_change || self.timers.has_lasted(Timer::Unfit(one.request.index), GRACE) {
                self.reject(one, CONFLICT, choice.rejection());
            }
            return None;
        };
        let plan = Plan {
            reasons: choice.reasons,
            ..Plan::default()
        };
        Some(self.write_placement(one, host, &plan))
    }

    /// What a request wants of a host; none while containers move that it has to be with.
    fn demand(&self, one: Waiting<'a>, users: &Users<'a>) -> Option<Demand<'a>> {
        let mut demand = Demand::new(self.ledger(), [(one.id, one.container)].into_iter());
        for pin in &one.request.value.pins {
            let mut found = self.users_of(pin, users);
            found.retain(|(id, _)| *id != one.id);
            if found.iter().any(|(id, _)| self.moving.contains(id)) {
                return None;
            }
            let hosts: BTreeSet<&str> = found.iter().map(|(_, host)| *host).collect();
            let seen = || {
                Check::Among(
                    pin.description.clone(),
                    pin.hosts.iter().map(String::as_str).collect(),
                )
            };
            if !hosts.is_empty() {
                demand
                    .filters
                    .push(Check::Among(pin.description.clone(), hosts.into_iter().collect()));
            } else if pin.is_soft {
                demand.preferences.push(seen());
            } else {
                demand.filters.push(seen());
            }
        }
        Some(demand)
    }

    /// The cluster's containers that show where something is. Networks and containers move with them; a volume with data is where
    /// the request has found it.
    fn users_of(&self, pin: &'a Pin, users: &Users<'a>) -> Vec<(&'a str, &'a str)> {
        if matches!(pin.tie, Tie::Volume(_)) && !pin.is_soft {
            return Vec::new();
        }
        let named = pin
            .tie
            .container()
            .and_then(|id| Some((id, self.state.containers.get(id)?.host()?)));
        users
            .get(&pin.tie)
            .into_iter()
            .flatten()
            .copied()
            .chain(named)
            .collect()
    }

    fn write_placement(&mut self, one: Waiting<'a>, host: &'a str, plan: &Plan) -> &'a str {
        let placement = Placement {
            host: host.to_owned(),
            generation: one
                .container
                .placement
                .as_ref()
                .map_or(0, |placement| placement.generation)
                + 1,
        };
        let mut writes = self.writes_to(host);
        writes.if_unchanged(one.id, one.container);
        writes.set(keys::container(one.id, "plan"), plan);
        self.send(writes.set(keys::container(one.id, "place"), &placement));
        host
    }

    fn reject(&mut self, one: Waiting<'a>, status: u16, message: String) {
        let rejection = Rejection {
            name: one.request.name.clone(),
            status,
            message,
        };
        let mut writes = self.writes();
        writes.set_for(keys::of("refusals", one.id), &rejection, REJECTION_TTL);
        self.send(writes.retire(one.id, one.container));
    }
}

impl Rejection {
    /// Docker's words for a name that another container has.
    #[must_use]
    pub fn name_in_use(name: &str, holder: &str) -> String {
        format!(
            "Conflict. The container name \"/{name}\" is already in use by container \"{holder}\". You have to remove (or rename) \
             that container to be able to reuse that name."
        )
    }
}

//! Groups that have a host, and may need another one. Planned moves are in `handover`.
//!
//! ```text
//!   fail-over   the lease ends ─► registrations go ─► new place ─► the new host takes it, and evicts the old instance ─► starts
//!   return      the old host is back before that take: the place is its own again, and nothing was stopped
//! ```

use std::collections::BTreeMap;

use berth_wire::cluster::{Availability, LEFT_DATA};

use super::round::Round;
use super::timers::Timer;
use crate::choice::{Check, Choice, Demand};
use crate::documents::{Health, Placement, Plan};
use crate::group::{Group, Member};
use crate::keys;
use crate::state::{ContainerState, State};
use crate::writes::Writes;

/// Containers of one transaction. The store takes 100 conditions and writes; a container needs eight at most.
pub(super) const MAX_MOVES: usize = 12;
/// Why a running container waits for its lost host.
pub(super) const NO_POLICY: &str = "no restart policy";
/// Milliseconds after which a host tries again that could not make a container, where no other one fits.
const RETRY: u64 = 5_000;

impl<'a> Round<'a, '_> {
    pub(super) fn reconcile_group(&mut self, group: &Group<'a>) {
        let (state, home) = (self.state, group.home());
        let is_settled = group.is_settled();
        if !is_settled {
            self.mark_moving(group);
        }
        if group
            .members
            .iter()
            .any(|member| member.container.is_handing_over())
        {
            return self.supervise_handover(group);
        }
        if let Some(holder) = self.returned_holder(group) {
            let reasons = vec![format!(
                "{} was back before another host had started it",
                state.host_name(holder)
            )];
            return self.relocate(group, holder, &reasons, None);
        }
        if state.is_lost(home) {
            return self.fail_over(group);
        }
        if let Some(member) = group
            .members
            .iter()
            .find(|member| member.container.failed().is_some())
        {
            return self.avoid_failure(group, *member);
        }
        if group.members.iter().any(|member| member.placement.host != home) {
            return self.gather(group);
        }
        if !is_settled
            || group
                .members
                .iter()
                .any(|member| member.container.handover.is_some())
        {
            return;
        }
        let order = group
            .members
            .iter()
            .find_map(|member| member.container.order.as_ref());
        match order {
            Some(order) => self.hand_over(group, Some(order)),
            None if state.availability(home) == Availability::Drain => self.hand_over(group, None),
            None => self.rest(group, ""),
        }
    }

    pub(super) fn mark_moving(&mut self, group: &Group<'a>) {
        self.moving.extend(group.members.iter().map(|member| member.id));
    }

    fn demand_of(&self, group: &Group<'a>) -> Demand<'a> {
        Demand::new(
            self.ledger(),
            group.members.iter().map(|member| (member.id, member.container)),
        )
    }

    /// The host that still has all copies of a group that was placed elsewhere, if it is back.
    fn returned_holder(&self, group: &Group<'a>) -> Option<&'a str> {
        let holder = group.first().container.intact_instance()?.host.as_str();
        let has_all = group.members.iter().all(|member| {
            member
                .container
                .intact_instance()
                .is_some_and(|instance| instance.host == holder)
        });
        let is_elsewhere = group.members.iter().any(|member| member.placement.host != holder);
        (has_all && is_elsewhere && self.state.is_ready(holder)).then_some(holder)
    }

    fn fail_over(&mut self, group: &Group<'a>) {
        let (state, home) = (self.state, group.home());
        let name = state.host_name(home);
        let bound = group
            .bound()
            .filter(|_| group.members.iter().any(|member| member.container.is_settled()));
        if bound.is_some() || group.is_settled() && !group.fails_over() {
            if !state.hosts.contains_key(home) {
                return self.forget(group);
            }
            let why = bound.unwrap_or_else(|| {
                let runs = group.members.iter().any(Member::runs);
                if runs { NO_POLICY } else { "it does not run" }.to_owned()
            });
            return self.wait(group, &format!("waits for host {name}: {why}"));
        }
        self.mark_moving(group);
        if self.losses.en_masse.contains(home) {
            return self.wait(
                group,
                &format!("waits a minute for host {name}: most hosts have vanished at once"),
            );
        }
        if self.losses.fresh.contains(home) {
            return;
        }
        let mut choice = self.choose_for(group, Vec::new());
        match choice.host {
            Some(host) => {
                let origin = if state.hosts.contains_key(home) {
                    format!("moved from {name}, which was lost")
                } else {
                    "moved from a host that was removed".to_owned()
                };
                choice.reasons.insert(0, origin);
                self.relocate(group, host, &choice.reasons, None);
            }
            None => self.wait(group, &format!("waits: {}", choice.rejection())),
        }
    }

    /// The containers of a host that an operator has removed went with it. It may still run, and then keeps them.
    fn forget(&mut self, group: &Group<'a>) {
        let home = group.home();
        for member in group
            .members
            .iter()
            .filter(|member| member.placement.host == home)
        {
            let mut writes = self.writes();
            writes.if_missing(keys::of("hosts", home));
            if member.container.holder() == Some(home) {
                writes.if_unchanged(member.id, member.container).forget(member.id);
            } else {
                writes.retire(member.id, member.container);
            }
            self.send(&mut writes);
        }
    }

    /// A new host: one that has not failed, with the same ports, and with the images at hand.
    pub(super) fn choose_for(&self, group: &Group<'a>, filters: Vec<Check<'a>>) -> Choice<'a> {
        let plans = || {
            group
                .members
                .iter()
                .filter_map(|member| member.container.plan.as_ref())
        };
        let mut demand = self.demand_of(group);
        demand.filters = filters;
        demand.filters.push(Check::has_no_stray(self.state, group));
        let failed = plans()
            .flat_map(|plan| plan.value.failed.keys())
            .map(String::as_str);
        let chosen = group
            .members
            .iter()
            .flat_map(|member| &member.observed.chosen_ports);
        let standby = plans().map(|plan| plan.value.standby.as_str());
        demand.preferences = vec![
            Check::Outside("has not failed with it".to_owned(), failed.collect()),
            Check::Ports(chosen.map(String::as_str).collect()),
            Check::Images,
            Check::can_fetch(self.state, group, 0),
            Check::Among("stand-by".to_owned(), standby.collect()),
        ];
        demand.choose(self.ledger())
    }

    /// The new host of a group could not make or start a member.
    fn avoid_failure(&mut self, group: &Group<'a>, member: Member<'a>) {
        self.mark_moving(group);
        let message = member.container.failed().map_or("", |failure| &failure.message);
        let plans = group
            .members
            .iter()
            .filter_map(|member| member.container.plan.as_ref());
        let failed = plans
            .flat_map(|plan| plan.value.failed.keys())
            .chain([&member.placement.value.host]);
        let others = Check::Outside(message.to_owned(), failed.map(String::as_str).collect());
        let choice = self.choose_for(group, vec![others]);
        // After an aborted move these are the original containers, with their files.
        let is_resuming = |member: &Member<'_>| member.container.state() == ContainerState::Resuming;
        let has_started = group.members.iter().any(|member| {
            member.container.is_settled() && member.runs() && member.observed.health != Health::Starting
        });
        // Once the group has retried here, the members that run have files to lose.
        let has_retried = |member: &Member<'_>| {
            let plan = member.container.plan.as_ref();
            plan.is_some_and(|plan| plan.failed.contains_key(&member.placement.host))
        };
        let stays = group.bound().is_some()
            || group.members.iter().any(is_resuming)
            || has_started && group.members.iter().any(has_retried);
        if let Some(host) = choice.host.filter(|_| !stays) {
            return self.relocate(group, host, &choice.reasons, None);
        }
        let is_due = self
            .timers
            .has_lasted(Timer::Failed(member.placement.index), RETRY);
        // Each round over the hosts would leave volumes behind, and restart the members that do run.
        let has_volumes = |member: &Member<'_>| !member.observed.anonymous_volumes.is_empty();
        let tries_others = !stays && !has_started && !group.members.iter().any(has_volumes);
        // All that have failed try again at once, so that a group does not wait once for each member.
        for member in &group.members {
            match member.container.failed() {
                Some(_) if is_due => self.retry(member, tries_others),
                Some(failure) => {
                    let host = self.state.host_name(&member.placement.host);
                    let waits = format!("waits: {host} tries again: {}", failure.message);
                    self.replan(member.id, member.container, |plan| plan.waits = waits);
                }
                None => {}
            }
        }
    }

    /// The same place under a new index is a new try. With `tries_others`, the hosts that have failed get another one too.
    fn retry(&mut self, member: &Member<'a>, tries_others: bool) {
        let mut plan = member.container.planned();
        if tries_others {
            plan.failed.clear();
        } else if let Some(failure) = member.container.failed() {
            plan.failed
                .insert(member.placement.host.clone(), failure.message.clone());
        }
        plan.waits.clear();
        let mut writes = self.writes();
        writes
            .if_placed(member.id, member.container)
            .set(keys::container(member.id, "plan"), &plan);
        self.send(writes.set(keys::container(member.id, "place"), &**member.placement));
    }

    /// The first transactions of a move were written and the others were not.
    fn gather(&mut self, group: &Group<'a>) {
        let home = vec![Check::Among(
            "has a part of its group".to_owned(),
            vec![group.home()],
        )];
        let mut choice = self.choose_for(group, home);
        if choice.host.is_none() && group.bound().is_none() {
            choice = self.choose_for(group, Vec::new());
        }
        match choice.host {
            Some(host) => self.relocate(group, host, &choice.reasons, None),
            None => self.wait(
                group,
                &format!("waits to be on one host with its group: {}", choice.rejection()),
            ),
        }
    }

    /// A group stays where it is. If it would fail over, another host keeps its images.
    pub(super) fn rest(&mut self, group: &Group<'a>, stays: &str) {
        let (state, home) = (self.state, group.home());
        let known = group
            .first()
            .container
            .plan
            .as_ref()
            .map_or("", |plan| &plan.value.standby);
        let standby = if group.bound().is_some() || !group.fails_over() {
            ""
        } else if known != home
            && state.is_ready(known)
            && !Check::can_fetch(state, group, 0).excludes(known)
            && !Check::has_no_stray(state, group).excludes(known)
            && state.availability(known) == Availability::Active
        {
            known
        } else {
            self.find_standby(group).unwrap_or_default()
        };
        self.settle_plans(group, standby, "", stays);
    }

    fn find_standby(&mut self, group: &Group<'a>) -> Option<&'a str> {
        let placement = group.first().placement.index;
        self.timers.may_search(placement, self.state).then_some(())?;
        let mut demand = self.demand_of(group);
        demand
            .filters
            .push(Check::Outside(String::new(), vec![group.home()]));
        demand.filters.push(Check::can_fetch(self.state, group, 0));
        demand.filters.push(Check::has_no_stray(self.state, group));
        demand.is_standby = true;
        let Some(host) = demand.choose(self.ledger()).host else {
            self.timers.found_no_standby(placement);
            return None;
        };
        self.ledger_mut().account_mut(host)?.standing_by += group.members.len();
        Some(host)
    }

    pub(super) fn settle_plans(&mut self, group: &Group<'a>, standby: &str, waits: &str, stays: &str) {
        for member in &group.members {
            // A reason to stay is written again after each command: `drain` does not believe an older one.
            let commanded = self
                .state
                .settings
                .get(&member.placement.host)
                .map_or(0, |settings| settings.index);
            let is_right = member.container.plan.as_ref().is_some_and(|plan| {
                (&*plan.standby, &*plan.waits, &*plan.stays) == (standby, waits, stays)
                    && (stays.is_empty() || plan.index >= commanded)
            });
            if !is_right {
                let mut plan = member.container.planned();
                (plan.standby, plan.waits, plan.stays) =
                    (standby.to_owned(), waits.to_owned(), stays.to_owned());
                self.write_plan(member.id, member.container, &plan);
            }
        }
    }

    fn wait(&mut self, group: &Group<'a>, waits: &str) {
        for member in &group.members {
            if let Some(instance) = self.stranded_instance(member) {
                let plan = Plan {
                    is_final: true,
                    ..member.container.planned()
                };
                let mut writes = self.writes();
                writes
                    .if_unchanged(member.id, member.container)
                    .set(keys::container(member.id, "plan"), &plan);
                self.send(writes.evict(member.id, instance));
            } else {
                self.replan(member.id, member.container, |plan| {
                    waits.clone_into(&mut plan.waits)
                });
            }
        }
    }

    /// An old instance on a host that is back, of a member whose new host was lost before it took over. The group cannot return,
    /// since other members have moved, and no new host is there to evict the instance.
    fn stranded_instance(&self, member: &Member<'a>) -> Option<&'a Placement> {
        let is_stranded = |instance: &&Placement| {
            self.state.is_ready(&instance.host) && self.state.is_lost(&member.placement.host)
        };
        member.container.intact_instance().filter(is_stranded)
    }

    /// Places the members that are elsewhere on a host. A planned move passes the hosts that have failed with it so far.
    pub(super) fn relocate(
        &mut self,
        group: &Group<'a>,
        host: &'a str,
        reasons: &[String],
        handover: Option<&BTreeMap<String, String>>,
    ) {
        let state = self.state;
        self.mark_moving(group);
        let moved: Vec<&Member<'a>> = group
            .members
            .iter()
            .filter(|member| member.placement.host != host)
            .collect();
        let lost = moved
            .iter()
            .map(|member| member.placement.value.host.as_str())
            .filter(|from| state.is_lost(from));
        if lost.filter(|from| !self.unregister(from)).count() > 0 {
            return;
        }
        let failed_over = state.is_lost(group.home()).then(|| group.started_by_fail_over());
        let demand = self.demand_of(group);
        let ids: Vec<String> = moved
            .iter()
            .filter(|_| handover.is_some())
            .map(|member| member.id.to_owned())
            .collect();
        for members in moved.chunks(MAX_MOVES) {
            let mut writes = self.writes_to(host);
            for member in members {
                let chosen = Check::Ports(member.observed.chosen_ports.iter().map(String::as_str).collect());
                let account = self.ledger().account(host);
                let plan = Plan {
                    reasons: reasons
                        .iter()
                        .cloned()
                        .chain(left_data(state, group, member, host))
                        .collect(),
                    handover: ids.clone(),
                    failed: handover.cloned().unwrap_or_default(),
                    starts: failed_over
                        .as_ref()
                        .map_or_else(|| member.is_handed_over(), |started| started.contains(member.id)),
                    keeps_ports: account.is_some_and(|account| demand.holds(&chosen, self.ledger(), account)),
                    ..Plan::default()
                };
                self.write_move(&mut writes, member, host, plan);
                self.ledger_mut().add(host, member.id, member.container);
            }
            self.send(&mut writes);
        }
    }

    fn write_move(&self, writes: &mut Writes, member: &Member<'a>, host: &str, mut plan: Plan) {
        let (id, container, from) = (member.id, member.container, &member.placement.host);
        let before = container.planned();
        writes.if_unchanged(id, container);
        let is_lost = self.state.is_lost(from);
        if is_lost {
            writes.if_gone(from);
        }
        // Without a handover, a host that is there removes its instance before the next one takes over.
        let evicts = !is_lost && container.is_taken() && plan.handover.is_empty();
        let back = member
            .container
            .intact_instance()
            .filter(|instance| instance.host == host);
        let placement = back.cloned().unwrap_or_else(|| Placement {
            host: host.to_owned(),
            generation: container.last_generation() + 1,
        });
        plan.aborted_generation = back.map(|_| container.last_generation());
        plan.from.clone_from(from);
        plan.is_final = evicts || before.is_final && !container.is_taken();
        if let Some(failure) = container.failed() {
            plan.failed = before.failed;
            plan.failed.insert(from.clone(), failure.message.clone());
        }
        writes
            .set(keys::container(id, "plan"), &plan)
            .set(keys::container(id, "place"), &placement);
        if evicts {
            writes.evict(id, member.placement);
        }
        if container.order.is_some() {
            writes.delete(keys::container(id, "order"));
        }
    }
}

/// A reason that names the data which does not move with a container.
fn left_data(state: &State, group: &Group<'_>, member: &Member<'_>, to: &str) -> Option<String> {
    // If the last move has not succeeded, the data is where that one left it.
    let has_failed = |other: &Member<'_>| other.container.failed().is_some();
    let container = member.container;
    if container.is_taken() && (!container.is_settled() || group.members.iter().any(has_failed)) {
        let mut reasons = container.planned().reasons.into_iter();
        return reasons.find(|reason| reason.starts_with(LEFT_DATA));
    }
    let (paths, holder) = (&member.observed.anonymous_volumes, member.container.holder()?);
    (!paths.is_empty() && holder != to).then(|| {
        format!(
            "{LEFT_DATA} at {} stays on {}",
            paths.join(", "),
            state.host_name(holder)
        )
    })
}

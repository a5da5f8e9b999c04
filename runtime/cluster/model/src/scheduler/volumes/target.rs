//! Selects the host to which a set of volumes moves.

use std::cmp::Reverse;

use berth_wire::ids::HostId;

use super::sets::{SetHold, VolumeSet};
use crate::causes::{Cause, DrainCause, PlacementCause, Requirement};
use crate::containers::host_selection::{HostCheck, PlacementQuery};
use crate::scheduler::round::SchedulingRound;
use crate::schema::State;
use crate::services::constraints::meets_constraints;
use crate::services::constraints::query::hosts_for_all;
use crate::volumes::{VolumeDrain, original_name};

impl<'a> SchedulingRound<'a, '_> {
    /// The best host for a set of volumes and their users, or why the set cannot move now. `copied_to` is the host that
    /// already has a move's copy; then only that host is checked.
    pub(super) fn select_volume_target(
        &self,
        source: &'a HostId,
        set: &VolumeSet<'a>,
        drain: &VolumeDrain,
        copied_to: Option<&'a HostId>,
    ) -> Result<&'a HostId, SetHold> {
        self.check_set_can_move(source, set, drain)?;

        let mut query = PlacementQuery::new(self.ledger(), set.members().map(|member| (member.id, member.container)));
        query.filters = self.volume_target_filters(source, set, drain);
        if let Some(host) = copied_to {
            query.filters.push(HostCheck::OneOf(Requirement::HasCopy, vec![host]));
        }

        // Tasks rank the hosts by their own rules, and unused volumes follow their project. Containers leave the choice
        // to the query.
        let tasks = set.live_tasks();
        let ranking = if !tasks.is_empty() {
            let hosts = hosts_for_all(self.ledger(), &tasks).map_err(SetHold::stays)?;
            query
                .filters
                .push(HostCheck::OneOf(Requirement::FitsTasks, hosts.clone()));
            hosts
        } else if set.groups.is_empty() {
            hosts_of_project(self.state, set)
        } else {
            Vec::new()
        };

        let ports = set.members().flat_map(|member| &member.observed.chosen_ports);
        query
            .preferences
            .push(HostCheck::Ports(ports.map(String::as_str).collect()));

        // Earlier preferences weigh more, so one for each host in turn selects the best-ranked host that is left.
        for host in ranking {
            query
                .preferences
                .push(HostCheck::OneOf(Requirement::Unexplained, vec![host]));
        }

        let target = query.select_host(self.ledger()).into_result();
        target.map_err(|rejection| SetHold::Stays(self.add_namesake(rejection, source, set)))
    }

    /// Checks what holds a set back whatever the target is.
    fn check_set_can_move(&self, source: &HostId, set: &VolumeSet<'a>, drain: &VolumeDrain) -> Result<(), SetHold> {
        let state = self.state;
        let source_name = || state.host_name(source).to_owned();
        if !state.is_host_ready(source) || state.restored.contains_key(source) {
            return Err(SetHold::stays(DrainCause::SourceNotReady {
                host_name: source_name(),
            }));
        }
        if let Some(obstacle) = &set.obstacle {
            return Err(obstacle.clone());
        }

        // A volume that reappears is being recovered, and may still be empty.
        let had_left = |name: &&String| drain.moved.contains_key(*name) || drain.departed.contains(*name);
        if let Some(name) = set.volumes.iter().find(had_left) {
            return Err(SetHold::stays(PlacementCause::NewSinceDrain {
                volume: name.clone(),
                host_name: source_name(),
            }));
        }

        if set.groups.iter().any(|group| self.has_pending_member(group)) {
            return Err(SetHold::Waits);
        }
        Ok(())
    }

    /// Adds to a rejection that an unused volume of the same name blocks a host, if one does.
    fn add_namesake(&self, rejection: Cause, source: &HostId, set: &VolumeSet<'a>) -> Cause {
        for volume in &set.volumes {
            if let Some(host) = self.host_with_namesake(source, volume) {
                return Cause::from(PlacementCause::NamesakeOnTarget {
                    rejection,
                    volume: volume.clone(),
                    host_name: host.to_owned(),
                });
            }
        }
        rejection
    }

    /// The name of a host that a volume of the same name excludes, although no replica has used it.
    fn host_with_namesake(&self, source: &HostId, name: &str) -> Option<&'a str> {
        let state = self.state;
        let (_, host) = state.hosts.iter().find(|(id, _)| {
            *id != source && state.reports_volume(id, name) == Some(true) && state.recorded_copy(id, name).is_none()
        })?;
        Some(&host.name)
    }

    /// The checks that the target of a set must pass, besides having capacity for its users.
    fn volume_target_filters<'s>(
        &'s self,
        source: &'s HostId,
        set: &'s VolumeSet<'a>,
        drain: &'s VolumeDrain,
    ) -> Vec<HostCheck<'s>> {
        let state = self.state;
        let ledger = self.ledger();
        let mut filters = vec![
            HostCheck::NoneOf(Requirement::AnotherHost, vec![source]),
            HostCheck::NoneOf(Requirement::ConfirmedSinceRestore, state.restored.keys().collect()),
        ];

        for volume in &set.volumes {
            let hosts_with_namesake =
                ledger.hosts_where(|usage| usage.is_volume_name_taken(volume) || state.is_replaced(usage.id, volume));
            filters.push(HostCheck::NoneOf(
                Requirement::LacksVolume { volume },
                hosts_with_namesake,
            ));
        }

        // A drain records the failed moves of a set under its first volume.
        let failures = set.volumes.first().and_then(|first| drain.failed.get(first));
        for (failed, error) in failures.into_iter().flatten() {
            let hosts = ledger.hosts_where(|usage| usage.id == failed);
            filters.push(HostCheck::NoneOf(Requirement::CanTakeVolume { error }, hosts));
        }
        for group in &set.groups {
            filters.push(HostCheck::has_no_id_conflict(state, group));
        }

        // A slot whose task has ended needs no capacity, but its next task will follow the volumes.
        let ended = set.tasks.iter().filter(|task| task.has_ended());
        let services_of_ended =
            ended.filter_map(|task| state.services.all.get(&task.task.service).map(|stored| &*stored.value));
        for service in services_of_ended.chain(set.idle_services.iter().copied()) {
            let hosts = ledger.hosts_where(|usage| meets_constraints(state, service, usage.id));
            let requirement = Requirement::ServiceConstraints {
                service_name: &service.name,
            };
            filters.push(HostCheck::OneOf(requirement, hosts));
        }
        filters
    }
}

/// The hosts that have volumes with the set's `PROJECT_` prefix, those with the most first.
fn hosts_of_project<'a>(state: &'a State, set: &VolumeSet<'_>) -> Vec<&'a HostId> {
    let Some(prefix) = set.volumes.iter().find_map(|name| name.get(..=name.find('_')?)) else {
        return Vec::new();
    };
    let is_related = |name: &&String| name.starts_with(prefix) && original_name(name).is_none();
    let counts = state
        .status
        .iter()
        .map(|(host, status)| (host, status.inventory.volumes.iter().filter(is_related).count()));
    let mut counts: Vec<(&HostId, usize)> = counts.filter(|(_, count)| *count > 0).collect();
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.into_iter().map(|(host, _)| host).collect()
}

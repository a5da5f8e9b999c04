//! What containers and tasks leave behind when they change hosts, for the commands that cause or allow that.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;
use berth_wire::docker::{ContainerSummary, MountPoint};
use berth_wire::host_paths::holds_files;
use serde::{Deserialize, Serialize};

use crate::model::State;
use crate::services::constraints::restart::{exit_reason, has_given_up, has_succeeded};
use crate::services::{RestartCondition, Service, Task};
use crate::volumes::{is_anonymous_volume, original_name};

/// A message names this many volumes or containers, and counts the rest.
const MAX_NAMES: usize = 20;

/// What `berth drain` and `berth rebalance` report about a host, besides the moves themselves.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Leftovers {
    /// Why the host cannot take part in a move.
    pub problem: Option<String>,
    /// What each running slot, by name, loses if it leaves the host.
    pub losses: BTreeMap<String, BTreeSet<String>>,
    /// The longest monitor period of the host's replicas that might not be restarted after an exit.
    pub monitor_ms: u64,
    /// How each replica of the cluster that is not restarted has ended, by the ID of its placement row.
    pub ended: BTreeMap<String, String>,
    /// The volumes and stopped containers that the host has.
    pub remaining: Vec<String>,
}

/// Describes `host`, whose engine lists `volumes` and `containers`. Its status may lack the newest.
#[must_use]
pub fn leftovers(state: &State, host: &str, volumes: &[String], containers: &[ContainerSummary]) -> Leftovers {
    let mut report = Leftovers {
        remaining: describe_remaining(state, host, volumes),
        ..Leftovers::default()
    };
    let listed = state.status.get(host).into_iter().flat_map(|status| &status.containers);
    let mounts: BTreeMap<&String, &[MountPoint]> = listed
        .chain(containers)
        .map(|one| (&one.id, one.mounts.as_slice()))
        .collect();
    for one in state.services.tasks_where(|task| !task.is_retired()) {
        let task: &Task = one.task;
        let Some(service) = state.services.all.get(&task.service) else {
            continue;
        };
        let (settings, name) = (
            &service.current.settings,
            format!("{}.{}", service.name, task.slot_name()),
        );
        let is_replica = task.slot != 0 && settings.job.is_none();
        if is_replica && has_given_up(service, one) && !has_succeeded(service, one) {
            let message = format!(
                "{name} is not restarted: {}",
                exit_reason(one).unwrap_or("it has ended")
            );
            report.ended.insert(format!("{}.{}", service.id, task.slot), message);
        }
        if task.host != host || one.has_ended() {
            continue;
        }
        if is_replica && (settings.restart.condition != RestartCondition::Any || settings.restart.max_attempts > 0) {
            report.monitor_ms = report.monitor_ms.max(settings.update.monitor_ms);
        }
        let mounts = mounts.get(&task.id).copied().unwrap_or_default();
        report
            .losses
            .insert(name, describe_losses(state, service, task, mounts));
    }
    report
}

fn describe_losses(state: &State, service: &Service, task: &Task, mounts: &[MountPoint]) -> BTreeSet<String> {
    let (name, host, mut losses) = (&service.name, state.host_name(&task.host), BTreeSet::new());
    for mount in mounts.iter().filter(|mount| mount.rw) {
        let (source, target) = (&mount.source, &mount.destination);
        if mount.kind == "bind" && holds_files(source) {
            losses.insert(format!(
                "service {name}: the files in its host path {source} stay on {host}"
            ));
        } else if is_anonymous_volume(&mount.name) {
            losses.insert(format!(
                "service {name}: its anonymous volume at {target} does not move, and is deleted with its task on {host}"
            ));
        }
    }
    if task.slot == 0 && service.current.settings.job.is_none() {
        let others = state.services.tasks_where(|other| {
            other.service == service.id
                && other.host != task.host
                && state.availability(&other.host) != Availability::Drain
        });
        if !others.iter().any(|one| one.is_serving() && !one.is_on_lost_host(state)) {
            losses.insert(format!("global service {name} stops: its last task is on {host}"));
        }
    }
    losses
}

fn describe_remaining(state: &State, host: &str, volumes: &[String]) -> Vec<String> {
    let mut kinds: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for name in volumes {
        let kind = match original_name(name) {
            Some(_) => "old copies",
            None if is_anonymous_volume(name) => "anonymous volumes",
            None => "volumes",
        };
        kinds.entry(kind).or_default().insert(name);
    }
    let is_plain = |one: &&ContainerSummary| !one.labels.contains_key("com.docker.swarm.task.id");
    for one in state.containers_remaining_on(host).filter(is_plain) {
        if one.state != "running" {
            let name = one.names.first().unwrap_or(&one.id).trim_start_matches('/');
            kinds.entry("stopped containers").or_default().insert(name);
        }
        for mount in one
            .mounts
            .iter()
            .filter(|mount| mount.kind == "bind" && mount.rw && holds_files(&mount.source))
        {
            kinds.entry("host paths").or_default().insert(&mount.source);
        }
    }
    let describe = |(kind, names): (&str, BTreeSet<&str>)| {
        let mut shown: Vec<String> = names.iter().take(MAX_NAMES).map(|name| (*name).to_owned()).collect();
        shown.extend((names.len() > MAX_NAMES).then(|| format!("and {} more", names.len() - MAX_NAMES)));
        format!("{kind} left on {}: {}", state.host_name(host), shown.join(", "))
    };
    kinds.into_iter().map(describe).collect()
}

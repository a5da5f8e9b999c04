//! Orders the hosts that fit a task.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Strategy;
use berth_wire::ids::HostId;

use super::TaskQuery;
use crate::placement::HostUsage;
use crate::services::Revision;
use crate::services::constraints::restart::run_time_ms;

/// How well a host suits a task. Lower is better, and earlier fields count more.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank<'a> {
    lacks_shared_volumes: bool,
    risks: Risks,
    /// For each placement preference, the other slots on hosts that agree with this one up to that label.
    spread: Vec<u64>,
    /// How many of the service's other slots are on the host.
    other_slots: u64,
    /// The host's utilization: in the first field under the strategy `spread`, and in the second under `binpack`. The
    /// unused field is 0.
    load: (u128, Reverse<u128>),
    task_count: usize,
    name: &'a str,
    pub(crate) host: &'a HostId,
}

/// What speaks against a host that fits. Earlier fields count more.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Risks {
    /// Whether a task here would split one of its overlay networks.
    splits_overlay: bool,
    is_disk_full: bool,
    /// Whether a task of the same slot and revision has failed here before it served, or does not stop.
    has_failed_task: bool,
    /// Whether the host's copy of the store is out of date.
    is_behind: bool,
    /// How many hosts this one cannot reach: among the task's anchors, and among all. `None` if no path in the cluster
    /// is broken, or the task needs none.
    broken_paths: Option<(usize, usize)>,
}

impl Rank<'_> {
    /// Whether a move here from `source` neither adds a risk nor goes against a placement preference.
    pub(crate) fn is_acceptable_after(&self, source: &Self) -> bool {
        self.risks <= source.risks && self.spread <= source.spread
    }
}

/// A host's values of the first labels that a service spreads over. A missing label is a value too.
type SpreadGroup<'a> = Vec<Option<&'a str>>;

impl<'a> TaskQuery<'_, 'a> {
    /// Ranks hosts, best first, in the order of the fields of [`Rank`].
    pub(crate) fn rank(&self, hosts: &[&HostUsage<'a>]) -> Vec<Rank<'a>> {
        let state = self.ledger.state;
        let topology = &self.ledger.topology;
        let overlays = self.revision.spec.overlays.keys();
        let splitting_hosts: BTreeSet<&HostId> = overlays
            .flat_map(|overlay| topology.splitting_hosts(state, overlay))
            .collect();
        // Anchors are the hosts of replicas that share an overlay with the task, and that their volumes keep from
        // moving. Finding them visits all tasks, so it is done only if they can make a difference.
        let has_paths_to_avoid = self.needs_tunnel() && topology.has_broken_path(state);
        let anchors = has_paths_to_avoid.then(|| self.anchor_hosts());
        let hosts_with_shared_volumes = self.hosts_of_shared_set();
        let slots_by_group = self.count_slots_by_group();

        let mut ranks = Vec::with_capacity(hosts.len());
        for usage in hosts {
            let host = usage.id;
            let risks = Risks {
                splits_overlay: splitting_hosts.contains(host),
                is_disk_full: usage.is_disk_full,
                has_failed_task: self.has_failed_on(host),
                is_behind: state.faults.get(host).is_some_and(|faults| faults.is_behind),
                broken_paths: anchors
                    .as_ref()
                    .map(|anchors| topology.count_broken_paths(state, host, anchors)),
            };

            let groups = self.spread_groups(usage).into_iter();
            ranks.push(Rank {
                lacks_shared_volumes: !hosts_with_shared_volumes.contains(host),
                risks,
                spread: groups.map(|group| slots_by_group[&group]).collect(),
                other_slots: self.other_slots_on(usage),
                // Lower is better: `Spread` prefers the emptiest host and `Binpack` the fullest. The 0 has no effect.
                load: match state.strategy {
                    Strategy::Spread => (usage.utilization(), Reverse(0)),
                    Strategy::Binpack => (0, Reverse(usage.utilization())),
                },
                task_count: usage.task_count,
                name: &usage.host.name,
                host,
            });
        }

        ranks.sort_unstable();
        ranks
    }

    /// Whether a task of the same slot and revision has failed on the host before it served, or does not stop.
    fn has_failed_on(&self, host: &HostId) -> bool {
        let mut on_host = self.history.iter().filter(|earlier| earlier.task.is_on(host));
        on_host.any(|&earlier| {
            let has_failed = earlier.task.revision == self.task.revision && !earlier.error().is_empty();
            let has_never_served = run_time_ms(earlier).is_none();
            has_failed && (has_never_served || !earlier.has_ended())
        })
    }

    /// The host's group for each placement preference, widest first.
    fn spread_groups(&self, usage: &HostUsage<'a>) -> Vec<SpreadGroup<'a>> {
        let labels = &self.service.current.settings.spread_labels;
        let values: SpreadGroup<'a> = labels.iter().map(|label| usage.label(label)).collect();
        (1..=values.len()).map(|level| values[..level].to_vec()).collect()
    }

    fn count_slots_by_group(&self) -> BTreeMap<SpreadGroup<'a>, u64> {
        let mut counts: BTreeMap<_, u64> = BTreeMap::new();
        for usage in &self.ledger.accounts {
            for group in self.spread_groups(usage) {
                *counts.entry(group).or_default() += self.other_slots_on(usage);
            }
        }
        counts
    }

    /// The hosts of the replicas that share an overlay with the task, and cannot follow it because of their volumes.
    pub(crate) fn anchor_hosts(&self) -> BTreeSet<&'a HostId> {
        let services = &self.ledger.state.services;
        let overlays = &self.revision.spec.overlays;
        let is_anchor = |other: &Revision| {
            !other.spec.volumes.is_empty() && other.spec.overlays.keys().any(|id| overlays.contains_key(id))
        };
        let anchors = services.tasks_where(|task| {
            task.slot != 0 && !task.is_retired() && services.revision(&task.revision).is_some_and(is_anchor)
        });
        anchors
            .into_iter()
            .filter_map(|anchor| anchor.task.value.host.as_ref())
            .collect()
    }
}

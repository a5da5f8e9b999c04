//! Gathers the state and the observations from which the list is derived.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_cluster_model::Changes;
use berth_cluster_model::problems::{self, FailingInstance, MemberFault, Observations, Standing};
use berth_services::registrations::Services;
use berth_wire::cluster::CrashLoop;
use berth_wire::ids::HostId;
use berth_wire::maps::CollectMap as _;
use berth_wire::problems::ProblemList;

use super::local::{LocalContainers, observe_member};
use crate::cluster::reach::time_before;
use crate::cluster::{Cluster, JoinedHost};
use crate::identity::machine::now;
use crate::membership::monitor::disk_space;
use crate::network::report::{LocalReports, build_report};
use crate::state::view::View;

/// Whether a host without quorum asks which others respond, which takes seconds if one does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probes {
    Sent,
    InBackground,
    Skipped,
}

/// The inputs of the list. It keeps the costly ones from one refresh to the next.
#[derive(Debug, Default)]
pub(super) struct Observer {
    /// Empty without a cluster.
    pub(super) view: Arc<View>,
    pub(super) observations: Observations,
    pub(super) containers: LocalContainers,
}

impl Observer {
    pub(super) async fn refresh(&mut self, cluster: &Cluster, joined: Option<&JoinedHost>, probes: Probes) {
        match joined {
            Some(joined) => self.observe_cluster(joined, probes).await,
            None => {
                self.observations.standing = Standing::Alone;
                self.observations.own.name.clone_from(&cluster.settings.host_name);
            }
        }

        if self.needs_containers() {
            let own = &mut self.observations.own;
            self.containers
                .refresh(&cluster.settings.engine, crash_loops(cluster), own)
                .await;

            let kills = cluster.engine_slot.get().map(|engine| engine.memory_kills());
            own.monitoring.memory_kills = kills.map(|kills| kills.borrow().clone()).unwrap_or_default();
            own.monitoring.disk = disk_space(&cluster.settings.data_dir);
        } else {
            self.containers.forget(&mut self.observations.own);
        }

        observe_member(cluster.store_control.health(), &mut self.observations);
        if joined.is_some() {
            // An election is no outage. The lease shows whether a cluster has lost its quorum.
            let fault = &mut self.observations.member_fault;
            fault.take_if(|fault| *fault == MemberFault::NoQuorum);
        }

        // Without quorum, the registrations are as old as the state.
        let is_cut_off = matches!(self.observations.standing, Standing::CutOff { .. });
        let registrations = cluster.problems.registrations.get().filter(|_| !is_cut_off);
        let failing = registrations.and_then(|cache| cache.with_cached_services(|all| all.map(failing_instances)));
        self.observations.failing_instances = failing.unwrap_or_default();
    }

    /// Whether the engine must be asked, because no current state has this host's report.
    pub(super) fn needs_containers(&self) -> bool {
        self.observations.standing != Standing::Current
    }

    pub(super) fn list(&self) -> ProblemList {
        let list = problems::list(&self.view, &self.observations, now());
        self.containers.qualify(list)
    }

    async fn observe_cluster(&mut self, joined: &JoinedHost, probes: Probes) {
        let (standing, view) = find_standing(joined, probes).await;
        let observations = &mut self.observations;

        let changes = Changes::between(&self.view, &view);
        if changes.concern_network_report() {
            observations.network = build_report(&view, &LocalReports::new());
        }
        if changes.touch_hosts() {
            let times = view
                .hosts
                .keys()
                .filter_map(|id| Some((id.clone(), time_before(view.down_for(id)?))));
            observations.down_since = times.collect_map();
        }

        observations.standing = standing;
        observations.wrong_clocks.clone_from(&joined.wrong_clocks.borrow());
        observations.certificates = joined.https.own_certificates();
        observations.own.id = Some(joined.identity.id.clone());
        observations.own.name = joined.identity.name();
        self.view = view;
    }
}

/// Whether the state is current, and that state or else the last known one.
async fn find_standing(joined: &JoinedHost, probes: Probes) -> (Standing, Arc<View>) {
    let mut reachable = BTreeSet::new();
    let mut last_known = Arc::default();
    let probed = match probes {
        _ if joined.is_state_current() => None,
        Probes::Sent => Some(joined.probed_hosts().await),
        Probes::InBackground => joined.probed_hosts_in_background().await,
        Probes::Skipped => {
            // It says which of this host's tasks should run.
            last_known = joined.store.snapshot();
            None
        }
    };
    if let Some((rows, view)) = probed {
        let responding = rows.iter().filter(|row| !row.is_own && row.silent.is_none());
        reachable.extend(responding.map(|row| HostId::new(&row.host.id)));
        last_known = view;
    }

    // The majority may have returned during the probes.
    if joined.is_state_current() {
        return (Standing::Current, joined.store.snapshot());
    }
    let since = Some(joined.cut_off_since());
    (Standing::CutOff { reachable, since }, last_known)
}

async fn crash_loops(cluster: &Cluster) -> Vec<CrashLoop> {
    let Some(engine) = cluster.engine_slot.get() else {
        return Vec::new();
    };
    engine.crash_loops().await.unwrap_or_default()
}

fn failing_instances(services: &Services) -> Vec<FailingInstance> {
    let failing = services.failing_instances().into_iter();
    let instances = failing.map(|(instance, reason)| FailingInstance {
        registration: instance.service.clone(),
        container: instance.id.clone(),
        name: instance.container.clone(),
        project: instance.project.clone(),
        reason: reason.to_owned(),
    });
    instances.collect()
}

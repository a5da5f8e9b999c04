//! What a host observes without a cluster's state: its engine's containers, and its member. That is also all that an
//! engine or a store knows in a process of its own.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use berth_cluster_model::problems::{self, MemberFault, Observations, OwnHost, Standing};
use berth_cluster_model::{MemoryKill, State, StoredStatus};
use berth_futures::boxed;
use berth_sdk::EngineClient;
use berth_wire::cluster::CrashLoop;
use berth_wire::docker::{ContainerInspect, ContainerSummary, EventMessage};
use berth_wire::ids::{ContainerId, ShortContainerId};
use berth_wire::labels::ONE_OFF_LABEL;
use berth_wire::message::Message;
use berth_wire::problems::ProblemList;
use bytes::Bytes;
use http::Method;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{logs, without_details};
use crate::identity::machine::now;
use crate::membership::monitor::disk_space;
use crate::membership::roles::MemberHealth;
use crate::transport::http::send_request;

/// After this time the list goes without this host's containers, and says so.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);
/// Of the containers that have exited with an error, only this many are inspected, from the newest.
const MAX_INSPECTED_CRASHES: usize = 50;
/// Delay before reconnecting to the engine's events.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The beginnings of the events that can begin or end a container's problem.
const ACTIONS: [&str; 8] = [
    "start",
    "die",
    "stop",
    "destroy",
    "rename",
    "update",
    "pause",
    "health_status",
];

/// The problems of an engine that has no store in its process, with their details and logs.
pub async fn problems_of_engine(
    name: &str,
    socket: &Path,
    data_dir: &Path,
    kills: Vec<MemoryKill>,
    crash_loops: impl Future<Output = Vec<CrashLoop>> + Send,
) -> ProblemList {
    let mut observations = alone(name, data_dir);
    observations.own.monitoring.memory_kills = kills;
    let mut containers = LocalContainers::default();
    containers.refresh(socket, crash_loops, &mut observations.own).await;

    let mut list = containers.qualify(problems::list(&State::default(), &observations, now()));
    logs::add(&mut list.problems, socket, None).await;
    list
}

/// The problems of a member that has no engine in its process.
#[must_use]
pub fn problems_of_store(name: &str, data_dir: &Path, member: MemberHealth, shows_details: bool) -> ProblemList {
    let mut observations = alone(name, data_dir);
    observe_member(Some(member), &mut observations);

    let list = problems::list(&State::default(), &observations, now());
    if shows_details { list } else { without_details(list) }
}

fn alone(name: &str, data_dir: &Path) -> Observations {
    let mut observations = Observations {
        standing: Standing::Alone,
        ..Observations::default()
    };
    name.clone_into(&mut observations.own.name);
    observations.own.monitoring.disk = disk_space(data_dir);
    observations
}

/// `None` stands for a host without a member.
pub(super) fn observe_member(member: Option<MemberHealth>, observations: &mut Observations) {
    let Some(member) = member else {
        observations.member_fault = None;
        observations.unreachable_members.clear();
        return;
    };

    // A member's own fault may be why it has no leader.
    let lost_quorum = (!member.has_leader).then_some(MemberFault::NoQuorum);
    observations.member_fault = member.fault.or(lost_quorum);
    observations.unreachable_members = member.unreachable;
}

/// Lists the engine's containers into an [`OwnHost`], as rarely as it can.
#[derive(Debug, Default)]
pub(super) struct LocalContainers {
    is_current: bool,
    has_failed: bool,
    /// For each container that has exited with an error, whether it was meant to keep running.
    crashed: BTreeMap<ContainerId, bool>,
    listing_time: Duration,
}

impl LocalContainers {
    pub(super) fn mark_outdated(&mut self) {
        self.is_current = false;
    }

    /// False if the engine has not responded.
    pub(super) fn is_complete(&self) -> bool {
        !self.has_failed
    }

    /// How long the engine has worked for the listings since the last call.
    pub(super) fn take_listing_time(&mut self) -> Duration {
        std::mem::take(&mut self.listing_time)
    }

    /// Lets a list say if it lacks the containers.
    pub(super) fn qualify(&self, mut list: ProblemList) -> ProblemList {
        if self.has_failed {
            list.is_complete = false;
            list.notes.push(Message::from(
                "this host's engine does not respond, so the problems of its containers are unknown",
            ));
        }
        list
    }

    pub(super) fn forget(&mut self, own: &mut OwnHost) {
        *self = Self::default();
        own.containers = Vec::new();
        own.crashed.clear();
        own.monitoring.crash_loops.clear();
        own.monitoring.unhealthy.clear();
        own.monitoring.services.clear();
    }

    /// Awaits `crash_loops` only if the last listing is outdated.
    pub(super) async fn refresh(
        &mut self,
        socket: &Path,
        crash_loops: impl Future<Output = Vec<CrashLoop>> + Send,
        own: &mut OwnHost,
    ) {
        if self.is_current {
            return;
        }

        let started = Instant::now();
        let listing = async { Some((self.list(socket).await?, crash_loops.await)) };
        let Ok(Some((containers, crash_loops))) = timeout(LISTING_TIMEOUT, boxed(listing)).await else {
            self.forget(own);
            self.has_failed = true;
            return;
        };
        self.listing_time += started.elapsed();
        self.is_current = true;
        self.has_failed = false;

        own.monitoring.unhealthy.clear();
        own.monitoring.services.clear();
        for container in &containers {
            let short_id = || ShortContainerId::new(StoredStatus::short_id(&container.id));
            if container.status.ends_with("(unhealthy)") {
                own.monitoring.unhealthy.insert(short_id());
            }
            let is_looping = crash_loops.iter().any(|one| one.container == container.id);
            if is_looping || self.crashed.get(container.id.as_str()) == Some(&true) {
                let names = container.names.iter().take(1);
                let names = names.map(|name| name.trim_start_matches('/').to_owned());
                own.monitoring.services.insert(short_id(), names.collect());
            }
        }
        own.containers = containers;
        own.crashed = self.crashed.keys().cloned().collect();
        own.monitoring.crash_loops = crash_loops;
    }

    /// All containers, from the newest; `None` if the engine does not respond.
    async fn list(&mut self, socket: &Path) -> Option<Vec<ContainerSummary>> {
        let containers: Vec<ContainerSummary> = get(socket, "/containers/json?all=1").await?;
        let crashed: Vec<ContainerId> = get(socket, "/berth/crashed").await?;
        self.crashed.retain(|id, _| crashed.contains(id));

        let ids = containers.iter().map(|container| ContainerId::new(&container.id));
        let newest: Vec<_> = ids
            .filter(|id| crashed.contains(id))
            .take(MAX_INSPECTED_CRASHES)
            .collect();
        for id in newest {
            // A container may have been removed since the listing.
            if !self.crashed.contains_key(&id)
                && let Some(inspected) = get(socket, &format!("/containers/{id}/json")).await
            {
                self.crashed.insert(id, is_meant_to_run(&inspected));
            }
        }
        Some(containers)
    }
}

/// Whether a container is a server or has a restart policy, unlike a command whose caller has seen it fail.
fn is_meant_to_run(container: &ContainerInspect) -> bool {
    let one_off = container.config.labels.get(ONE_OFF_LABEL);
    if one_off.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return false;
    }

    let has_policy = !matches!(container.host_config.restart_policy.name.as_str(), "" | "no");
    has_policy || !container.config.exposed_ports.is_empty()
}

async fn get<T: DeserializeOwned>(socket: &Path, target: &str) -> Option<T> {
    berth_wire::json::from_str(str::from_utf8(&read(socket, target).await?).ok()?).ok()
}

/// The body of the engine's response to a GET; `None` if that fails.
pub(super) async fn read(socket: &Path, target: &str) -> Option<Bytes> {
    let stream = UnixStream::connect(socket).await.ok()?;
    let response = send_request(stream, Method::GET, target, Bytes::new(), LISTING_TIMEOUT).await;
    Some(response.ok()?.error_for_status().ok()?.body)
}

/// Follows the engine's events until it is dropped.
#[derive(Debug)]
pub(super) struct ContainerEvents {
    pub(super) changes: watch::Receiver<()>,
    _task: JoinSet<()>,
}

impl ContainerEvents {
    pub(super) fn follow(socket: &Path) -> Self {
        let (sender, changes) = watch::channel(());
        let mut task = JoinSet::new();
        task.spawn(boxed(report_events(EngineClient::unix(socket), sender)));
        Self { changes, _task: task }
    }

    /// Whether a container has changed since the last call.
    pub(super) fn take(&mut self) -> bool {
        self.changes.borrow_and_update().has_changed()
    }
}

async fn report_events(engine: EngineClient, changes: watch::Sender<()>) {
    let filters = [("type".to_owned(), "container".to_owned())];
    loop {
        if let Ok(mut events) = engine.events(&filters).await {
            // Events may have been missed until now.
            changes.send_replace(());
            while let Ok(Some(line)) = events.next_line().await {
                let event = serde_json::from_slice::<EventMessage>(line.as_ref());
                if event.is_ok_and(|event| ACTIONS.iter().any(|action| event.action.starts_with(action))) {
                    changes.send_replace(());
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failed_command_is_not_meant_to_run() {
        let port = json!({ "80/tcp": {} });
        for (config, policy, expected) in [
            (json!({}), "no", false),
            (json!({}), "on-failure", true),
            (json!({ "ExposedPorts": port }), "", true),
            (
                json!({ "ExposedPorts": port, "Labels": { ONE_OFF_LABEL: "True" } }),
                "",
                false,
            ),
        ] {
            let container = json!({ "Config": config, "HostConfig": { "RestartPolicy": { "Name": policy } } });
            let inspected = serde_json::from_value(container.clone()).unwrap();
            assert_eq!(is_meant_to_run(&inspected), expected, "{container}");
        }
    }

    #[tokio::test]
    async fn a_list_without_the_engine_is_not_complete() {
        let missing = Path::new("/dev/null/missing");
        let list = problems_of_engine("a", missing, missing, Vec::new(), async { Vec::new() }).await;
        assert!(!list.is_complete);
        assert!(list.notes.iter().any(|note| note.text().contains("does not respond")));
    }
}

//! The state of hosts, containers and services, as metrics and the web UI show it. It has no commands, variables
//! or labels of containers and services, which may contain secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_cluster_model::deployers::project_of_container;
use berth_cluster_model::report::backups::{backup_report, data_of_services, with_excluded};
use berth_cluster_model::report::deploys;
use berth_cluster_model::report::stacks::summaries_where;
use berth_cluster_model::services::releases;
use berth_cluster_model::{Container, ContainerState, StoredStatus};
use berth_wire::backups::report::{BackupReport, BackupRow};
use berth_wire::backups::short_name;
use berth_wire::causes::exit_suffix;
use berth_wire::cluster::{HostDetails, HostRow};
use berth_wire::deploys::DeployProgress;
use berth_wire::docker::ContainerSummary;
use berth_wire::grants::Projects;
use berth_wire::https::{HttpsReport, HttpsSetting};
use berth_wire::ids::{ContainerId, HostId, ServiceId, TaskId, empty_as_none};
use berth_wire::labels::COMPOSE_PROJECT_LABEL;
use berth_wire::message;
use berth_wire::message::{Message, Remedies, Remedy, texts_and_remedies};
use berth_wire::network::{Mode, NetworkReport};
use berth_wire::releases::{ReleaseList, ReleaseRow};
use berth_wire::stacks::StackService;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::JoinedHost;
use crate::identity::machine::now;
use crate::network::report::{LocalReports, build_report};
use crate::state::view::View;

/// The command that has the details of a container, task or service.
pub(super) const WHY_COMMAND: &str = "berth why";

#[derive(Debug, Serialize)]
pub(super) struct HostOverview {
    /// The ID in `details`.
    #[serde(skip)]
    pub(super) id: HostId,
    #[serde(flatten)]
    pub(super) details: HostDetails,
    /// `ready`, `stopped` or `lost`. Without a majority, `reachable` instead of `ready`.
    pub(super) state: &'static str,
}

#[derive(Debug, Serialize)]
pub(super) struct ContainerOverview<'a> {
    pub(super) id: ContainerId,
    name: &'a str,
    #[serde(with = "empty_as_none")]
    pub(super) host: Option<&'a HostId>,
    image: &'a str,
    /// Docker's state, `pending`, or `unknown` if the host is down.
    pub(super) state: &'a str,
    waits: String,
    is_unhealthy: bool,
    created: i64,
    ports: Value,
    /// The commands that `waits` advises.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub(super) remedies: Remedies,
}

#[derive(Debug, Serialize)]
pub(super) struct StackOverview {
    name: String,
    /// Has only the release that runs, and the last one.
    releases: ReleaseList,
    /// The volumes that hold its data.
    volumes: Vec<String>,
    /// The state of each saved copy of those.
    backups: Vec<BackupRow>,
    /// The number of hosts' paths that it writes, which no backup has.
    binds: usize,
    is_protected: bool,
    /// The commands that the errors of its backups advise.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub(super) remedies: Remedies,
}

#[derive(Debug)]
pub(super) struct Overview {
    pub(super) view: Arc<View>,
    /// If false, `view` is the last known state.
    pub(super) is_current: bool,
    pub(super) hosts: Vec<HostOverview>,
    /// Whether reasons may quote paths and error messages.
    pub(super) shows_details: bool,
    /// The only projects to show, if the caller's grant is for some.
    pub(super) projects: Option<Projects>,
}

impl Overview {
    /// The current state; `None` if this host has lost contact with the majority.
    pub(super) fn current(joined: &JoinedHost) -> Option<Self> {
        let view = joined.is_state_current().then(|| joined.store.snapshot())?;
        let rows = view.host_table_rows(&joined.identity.id);
        Some(Self::new(joined, view, rows, true))
    }

    /// The current state, or else the last known one with the result of probing each host.
    pub(super) async fn current_or_probed(joined: &JoinedHost) -> Self {
        if let Some(current) = Self::current(joined) {
            return current;
        }

        let (rows, view) = joined.probed_hosts().await;
        // The majority may have returned during the probes.
        Self::current(joined).unwrap_or_else(|| Self::new(joined, view, rows, false))
    }

    fn new(joined: &JoinedHost, view: Arc<View>, rows: Vec<HostRow>, is_current: bool) -> Self {
        let hosts = rows.into_iter().map(|row| {
            let id = HostId::new(&row.host.id);
            HostOverview {
                state: match (is_current, row.silent) {
                    (true, None) => "ready",

                    (false, silent) if silent.is_none() || row.is_own => "reachable",
                    _ if !view.is_host_lost(&id) && !view.is_host_ready(&id) => "stopped",
                    _ => "lost",
                },
                details: joined.host_details(row),
                id,
            }
        });
        Self {
            hosts: hosts.collect(),
            shows_details: false,
            projects: None,
            view,
            is_current,
        }
    }

    pub(super) fn shows(&self, project: Option<&str>) -> bool {
        self.projects.as_ref().is_none_or(|projects| projects.owns(project))
    }

    fn shows_container(&self, id: &str) -> bool {
        self.projects.is_none() || self.shows(project_of_container(&self.view, id))
    }

    /// One row for each container: first those in the hosts' status reports, then those that the scheduler manages but
    /// no report has.
    pub(super) fn containers(&self) -> Vec<ContainerOverview<'_>> {
        let mut rows = Vec::new();
        for host in &self.hosts {
            let listed = self.view.containers_remaining_on(&host.id);
            let listed = listed.filter(|container| self.shows_container(&container.id));
            // The last report of a host that is down may still have tasks that have ended or been replaced since.
            let listed = listed.filter(|container| host.state == "ready" || !self.is_past_task(container));
            rows.extend(listed.map(|container| self.listed_container(host, container)));
        }

        let reported_ids: BTreeSet<ContainerId> = rows.iter().map(|row| row.id.clone()).collect();
        let unreported = self
            .view
            .containers
            .iter()
            .filter(|(id, _)| !reported_ids.contains(*id) && self.shows_container(id.as_str()));
        rows.extend(unreported.filter_map(|(id, container)| {
            let is_being_placed_or_moved = container.state() != ContainerState::Settled;
            let mut remedies = Remedies::default();
            let row = ContainerOverview {
                id: id.clone(),
                name: container.name(),
                host: container.host().filter(|host| self.view.hosts.contains_key(*host)),
                image: short_image(&container.request.as_ref()?.image.name),
                state: if is_being_placed_or_moved { "pending" } else { "unknown" },
                waits: remedies.record_and_render(self.wait_reason(container)),
                is_unhealthy: false,
                created: 0,
                ports: json!([]),
                remedies,
            };
            Some(row)
        }));
        rows
    }

    /// Whether a container is a task that has ended or was replaced, and so is neither crashed nor stranded.
    fn is_past_task(&self, container: &ContainerSummary) -> bool {
        let task = self.view.services.task(&TaskId::new(&container.id));
        task.is_some_and(|task| task.has_ended() || task.task.is_retired())
    }

    /// The row for a container in a host's report.
    fn listed_container<'a>(&'a self, host: &'a HostOverview, summary: &'a ContainerSummary) -> ContainerOverview<'a> {
        let id = ContainerId::new(&summary.id);
        // This is `None` for a container that the scheduler does not manage.
        let placed = self.view.containers.get(&id);
        let status = self.view.status.get(&host.id);

        // The engine may list the image by its ID. Prefer the name that the client has used, and then one of its tags.
        let request = placed.and_then(|container| container.request.as_ref());
        let requested_name = request
            .map(|request| &request.image.name)
            .filter(|name| !name.is_empty());
        let first_tag = || status?.inventory.images.get(&summary.image)?.first();
        let image = requested_name.or_else(first_tag).unwrap_or(&summary.image);

        // The report of a host that is not ready may be outdated.
        let state = if host.state == "ready" {
            summary.state.as_str()
        } else {
            "unknown"
        };
        let short_id = StoredStatus::short_id(&summary.id);
        let fails_health_check = status.is_some_and(|status| status.monitoring.unhealthy.contains(short_id));

        let mut remedies = Remedies::default();
        let wait_reason = remedies.record_and_render(placed.and_then(|container| self.wait_reason(container)));
        ContainerOverview {
            id,
            name: container_name(summary),
            host: Some(&host.id),
            image: short_image(image),
            state,
            waits: wait_reason,
            is_unhealthy: state == "running" && fails_health_check,
            created: summary.created,
            ports: json!(summary.ports),
            remedies,
        }
    }

    /// Why a container that should run does not.
    pub(super) fn wait_reason(&self, container: &Container) -> Option<Message> {
        let reason = self.view.outage_reason(container)?;
        Some(self.redact(WHY_COMMAND, reason))
    }

    /// Cuts a reason where it starts to quote a path, a value or an error, unless the client may see those. It then
    /// names `command` as the way to see the rest. The remedies of the rest go too, since they repeat such details.
    pub(super) fn redact(&self, command: &str, reason: Message) -> Message {
        let text = reason.text();
        let markers = [" /", "\"", "(", "affinity "];
        let first_detail = markers.into_iter().filter_map(|marker| text.find(marker)).min();
        match first_detail {
            Some(start) if !self.shows_details && !is_exit_code(&text[start..]) => {
                let shown = Message::received(text[..start].trim_end(), reason.remedies());
                message!("{} … (`{command}` has the details)", shown)
            }
            Some(_) | None => reason,
        }
    }

    /// Applies [`Self::redact`] to all texts of a report, and keeps only the `remedies` that those still advise.
    pub(super) fn redact_report<'a>(
        &self,
        command: &str,
        texts: impl Iterator<Item = &'a mut String>,
        remedies: &mut Remedies,
    ) {
        let mut shown = Remedies::default();
        for text in texts {
            *text = shown.record_and_render(self.redact(command, remedies.message(text)));
        }
        *remedies = shown;
    }

    /// The summaries of Docker's services, whether in a stack or not.
    pub(super) fn stacks(&self) -> Vec<StackService> {
        let mut services = summaries_where(&self.view, &|stack| self.shows(Some(stack)));
        for service in &mut services {
            service.labels.clear();
            let runs = service.schedule.iter_mut().flat_map(|schedule| &mut schedule.last_runs);
            let errors = service.tasks.iter_mut().map(|task| &mut task.error);
            let errors = errors.chain(runs.map(|run| &mut run.error));
            self.redact_report(WHY_COMMAND, errors.chain([&mut service.message]), &mut service.remedies);
        }
        services
    }

    /// The releases of a stack, and its unfinished deploys. Who has deployed is a detail.
    pub(super) fn releases(&self, stack: &str) -> ReleaseList {
        let mut list = releases::list(&self.view, stack);
        if !self.shows_details {
            for release in &mut list.releases {
                release.who.clear();
            }
        }

        let deploys = deploys::list(&self.view, stack).into_iter();
        let unfinished = deploys.filter(|deploy| !deploy.phase.has_ended());
        list.deploys = unfinished.map(|deploy| self.redact_deploy(deploy)).collect();
        list
    }

    /// Also leaves out what is only for the client that follows the deploy.
    fn redact_deploy(&self, mut deploy: DeployProgress) -> DeployProgress {
        let redact = |message: Message| self.redact("berth compose releases", message);
        deploy.conclusion.clear();
        deploy.waits_for = deploy.waits_for.map(redact);
        if let Some(ticket) = deploy.ticket.as_mut().filter(|_| !self.shows_details) {
            ticket.who.clear();
        }

        for step in &mut deploy.steps {
            step.warnings.clear();
            step.failure = step.failure.take().map(redact);
            step.activity = redact(std::mem::take(&mut step.activity).into()).into_text();
        }
        deploy
    }

    /// Each stack with its releases and backups.
    pub(super) fn stack_overviews(&self) -> Vec<StackOverview> {
        let report = self.redact_backups(backup_report(&self.view, now(), self.is_current));
        let services = self.stacks();
        let overviews = by_stack(&services).into_iter().map(|(name, services)| {
            let ids: Vec<ServiceId> = services.iter().map(|service| ServiceId::new(&service.id)).collect();
            let (volumes, binds) = data_of_services(&self.view, &Vec::from_iter(&ids));
            let rows = report.rows.iter().filter_map(|row| {
                let name = short_name(&row.name).into_owned();
                volumes.contains(&name).then(|| BackupRow { name, ..row.clone() })
            });
            let backups: Vec<BackupRow> = rows.collect();

            let mut releases = self.releases(name);
            let last = releases.releases.last().map(|release| release.number);
            let is_shown = |release: &ReleaseRow| release.is_current || Some(release.number) == last;
            releases.releases.retain(is_shown);

            let mut remedies = Remedies::default();
            for row in &backups {
                remedies.record_and_render(report.remedies.message(&row.error));
            }
            StackOverview {
                name: name.to_owned(),
                releases,
                volumes,
                backups,
                binds,
                is_protected: self.view.services.protections.contains_key(name),
                remedies,
            }
        });
        overviews.collect()
    }

    /// The services that should have an instance, once for each container that provides one.
    pub(super) fn services(&self) -> Vec<Value> {
        let mut rows = Vec::new();
        for (host, status) in self
            .view
            .status
            .iter()
            .filter(|(host, _)| self.view.hosts.contains_key(*host))
        {
            // A container that is failing over has no new registration yet.
            let is_expected = |summary: &&ContainerSummary| {
                let placed = self.view.containers.get(summary.id.as_str());
                placed
                    .is_none_or(|placed| placed.instance_host() == Some(host) || !placed.is_created_on_assigned_host())
                    && !self.is_past_task(summary)
                    && self.shows_container(&summary.id)
            };
            for container in self.view.containers_listed_on(host).filter(is_expected) {
                let names = status.monitoring.services.get(StoredStatus::short_id(&container.id));
                rows.extend(names.into_iter().flatten().map(|name| {
                    json!({ "name": name, "container": container.id, "container_name": container_name(container),
                        "host": self.view.host_name(host), "prefix": status.monitoring.prefix,
                        "project": container.labels.get(COMPOSE_PROJECT_LABEL) })
                }));
            }
        }
        rows
    }

    /// The cluster network as the hosts have published it; `None` while it is off.
    pub(super) fn network(&self) -> Option<NetworkReport> {
        let mut report = build_report(&self.view, &LocalReports::new());
        // Lost hosts are reported on their own.
        report.forget_lost_hosts();

        let of_hosts = report.hosts.iter_mut().filter_map(|host| host.problem.as_mut());
        let texts = report.problems.iter_mut().chain(of_hosts);
        self.redact_report("berth network check", texts, &mut report.remedies);
        (report.mode != Mode::Off && self.projects.is_none()).then_some(report)
    }

    pub(super) fn backups(&self) -> BackupReport {
        let report = backup_report(&self.view, now(), self.is_current);
        self.redact_backups(with_excluded(report, &self.view))
    }

    fn redact_backups(&self, mut report: BackupReport) -> BackupReport {
        if self.shows_details {
            return report;
        }
        let replacement = report
            .remedies
            .record_and_render(message!("for the details: {}", Remedy::new("berth volume snapshots")));
        report.redact(&replacement);

        // The remedies of the replaced texts must go with them.
        let errors = report.rows.iter().map(|row| &row.error);
        let problems = report
            .problems
            .iter()
            .flat_map(|problem| [&problem.text, &problem.cause]);
        let reasons = report.excluded.iter().map(|exclusion| &exclusion.reason);
        let texts = errors.chain(problems).chain(reasons);
        let (_, remedies) = texts_and_remedies(texts.map(|text| report.remedies.message(text)));
        BackupReport { remedies, ..report }
    }

    /// The state of the routes. The setting is a detail.
    pub(super) fn https(&self, joined: &JoinedHost) -> HttpsReport {
        let mut report = joined.https.report(&self.view);
        if let Some(projects) = &self.projects {
            super::https::narrow_report(&self.view, projects, &mut report);
        }
        let of_routes = report.routes.iter_mut();
        let texts = of_routes.flat_map(|route| route.problem.iter_mut().chain([&mut route.certificate]));
        let texts = texts.chain(&mut report.problems);
        self.redact_report("berth https", texts, &mut report.remedies);
        if !self.shows_details {
            report.setting = HttpsSetting::default();
        }
        report
    }

    /// The moves of a container that its hosts have recorded, newest first.
    pub(super) fn moves(&self, id: &ContainerId) -> Vec<Value> {
        let mut moves = Vec::new();
        for (host, status) in &self.view.status {
            let own = status
                .monitoring
                .moves
                .iter()
                .filter(|entry| entry.container.as_str() == id.short());
            moves.extend(own.map(|entry| (entry, self.view.host_name(host))));
        }
        moves.sort_by_key(|(entry, _)| (entry.time, entry.generation));
        let rows = moves.into_iter().rev().map(|(entry, to)| {
            let kind = if entry.is_failover { "failover" } else { "planned" };
            json!({ "time": entry.time, "from": entry.from, "to": to, "kind": kind, "milliseconds": entry.milliseconds })
        });
        rows.collect()
    }
}

fn by_stack(services: &[StackService]) -> BTreeMap<&str, Vec<&StackService>> {
    let mut stacks: BTreeMap<&str, Vec<&StackService>> = BTreeMap::new();
    for service in services.iter().filter(|service| !service.stack.is_empty()) {
        stacks.entry(service.stack.as_str()).or_default().push(service);
    }
    stacks
}

/// Whether this is just the end of `non-zero exit (1)`, with or without the explanation of that code. It reveals
/// nothing.
fn is_exit_code(text: &str) -> bool {
    let Some((code, suffix)) = text.strip_prefix('(').and_then(|rest| rest.split_once(')')) else {
        return false;
    };
    let Ok(code) = code.parse::<u8>() else { return false };

    let explanation = |is_out_of_memory| exit_suffix(code.into(), is_out_of_memory);
    suffix.is_empty() || suffix == explanation(false) || suffix == explanation(true)
}

/// A container's own name, without the aliases that links give it.
fn container_name(container: &ContainerSummary) -> &str {
    let mut names = container.names.iter().map(|name| name.trim_start_matches('/'));
    names
        .find(|name| !name.contains('/'))
        .unwrap_or(StoredStatus::short_id(&container.id))
}

/// Shortens an image ID, and leaves a name as it is.
fn short_image(image: &str) -> &str {
    let digits = image.strip_prefix("sha256:").unwrap_or(image);
    if digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        StoredStatus::short_id(digits)
    } else {
        image
    }
}

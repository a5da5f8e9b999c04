//! Writes the decisions into the project's services.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use berth_wire::binds::PathKind;
use berth_wire::docker::Mount;
use berth_wire::maps::CollectMap as _;

use super::declared::{Bind, Origin};
use super::verdict::Verdict;
use super::{CopyRequest, Decided, Decider};
use crate::mounts::{BindPin, BindReport, DecidedBinds, split_bind};
use crate::names::HOST_LABEL;
use crate::paths::clean_path;
use crate::project::Project;
use crate::service::Service;

impl Project {
    /// What was copied for a service and what ties it to a host, in the project of a [`super::BindPlan`].
    #[must_use]
    pub fn bind_report(&self, service: &str) -> BindReport {
        let service = self.services.get(service);
        service
            .map(|service| service.mounts.decided.report.clone())
            .unwrap_or_default()
    }
}

impl Service {
    /// Whether one of its `secrets` has this path in the container.
    #[must_use]
    pub fn has_secret_at(&self, target: &str) -> bool {
        let mut files = self.mounts.files.iter();
        files.any(|file| file.target == target && file.definition.section == "secrets")
    }
}

impl Decided<'_> {
    /// Omits the binds in `seen`, which other services of a volume have too.
    fn pins(&self, suffix: &str, seen: &mut BTreeSet<String>) -> Vec<BindPin> {
        let live = self
            .verdicts
            .iter()
            .filter(|(bind, verdict)| verdict.copy.is_none() && seen.insert(bind.name.clone()));
        let pins = live.map(|(bind, verdict)| BindPin {
            cause: format!(
                "bind {}{suffix}",
                if bind.is_inside() { &bind.name } else { &verdict.source }
            ),
            remedy: verdict.remedy.clone(),
            is_address: false,
        });
        pins.collect()
    }
}

impl Decider<'_> {
    pub(super) fn rewrite(&self, decided: &[Decided<'_>]) -> Project {
        let mut project = self.planner.project.clone();
        for decision in decided {
            let Some(service) = project.services.get_mut(decision.service) else {
                continue;
            };
            service.mounts.decided = self.outcome(decision, decided);
            for (bind, verdict) in &decision.verdicts {
                if let Origin::Volume(key) = &bind.origin {
                    if let Some(volume) = project.volumes.get_mut(key).filter(|_| verdict.source != bind.source) {
                        volume
                            .create
                            .driver_opts
                            .insert("device".to_owned(), verdict.source.clone());
                    }
                } else {
                    replace_bind(service, bind, verdict);
                }
            }
        }
        project
    }

    /// What the decision on one service adds to its definition. `services` has the decisions on all.
    fn outcome(&self, decision: &Decided<'_>, services: &[Decided<'_>]) -> DecidedBinds {
        let requirements = &self.planner.requirements;
        let required = &requirements[decision.service];
        let placement = &decision.placement;
        let is_tied = |service: &str| !requirements[service].chooses_hosts && !requirements[service].is_global;

        let mut outcome = DecidedBinds::default();
        let copied = decision.verdicts.iter().filter(|(_, verdict)| verdict.copy.is_some());
        outcome.report.copied = copied.map(|(bind, _)| bind.shown().to_owned()).collect();
        if !outcome.report.copied.is_empty() {
            outcome.container_host = self.publishing_host(decision.service).map(|host| format!("~{host}"));
        }
        if !is_tied(decision.service) && !placement.is_narrowed {
            return outcome;
        }

        // A shared volume keeps services on one host, so what ties a partner ties this service too.
        let partners = services
            .iter()
            .filter(|other| required.partners.contains(other.service) && is_tied(other.service));
        let partners = partners.map(|other| (other, format!(" of {}", other.service)));
        let mut seen = BTreeSet::new();
        for (member, suffix) in std::iter::once((decision, String::new())).chain(partners) {
            outcome.report.pins.extend(member.pins(&suffix, &mut seen));
            for hardware in &requirements[member.service].hardware {
                outcome.report.pins.push(BindPin {
                    cause: format!("{hardware}{suffix}"),
                    is_address: hardware.is_address(),
                    remedy: "choose the hosts that have it in deploy.placement.constraints".to_owned(),
                });
            }
        }

        // A live bind mounts the host's own path, not a copy.
        let has_live_bind = decision
            .verdicts
            .iter()
            .any(|(bind, verdict)| verdict.copy.is_none() && bind.origin != Origin::File);
        if has_live_bind
            && let Some(host) = placement.only_host()
            && !host.id.is_empty()
        {
            // A former ID still selects the host, and keeps the spec unchanged.
            let stored = required.stored_host.as_ref().filter(|id| host.former_ids.contains(id));
            outcome.host = Some(stored.unwrap_or(&host.id).clone());
            let request = &self.planner.request;
            let is_sent = !request.is_stack && host.is_available && host.id != request.status.asked_host();
            outcome.container_host = is_sent.then(|| host.name.clone());
        } else if placement.is_narrowed {
            outcome.hosts = placement.hosts.iter().map(|host| host.id.clone()).collect();
        }
        outcome
    }

    /// The host at whose ports a plain service is reached. An edit of a copied file should not change that.
    fn publishing_host<'b>(&'b self, service: &'b str) -> Option<&'b String> {
        let planner = self.planner;
        let request = &planner.request;
        let is_placed = !request.is_stack && request.status.is_cluster_socket && request.one_off_volumes.is_none();
        let publishes = !planner.project.services[service].host.port_bindings.is_empty();
        let hosts = BTreeSet::from_iter(
            planner
                .containers_of(service)
                .filter_map(|container| container.labels.get(HOST_LABEL)),
        );
        hosts
            .first()
            .copied()
            .filter(|_| is_placed && publishes && hosts.len() == 1)
    }

    /// Describes the copy that would replace `bind`. A copy is read-only, so it must bring the mount points of
    /// everything that is mounted below it.
    pub(super) fn copy_request(&self, bind: &Bind) -> CopyRequest {
        let project = &self.planner.project;
        let service = &project.services[&bind.service];
        let is_file = |source: &str| {
            let remote = self
                .hosts
                .iter()
                .filter_map(|host| host.paths.get(source))
                .map(|state| state.kind);
            let mut kinds = std::iter::once(self.checkout.state(source).kind).chain(remote);
            let kind = kinds.find(|kind| *kind != PathKind::Missing);
            matches!(kind, Some(PathKind::File | PathKind::EmptyFile | PathKind::Special))
        };

        // Each target with its source, which is empty for an image's volume or a tmpfs.
        let image = self.planner.request.images.get(&service.image);
        let directories = image.into_iter().flat_map(|image| image.config.volumes.keys());
        let mut targets = Vec::from_iter(
            directories
                .chain(service.host.tmpfs.keys())
                .map(|path| (path.as_str(), "")),
        );
        let mounts = service.mounts.volumes.iter();
        targets.extend(mounts.map(|(mount, _)| (mount.target.as_str(), mount.source.as_str())));
        let binds = service.host.binds.iter().flatten().filter_map(|text| split_bind(text));
        targets.extend(binds.map(|(source, target, _)| (target, source)));

        let mount_point = |target: &str| -> Option<PathBuf> {
            let path = clean_path(&Path::new("/").join(target));
            let rest = path.strip_prefix(&bind.target).ok()?;
            (rest != Path::new("")).then(|| rest.to_owned())
        };
        let files = service
            .mounts
            .files
            .iter()
            .filter_map(|file| Some((mount_point(&file.target)?, true)));
        let points = targets
            .into_iter()
            .filter_map(|(target, source)| Some((mount_point(target)?, source.starts_with('/') && is_file(source))));

        // As in a stack, the file of a secret or config may be anywhere.
        let is_anywhere = bind.origin == Origin::File && is_file(&bind.source);
        CopyRequest {
            root: if is_anywhere {
                PathBuf::from("/")
            } else {
                project.directory.clone()
            },
            source: PathBuf::from(&bind.source),
            target: bind.target.clone(),
            is_single_use: self.planner.request.one_off_volumes.is_some() && service.has_secret_at(&bind.target),
            mount_points: points.chain(files).collect_map(),
            user: Some(service.config.user.clone()).filter(|user| !user.is_empty()),
        }
    }
}

/// Changes a bind in the form for stacks, and in that for plain containers.
fn replace_bind(service: &mut Service, bind: &Bind, verdict: &Verdict) {
    let host = &mut service.host;
    let declared = service.mounts.volumes.iter_mut().map(|(mount, _)| mount);
    for mount in declared.chain(host.mounts.iter_mut().flatten()) {
        if mount.source == bind.source && mount.target == bind.target {
            let live = Mount {
                source: verdict.source.clone(),
                ..mount.clone()
            };
            *mount = verdict.copy.clone().unwrap_or(live);
        }
    }
    let mut binds = host.binds.take().unwrap_or_default();
    let is_this_bind = |(source, target, _): (&str, &str, bool)| source == bind.source && target == bind.target;
    if let Some(index) = binds.iter().position(|text| split_bind(text).is_some_and(is_this_bind)) {
        if let Some(copy) = &verdict.copy {
            binds.remove(index);
            host.mounts.get_or_insert_default().push(copy.clone());
        } else {
            binds[index].replace_range(..bind.source.len(), &verdict.source);
        }
    }
    host.binds = Some(binds).filter(|binds| !binds.is_empty());
}

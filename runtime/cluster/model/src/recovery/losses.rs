//! Names what a recovery does not bring back, and the services that must not start by themselves.

use std::collections::BTreeSet;

use berth_wire::backups::is_within;
use berth_wire::binds::BindUse;
use berth_wire::cluster::HostDocument;
use berth_wire::ids::HostId;
use berth_wire::labels::COMPOSE_SERVICE_LABEL;

use super::images::{image_names, reported_names};
use crate::causes::{RecoveryCause, StartMethod, StartRisk};
use crate::containers::group::colocation_groups;
use crate::recovery::BUILTIN_IMAGE_NAME;
use crate::schema::backups::Exemption;
use crate::schema::{State, Stored};
use crate::services::Service;
use crate::services::binds::binds_of;
use crate::services::jobs::cron_of;
use crate::services::stopping::has_run_ended;
use crate::services::writers::written_sources;

/// The items as the sorted names of a warning; `None` if there are none, and so nothing to warn of.
fn names<T: ToString>(items: impl IntoIterator<Item = T>) -> Option<BTreeSet<String>> {
    let names = BTreeSet::from_iter(items.into_iter().map(|item| item.to_string()));
    (!names.is_empty()).then_some(names)
}

/// The warning for a service that would repeat its work, start without its data, or share that with an old host. `None`
/// if it may start by itself. `new` has the records of the lost volumes.
pub(super) fn reason_to_stop(old: &State, new: &State, service: &Stored<Service>) -> Option<RecoveryCause> {
    let risk = start_risk(old, new, service)?;
    let start = match (start_method(service), &risk) {
        (StartMethod::Redeploy, StartRisk::WritesSavedBinds { .. }) => StartMethod::RedeployRestored,
        (start, _) => start,
    };

    Some(RecoveryCause::StoppedByRecovery {
        risk,
        service_name: service.name.clone(),
        start,
    })
}

fn start_risk(old: &State, new: &State, service: &Stored<Service>) -> Option<StartRisk> {
    if service.is_leaving() {
        return None;
    }
    let settings = &service.current.settings;
    let spec = &old.services.revision(&service.current.revision)?.spec;
    let is_global = settings.replicas.is_none();

    // Even a global job that has ended would run on each new host.
    let is_one_time_job = settings.job.is_some() && cron_of(service).is_none();
    if is_one_time_job {
        return (is_global || !has_run_ended(old, service)).then_some(StartRisk::JobMayRepeat);
    }

    if settings.is_stateless {
        return None;
    }
    if let Some(paths) = names(written_sources(spec).difference(&spec.volumes)) {
        let has_snapshot = |path: &&String| {
            let mut records = new.backups.records.values();
            records.any(|record| record.last.is_some() && is_within(path, &record.volume))
        };
        return Some(match names(paths.iter().filter(|path| !has_snapshot(path))) {
            Some(paths) => StartRisk::WritesUnsavedPaths { paths },
            None => StartRisk::WritesSavedBinds { paths },
        });
    }

    // A replica waits for its lost volumes by itself.
    if !is_global {
        return None;
    }
    names(&spec.volumes).map(|volumes| StartRisk::GlobalVolumes { volumes })
}

fn start_method(service: &Service) -> StartMethod {
    let compose_name = service.current.spec.labels.get(COMPOSE_SERVICE_LABEL);
    let Some((project, compose_name)) = service.compose_project().zip(compose_name) else {
        return StartMethod::ForceUpdate;
    };

    let mut constraints = service.current.settings.constraints.iter();
    if constraints.any(|constraint| constraint.tied_host().is_some()) {
        return StartMethod::Redeploy;
    }
    StartMethod::Compose {
        project: project.into(),
        service_name: compose_name.clone(),
    }
}

/// The warning for `--stopped`.
pub(super) fn all_stopped(old: &State) -> RecoveryCause {
    let projects = old.services.live().filter_map(|service| service.compose_project());
    RecoveryCause::AllStopped {
        projects: projects.map(String::from).collect(),
    }
}

/// Compares the snapshot's state with that of the new cluster, whose only host is `host`.
pub(super) fn describe(old: &State, new: &State, host: &HostDocument) -> Vec<RecoveryCause> {
    let mut warnings = unsaved_volumes(new);
    for service in new.services.live() {
        warnings.extend(unmet_constraints(new, service, host));
        warnings.extend(unsaved_read_paths(service));
    }
    let architecture = host.facts.get("architecture").map(String::as_str);
    warnings.extend(architecture.and_then(|architecture| without_image_for(new, architecture)));
    warnings.extend(placed_containers(new));
    for (id, host) in &old.hosts {
        warnings.extend(old_host(old, id, host));
    }

    let saved_images = image_names(old, architecture.unwrap_or_default());
    let unused_images = reported_names(old)
        .map(|(name, _)| name)
        .filter(|name| !saved_images.contains_key(*name) && *name != BUILTIN_IMAGE_NAME);
    warnings.extend(names(unused_images).map(|names| RecoveryCause::ImagesUnsaved { names }));

    let people = old.grants.values().map(|grant| &grant.name);
    warnings.extend(names(people).map(|names| RecoveryCause::GrantsVoid { names }));
    warnings
}

/// Names the services and placed containers whose images are all for other architectures.
fn without_image_for(new: &State, architecture: &str) -> Option<RecoveryCause> {
    let mut stranded = Vec::new();
    for service in new.services.live() {
        let revision = new.services.revision(&service.current.revision);
        if revision.is_some_and(|revision| revision.image_for(Some(architecture)).is_none()) {
            stranded.push(service.name.as_str());
        }
    }
    for container in new.containers.values() {
        let needed = container.request.as_ref().map(|request| &request.image.architecture);
        if needed.is_some_and(|needed| !needed.is_empty() && needed != architecture) {
            stranded.push(container.name());
        }
    }

    names(stranded).map(|names| RecoveryCause::NoImageForArchitecture {
        architecture: architecture.to_owned(),
        names,
    })
}

fn unmet_constraints(new: &State, service: &Service, host: &HostDocument) -> Option<RecoveryCause> {
    let constraints = service.current.settings.constraints.iter();
    let unmet = Vec::from_iter(constraints.filter(|constraint| !constraint.holds_on(new, host)));

    let service_name = service.name.clone();
    if unmet.iter().any(|constraint| constraint.tied_host().is_some()) {
        return Some(RecoveryCause::TiedToOldHost { service_name });
    }
    names(unmet).map(|constraints| RecoveryCause::ConstraintsUnmet {
        service_name,
        constraints,
    })
}

fn unsaved_read_paths(service: &Service) -> Option<RecoveryCause> {
    let binds = binds_of(&service.current).into_iter();
    let paths = names(binds.filter(|bind| bind.usage == BindUse::Read).map(|bind| bind.source))?;
    Some(RecoveryCause::ReadsUnsavedPaths {
        service_name: service.name.clone(),
        paths,
    })
}

/// A warning for each recorded copy that has no snapshot, unless its data is disposable.
fn unsaved_volumes(new: &State) -> Vec<RecoveryCause> {
    let mut warnings = Vec::new();
    for (host, slots) in &new.slot_volumes {
        for name in slots.volumes.keys() {
            let is_covered = new.backups.records_of(name).any(|(_, record)| {
                let is_disposable = matches!(record.exemption, Some(Exemption::Stateless | Exemption::Memory));
                record.host == *host && (record.last.is_some() || is_disposable)
            });
            if !is_covered {
                warnings.push(RecoveryCause::NeverSaved {
                    volume: name.clone(),
                    host_name: slots.host_name.clone(),
                    abandon: new.abandon_command(host, name),
                });
            }
        }
    }
    warnings
}

/// Warns of the placed containers that do not return, return stopped, or return without their anonymous volumes. A
/// container returns by a failover, or with the restore of its volumes. `recovered` is the state after the recovery.
fn placed_containers(recovered: &State) -> Vec<RecoveryCause> {
    let mut lost = Vec::new();
    let mut stopped = Vec::new();
    let mut emptied = Vec::new();

    for group in colocation_groups(recovered.containers.iter()) {
        let fails_over = group.pin_reason().is_none() && group.fails_over();
        let is_saved = |volume: &str| recovered.copy_is(group.current_host(), volume, |copy| copy.awaits_restore());
        let follows_restore =
            group.reason_to_stay_after_restore().is_none() && group.volumes().into_iter().any(is_saved);
        let started = group.ids_to_start_on_failover();

        for member in &group.members {
            let name = member.container.name();
            if !fails_over && !follows_restore {
                lost.push(name);
            } else if !member.observed.anonymous_volumes.is_empty() {
                emptied.push(name);
            }
            if fails_over && member.is_running() && !started.contains(member.id) {
                stopped.push(name);
            }
        }
    }

    let warnings = [
        names(lost).map(|names| RecoveryCause::ContainersLost { names }),
        names(stopped).map(|names| RecoveryCause::ContainersStopped { names }),
        names(emptied).map(|names| RecoveryCause::ContainersEmptied { names }),
    ];
    warnings.into_iter().flatten().collect()
}

/// Warns of what is lost with the host `id` of the `old` cluster: its labels, its role, and the containers that were
/// created directly on its engine.
fn old_host(old: &State, id: &HostId, host: &HostDocument) -> Vec<RecoveryCause> {
    let settings = old.settings.get(id);
    let mut warnings = Vec::new();

    let mut labels = host.labels.clone();
    if let Some(settings) = settings {
        labels.extend(settings.host.labels.clone());
    }
    if !labels.is_empty() {
        warnings.push(RecoveryCause::LabelsLost {
            host_name: host.name.clone(),
            labels: labels.iter().map(|(key, value)| format!("{key}={value}")).collect(),
        });
    }
    if settings.is_some_and(|settings| settings.is_worker) {
        warnings.push(RecoveryCause::RoleLost {
            host_name: host.name.clone(),
        });
    }

    let is_scheduled = |id: &str| old.containers.contains_key(id) || old.services.tasks.contains_key(id);
    let local = old
        .containers_listed_on(id)
        .filter(|container| !is_scheduled(&container.id));
    if let Some(names) = names(local.filter_map(|container| Some(container.names.first()?.trim_start_matches('/')))) {
        warnings.push(RecoveryCause::LocalContainersLost {
            host_name: host.name.clone(),
            names,
        });
    }
    warnings
}

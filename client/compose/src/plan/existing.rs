//! Plans for what is there already. The files are not needed for them: labels say what belongs together and what needs what.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::docker::ContainerSummary;

use super::found::{is_one_off, is_running, is_unknown, name_of, service_of};
use super::{Call, Found, Plan};
use crate::names;
use crate::project::Project;

/// What is done to containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnExisting {
    /// Those that need others start after them.
    Start,
    /// Those that are needed stop last.
    Stop,
    /// As the start.
    Restart,
    /// All at once.
    Kill,
    /// Those that do not run go, with volumes that have no name if `volumes` says so.
    Remove {
        /// With their volumes.
        volumes: bool,
        /// Those that run are stopped first.
        stop: bool,
    },
}

/// Images that `down` removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Images {
    /// All that services use.
    All,
    /// Those that were built and have no name of their own in the files.
    Local,
}

/// What `down` is to do.
#[derive(Debug, Clone, Default)]
pub struct DownOptions {
    /// Only these services; all when none is named.
    pub services: Vec<String>,
    /// Volumes go, too.
    pub volumes: bool,
    /// Images go, too.
    pub images: Option<Images>,
    /// Containers of services that are in no file go, too.
    pub remove_orphans: bool,
}

/// Who needs whom, by the labels of containers and, where those say nothing, by the files.
pub(super) fn needs(found: &Found, project: Option<&Project>) -> BTreeMap<String, BTreeSet<String>> {
    let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for container in &found.containers {
        let label = Found::label(container, names::NEEDS);
        let needed = label.split(',').filter_map(|part| part.split(':').next());
        let needed = needed.filter(|name| !name.is_empty()).map(ToOwned::to_owned);
        all.entry(service_of(container).to_owned())
            .or_default()
            .extend(needed);
    }
    for service in project.into_iter().flat_map(|project| project.services.values()) {
        let needed = service.depends_on.keys().cloned();
        all.entry(service.name.clone()).or_default().extend(needed);
    }
    all
}

/// Services so that each is behind those that it needs; what needs itself in a circle comes last.
fn ordered(services: BTreeSet<String>, needs: &BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    let mut left = services;
    let mut all = Vec::new();
    while !left.is_empty() {
        let is_ready = |name: &&String| {
            needs
                .get(*name)
                .is_none_or(|needs| !needs.iter().any(|need| need != *name && left.contains(need)))
        };
        let mut ready: Vec<String> = left.iter().filter(is_ready).cloned().collect();
        if ready.is_empty() {
            ready = left.iter().cloned().collect();
        }
        left.retain(|name| !ready.contains(name));
        all.extend(ready);
    }
    all
}

impl Plan {
    /// Does the same to the containers of these services, or to all.
    #[must_use]
    pub fn on_existing(
        found: &Found,
        project: Option<&Project>,
        services: &[String],
        what: OnExisting,
    ) -> Self {
        let needs = needs(found, project);
        let is_meant = |container: &&ContainerSummary| {
            let named = services.is_empty() || services.iter().any(|name| name == service_of(container));
            let starts = matches!(what, OnExisting::Start | OnExisting::Restart);
            named
                && !(starts && found.is_abandoned(container))
                && (!is_one_off(container) || matches!(what, OnExisting::Kill | OnExisting::Remove { .. }))
        };
        let containers: Vec<&ContainerSummary> = found.containers.iter().filter(is_meant).collect();
        let mut plan = Self::default();
        plan.each(&containers, &needs, what);
        plan
    }

    /// Steps for containers in the order of their services; gives the last step of each.
    pub(super) fn each(
        &mut self,
        containers: &[&ContainerSummary],
        needs: &BTreeMap<String, BTreeSet<String>>,
        what: OnExisting,
    ) -> Vec<usize> {
        let forward = matches!(what, OnExisting::Start | OnExisting::Restart);
        let services = containers
            .iter()
            .map(|container| service_of(container).to_owned())
            .collect();
        let mut order = ordered(services, needs);
        if !forward {
            order.reverse();
        }
        let mut done: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        let mut last = Vec::new();
        for service in &order {
            let is_before = |other: &str| {
                let (one, other) = if forward {
                    (service.as_str(), other)
                } else {
                    (other, service.as_str())
                };
                needs.get(one).is_some_and(|needs| needs.contains(other))
            };
            let before = done.iter().filter(|(other, _)| is_before(other));
            let before: Vec<usize> = before.flat_map(|(_, steps)| steps.iter().copied()).collect();
            let mut steps = Vec::new();
            for container in containers
                .iter()
                .filter(|container| service_of(container) == service)
            {
                let (first, end) = self.one(container, before.clone(), what);
                steps.extend(first);
                last.extend(end);
            }
            done.insert(service, steps);
        }
        last
    }

    /// The step that others wait for, and the last one.
    fn one(
        &mut self,
        container: &ContainerSummary,
        before: Vec<usize>,
        what: OnExisting,
    ) -> (Option<usize>, Option<usize>) {
        let name = name_of(container).to_owned();
        let about = format!("Container {name}");
        let running = is_running(container);
        let may_run = running || is_unknown(container);
        let id = container.id.clone();
        let step = match what {
            OnExisting::Start if !running => self.add(about, Call::Start(id), before),
            OnExisting::Stop if may_run => self.add(about, Call::Stop(id), before),
            OnExisting::Kill if may_run => self.add(about, Call::Kill(id), Vec::new()),
            OnExisting::Restart => self.add(about, Call::Restart(id), before),
            OnExisting::Remove { volumes, stop } if stop || !may_run => {
                let stopped =
                    running.then(|| self.add(about.as_str(), Call::Stop(id.clone()), before.clone()));
                let after = stopped.map_or(before, |step| vec![step]);
                let call = Call::Remove {
                    container: id,
                    volumes,
                };
                let removed = self.add(about, call, after);
                return (Some(stopped.unwrap_or(removed)), Some(removed));
            }
            OnExisting::Start | OnExisting::Stop | OnExisting::Kill | OnExisting::Remove { .. } => {
                return (None, None);
            }
        };
        (Some(step), Some(step))
    }

    /// Removes what `up` made: containers, then networks, and volumes and images if they are meant.
    #[must_use]
    pub fn down(found: &Found, name: &str, project: Option<&Project>, options: &DownOptions) -> Self {
        let needs = needs(found, project);
        let is_known = |service: &str| {
            project.is_none_or(|project| {
                project.services.contains_key(service) || project.others.contains(service)
            })
        };
        let named = &options.services;
        let is_meant = |container: &&ContainerSummary| {
            let service = service_of(container);
            let known = options.remove_orphans || is_known(service) || is_one_off(container);
            known && (named.is_empty() || named.iter().any(|name| name == service))
        };
        let (meant, left): (Vec<_>, Vec<_>) = found.containers.iter().partition(is_meant);
        let mut plan = Self::default();
        let what = OnExisting::Remove {
            volumes: options.volumes,
            stop: true,
        };
        let removed = plan.each(&meant, &needs, what);
        if !named.is_empty() {
            return plan;
        }
        if !left.is_empty() {
            let names: Vec<&str> = left.into_iter().map(name_of).collect();
            plan.notes.push(format!(
                "these containers belong to services that are in no file: {}; --remove-orphans removes them",
                names.join(", ")
            ));
        }
        plan.shared(found, name, options, &removed);
        plan.images((found, &meant), project, options, &removed);
        plan
    }

    fn shared(&mut self, found: &Found, name: &str, options: &DownOptions, removed: &[usize]) {
        let networks = found.networks.iter();
        for network in
            networks.filter(|network| network.labels.get(names::PROJECT).is_some_and(|of| of == name))
        {
            let call = Call::RemoveNetwork(network.id.clone());
            self.add(format!("Network {}", network.name), call, removed.to_vec());
        }
        let volumes = found.volumes.iter().filter(|_| options.volumes);
        for volume in volumes {
            let labels = volume.labels.as_ref();
            if labels
                .and_then(|labels| labels.get(names::PROJECT))
                .is_some_and(|of| of == name)
            {
                let call = Call::RemoveVolume(volume.name.clone());
                self.add(format!("Volume {}", volume.name), call, removed.to_vec());
            }
        }
    }

    fn images(
        &mut self,
        (found, containers): (&Found, &[&ContainerSummary]),
        project: Option<&Project>,
        options: &DownOptions,
        removed: &[usize],
    ) {
        let services = || {
            let all = project.into_iter().flat_map(|project| project.services.values());
            all.filter(|service| found.images.contains_key(&service.image))
        };
        let used = containers.iter().map(|container| container.image.clone());
        let images: BTreeSet<String> = match options.images {
            None => return,
            Some(Images::All) => used
                .chain(services().map(|service| service.image.clone()))
                .collect(),
            Some(Images::Local) => {
                let local = |service: &&crate::service::Service| {
                    let usual = project.map(|project| project.name_of_image(service));
                    service.build.is_some() && usual.as_ref() == Some(&service.image)
                };
                services()
                    .filter(local)
                    .map(|service| service.image.clone())
                    .collect()
            }
        };
        for image in images {
            let step = self.add(
                format!("Image {image}"),
                Call::RemoveImage(image),
                removed.to_vec(),
            );
            // Others may use it.
            if let Some(step) = self.steps.get_mut(step) {
                step.optional = true;
            }
        }
    }
}

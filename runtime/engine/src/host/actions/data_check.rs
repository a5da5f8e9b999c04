//! The check before every start: whether better data exists than a container would get (ADR 40).

use std::collections::BTreeSet;

use berth_plan::{MountSource, Propagation, UserMount};
use berth_wire::binds::bound_directory;
use berth_wire::data::{Evidence, Standing, is_bind};
use berth_wire::host_paths::holds_files;
use berth_wire::labels::deployed_project;

use super::Actions;
use crate::model::container::Container;
use crate::model::error::{Failure, LaunchFailure, LaunchFailureKind};

impl Actions {
    /// The names of the local volumes and the paths of the binds in which a container may keep data.
    fn written_sources(&self, container: &Container) -> Vec<String> {
        let writable = container.spec.mounts.iter().filter(|mount| !mount.flags.read_only);
        let sources = writable.filter_map(|mount| match &mount.source {
            // Such a container may be the one that mounts a file system there.
            MountSource::Host { propagation, .. } if *propagation == Propagation::Shared => None,
            MountSource::Host { path, .. } => path.to_str().map(str::to_owned),
            MountSource::Volume(mounted) => match self.shared.volumes.get(&mounted.name) {
                Some(volume) if !volume.options.is_empty() => bound_directory(&volume.options).cloned(),
                Some(_) | None => Some(mounted.name.clone()),
            },
            MountSource::Image(_) | MountSource::Tmpfs { .. } => None,
        });
        sources
            .filter(|one| !is_bind(one) || holds_files(one) && !one.ends_with(".sock"))
            .collect()
    }

    /// Whether more than the disk of its volumes is checked when the engine starts the container by itself.
    pub(crate) fn checks_data_of(&self, container: &Container) -> bool {
        let is_placed = self
            .shared
            .gate
            .as_ref()
            .is_some_and(|gate| gate.is_cluster_scheduled(&container.id));
        (is_placed || container.compose_project().is_some()) && !self.written_sources(container).is_empty()
    }

    /// Those and all other volumes, which the engine would create empty without their disk.
    fn noted_sources(&self, container: &Container) -> BTreeSet<String> {
        let volumes = container.spec.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume(mounted) => Some(mounted.name.clone()),
            MountSource::Host { .. } | MountSource::Image(_) | MountSource::Tmpfs { .. } => None,
        });
        volumes.chain(self.written_sources(container)).collect()
    }

    pub(super) fn check_data(&self, container: &Container) -> Result<(), LaunchFailure> {
        let (written, id) = (self.written_sources(container), container.id.as_str());
        let (sources, volumes) = (self.noted_sources(container), &self.shared.volumes);
        let gate = self.shared.gate.as_ref().filter(|_| !sources.is_empty());
        let standing = gate.map_or(Standing::Member, |gate| gate.standing());
        // At a host's own socket, and on a removed host, a client's start overrides all but a missing disk.
        let is_checked = gate.is_some_and(|gate| gate.is_task(id))
            || gate.is_some_and(|gate| gate.is_cluster_scheduled(id)) && standing != Standing::Removed
            || container.run.is_automatic && self.checks_data_of(container);
        let checks_binds = is_checked || container.compose_project().is_some();
        for source in sources.iter().filter(|source| checks_binds || !is_bind(source)) {
            let evidence = match gate.filter(|_| is_checked) {
                Some(gate) => gate.evidence(id, source, &volumes.copy_id_of(source)),
                None => Some(Evidence::default()),
            };
            let evidence = evidence.map(|known| {
                if is_checked && written.contains(source) {
                    Evidence { standing, ..known }
                } else {
                    Evidence::default()
                }
            });
            if let Some(cause) = evidence.and_then(|evidence| volumes.check(source, evidence)) {
                let message = cause.explain(source);
                if container.run.error != message {
                    tracing::warn!(container = container.name, "{message}");
                }
                return Err(LaunchFailure {
                    message,
                    kind: LaunchFailureKind::Conflict,
                });
            }
        }
        Ok(())
    }

    /// A file that `docker cp` puts on the bare mount point would pass for the data.
    pub(super) fn check_disk_of(&self, mount: &UserMount) -> Result<(), Failure> {
        let source = match &mount.source {
            MountSource::Host { path, .. } => path.to_str(),
            MountSource::Volume(volume) => Some(volume.name.as_str()),
            MountSource::Image(_) | MountSource::Tmpfs { .. } => None,
        };
        let advice = source.and_then(|one| Some(self.shared.volumes.check(one, Evidence::default())?.advise(one)));
        advice.map_or(Ok(()), |advice| Err(Failure::VolumeLost(advice)))
    }

    /// A temporary container mostly has temporary binds.
    fn lasting_sources(&self, container: &Container) -> BTreeSet<String> {
        let mut sources = self.noted_sources(container);
        sources.retain(|source| !container.host_config.auto_remove || !is_bind(source));
        sources
    }

    /// Notes the disks of a container that is about to start.
    pub(super) fn note_data(&self, container: &Container) {
        for source in self.lasting_sources(container) {
            self.shared.volumes.note_start(&source);
        }
    }

    /// Trusts the data of a container that an earlier engine has started. Its note stays if its disk is gone since.
    pub(crate) fn note_running(&self, container: &Container) {
        let (sources, actions) = (self.lasting_sources(container), self.clone());
        if sources.is_empty() {
            return;
        }
        // A bind's server may hang, and the engine must start all the same.
        drop(std::thread::Builder::new().spawn(move || {
            let volumes = &actions.shared.volumes;
            let mounted = sources.iter().filter(|source| volumes.unmounted(source).is_none());
            mounted.for_each(|source| volumes.note_start(source));
        }));
    }
}

impl Container {
    /// The Compose project whose service it belongs to.
    pub(crate) fn compose_project(&self) -> Option<&str> {
        deployed_project(|name| self.config.labels.get(name).map(String::as_str))
    }
}

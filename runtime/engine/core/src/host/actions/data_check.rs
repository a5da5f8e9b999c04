//! The check before every start: whether better data exists than a container would get (ADR 40).

use std::collections::BTreeSet;
use std::path::Path;

use berth_plan::{MountSource, Propagation, UserMount};
use berth_wire::binds::bound_directory;
use berth_wire::data::{Evidence, Standing, is_bind};
use berth_wire::host_paths::holds_files;
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, deployed_project};
use berth_wire::message::Message;

use super::Actions;
use crate::host::volumes::{DataSource, Reach};
use crate::model::container::Container;
use crate::model::error::{Failure, LaunchFailure, LaunchFailureKind};

/// An exit code from this one on stands for a signal.
const FIRST_SIGNAL_EXIT_CODE: i64 = 128;

/// The volume or bind behind a mount.
fn data_source(mount: &UserMount) -> Option<DataSource> {
    match &mount.source {
        MountSource::Host {
            path,
            recursive,
            propagation,
            ..
        } => Some(DataSource {
            name: path.to_str()?.to_owned(),
            reach: match propagation {
                Propagation::Slave | Propagation::Shared => Reach::Above,
                Propagation::Private if *recursive => Reach::Inside,
                Propagation::Private => Reach::Own,
            },
        }),
        MountSource::Volume(volume) => Some(DataSource {
            name: volume.name.clone(),
            reach: Reach::Inside,
        }),
        MountSource::Image(_) | MountSource::Tmpfs { .. } => None,
    }
}

/// Whether the container can mount file systems on the host through this mount.
fn is_shared_bind(mount: &UserMount) -> bool {
    matches!(mount.source, MountSource::Host { propagation, .. } if propagation == Propagation::Shared)
}

impl Actions {
    /// The local volumes and the binds in which a container may keep data.
    fn written_sources(&self, container: &Container) -> Vec<DataSource> {
        let mounts = container.spec.mounts.iter();
        mounts.filter_map(|mount| self.written_source(mount)).collect()
    }

    fn written_source(&self, mount: &UserMount) -> Option<DataSource> {
        if mount.flags.read_only || is_shared_bind(mount) {
            return None;
        }
        let mut source = data_source(mount)?;

        // A volume with driver options has its files elsewhere, and on this host only if it binds a directory.
        if !is_bind(&source.name) {
            match self.shared.volumes.get(&source.name) {
                Some(volume) if !volume.options.is_empty() => source.name.clone_from(bound_directory(&volume.options)?),
                Some(_) | None => return Some(source),
            }
        }
        (holds_files(&source.name) && !source.name.ends_with(".sock")).then_some(source)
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

    /// The written sources and all other volumes, which the engine would create empty without their disk.
    fn noted_sources(&self, container: &Container) -> BTreeSet<DataSource> {
        let sources = container.spec.mounts.iter().filter_map(data_source);
        let volumes = sources.filter(|source| !is_bind(&source.name));
        volumes.chain(self.written_sources(container)).collect()
    }

    /// Fails if the container would start without its data, or while better data exists elsewhere.
    pub(super) fn check_data(&self, container: &Container) -> Result<(), LaunchFailure> {
        let id = container.id.as_str();
        let volumes = &self.shared.volumes;
        let written = self.written_sources(container);
        let sources = self.noted_sources(container);
        let gate = self.shared.gate.as_ref().filter(|_| !sources.is_empty());
        let standing = gate.map_or(Standing::Member, |gate| gate.standing());

        // At a host's own socket, and on a removed host, a client's start overrides all but a missing disk.
        let is_checked = match gate {
            Some(gate) if gate.is_task(id) => true,
            Some(gate) if gate.is_cluster_scheduled(id) && standing != Standing::Removed => true,
            Some(_) | None => container.run.is_automatic && self.checks_data_of(container),
        };
        // This includes `compose run`: what a migration writes under a bare mount point would pass for the data.
        let checks_binds = is_checked || container.config.labels.contains_key(COMPOSE_PROJECT_LABEL);

        for source in sources.iter().filter(|source| checks_binds || !is_bind(&source.name)) {
            let cluster_evidence = match gate.filter(|_| is_checked) {
                Some(gate) => gate.evidence(id, &source.name, &volumes.copy_id_of(&source.name)),
                None => Some(Evidence::default()),
            };
            // `None` means that the container's service is stateless.
            let Some(cluster_evidence) = cluster_evidence else {
                continue;
            };

            let has_all_checks = is_checked && written.contains(source);
            let evidence = if has_all_checks {
                Evidence {
                    standing,
                    has_vanished: self.misses_bind(container, &source.name),
                    ..cluster_evidence
                }
            } else {
                Evidence::default()
            };
            let message = match volumes.check_use(source, evidence) {
                Some(cause) => Some(cause.explain(&source.name)),
                None if has_all_checks => self.check_enclosing_binds(id, &source.name),
                None => None,
            };
            let Some(message) = message else {
                continue;
            };

            if container.run.error != message.text() {
                tracing::warn!(container = container.name, "{}", message.text());
            }
            return Err(LaunchFailure {
                message,
                kind: LaunchFailureKind::Conflict,
            });
        }
        Ok(())
    }

    /// Why the container `id` must wait, if `source` is a part of a saved bind that was reverted or replaced. The
    /// message names that bind, since only it can be restored or abandoned.
    fn check_enclosing_binds(&self, id: &str, source: &str) -> Option<Message> {
        let gate = self.shared.gate.as_ref().filter(|_| is_bind(source))?;
        let mut enclosing = Path::new(source).ancestors().skip(1).filter_map(Path::to_str);

        enclosing.find_map(|outer| {
            let recorded = gate.evidence(id, outer, "")?;
            let of_copy = Evidence {
                successor: recorded.successor,
                noted_saves: recorded.noted_saves,
                recorded_saves: recorded.recorded_saves,
                ..Evidence::default()
            };
            Some(of_copy.check()?.explain(outer))
        })
    }

    /// Whether a bind with the container's data was deleted. Outside a project, a new container has had no data yet.
    fn misses_bind(&self, container: &Container, bind: &str) -> bool {
        let project = container.compose_project();
        let has_past = project.is_some() || container.run.started_at != 0;
        has_past && !container.is_stateless() && self.shared.volumes.misses_bind(bind, project.or(Some("")))
    }

    /// The binds for which a later start of the container, or of its replacement, would wait.
    fn guarded_binds(&self, container: &Container) -> Vec<String> {
        if container.host_config.auto_remove || container.is_stateless() || !self.checks_data_of(container) {
            return Vec::new();
        }
        let sources = self.written_sources(container).into_iter();
        let binds = sources.filter(|source| is_bind(&source.name) && source.reach != Reach::Above);
        binds.map(|source| source.name).collect()
    }

    /// A file that `docker cp` puts on the bare mount point would pass for the data.
    pub(super) fn check_disk_of(&self, mount: &UserMount) -> Result<(), Failure> {
        let Some(source) = data_source(mount) else {
            return Ok(());
        };
        match self.shared.volumes.check_use(&source, Evidence::default()) {
            Some(cause) => Err(Failure::VolumeLost(cause.advise(&source.name))),
            None => Ok(()),
        }
    }

    /// A temporary container mostly has temporary binds.
    fn lasting_sources(&self, container: &Container) -> Vec<DataSource> {
        let sources = self.noted_sources(container).into_iter();
        sources
            .filter(|source| !container.host_config.auto_remove || !is_bind(&source.name))
            .collect()
    }

    /// Remembers where a container may mount file systems on the host. No start waits for those.
    pub(crate) fn note_shared_binds(&self, container: &Container) {
        let shared = container.spec.mounts.iter().filter(|mount| is_shared_bind(mount));
        for source in shared.filter_map(data_source) {
            // Monitoring agents bind the whole host, and mount nothing.
            if holds_files(&source.name) {
                self.shared.volumes.note_shared_bind(source.name.as_ref());
            }
        }
    }

    /// Notes the disks of a container that is about to start.
    pub(super) fn note_data(&self, container: &Container) {
        self.note_shared_binds(container);
        let sources = self.lasting_sources(container);
        self.shared.volumes.note_start(&container.id, &sources);

        let binds = self.guarded_binds(container);
        self.shared
            .volumes
            .note_written_binds(&container.id, &container.writer_name(), &binds);
    }

    /// Notes that a container has exited by itself, and that its restart policy leaves it at that. Does not block.
    pub(crate) fn note_own_exit(&self, container: &Container, exit_code: i64) {
        let has_failed = exit_code != 0;
        let is_server = container.run.health.is_some() || !container.host_config.port_bindings.is_empty();
        // A failed test looks like a crashed database, except that the image of a database exposes a port.
        let may_have_crashed = has_failed && !container.config.exposed_ports.is_empty();
        if is_server || may_have_crashed || exit_code >= FIRST_SIGNAL_EXIT_CODE || container.run.was_signalled {
            return;
        }

        let gate = self.shared.gate.as_ref();
        if container.task_id().is_none() || gate.is_some_and(|gate| gate.is_one_shot(&container.id, has_failed)) {
            self.shared.volumes.note_finished(&container.id);
        }
    }

    /// Trusts the data of a container that a previous engine has started. Its note stays if it misses its disk since.
    pub(crate) fn note_running(&self, container: &Container) {
        let mut sources = self.lasting_sources(container);
        if sources.is_empty() {
            return;
        }

        // It may still write under a disk that is mounted inside its volume, so only a start notes such a disk.
        for volume in sources.iter_mut().filter(|source| !is_bind(&source.name)) {
            volume.reach = Reach::Own;
        }

        // A bind's server may hang, and the engine must start all the same.
        let id = container.id.clone();
        let writer = container.writer_name();
        let binds = self.guarded_binds(container);
        let actions = self.clone();
        drop(std::thread::Builder::new().spawn(move || {
            actions.shared.volumes.note_start(&id, &sources);
            actions.shared.volumes.note_written_binds(&id, &writer, &binds);
        }));
    }
}

impl Container {
    fn is_stateless(&self) -> bool {
        self.config
            .labels
            .get("berth.stateless")
            .is_some_and(|value| value == "true")
    }

    /// Its entry in [`berth_wire::data::Note::writers`], which its replacements share.
    fn writer_name(&self) -> String {
        let labels = &self.config.labels;
        let service = labels
            .get(COMPOSE_SERVICE_LABEL)
            .or(labels.get("com.docker.swarm.service.name"));
        let project = self.compose_project().unwrap_or_default();
        format!("{project}/{}", service.unwrap_or(&self.name))
    }

    /// The Compose project whose service it belongs to.
    pub(crate) fn compose_project(&self) -> Option<&str> {
        deployed_project(|name| self.config.labels.get(name).map(String::as_str))
    }
}

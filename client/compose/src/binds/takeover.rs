//! Finds the data of a volume or of another project whose place a bind would take.

use std::collections::BTreeSet;
use std::path::Path;

use berth_wire::binds::{BindRecord, RecordedBind, bound_directory};
use berth_wire::docker::{ContainerSummary, MountPoint, is_anonymous_volume};

use super::BindPlanner;
use super::declared::{Bind, Origin};
use super::facts::Facts;
use super::hosts::{has_content, is_on, kind_on};
use crate::load::sanitize_project_name;
use crate::names::{CONFIG_FILES_LABEL, PROJECT_LABEL};
use crate::plan::{has_unknown_state, is_one_off, is_running, service_name_of};
use crate::stack::StackStatus;

impl BindPlanner<'_> {
    /// The writable volumes that a service's containers have at a target.
    pub(super) fn volumes_at<'b>(
        &'b self,
        service: &'b str,
        target: &str,
    ) -> Vec<(&'b ContainerSummary, &'b MountPoint)> {
        let containers = self.containers_of(service);
        let mounts = containers.flat_map(|one| one.mounts.iter().map(move |mount| (one, mount)));
        let is_there = |mount: &MountPoint| Path::new(&mount.destination) == Path::new(target);
        Vec::from_iter(mounts.filter(|(_, mount)| mount.kind == "volume" && mount.rw && is_there(mount)))
    }

    /// Whether the containers already have the volume that replaces a recorded bind, as after a rollback. One with
    /// `o: bind` may be that bind itself.
    pub(super) fn has_left(&self, known: &RecordedBind) -> bool {
        let is_plain = |name: &String| {
            let mut same = self.request.volumes.iter().filter(|volume| volume.name == *name);
            same.any(|volume| volume.options.as_ref().and_then(bound_directory).is_none())
        };
        let mut mounted = self.volumes_at(&known.service, &known.target).into_iter();
        mounted.any(|(_, mount)| is_plain(&mount.name))
    }

    /// Whether the record is of a project that `down -v` has removed, and of whose services the files define none.
    pub(super) fn is_namesake(&self) -> bool {
        self.record.is_retired
            && !self
                .record
                .binds
                .iter()
                .any(|known| self.project.defines(&known.service))
    }

    /// Whether a bind may be that of a running project under a new name.
    fn may_be_renamed(&self, bind: &Bind) -> bool {
        let required = self.requirements.get(&bind.service);
        self.project.is_named_by_files
            && self.request.one_off_volumes.is_none()
            && !bind.is_read_only
            && !self.is_deployed(&bind.service)
            && self.project.services[&bind.service].scale > 0
            && required.is_some_and(|one| !one.allows_overlap && !one.is_stateless)
    }

    /// Whether the decision needs [`Self::sharers`] and [`Self::add_rivals`].
    #[must_use]
    pub fn may_have_rivals(&self) -> bool {
        let is_new = !self.request.status.exists() && self.request.containers.iter().all(is_one_off);
        is_new && self.binds.iter().any(|bind| self.may_be_renamed(bind))
    }

    /// The other projects whose containers write a source of this one.
    #[must_use]
    pub fn sharers<'c>(&self, containers: &'c [ContainerSummary]) -> BTreeSet<&'c String> {
        let shares = |one: &&ContainerSummary| self.binds.iter().any(|bind| writes(one, &bind.source));
        let names = containers.iter().filter(shares);
        let names = names.filter_map(|one| one.labels.get(PROJECT_LABEL));
        names.filter(|name| **name != self.project.name).collect()
    }

    /// Notes the containers of the project `name`, if this project's files are known to have given it that name.
    pub fn add_rivals(&mut self, name: &str, status: &StackStatus, record: &BindRecord, all: &[ContainerSummary]) {
        let directory = self.project.directory.file_name().unwrap_or_default();
        let is_named = record.is_named_by_files || sanitize_project_name(&directory.to_string_lossy()) == name;
        let files = self.project.config_files_label();
        let is_rival = |one: &&ContainerSummary| {
            let service = status.service(service_name_of(one));
            let labels = service.map_or(&one.labels, |service| &service.labels);
            one.labels.get(PROJECT_LABEL).is_some_and(|own| own == name)
                && labels.get(CONFIG_FILES_LABEL) == Some(&files)
        };
        // Standard input is never the same file.
        if is_named && files.starts_with('/') {
            self.rivals.extend(all.iter().filter(is_rival).cloned());
        }
    }
}

fn writes(container: &ContainerSummary, path: &str) -> bool {
    let mut mounts = container.mounts.iter();
    is_running(container) && !is_one_off(container) && mounts.any(|mount| mount.rw && mount.source == path)
}

impl<'a> Facts<'a> {
    pub(super) fn rival(&self, path: &str) -> Option<&'a str> {
        let (planner, hosts) = (self.decider.planner, &self.placement.hosts);
        let mut writers = planner.rivals.iter().filter(|one| writes(one, path));
        let rival = writers.find(|one| planner.may_be_renamed(self.bind) && hosts.iter().any(|host| is_on(one, host)));
        rival?.labels.get(PROJECT_LABEL).map(String::as_str)
    }

    /// The volume at the bind's target, if it has files or its host is down.
    pub(super) fn replaced_volume(&self) -> Option<(&'a ContainerSummary, &'a MountPoint)> {
        let (decider, planner, bind) = (self.decider, self.decider.planner, self.bind);
        // The device of another volume is a renamed volume.
        if bind.origin != Origin::Mount || bind.is_read_only || planner.requirements[&bind.service].is_stateless {
            return None;
        }
        let mut volumes = planner.volumes_at(&bind.service, &bind.target).into_iter();
        volumes.find(|(container, mount)| {
            let mut hosts = decider.hosts.iter().filter(|host| is_on(container, host));
            let has_files = hosts.any(|host| kind_on(host, &mount.source).is_some_and(has_content));
            let is_discarded = planner.request.options.new_volumes && is_anonymous_volume(&mount.name);
            (has_files || has_unknown_state(container)) && !is_discarded
        })
    }
}

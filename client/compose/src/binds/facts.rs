//! Reads once what the client, the hosts and the record have of a bind.

use std::path::Path;

use berth_wire::binds::{BindUse, PathKind, PathState, RecordedBind, SurveyedHost};
use berth_wire::host_paths::docker_data_subpath;

use super::Decider;
use super::content::has_sources;
use super::declared::{Bind, Origin};
use super::hosts::{Placement, has_content, kind_on};

/// What one host has at one path, compared with the client's source.
pub(super) struct Found<'a> {
    pub(super) host: &'a SurveyedHost,
    /// `None` if the host has not said.
    pub(super) state: Option<&'a PathState>,
    /// Whether the path has content.
    pub(super) is_filled: bool,
    /// Whether it is the client's own file or directory.
    pub(super) is_same: bool,
    /// Whether it is the client's own, or has the same digest.
    pub(super) is_equal: bool,
    /// Whether the service would get an empty directory there, where it would get something else on the client.
    pub(super) lacks: bool,
}

impl Found<'_> {
    pub(super) fn has(&self, test: impl Fn(&PathState) -> bool) -> bool {
        self.state.is_some_and(test)
    }

    pub(super) fn is(&self, kind: PathKind) -> bool {
        self.has(|state| state.kind == kind)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.is_some() && !self.is_filled
    }

    pub(super) fn differs(&self) -> bool {
        self.is_filled && !self.is_equal
    }
}

/// The names of the hosts that pass the test; empty if none does.
pub(super) fn names(found: &[Found<'_>], test: impl Fn(&Found<'_>) -> bool) -> String {
    Vec::from_iter(
        found
            .iter()
            .filter(|entry| test(entry))
            .map(|entry| entry.host.name.as_str()),
    )
    .join(", ")
}

/// All that is known of one bind, given the hosts of its service.
pub(super) struct Facts<'a> {
    pub(super) decider: &'a Decider<'a>,
    pub(super) bind: &'a Bind,
    pub(super) placement: &'a Placement<'a>,
    /// What the client has at the source.
    pub(super) local: PathState,
    pub(super) is_file: bool,
    /// Whether that is source code or configuration.
    pub(super) has_sources: bool,
    pub(super) is_in_project: bool,
    /// Whether only the repository makes it a file of the project.
    pub(super) is_in_repository: bool,
    /// What the hosts have at this checkout's path.
    pub(super) here: Vec<Found<'a>>,
    /// The same at the remembered path.
    pub(super) earlier: Vec<Found<'a>>,
    /// The entry of this service and target, unless the bind is forgotten.
    pub(super) last: Option<&'a RecordedBind>,
    /// The bind's memory, if that is of written files.
    pub(super) written: Option<&'a RecordedBind>,
    /// Whether the remembered path may have files.
    pub(super) has_data: bool,
    /// Whether the remembered path is missing while its service is down.
    pub(super) is_gone: bool,
    pub(super) was_copied: bool,
    /// The ID of the last copy, if that is of an empty directory which this checkout lacks, as a clone does.
    pub(super) empty_copy: Option<&'a str>,
    pub(super) is_deployed: bool,
    /// False for `run`.
    pub(super) is_up: bool,
}

impl<'a> Facts<'a> {
    /// Collects what the client, the record and the hosts of `placement` have for `bind`.
    pub(super) fn gather(decider: &'a Decider<'a>, bind: &'a Bind, placement: &'a Placement<'a>) -> Self {
        let Decider { planner, checkout, .. } = *decider;
        let memory = bind.memory.as_ref();

        let local = checkout.state(&bind.source);
        let is_in_repository = planner.is_in_repository(bind, checkout);
        let is_in_project = bind.is_inside()
            || is_in_repository
            || bind.origin == Origin::File
            || decider.links_into_project(&bind.source);

        let has_data = memory.is_some_and(|known| decider.may_have_files(known, placement));
        let is_gone = |known: &RecordedBind| {
            let mut kinds = decider.recorded_kinds(known, placement, &known.source).into_iter();
            !planner.is_deployed(&known.service) && kinds.all(|kind| kind == Some(PathKind::Missing))
        };
        let copied = memory.filter(|known| known.usage == BindUse::Copied);
        let empty_copy = copied.filter(|known| known.began_empty && local.kind == PathKind::Missing);
        let last = planner.record.find(&bind.service, &bind.target);

        Self {
            decider,
            bind,
            placement,
            is_file: matches!(local.kind, PathKind::File | PathKind::EmptyFile),
            has_sources: (is_in_project || bind.earlier_source != bind.source) && has_sources(bind, checkout),
            is_in_project,
            is_in_repository,
            here: decider.find(bind, &local, &placement.hosts, &bind.source),
            earlier: decider.find(bind, &local, &placement.hosts, &bind.earlier_source),
            local,
            last: last.filter(|_| !bind.is_forgotten),
            written: memory.filter(|known| known.usage == BindUse::Written),
            has_data,
            is_gone: !has_data && memory.is_some_and(is_gone),
            was_copied: copied.is_some() && planner.request.copies != Some(false),
            empty_copy: empty_copy.map(|known| known.source.as_str()),
            is_deployed: planner.is_deployed(&bind.service),
            is_up: planner.request.one_off_volumes.is_none(),
        }
    }

    /// Whether the client has something that an empty directory would not replace.
    pub(super) fn has_files(&self) -> bool {
        has_content(self.local.kind) || self.is_file
    }
}

impl<'a> Decider<'a> {
    /// Whether a path leads through the project directory under another name, as `$PWD` may through a link.
    fn links_into_project(&self, source: &str) -> bool {
        let identity = |path: &Path| self.checkout.state(&path.to_string_lossy()).identity;
        let project = identity(&self.planner.project.directory);
        !project.is_empty() && Path::new(source).ancestors().any(|path| identity(path) == project)
    }

    /// What these hosts have at a path. `local` is the client's source of the bind.
    pub(super) fn find(
        &self,
        bind: &Bind,
        local: &PathState,
        hosts: &[&'a SurveyedHost],
        path: &str,
    ) -> Vec<Found<'a>> {
        // Only the engine knows what a template or a path in Docker's data directory stands for.
        let is_literal = !path.contains("{{") && docker_data_subpath(Path::new(path)).is_none();

        let found = hosts.iter().map(|&host| {
            let state = host.paths.get(path);
            let state_is = |test: &dyn Fn(&PathState) -> bool| state.is_some_and(test);
            let is_same = state_is(&|state| !state.identity.is_empty() && state.identity == local.identity);

            let lacks = match state.map(|state| state.kind) {
                // A host that is down or does not respond is not trusted with the path of another checkout.
                None => !host.id.is_empty() && bind.earlier_source != path,
                Some(PathKind::EmptyDirectory) => local.kind != PathKind::EmptyDirectory,
                Some(kind) => kind == PathKind::Missing,
            };

            Found {
                host,
                state,
                is_filled: state_is(&|state| has_content(state.kind)),
                is_same,
                is_equal: is_same
                    || state_is(&|state| {
                        !state.digest.is_empty() && state.digest == self.checkout.digest(&bind.source)
                    }),
                lacks: lacks && is_literal && !is_same,
            }
        });
        found.collect()
    }

    /// What a record's hosts have at a path. One that is down or removed may have anything.
    pub(super) fn recorded_kinds(
        &self,
        known: &RecordedBind,
        placement: &Placement<'_>,
        path: &str,
    ) -> Vec<Option<PathKind>> {
        if known.hosts.is_empty() {
            return placement.hosts.iter().map(|host| kind_on(host, path)).collect();
        }
        known
            .hosts
            .keys()
            .map(|id| kind_on(self.host(id.as_str())?, path))
            .collect()
    }

    pub(super) fn may_have_files(&self, known: &RecordedBind, placement: &Placement<'_>) -> bool {
        let mut kinds = self.recorded_kinds(known, placement, &known.source).into_iter();
        known.source.contains("{{") || kinds.any(|kind| kind.is_none_or(has_content))
    }
}

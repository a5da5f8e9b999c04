//! The rules for one bind, given the hosts of its service.

use std::borrow::Cow;
use std::path::Path;

use berth_wire::binds::{BindUse, PathKind, PathState, RecordedBind, SurveyedHost};
use berth_wire::docker::Mount;
use berth_wire::host_paths::docker_data_subpath;

use super::Decider;
use super::content::has_sources;
use super::declared::{Bind, Origin};
use super::hosts::{Placement, has_content, is_remote, kind_on};
use crate::names::HOST_LABEL;

/// Frees a service from files that the checkout does not have.
const SHARE_DATA: &str = "put it on network storage, and choose its hosts in a stack's deploy.placement.constraints";
/// The extensions of SQLite's files.
const DATABASE_EXTENSIONS: [&str; 3] = ["db", "sqlite", "sqlite3"];

/// What becomes of a bind.
#[derive(Default)]
pub(super) struct Verdict {
    /// The mount that replaces it.
    pub(super) copy: Option<Mount>,
    /// Otherwise its host path.
    pub(super) source: String,
    pub(super) usage: BindUse,
    /// The change after which it would tie the service to no host.
    pub(super) remedy: String,
    pub(super) warnings: Vec<String>,
    /// Why the service must not be deployed.
    pub(super) error: Option<String>,
}

/// Why a bind cannot be copied.
struct Obstacle {
    reason: String,
    /// The change that would remove it.
    advice: String,
}

struct Case<'a> {
    decider: &'a Decider<'a>,
    bind: &'a Bind,
    placement: &'a Placement<'a>,
    /// What the client has at the source.
    local: PathState,
}

fn names(hosts: &[&SurveyedHost]) -> String {
    Vec::from_iter(hosts.iter().map(|host| host.name.as_str())).join(", ")
}

/// A path for a command that the user may paste.
fn quote(path: &str) -> Cow<'_, str> {
    shlex::try_quote(path).unwrap_or_default()
}

fn describe_lack(path: &str, hosts: &[&SurveyedHost]) -> String {
    format!(
        "there are no files at {path} on {}, so the service gets an empty directory",
        names(hosts)
    )
}

impl Decider<'_> {
    /// Such as `/srv/shop/data on a`.
    fn location(&self, known: &RecordedBind) -> String {
        let hosts = known
            .hosts
            .iter()
            .map(|(id, name)| self.host(id).map_or(name, |host| &host.name).as_str());
        match Vec::from_iter(hosts).join(", ").as_str() {
            "" => known.source.clone(),
            hosts => format!("{} on {hosts}", known.source),
        }
    }

    /// What to say of a bind whose place a volume takes, unless it has no files.
    pub(super) fn describe_displaced(&self, known: &RecordedBind) -> Option<String> {
        let hosts = if known.hosts.is_empty() {
            Vec::from_iter(self.hosts)
        } else {
            self.hosts_of(known)
        };
        let RecordedBind {
            service,
            source,
            target,
            name,
            ..
        } = known;
        let mut text = format!(
            "service {service}: the data of {target} is in {}, and does not move to the volume",
            self.location(known)
        );
        if !self.is_local {
            let host = hosts
                .first()
                .filter(|host| !host.id.is_empty() && !known.hosts.is_empty());
            let through = host.map_or_else(String::new, |host| format!("berth -H ssh://root@{} ", host.name));
            let script = r#"'[ -z "$(ls -A "$0")" ] && cp -a /old/. "$0"'"#;
            let [source, target, name] = [source, target, name].map(|path| quote(path));
            text = format!(
                "{text}: unless the volume has the data already, stop the service and copy it through that host with \
                 {through}compose run --rm --no-deps -u 0 -v {source}:/old --entrypoint sh {service} -c {script} \
                 {target}, which fails if the volume has files; once the data is there, run up --forget-bind {name}"
            );
        }
        hosts
            .iter()
            .any(|host| kind_on(host, source).is_none_or(has_content))
            .then_some(text)
    }

    pub(super) fn judge(&self, bind: &Bind, placement: &Placement<'_>) -> Verdict {
        let local = self.checkout.state(&bind.source);
        Case {
            decider: self,
            bind,
            placement,
            local,
        }
        .judge()
    }
}

impl Case<'_> {
    fn judge(&self) -> Verdict {
        let (bind, planner) = (self.bind, self.decider.planner);
        let was_copied = bind.was(BindUse::Copied) && planner.request.copies != Some(false);
        let is_kept = was_copied && !bind.is_writable() && planner.is_deployed(&bind.service);
        if let Some(id) = self.empty_copy().filter(|_| is_kept) {
            return Verdict {
                copy: Some(self.decider.checkout.mount(id, &bind.target)),
                usage: BindUse::Copied,
                ..Verdict::default()
            };
        }
        let is_changed = !was_copied && self.may_be_changed_on_host();
        let is_data = bind.is_writable() || is_changed;
        let stays = self.stays(is_data);
        let is_written = !bind.is_read_only || is_changed && stays && bind.writer.is_none();
        let mut verdict = Verdict {
            source: if stays { &bind.earlier_source } else { &bind.source }.clone(),
            usage: if is_written { BindUse::Written } else { BindUse::Read },
            ..Verdict::default()
        };
        let mut lacking = self.hosts_where(|host| self.lacks(host, &verdict.source));
        if !lacking.is_empty() && self.works_without(&lacking, &verdict.source) {
            verdict
                .warnings
                .extend((!is_data).then(|| describe_lack(&verdict.source, &lacking)));
            lacking.clear();
        }
        let mut obstacle = self
            .obstacle(was_copied, is_changed)
            .or_else(|| self.hollowness(was_copied));
        if obstacle.is_none() && (was_copied || planner.copies_binds() || !lacking.is_empty()) {
            match self.copy() {
                Ok(copied) => return copied,
                Err(reason) => {
                    let advice = "bind only readable project files that it needs, or build them into the image".into();
                    obstacle = Some(Obstacle { reason, advice });
                }
            }
        }
        verdict.remedy = self.remedy(obstacle.as_ref(), is_data);
        if let Some(obstacle) = &obstacle {
            let is_expected = planner.request.copies == Some(true) && (bind.is_read_only || self.is_file());
            let last = planner
                .record
                .find(&bind.service, &bind.target)
                .filter(|_| !bind.is_forgotten);
            let replaces_copy = last.is_some_and(|last| last.usage == BindUse::Copied) && !lacking.is_empty();
            if (was_copied || replaces_copy) && self.local.kind == PathKind::Missing && self.empty_copy().is_none() {
                verdict.error = Some(self.describe_lost_copy());
                return verdict;
            } else if was_copied || is_expected && bind.is_inside() {
                verdict
                    .warnings
                    .push(format!("it is not copied, since {}", obstacle.reason));
            }
            self.check_lacking(&lacking, obstacle, &mut verdict);
        }
        if is_data {
            self.check_hosts(&mut verdict);
            self.check_former_source(&mut verdict);
            self.check_vanished(&mut verdict);
        }
        if verdict.error.is_none() && self.is_undeployed(&verdict.source) {
            verdict.error = Some(self.describe_undeployed(&verdict, is_data));
        }
        verdict.warnings.extend(self.describe_source(&verdict.source, is_data));
        verdict
    }

    fn remedy(&self, obstacle: Option<&Obstacle>, is_data: bool) -> String {
        let (bind, planner) = (self.bind, self.decider.planner);
        match obstacle {
            None => "pass --copy-binds".to_owned(),
            // Outside the project, the client's lack of files does not tell data from configuration.
            Some(Obstacle { advice, .. }) if is_data && !bind.is_inside() => {
                format!("{SHARE_DATA}; or pass --copy-binds, and {advice}")
            }
            Some(_) if is_data && !has_content(self.local.kind) => SHARE_DATA.to_owned(),
            Some(Obstacle { advice, .. }) if planner.copies_binds() => advice.clone(),
            Some(Obstacle { advice, .. }) => format!("pass --copy-binds, and {advice}"),
        }
    }

    /// The ID of the last copy, if that is of an empty directory which this checkout lacks, as a clone does.
    fn empty_copy(&self) -> Option<&str> {
        let known = self.bind.memory.as_ref()?;
        (known.usage == BindUse::Copied && known.began_empty && self.local.kind == PathKind::Missing)
            .then_some(known.source.as_str())
    }

    /// Whether a host has content at this path that is not known to equal the client's.
    fn differs(&self, path: &str) -> bool {
        let mut states = self.placement.hosts.iter().filter_map(|host| host.paths.get(path));
        states.any(|state| has_content(state.kind) && !self.is_equal(state))
    }

    /// Whether an automatic copy would replace the other content of a live bind.
    fn would_be_replaced(&self) -> bool {
        let (bind, planner) = (self.bind, self.decider.planner);
        planner.request.one_off_volumes.is_none()
            && !(planner.copies_binds() && self.hollowness(false).is_none())
            && (has_content(self.local.kind) || self.is_file())
            && self.placement.hosts.iter().any(|host| self.lacks(host, &bind.source))
            && self.differs(&bind.earlier_source)
    }

    /// Whether `up` would leave out the client's source code or configuration by using this path.
    fn is_undeployed(&self, path: &str) -> bool {
        let (bind, planner, checkout) = (self.bind, self.decider.planner, self.decider.checkout);
        let began_empty = bind.memory.as_ref().is_some_and(|known| known.began_empty);
        let will_do = |state: &PathState| {
            bind.is_writable() && (began_empty || state.resembles_data)
                || path == bind.source && has_content(state.kind) && state.digest.is_empty()
                || self.is_equal(state)
        };
        let mut states = self.placement.hosts.iter().filter_map(|host| host.paths.get(path));
        planner.request.one_off_volumes.is_none()
            && planner.request.copies != Some(false)
            && self.differs(path)
            && !states.any(will_do)
            && planner.is_compared(bind, checkout)
            && has_sources(bind, checkout)
    }

    fn describe_undeployed(&self, verdict: &Verdict, is_data: bool) -> String {
        let (bind, path, flag) = (self.bind, &verdict.source, self.flag());
        let is_on_hosts = *path != bind.source && self.hosts_where(|host| self.lacks(host, &bind.source)).is_empty();
        let advice = if !is_data {
            verdict.remedy.clone()
        } else if is_on_hosts {
            format!("run {flag}")
        } else if !bind.is_inside() {
            "put them there yourself".to_owned()
        } else if bind.is_writable() {
            format!("add :ro to its mounts if no service writes it, and run {flag} --copy-binds")
        } else {
            format!("run {flag} --copy-binds")
        };
        format!(
            "this checkout's files would not be deployed, since it uses other ones in {path} on {}: to deploy them, \
             {advice}; to keep the host's, pass --no-copy-binds",
            names(&self.placement.hosts)
        )
    }

    /// Whether a record's path is missing while its service is down.
    fn is_gone(&self, known: &RecordedBind) -> bool {
        let kinds = self.recorded_kinds(known, &known.source);
        !self.decider.planner.is_deployed(&known.service)
            && !self.may_have_files(known)
            && kinds.iter().all(|kind| *kind == Some(PathKind::Missing))
    }

    fn flag(&self) -> String {
        format!("up --forget-bind {}", quote(self.bind.shown()))
    }

    fn describe_lost_copy(&self) -> String {
        let (target, flag) = (&self.bind.target, self.flag());
        format!("the content of {target} was copied, and this checkout lacks it: restore it, or do without by {flag}")
    }

    /// Whether two paths lead to the same files.
    fn is_one_place(&self, one: &str, other: &str) -> bool {
        let is_linked = |host: &&SurveyedHost| {
            let states = host.paths.get(one).zip(host.paths.get(other));
            states.is_some_and(|(one, other)| !one.identity.is_empty() && one.identity == other.identity)
        };
        one == other || !self.placement.hosts.is_empty() && self.placement.hosts.iter().all(is_linked)
    }

    /// Whether the bind keeps the path of an earlier checkout.
    fn stays(&self, is_data: bool) -> bool {
        let bind = self.bind;
        if bind.earlier_source == bind.source {
            true
        } else if self.decider.is_local || self.is_one_place(&bind.earlier_source, &bind.source) {
            // Release directories link to shared files, and the older ones get deleted.
            false
        } else if is_data {
            self.data_stays()
        } else {
            self.earlier_source_will_do() || self.would_be_replaced()
        }
    }

    /// Whether a deployed live bind stays as it is although these hosts lack it: they run nothing, or a copy would
    /// replace what another host has.
    fn works_without(&self, lacking: &[&SurveyedHost], path: &str) -> bool {
        let (bind, planner) = (self.bind, self.decider.planner);
        let last = planner
            .record
            .find(&bind.service, &bind.target)
            .filter(|_| !bind.is_forgotten);
        let mut states = self.placement.hosts.iter().filter_map(|host| host.paths.get(path));
        let are_idle = lacking.iter().all(|host| !host.is_available);
        planner.is_deployed(&bind.service)
            && last.is_some_and(|last| last.source == path)
            && states.any(|state| has_content(state.kind) && (are_idle || !self.is_equal(state)))
    }

    /// Unlike the source of a bind, the device of a volume is not created.
    fn lacks_device(&self, path: &str) -> bool {
        let mut hosts = self.placement.hosts.iter();
        matches!(self.bind.origin, Origin::Volume(_))
            && self.bind.writer.is_none()
            && !self.decider.planner.is_deployed(&self.bind.service)
            && hosts.all(|host| kind_on(host, path) == Some(PathKind::Missing))
    }

    /// Whether the source is in the project directory, which `$PWD` may name through a link.
    fn is_in_project(&self) -> bool {
        let identity = |path: &Path| self.decider.checkout.state(&path.to_string_lossy()).identity;
        self.bind.is_inside() || {
            let own = identity(&self.decider.planner.project.directory);
            !own.is_empty()
                && Path::new(&self.bind.source)
                    .ancestors()
                    .any(|path| identity(path) == own)
        }
    }

    /// Keeps a directory of placeholders or a README from replacing a host's files.
    fn hollowness(&self, was_copied: bool) -> Option<Obstacle> {
        let filled = self.hosts_where(|host| kind_on(host, &self.bind.earlier_source).is_some_and(has_content));
        let is_hollow = || {
            self.local.kind == PathKind::EmptyDirectory
                || self.local.kind == PathKind::Directory
                    && self.differs(&self.bind.earlier_source)
                    && !has_sources(self.bind, self.decider.checkout)
        };
        (!was_copied && !filled.is_empty() && is_hollow()).then(|| Obstacle {
            reason: "this checkout has no files there".to_owned(),
            advice: "deploy from a checkout that has its files".to_owned(),
        })
    }

    fn is_database(&self) -> bool {
        let extension = Path::new(&self.bind.source).extension().unwrap_or_default();
        self.local.resembles_data && DATABASE_EXTENSIONS.iter().any(|known| extension == *known)
    }

    fn is_file(&self) -> bool {
        matches!(self.local.kind, PathKind::File | PathKind::EmptyFile)
    }

    fn hosts_where(&self, test: impl Fn(&SurveyedHost) -> bool) -> Vec<&SurveyedHost> {
        self.placement.hosts.iter().copied().filter(|host| test(host)).collect()
    }

    /// What a record's hosts have at a path. One that is down or removed may have anything.
    fn recorded_kinds(&self, known: &RecordedBind, path: &str) -> Vec<Option<PathKind>> {
        if known.hosts.is_empty() {
            return self.placement.hosts.iter().map(|host| kind_on(host, path)).collect();
        }
        known
            .hosts
            .keys()
            .map(|id| kind_on(self.decider.host(id)?, path))
            .collect()
    }

    fn may_have_files(&self, known: &RecordedBind) -> bool {
        let kinds = self.recorded_kinds(known, &known.source);
        known.source.contains("{{") || kinds.into_iter().any(|kind| kind.is_none_or(has_content))
    }

    fn is_same(&self, state: &PathState) -> bool {
        !state.identity.is_empty() && state.identity == self.local.identity
    }

    fn is_equal(&self, state: &PathState) -> bool {
        self.is_same(state)
            || !state.digest.is_empty() && state.digest == self.decider.checkout.digest(&self.bind.source)
    }

    /// Whether the service would get an empty directory on this host, where it would get something else here.
    fn lacks(&self, host: &SurveyedHost, path: &str) -> bool {
        // The engine decides what these stand for.
        if path.contains("{{") || docker_data_subpath(Path::new(path)).is_some() {
            return false;
        }
        let Some(state) = host.paths.get(path) else {
            // A host that is down or too old to respond is not trusted with the path of another checkout.
            return !host.id.is_empty() && self.bind.earlier_source != path;
        };
        let is_hollow = state.kind == PathKind::EmptyDirectory && self.local.kind != PathKind::EmptyDirectory;
        (state.kind == PathKind::Missing || is_hollow) && !self.is_same(state)
    }

    /// Whether a copy could replace or freeze something that a service has written.
    fn may_be_changed_on_host(&self) -> bool {
        let (bind, path) = (self.bind, &self.bind.earlier_source);
        let known = bind.memory.as_ref().filter(|known| known.usage == BindUse::Written);
        if bind.is_read_only && known.is_none() {
            return false;
        }
        let began_empty = known.is_some_and(|known| known.began_empty);
        let recorded = known.map(|known| self.decider.hosts_of(known)).unwrap_or_default();
        let states = recorded
            .iter()
            .chain(&self.placement.hosts)
            .filter_map(|host| host.paths.get(path));
        let mut filled = states.filter(|state| has_content(state.kind));
        filled.any(|state| !bind.is_read_only && (began_empty || state.resembles_data) || !self.is_equal(state))
            || known.is_some_and(|known| self.recorded_kinds(known, path).contains(&None))
    }

    /// Whether data stays in the checkout that has it. All binds that follow one record get the same result.
    fn data_stays(&self) -> bool {
        let Some(known) = &self.bind.memory else {
            return true;
        };
        let here = self.decider.planner.resolve(&known.name);
        let mut kinds = self.recorded_kinds(known, &here).into_iter();
        let is_filled = kinds.any(|kind| has_content(kind.unwrap_or_else(|| self.decider.checkout.state(&here).kind)));
        if self.decider.planner.request.is_stack {
            // The data may have been moved, or the project's directory renamed.
            let exists = |kind: &Option<PathKind>| kind.is_some_and(|kind| kind != PathKind::Missing);
            let has_moved = self.is_gone(known) && self.recorded_kinds(known, &here).iter().any(exists);
            !(is_filled || has_moved) || self.may_have_files(known)
        } else {
            // As with Docker, a second working copy that binds itself brings its own source code.
            self.may_have_files(known) && !(is_filled && known.name == ".")
        }
    }

    /// Whether a read-only bind gains nothing by changing to this checkout's path.
    fn earlier_source_will_do(&self) -> bool {
        let bind = self.bind;
        let will_do = |host: &&SurveyedHost| {
            let is_absent = !has_content(self.local.kind) && !kind_on(host, &bind.source).is_some_and(has_content);
            let follows = self.decider.planner.request.options.follows_checkout;
            if follows && host.paths.get(&bind.source).is_some_and(|state| self.is_same(state)) && !is_absent {
                return false;
            }
            let is_nowhere = self.local.kind == PathKind::Missing
                && matches!(
                    kind_on(host, &bind.source),
                    Some(PathKind::Missing | PathKind::EmptyDirectory)
                );
            host.paths.get(&bind.earlier_source).is_some_and(|state| {
                is_absent && !self.is_file() && has_content(state.kind)
                    || self.decider.planner.is_deployed(&bind.service) && (is_nowhere || self.is_equal(state))
            })
        };
        self.placement.hosts.iter().all(will_do)
    }

    fn obstacle(&self, was_copied: bool, is_changed: bool) -> Option<Obstacle> {
        const IF_READ: &str = "add :ro if the service only reads it";
        let (bind, kind) = (self.bind, self.local.kind);
        let of = |reason: &str, advice: &str| {
            Some(Obstacle {
                reason: reason.to_owned(),
                advice: advice.to_owned(),
            })
        };
        let for_data = format!("{IF_READ} (data belongs in a named volume)");
        if matches!(bind.origin, Origin::Volume(_)) {
            of(
                "it is the device of a volume",
                "bind it directly with :ro if the service only reads it",
            )
        } else if bind.origin != Origin::File && !self.is_in_project() {
            of(
                "it is outside the project",
                "move it into the project with :ro if the service only reads it",
            )
        } else if !bind.is_read_only && !self.is_file() && bind.writer.is_none() {
            of("it is a writable directory", &for_data)
        } else if let Some(writer) = &bind.writer {
            let reason = format!("service {writer} can write it through another mount");
            of(&reason, "add :ro to all its mounts if no service writes it")
        } else if matches!(kind, PathKind::Missing | PathKind::Special) {
            of("this checkout has no file or directory there", "add it to the project")
        } else if is_changed {
            let first = if bind.is_read_only {
                String::new()
            } else {
                format!("{IF_READ}, and ")
            };
            of(
                "a service may have written the host's",
                &format!("{first}replace the host's with {}", self.flag()),
            )
        } else if !bind.is_read_only && (kind == PathKind::EmptyFile || self.is_database()) && !was_copied {
            of(
                "it is a database or an empty writable file, which the service probably writes",
                &for_data,
            )
        } else {
            None
        }
    }

    fn copy(&self) -> Result<Verdict, String> {
        let (bind, decider) = (self.bind, self.decider);
        let (mount, mut warnings) = if decider.planner.selected.contains(&bind.service) {
            decider.checkout.copy(decider.copy_request(bind))?
        } else {
            (Mount::image("", "", &bind.target), Vec::new())
        };
        let is_new = bind.memory.as_ref().is_none_or(|known| known.source != mount.source);
        let is_empty = self.local.kind == PathKind::EmptyDirectory;
        if !is_new {
            warnings.clear();
        } else if decider.planner.project.services[&bind.service].has_secret_at(&bind.target) {
            warnings.push("the secret is on the host's disk, unencrypted, while this container exists".to_owned());
        } else if is_empty {
            warnings.push("it has no files in this checkout, so its copy is empty".to_owned());
        }
        if !bind.is_read_only {
            let advice = "add :ro to confirm that, or keep its directory in a named volume if the service writes it";
            warnings.push(format!("it is copied, and the copy is read-only: {advice}"));
        }
        Ok(Verdict {
            copy: Some(mount),
            usage: BindUse::Copied,
            error: (is_empty && is_new && bind.was(BindUse::Copied)).then(|| self.describe_lost_copy()),
            warnings,
            ..Verdict::default()
        })
    }

    /// For a bind that is not copied, although these hosts lack it.
    fn check_lacking(&self, lacking: &[&SurveyedHost], obstacle: &Obstacle, verdict: &mut Verdict) {
        if lacking.is_empty() {
            return;
        }
        let (bind, path, hosts) = (self.bind, &verdict.source, names(lacking));
        let has_files = has_content(self.local.kind) || self.is_file();
        if has_files && !self.may_start_empty(lacking, path) {
            let Obstacle { reason, advice } = obstacle;
            verdict.error = Some(format!(
                "the service would get an empty directory on {hosts}, and it cannot be copied, since {reason}: \
                 {advice}, or put it at {path} there yourself"
            ));
        } else if self.lacks_device(path) {
            verdict.error = Some(format!("the device of a volume must exist: create {path} on {hosts}"));
        } else if has_files || !bind.is_writable() {
            verdict.warnings.push(describe_lack(path, lacking));
        }
    }

    /// Whether the client's files are probably not meant for the service: they are those of its own machine, or of a
    /// local run beside data that the hosts already keep.
    fn may_start_empty(&self, lacking: &[&SurveyedHost], path: &str) -> bool {
        let (bind, is_directory) = (self.bind, self.local.kind == PathKind::Directory);
        let is_prepared = lacking
            .iter()
            .all(|host| kind_on(host, path) == Some(PathKind::EmptyDirectory));
        let known = bind
            .memory
            .as_ref()
            .filter(|known| known.usage == BindUse::Written && known.source == path);
        let is_established = known.is_some_and(|known| {
            let stored = self.decider.planner.observed.find(&known.service, &known.target);
            stored.is_some_and(|stored| !stored.name.is_empty()) || self.may_have_files(known)
        });
        let is_on_other_hosts = lacking.len() < self.placement.hosts.len();
        let is_data = is_established && !(bind.is_inside() && has_sources(bind, self.decider.checkout));
        is_directory && bind.is_writable() && (is_data || !bind.is_inside() && is_prepared)
            || !bind.is_inside() && is_on_other_hosts
    }

    /// Lets data change hosts only if the user has chosen a host that has it.
    fn check_hosts(&self, verdict: &mut Verdict) {
        let (decider, placement, path) = (self.decider, self.placement, &verdict.source);
        let known = self
            .bind
            .memory
            .as_ref()
            .filter(|known| known.usage == BindUse::Written);
        let Some(known) = known.filter(|known| !known.hosts.is_empty() && self.may_have_files(known)) else {
            return;
        };
        let (recorded, old) = (Placement::on(decider.hosts_of(known)), decider.location(known));
        let is_empty = |kind: PathKind| !has_content(kind) && !path.contains("{{");
        let empty = self.hosts_where(|host| !recorded.includes(host) && kind_on(host, path).is_some_and(is_empty));
        let (is_own, hosts) = (decider.own_data(self.bind).is_some(), names(&placement.hosts));
        if !is_own || placement.hosts.is_empty() || decider.includes_host_of(placement, known) {
            let is_held = decider.planner.requirements[&self.bind.service].has_volume;
            let expects_files = is_own && !is_held || self.bind.is_read_only || self.bind.origin == Origin::CommandLine;
            if !empty.is_empty() && expects_files && !is_remote(placement, path) {
                let empty = names(&empty);
                verdict.warnings.push(format!(
                    "its files are in {old}, and on {empty} it would start without them"
                ));
            }
        } else if empty.is_empty() && placement.is_chosen {
            verdict.warnings.push(format!(
                "it now uses the files on {hosts}, and no longer those in {old}"
            ));
        } else {
            let request = &decider.planner.request;
            let advice = if request.is_stack && request.one_off_volumes.is_none() {
                "constrain it to"
            } else {
                "run the command through"
            };
            let gone = if recorded.hosts.is_empty() {
                ", which has left the cluster"
            } else {
                ""
            };
            let afresh = if request.one_off_volumes.is_none() || recorded.hosts.is_empty() {
                format!(", copying it first if need be, or start without it by {}", self.flag())
            } else {
                format!(", as with -H ssh://root@{}", recorded.hosts[0].name)
            };
            verdict.error = Some(format!(
                "its data is in {old}{gone}, but the service would run on {hosts}: {advice} a host that has the \
                 data at that path{afresh}"
            ));
        }
    }

    /// For a path that a container has mounted, and whose checkout was deleted or whose disk is not mounted.
    fn check_vanished(&self, verdict: &mut Verdict) {
        let (decider, path) = (self.decider, &verdict.source);
        let gone = self.hosts_where(|host| {
            let has_used = decider.planner.containers_of(&self.bind.service).any(|one| {
                one.state != "created"
                    && (host.id.is_empty() || one.labels.get(HOST_LABEL) == Some(&host.name))
                    && one.mounts.iter().any(|mount| mount.source == *path)
            });
            has_used && kind_on(host, path) == Some(PathKind::Missing) && self.lacks(host, path)
        });
        let is_up = decider.planner.request.one_off_volumes.is_none();
        if !gone.is_empty() && is_up && self.bind.was(BindUse::Written) && !decider.is_local {
            let (hosts, flag) = (names(&gone), self.flag());
            verdict.error = Some(format!(
                "{path} has vanished from {hosts}: restore it, or start without it by {flag}"
            ));
        }
        // After `down`, deleting the path is also the way to start afresh.
        let is_empty = self
            .hosts_where(|host| kind_on(host, path).is_none_or(has_content))
            .is_empty();
        let known = self.bind.memory.as_ref().filter(|_| is_empty && !decider.is_local);
        if let Some(known) = known.filter(|known| known.usage == BindUse::Written && self.is_gone(known)) {
            let old = decider.location(known);
            verdict
                .warnings
                .push(format!("{old} is gone, so it starts without any data that was there"));
        }
    }

    /// For a mount point whose source has changed. A variable or `~` may be the only cause.
    fn check_former_source(&self, verdict: &mut Verdict) {
        let (bind, planner, path) = (self.bind, self.decider.planner, &verdict.source);
        let renamed = bind.memory.as_ref().filter(|known| known.name == bind.name);
        let former = planner.record.find(&bind.service, &bind.target).or(renamed);
        let Some(former) = former.filter(|one| one.usage == BindUse::Written && bind.origin != Origin::CommandLine)
        else {
            return;
        };
        let has_left = bind.is_forgotten && !self.decider.includes_host_of(self.placement, former);
        if self.is_one_place(&former.source, path) && !has_left || !self.may_have_files(former) {
            return;
        }
        let is_empty = self
            .hosts_where(|host| kind_on(host, path).is_none_or(has_content))
            .is_empty();
        let (old, hosts) = (self.decider.location(former), names(&self.placement.hosts));
        let is_meant = bind.is_forgotten || planner.forgets(&former.name) || planner.request.one_off_volumes.is_some();
        if is_empty && !is_meant && !self.decider.is_local {
            verdict.error = Some(format!(
                "the data of {} is in {old}, and {path} is empty: name that path, move the data, or start without it \
                 by {}",
                bind.target,
                self.flag()
            ));
        } else {
            verdict.warnings.push(format!(
                "it now uses {path} on {hosts}, and its former files stay in {old}"
            ));
        }
    }

    /// Says so if a live bind is not what the client sees.
    fn describe_source(&self, path: &str, is_data: bool) -> Option<String> {
        let (bind, hosts) = (self.bind, names(&self.placement.hosts));
        if path != bind.source {
            let is_empty = self
                .hosts_where(|host| kind_on(host, path).is_none_or(has_content))
                .is_empty();
            // A client of 0.1.0 may have moved the service away from its data.
            let is_filled = |host: &SurveyedHost| kind_on(host, &bind.source).is_some_and(has_content);
            let doubt = format!("but {} has files too: check which of them are its data", bind.source);
            let why = match (is_data, has_content(self.local.kind)) {
                (true, _) if is_empty => "which has no files: it never had any, or they were moved or deleted",
                (true, _) if !self.hosts_where(is_filled).is_empty() => &doubt,
                (true, true) => "where its data is, and not this checkout's files",
                (true, false) => "where its data is",
                (false, true) if self.differs(path) => "and not this checkout's files",
                (false, true) => "which has the same content and must not be deleted (--copy-binds needs no checkout)",
                (false, false) => "since this checkout has no files there",
            };
            return Some(format!(
                "it still uses {path} on {hosts}, {why}; {} changes to this checkout",
                self.flag()
            ));
        }
        let silent = self.hosts_where(|host| !host.id.is_empty() && !host.paths.contains_key(path));
        if !silent.is_empty() && bind.memory.is_none() {
            return Some(format!(
                "cannot check {path} on {}, where it may be empty",
                names(&silent)
            ));
        }
        let is_other = |state: &PathState| has_content(state.kind) && !self.is_same(state);
        let others = self.hosts_where(|host| host.paths.get(path).is_some_and(is_other));
        let mut states = others.iter().filter_map(|host| host.paths.get(path));
        let differs = states.any(|state| !state.digest.is_empty() && !self.is_equal(state));
        let detail = if differs { ", whose content differs" } else { "" };
        let advice = if is_data || !has_content(self.local.kind) {
            ""
        } else {
            "; --copy-binds deploys this one"
        };
        let is_expected = bind.was(BindUse::Written) && !has_content(self.local.kind);
        (bind.is_inside() && !others.is_empty() && !is_expected).then(|| {
            format!(
                "it uses {path} on {}, and not this machine's{detail}{advice}",
                names(&others)
            )
        })
    }
}

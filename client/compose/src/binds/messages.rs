//! Words the refusals, warnings and remedies of binds.

use std::borrow::Cow;

use berth_wire::binds::RecordedBind;
use berth_wire::data::Cause;

use super::Decider;
use super::class::{Classified, Obstacle};
use super::declared::Origin;
use super::facts::{Facts, Found, names};
use super::hosts::{Placement, has_content, is_remote, kind_on};
use super::risks::Risks;
use super::trees::Release;
use super::verdict::Loss;
use crate::names::HOST_LABEL;

/// Frees a service from files that the checkout does not have.
const SHARE_DATA: &str = "put it on network storage, and choose its hosts in a stack's deploy.placement.constraints";
const IF_READ: &str = "add :ro if the service only reads it";

/// A path for a command that the user may paste.
fn quote(path: &str) -> Cow<'_, str> {
    shlex::try_quote(path).unwrap_or_default()
}

impl Decider<'_> {
    /// The names of a record's hosts.
    pub(super) fn holders(&self, known: &RecordedBind) -> String {
        let hosts = known.hosts.iter();
        Vec::from_iter(hosts.map(|(id, name)| self.host(id).map_or(name, |host| &host.name).as_str())).join(", ")
    }

    /// Such as `/srv/shop/data on a`.
    fn location(&self, known: &RecordedBind) -> String {
        match self.holders(known).as_str() {
            "" => known.source.clone(),
            hosts => format!("{} on {hosts}", known.source),
        }
    }

    /// What to say of a bind whose place a volume takes, unless it has no files or a rollback has already left it.
    pub(super) fn describe_displaced(&self, known: &RecordedBind) -> Option<String> {
        let (service, source, target, old) = (&known.service, &known.source, &known.target, self.location(known));
        let hosts = if known.hosts.is_empty() {
            Vec::from_iter(self.hosts)
        } else {
            self.hosts_of(known)
        };
        let mut text = format!("service {service}: the data of {target} is in {old}, and does not move to the volume");
        if !self.is_local {
            let host = hosts
                .first()
                .filter(|one| !one.id.is_empty() && !known.hosts.is_empty());
            let through = host.map_or_else(String::new, |host| format!("berth -H ssh://root@{} ", host.name));
            let script = r#"'[ -z "$(ls -A "$0")" ] && cp -a /old/. "$0"'"#;
            let [source, target, name] = [source, target, &known.name].map(|path| quote(path));
            text = format!(
                "{text}: unless the volume has the data already, stop the service and copy it through that host with \
                 {through}compose run --rm --no-deps -u 0 -v {source}:/old --entrypoint sh {service} -c {script} \
                 {target}, which fails if the volume has files; once the data is there, run up --forget-bind {name}"
            );
        }
        let has_files = hosts.iter().any(|host| kind_on(host, source).is_none_or(has_content));
        (has_files && !self.planner.has_left(known)).then_some(text)
    }
}

impl Facts<'_> {
    fn flag(&self) -> String {
        format!("up --forget-bind {}", quote(self.bind.shown()))
    }

    /// Why it is not copied, and the change that would allow that.
    fn explain(&self, obstacle: &Obstacle) -> (String, String) {
        let of = |reason: &str, advice: &str| (reason.to_owned(), advice.to_owned());
        let for_data = &format!("{IF_READ} (data belongs in a named volume)");
        match obstacle {
            Obstacle::Device => of(
                "it is the device of a volume",
                "bind it directly with :ro if the service only reads it",
            ),
            Obstacle::Outside => of(
                "it is outside the project",
                "move it into the project with :ro if the service only reads it",
            ),
            Obstacle::WritableDirectory => of("it is a writable directory", for_data),
            Obstacle::Writer(writer) => of(
                &format!("service {writer} can write it through another mount"),
                "add :ro to all its mounts if no service writes it",
            ),
            Obstacle::Missing => of("this checkout has no file or directory there", "add it to the project"),
            Obstacle::Changed => {
                let first = (!self.bind.is_read_only).then(|| format!("{IF_READ}, and "));
                let advice = format!("{}replace the host's with {}", first.unwrap_or_default(), self.flag());
                of("a service may have written the host's", &advice)
            }
            Obstacle::Database => of(
                "it is a database or an empty writable file, which the service probably writes",
                for_data,
            ),
            Obstacle::Hollow => of(
                "this checkout has no files there",
                "deploy from a checkout that has its files",
            ),
            Obstacle::Failed(reason) => of(
                reason,
                "bind only readable project files that it needs, or build them into the image",
            ),
        }
    }

    pub(super) fn remedy(&self, classified: &Classified) -> String {
        match classified.obstacle.as_ref().map(|one| self.explain(one).1) {
            None => "pass --copy-binds".to_owned(),
            // Outside the project, the client's lack of files does not tell data from configuration.
            Some(advice) if classified.is_data && !self.bind.is_inside() => {
                format!("{SHARE_DATA}; or pass --copy-binds, and {advice}")
            }
            Some(_) if classified.is_data && !has_content(self.local.kind) => SHARE_DATA.to_owned(),
            Some(advice) if self.decider.planner.copies_binds() => advice,
            Some(advice) => format!("pass --copy-binds, and {advice}"),
        }
    }

    pub(super) fn describe_lost_copy(&self) -> String {
        let (target, flag) = (&self.bind.target, self.flag());
        format!("the content of {target} was copied, and this checkout lacks it: restore it, or do without by {flag}")
    }

    pub(super) fn describe_loss(&self, loss: Loss, classified: &Classified, risks: &Risks<'_>) -> String {
        let Risks { path, lacking, .. } = risks;
        let (target, flag) = (&self.bind.target, self.flag());
        let location = |known: Option<&RecordedBind>| known.map(|one| self.decider.location(one)).unwrap_or_default();
        match loss {
            Loss::Copy => self.describe_lost_copy(),
            Loss::Namesake => format!(
                "{} has the data of a removed project of this name, which had other services: use this checkout's \
                 path by {flag}, or run up in that project's directory",
                location(self.written)
            ),
            Loss::Rival => format!(
                "project {0}, which these files named before, still writes {path}, and two databases would corrupt \
                 it: run compose -p {0} down first, or set the label berth.overlap=true (in a stack, under deploy)",
                risks.rival.unwrap_or_default()
            ),
            Loss::Vanished => format!(
                "{path} has vanished from {}: restore it, or start without it by {flag}",
                risks.vanished
            ),
            Loss::FormerSource => format!(
                "the data of {target} is in {}, and {path} is empty: name that path, move the data, or start without \
                 it by {flag}",
                location(risks.former)
            ),
            Loss::Evidence | Loss::Host => self.describe_better_data(risks),
            Loss::Files => {
                let (reason, advice) = classified
                    .obstacle
                    .as_ref()
                    .map(|one| self.explain(one))
                    .unwrap_or_default();
                format!(
                    "the service would get an empty directory on {lacking}, and it cannot be copied, since {reason}: \
                     {advice}, or put it at {path} there yourself"
                )
            }
            Loss::Device => format!("the device of a volume must exist: create {path} on {lacking}"),
            Loss::Volume => format!(
                "{}: restore the volume's mount, stop the service and copy its files, or start empty by {flag}",
                self.describe_volume(risks).unwrap_or_default()
            ),
            Loss::Edits => self.describe_undeployed(classified, risks),
        }
    }

    fn describe_volume(&self, risks: &Risks<'_>) -> Option<String> {
        let (container, mount) = risks.volume?;
        let host = container.labels.get(HOST_LABEL).map(|host| format!(" on {host}"));
        let (target, name, path, host) = (&self.bind.target, &mount.name, risks.path, host.unwrap_or_default());
        Some(format!(
            "the data of {target} is in the volume {name} ({}{host}), and {path} is empty",
            mount.source
        ))
    }

    fn describe_better_data(&self, risks: &Risks<'_>) -> String {
        let (path, flag, hosts) = (risks.path, self.flag(), names(risks.found, |_| true));
        let holder = risks
            .left
            .and_then(|known| self.decider.hosts_of(known).first().copied());
        let gone = if holder.is_none() {
            ", which has left the cluster"
        } else {
            ""
        };
        let is_stack = self.decider.planner.request.is_stack && self.is_up;
        let verb = if is_stack {
            "constrain it to"
        } else {
            "run the command through"
        };
        let afresh = match holder.filter(|_| !self.is_up) {
            None => format!("copying it first if need be, or start without it by {flag}"),
            Some(host) => format!("as with -H ssh://root@{}", host.name),
        };
        let go_there = format!("{verb} a host that has the data at that path, {afresh}");
        let Some((host, cause)) = &risks.cause else {
            let old = risks.left.map(|known| self.decider.location(known)).unwrap_or_default();
            return format!("its data is in {old}{gone}, but the service would run on {hosts}: {go_there}");
        };
        let advice = if matches!(cause, Cause::DiskMissing(_)) {
            format!(": mount it, or start empty by {flag}")
        } else if matches!(cause, Cause::LeftBehind(_)) {
            format!(": copy it back, or do without them by {flag}")
        } else {
            format!("{gone}: {go_there}")
        };
        format!("the service would run on {host}: {}{advice}", cause.describe(path))
    }

    fn describe_undeployed(&self, classified: &Classified, risks: &Risks<'_>) -> String {
        let (bind, path, flag) = (self.bind, risks.path, self.flag());
        let advice = if !classified.is_data {
            self.remedy(classified)
        } else if path != bind.source && !self.here.iter().any(|one| one.lacks) {
            format!("run {flag}")
        } else if !bind.is_inside() {
            "put them there yourself".to_owned()
        } else if bind.is_writable() {
            format!("add :ro to its mounts if no service writes it, and run {flag} --copy-binds")
        } else {
            format!("run {flag} --copy-binds")
        };
        let mut hosts = names(risks.found, |_| true);
        if let Some(Release::Written(file)) = &classified.release {
            hosts = format!("{hosts}, where {file:?} is new or changed");
        }
        format!(
            "this checkout's files would not be deployed, since it uses other ones in {path} on {hosts}: to deploy \
             them, {advice}; to keep the host's, pass --no-copy-binds"
        )
    }

    /// Where a live bind gets something else than the files suggest.
    pub(super) fn warnings(&self, classified: &Classified, risks: &Risks<'_>) -> Vec<String> {
        let (decider, bind, mut warnings) = (self.decider, self.bind, Vec::new());
        let Risks { path, lacking, .. } = risks;
        let is_asked = decider.planner.request.copies == Some(true) && (bind.is_read_only || self.is_file);
        if let Some(obstacle) = &classified.obstacle
            && (self.was_copied || is_asked && bind.is_inside())
        {
            warnings.push(format!("it is not copied, since {}", self.explain(obstacle).0));
        }
        let is_missed = if risks.works_without {
            !classified.is_data
        } else {
            self.has_files() || !bind.is_writable()
        };
        if is_missed && !lacking.is_empty() {
            warnings.push(format!(
                "there are no files at {path} on {lacking}, so the service gets an empty directory"
            ));
        }
        if classified.is_data {
            warnings.extend(self.describe_other_hosts(risks));
            let hosts = names(risks.found, |_| true);
            let former = risks.former.map(|known| decider.location(known));
            warnings
                .extend(former.map(|old| format!("it now uses {path} on {hosts}, and its former files stay in {old}")));
            warnings.extend(self.describe_volume(risks));
            let starts_empty = self.is_gone && !decider.is_local && risks.found.iter().all(Found::is_empty);
            let gone = self
                .written
                .filter(|_| starts_empty)
                .map(|known| decider.location(known));
            warnings.extend(gone.map(|old| format!("{old} is gone, so it starts without any data that was there")));
        }
        warnings.extend(self.describe_source(risks, classified.is_data));
        warnings
    }

    fn describe_other_hosts(&self, risks: &Risks<'_>) -> Option<String> {
        let (decider, bind, path) = (self.decider, self.bind, risks.path);
        let known = self.written.filter(|known| !known.hosts.is_empty() && self.has_data)?;
        let (recorded, old) = (Placement::on(decider.hosts_of(known)), decider.location(known));
        if risks.left.is_some() {
            let hosts = names(risks.found, |_| true);
            return Some(format!(
                "it now uses the files on {hosts}, and no longer those in {old}"
            ));
        }
        let empty = names(risks.found, |one| one.is_empty() && !recorded.includes(one.host));
        let is_free = decider.own_data(bind).is_some() && !decider.planner.requirements[&bind.service].has_volume;
        let expects_files = is_free || bind.is_read_only || bind.origin == Origin::CommandLine;
        (!empty.is_empty() && expects_files && !path.contains("{{") && !is_remote(self.placement, path))
            .then(|| format!("its files are in {old}, and on {empty} it would start without them"))
    }

    /// Says so if a live bind is not what the client sees.
    fn describe_source(&self, risks: &Risks<'_>, is_data: bool) -> Option<String> {
        let (bind, path, found, has_files) = (self.bind, risks.path, risks.found, has_content(self.local.kind));
        if path != bind.source {
            // A client of 0.1.0 may have moved the service away from its data.
            let doubt = format!("but {} has files too: check which of them are its data", bind.source);
            let is_empty = found.iter().all(Found::is_empty);
            let why = match (is_data, has_files) {
                (true, _) if is_empty => "which has no files: it never had any, or they were moved or deleted",
                (true, _) if self.here.iter().any(|one| one.is_filled) => &doubt,
                (true, true) => "where its data is, and not this checkout's files",
                (true, false) => "where its data is",
                (false, true) if found.iter().any(Found::differs) => "and not this checkout's files",
                (false, true) => "which has the same content and must not be deleted (--copy-binds needs no checkout)",
                (false, false) => "since this checkout has no files there",
            };
            let (hosts, flag) = (names(found, |_| true), self.flag());
            return Some(format!(
                "it still uses {path} on {hosts}, {why}; {flag} changes to this checkout"
            ));
        }
        let silent = names(found, |one| !one.host.id.is_empty() && one.state.is_none());
        if !silent.is_empty() && bind.memory.is_none() {
            return Some(format!("cannot check {path} on {silent}, where it may be empty"));
        }
        let others = names(found, |one| one.is_filled && !one.is_same);
        let differs = |one: &Found<'_>| one.differs() && one.has(|state| !state.digest.is_empty());
        let detail = found.iter().any(differs).then_some(", whose content differs");
        let advice = (!is_data && has_files).then_some("; --copy-binds deploys this one");
        let [detail, advice] = [detail, advice].map(Option::unwrap_or_default);
        (bind.is_inside() && !others.is_empty() && (self.written.is_none() || has_files))
            .then(|| format!("it uses {path} on {others}, and not this machine's{detail}{advice}"))
    }
}

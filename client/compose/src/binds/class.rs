//! Classifies a bind by what it holds, and by where it was deployed before.

use std::path::Path;

use berth_wire::binds::{PathKind, SurveyedHost};

use super::declared::Origin;
use super::facts::{Facts, Found};
use super::hosts::has_content;
use super::trees::Release;

/// The extensions of SQLite's files.
const DATABASE_EXTENSIONS: [&str; 3] = ["db", "sqlite", "sqlite3"];

/// What a bind holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// The project's files, which nothing writes.
    Files,
    /// One writable file of the project, which nothing seems to have written.
    Setting,
    /// Read-only, but it cannot be copied.
    HostFiles,
    /// Whatever else a service may write, or may have written.
    Data,
}

/// Why a bind cannot be copied.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CopyRefusal {
    Device,
    Outside,
    WritableDirectory,
    Writer(String),
    Missing,
    Changed,
    Database,
    /// A directory of placeholders or a README would replace a host's files.
    Hollow,
    /// The attempt has failed for this reason.
    Failed(String),
}

/// How a bind was deployed before, which decides the path of a live bind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum History {
    /// Never, or at this checkout's path.
    Here,
    Copied,
    /// As the copy of an empty directory, which this checkout lacks.
    CopiedEmpty,
    /// At another path, which has nothing that this checkout's lacks.
    Superseded,
    /// At another path, which it keeps.
    Earlier,
}

pub(super) struct Classified {
    pub(super) history: History,
    pub(super) obstacle: Option<CopyRefusal>,
    pub(super) is_data: bool,
    /// Whether the record must call it written.
    pub(super) is_written: bool,
    pub(super) release: Option<Release>,
}

impl Classified {
    pub(super) fn class(&self) -> Class {
        match (self.is_data, &self.obstacle) {
            (false, None) => Class::Files,
            (true, None) => Class::Setting,
            (false, Some(_)) => Class::HostFiles,
            (true, Some(_)) => Class::Data,
        }
    }
}

impl Facts<'_> {
    pub(super) fn classify(&self) -> Classified {
        let bind = self.bind;
        let is_changed = !self.was_copied && self.may_be_changed();
        let (is_data, mut release) = (bind.is_writable() || is_changed, None);
        let history = if self.was_copied && self.empty_copy.is_some() && !bind.is_writable() && self.is_deployed {
            History::CopiedEmpty
        } else if self.was_copied {
            History::Copied
        } else if bind.earlier_source == bind.source {
            History::Here
        } else if self.decider.is_local || self.is_one_place(&bind.earlier_source, &bind.source) {
            // Release directories link to shared files, and the older ones get deleted.
            History::Superseded
        } else if is_data && self.data_stays() {
            release = self.release();
            if release == Some(Release::Taken) {
                History::Superseded
            } else {
                History::Earlier
            }
        } else if !is_data && (self.earlier_source_will_do() || self.would_be_replaced()) {
            History::Earlier
        } else {
            History::Superseded
        };
        Classified {
            history,
            obstacle: self.obstacle(is_changed),
            is_data,
            is_written: !bind.is_read_only || is_changed && history != History::Superseded && bind.writer.is_none(),
            release,
        }
    }

    fn obstacle(&self, is_changed: bool) -> Option<CopyRefusal> {
        let (bind, kind) = (self.bind, self.local.kind);
        let extension = Path::new(&bind.source).extension().unwrap_or_default();
        let is_database = self.local.resembles_data && DATABASE_EXTENSIONS.iter().any(|known| extension == *known);
        Some(match &bind.writer {
            _ if matches!(bind.origin, Origin::Volume(_)) => CopyRefusal::Device,
            _ if !self.is_in_project => CopyRefusal::Outside,
            Some(writer) => CopyRefusal::Writer(writer.clone()),
            None if !bind.is_read_only && !self.is_file => CopyRefusal::WritableDirectory,
            None if matches!(kind, PathKind::Missing | PathKind::Special) => CopyRefusal::Missing,
            None if is_changed => CopyRefusal::Changed,
            None if self.was_copied => return None,
            None if !bind.is_read_only && (kind == PathKind::EmptyFile || is_database) => CopyRefusal::Database,
            None if self.is_hollow() => CopyRefusal::Hollow,
            None => return None,
        })
    }

    fn is_hollow(&self) -> bool {
        let (kind, mut earlier) = (self.local.kind, self.earlier.iter());
        kind == PathKind::EmptyDirectory && earlier.any(|one| one.is_filled)
            || kind == PathKind::Directory && !self.has_sources && earlier.any(Found::differs)
    }

    /// Whether a copy could replace or freeze something that a service has written.
    fn may_be_changed(&self) -> bool {
        let (decider, bind, path) = (self.decider, self.bind, &self.bind.earlier_source);
        let began_empty = self.written.is_some_and(|known| known.began_empty);
        let is_changed = |one: &Found<'_>| {
            let is_data = !bind.is_read_only && (began_empty || one.has(|state| state.resembles_data));
            one.is_filled && (is_data || !one.is_equal)
        };
        (!bind.is_read_only || self.written.is_some()) && self.earlier.iter().any(is_changed)
            || self.written.is_some_and(|known| {
                let recorded = decider.find(bind, &self.local, &decider.hosts_of(known), path);
                recorded.iter().any(is_changed) || decider.recorded_kinds(known, self.placement, path).contains(&None)
            })
    }

    /// Whether two paths lead to the same files.
    pub(super) fn is_one_place(&self, one: &str, other: &str) -> bool {
        let is_linked = |host: &&SurveyedHost| {
            let states = host.paths.get(one).zip(host.paths.get(other));
            states.is_some_and(|(one, other)| !one.identity.is_empty() && one.identity == other.identity)
        };
        one == other || !self.placement.hosts.is_empty() && self.placement.hosts.iter().all(is_linked)
    }

    /// Whether data stays in the checkout that has it. All binds that follow one record get the same result.
    fn data_stays(&self) -> bool {
        let (decider, Some(known)) = (self.decider, &self.bind.memory) else {
            return true;
        };
        let here = decider.planner.resolve(&known.name);
        let kinds = decider.recorded_kinds(known, self.placement, &here);
        let or_local = |kind: &Option<PathKind>| kind.unwrap_or_else(|| decider.checkout.state(&here).kind);
        let is_filled = kinds.iter().map(or_local).any(has_content);
        if decider.planner.request.is_stack {
            // The data may have been moved, or the project's directory renamed.
            let has_moved = self.is_gone && kinds.iter().flatten().any(|kind| *kind != PathKind::Missing);
            !(is_filled || has_moved) || self.has_data
        } else {
            // As with Docker, a second working copy that binds itself brings its own source code.
            self.has_data && !(is_filled && known.name == ".")
        }
    }

    /// Whether a read-only bind gains nothing by changing to this checkout's path.
    fn earlier_source_will_do(&self) -> bool {
        let follows = self.decider.planner.request.options.follows_checkout;
        self.here.iter().zip(&self.earlier).all(|(here, earlier)| {
            let is_absent = !has_content(self.local.kind) && !here.is_filled;
            let is_nowhere = self.local.kind == PathKind::Missing
                && (here.is(PathKind::Missing) || here.is(PathKind::EmptyDirectory));
            let will_do = is_absent && !self.is_file && earlier.is_filled
                || self.is_deployed && earlier.state.is_some() && (is_nowhere || earlier.is_equal);
            will_do && (is_absent || !follows || !here.is_same)
        })
    }

    /// Whether an automatic copy would replace the other content of a live bind.
    fn would_be_replaced(&self) -> bool {
        self.is_up
            && (!self.decider.planner.copies_binds() || self.is_hollow())
            && self.has_files()
            && self.here.iter().any(|one| one.lacks)
            && self.earlier.iter().any(Found::differs)
    }
}

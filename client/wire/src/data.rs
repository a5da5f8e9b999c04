//! The rules about data that clients, engines and the scheduler share (ADR 40).
//!
//! Berth stops only on evidence that better data exists, or existed, elsewhere. An empty or unfamiliar directory is no
//! evidence.

mod notes;
mod sets;

pub use notes::{Note, Notes};
pub use sets::connected_sets;

use crate::remedy::Remedy;

/// The request of `/berth/abandonments`.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Abandonment {
    /// A volume's name or a host path.
    pub name: String,
    /// The name or ID of a host; empty for the one that is asked.
    pub host: Option<String>,
}

/// Whether a host still speaks for its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Standing {
    /// It does, or has no cluster, or has not heard otherwise.
    #[default]
    Member,
    /// It runs on a copy of another host's disk.
    Clone,
    /// The cluster has removed it.
    Removed,
}

/// What is known about one writable volume or bind of one user, on one host. Hosts are given by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Evidence {
    /// Whether the source is missing, or has no files.
    pub is_empty: bool,
    /// The mount point in its [`Note`], if nothing is mounted there now.
    pub unmounted: Option<String>,
    /// The [`Note::replaced_disk`], if something is mounted there now.
    pub remounted: Option<String>,
    /// The host with the user's copy, if that is another one.
    pub holder: Option<String>,
    /// The host of the copy that a restore or promotion has put in place of this one.
    pub successor: Option<String>,
    /// How many snapshots this host has taken of it, according to its [`Note`].
    pub noted_saves: Option<u64>,
    /// The same, according to the backup record.
    pub recorded_saves: u64,
    /// The host to which this bind was copied, if it has since changed there and not here.
    pub copied_to: Option<String>,
    /// The standing of this host.
    pub standing: Standing,
}

/// Why a source must not be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// Its disk belongs at this mount point.
    DiskMissing(String),
    /// A restore has replaced the disk at this mount point, which now hides the restored files.
    DiskReturned(String),
    /// The user's data is on this host.
    Elsewhere(String),
    /// Its successor is on this host.
    Superseded(String),
    /// The disk has gone back behind a snapshot that was taken of it.
    Reverted,
    /// A copy of it on this host has later writes.
    LeftBehind(String),
    /// The host is a clone.
    Cloned,
    /// The host was removed.
    Removed,
}

impl Evidence {
    /// Why the user must wait; `None` if it may start.
    #[must_use]
    pub fn check(self) -> Option<Cause> {
        let is_reverted = self.noted_saves.is_some_and(|noted| noted < self.recorded_saves);
        let out = match self.standing {
            Standing::Member => None,
            Standing::Clone => Some(Cause::Cloned),
            Standing::Removed => Some(Cause::Removed),
        };
        out.or(self.successor.map(Cause::Superseded))
            .or(self.unmounted.filter(|_| self.is_empty).map(Cause::DiskMissing))
            .or(self.remounted.map(Cause::DiskReturned))
            .or(self.holder.filter(|_| self.is_empty).map(Cause::Elsewhere))
            .or(is_reverted.then_some(Cause::Reverted))
            .or(self.copied_to.map(Cause::LeftBehind))
    }
}

/// Whether a source is a host path. Any other is the name of a volume.
#[must_use]
pub fn is_bind(source: &str) -> bool {
    source.starts_with('/')
}

impl Cause {
    /// Says what has become of the data in `source`, a volume's name or a host path.
    #[must_use]
    pub fn describe(&self, source: &str) -> String {
        let subject = if is_bind(source) { "" } else { "volume " };
        let state = match self {
            Self::DiskMissing(point) => format!("was on a disk at {point}, which is not mounted"),
            Self::DiskReturned(point) => format!("was restored without the disk at {point}, which now hides it"),
            Self::Elsewhere(host) => format!("is empty here, and its data is on {host}"),
            Self::Superseded(host) => format!("was replaced by a copy on {host}"),
            Self::Reverted => "is older than its last snapshot, as after a disk was reverted".to_owned(),
            Self::LeftBehind(host) => format!("was copied to {host}, and has later writes there"),
            Self::Cloned => "belongs to the host that this one was cloned from".to_owned(),
            Self::Removed => "may have been replaced, since this host was removed from its cluster".to_owned(),
        };
        format!("{subject}{source} {state}")
    }

    /// The message of a container that waits.
    #[must_use]
    pub fn explain(&self, source: &str) -> String {
        format!("{WAITS}{}", self.advise(source))
    }

    /// [`Self::describe`], and the ways out.
    #[must_use]
    pub fn advise(&self, source: &str) -> String {
        let abandon = Remedy::Abandon(source, None);
        let advice = match self {
            Self::DiskMissing(_) => format!("Mount it, or start empty: {abandon}"),
            Self::DiskReturned(_) => format!("Unmount that for good, or use its files: {abandon}"),
            Self::Elsewhere(_) => format!("Bring it here, or start empty: {abandon}"),
            Self::Superseded(_) => format!("Run its users there, or keep it: {abandon}"),
            Self::Reverted => format!(
                "Go back to that: {}. Or keep it: {abandon}",
                Remedy::Restore(source, None)
            ),
            Self::LeftBehind(_) => format!("Copy it back, or keep it: {abandon}"),
            Self::Cloned => format!("Make this machine independent: {}", Remedy::Leave),
            Self::Removed => format!(
                "A start by hand runs it once. Or make this machine independent: {}",
                Remedy::ForceLeave
            ),
        };
        format!("{}. {advice}", self.describe(source))
    }
}

/// Begins every message of [`Cause::explain`]. Hosts retry a start that has failed with it.
pub const WAITS: &str = "waits for its data: ";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_evidence_stops_a_start() {
        let text = |text: &str| Some(text.to_owned());
        type Edit<'a> = &'a dyn Fn(&mut Evidence);
        let rows: [(Edit<'_>, Option<Cause>, Option<Cause>); 10] = [
            (&|_| {}, None, None),
            (
                &|one| one.unmounted = text("/d"),
                Some(Cause::DiskMissing("/d".into())),
                None,
            ),
            (&|one| one.holder = text("b"), Some(Cause::Elsewhere("b".into())), None),
            (
                &|one| one.remounted = text("/d"),
                Some(Cause::DiskReturned("/d".into())),
                Some(Cause::DiskReturned("/d".into())),
            ),
            (&|one| one.recorded_saves = 3, None, None),
            (&|one| (one.noted_saves, one.recorded_saves) = (Some(4), 3), None, None),
            (
                &|one| (one.noted_saves, one.recorded_saves) = (Some(2), 3),
                Some(Cause::Reverted),
                Some(Cause::Reverted),
            ),
            (
                &|one| one.successor = text("b"),
                Some(Cause::Superseded("b".into())),
                Some(Cause::Superseded("b".into())),
            ),
            (
                &|one| one.standing = Standing::Clone,
                Some(Cause::Cloned),
                Some(Cause::Cloned),
            ),
            (
                &|one| one.standing = Standing::Removed,
                Some(Cause::Removed),
                Some(Cause::Removed),
            ),
        ];
        for (edit, if_empty, with_files) in rows {
            for (is_empty, expected) in [(true, if_empty), (false, with_files)] {
                let mut evidence = Evidence {
                    is_empty,
                    ..Evidence::default()
                };
                edit(&mut evidence);
                assert_eq!(evidence.clone().check(), expected, "{evidence:?}");
            }
        }
    }

    #[test]
    fn a_path_stays_one_word_in_the_advice() {
        let message = Cause::DiskMissing("/srv".to_owned()).explain("/srv/it's $HOME");
        assert!(
            message.ends_with(r"berth volume abandon '/srv/it'\''s $HOME'`"),
            "{message}"
        );
    }
}

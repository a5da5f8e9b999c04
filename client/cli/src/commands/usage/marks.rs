//! Chooses the entries of the timeline that may explain some usage, and words them for the end of a row.

use berth_wire::history::{Entry, EntryKind, Timeline};
use berth_wire::problems::SubjectKind;
use berth_wire::usage::{Series, SeriesKind, SeriesUsage};

/// A row names this many entries, and counts the others.
const MAX_NAMED_ENTRIES: usize = 2;

pub(super) fn select<'a>(timeline: Option<&'a Timeline>, series: &[SeriesUsage]) -> Vec<&'a Entry> {
    let entries = timeline.into_iter().flat_map(|timeline| &timeline.entries);
    entries.filter(|entry| concerns_any(entry, series)).collect()
}

pub(super) fn concerns_any(entry: &Entry, series: &[SeriesUsage]) -> bool {
    entry.kind != EntryKind::ProblemEnded && series.iter().any(|usage| concerns(entry, &usage.series))
}

/// Any deploy may load a host, and a release may slow a service that it leaves alone.
fn concerns(entry: &Entry, series: &Series) -> bool {
    let subject = &entry.subject;
    let is_of_project = subject.stack.as_ref() == Some(&series.project);
    match (series.kind, subject.kind) {
        (SeriesKind::Host, SubjectKind::Host) => subject.name == series.name,
        (SeriesKind::Host, _) => matches!(entry.kind, EntryKind::Deploy | EntryKind::Rollback),
        (_, SubjectKind::Stack | SubjectKind::Route) => is_of_project,
        (_, SubjectKind::Service | SubjectKind::Container) => subject.name == series.name,
        (_, SubjectKind::Cluster | SubjectKind::Host | SubjectKind::Volume | SubjectKind::Unknown) => false,
    }
}

/// What has happened in one row. Releases come first, since they are the most likely cause.
pub(super) fn describe(mut entries: Vec<&Entry>) -> String {
    entries.sort_by_key(|entry| entry.release.is_none());
    let mut texts: Vec<String> = Vec::new();
    for text in entries.into_iter().map(short_text) {
        if !texts.contains(&text) {
            texts.push(text);
        }
    }

    let further = texts.len().saturating_sub(MAX_NAMED_ENTRIES);
    texts.truncate(MAX_NAMED_ENTRIES);
    texts.extend((further > 0).then(|| format!("{further} more")));
    texts.join(", ")
}

fn short_text(entry: &Entry) -> String {
    let Some(number) = entry.release else {
        // The first clause of a problem is its state.
        let state = entry.text.split([':', ';']).next().unwrap_or_default();
        return format!("{}: {state}", entry.subject);
    };
    let kind = if entry.kind == EntryKind::Rollback {
        " (rollback)"
    } else {
        ""
    };
    let outcome = if entry.severity.is_some() { " failed" } else { "" };
    format!("{} release {number}{kind}{outcome}", entry.subject.name)
}

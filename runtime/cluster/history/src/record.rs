//! What a history stores, and what a read returns.

use berth_wire::history::Entry;
use berth_wire::ids::HostId;
use serde::{Deserialize, Serialize};

/// The length of a day, which begins at midnight UTC.
pub const DAY_SECONDS: i64 = 86_400;
/// Older entries are neither stored nor read.
pub const RETENTION_SECONDS: i64 = 30 * DAY_SECONDS;

/// A longer name, text or detail is cut, so that the number of entries bounds their size.
const MAX_LINE_BYTES: usize = 400;
/// Further details are left out.
const MAX_DETAILS: usize = 4;

/// An entry as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The entry.
    pub entry: Entry,
    /// The ID that this host had in its cluster; `None` without one. Each join makes a new ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub membership: Option<HostId>,
}

impl Record {
    /// Cuts the entry's texts to short single lines.
    #[must_use]
    pub fn new(mut entry: Entry, membership: Option<HostId>) -> Self {
        entry.details.truncate(MAX_DETAILS);
        let texts = [&mut entry.text, &mut entry.subject.name].into_iter();
        for text in texts.chain(&mut entry.subject.stack).chain(&mut entry.details) {
            *text = short_line(text);
        }
        Self { entry, membership }
    }

    /// Whether it is of a kind that can come every minute. These leave space for deploys and problems.
    pub(crate) fn is_frequent(&self) -> bool {
        self.entry.kind.is_frequent()
    }

    pub(crate) fn identity(&self) -> (&str, Option<&HostId>) {
        (&self.entry.id, self.membership.as_ref())
    }
}

fn short_line(text: &str) -> String {
    let mut line = String::new();
    for letter in text.chars() {
        if line.len() >= MAX_LINE_BYTES {
            line.push('…');
            break;
        }
        line.push(if letter.is_control() { ' ' } else { letter });
    }
    line
}

/// A time from one Unix second to another, including both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The first second.
    pub from: i64,
    /// The last second.
    pub until: i64,
}

impl Span {
    pub(crate) fn at(time: i64) -> Self {
        Self {
            from: time,
            until: time,
        }
    }

    pub(crate) fn of_day(day: i64) -> Self {
        let from = day.saturating_mul(DAY_SECONDS);
        Self {
            from,
            until: from.saturating_add(DAY_SECONDS - 1),
        }
    }

    /// The shortest span that has all of these records; `None` without any.
    pub(crate) fn around<'a>(records: impl IntoIterator<Item = &'a Record>) -> Option<Self> {
        let times = records.into_iter().map(|record| Self::at(record.entry.time));
        times.reduce(Self::union)
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            from: self.from.min(other.from),
            until: self.until.max(other.until),
        }
    }

    pub(crate) fn overlap(self, other: Self) -> Option<Self> {
        let (from, until) = (self.from.max(other.from), self.until.min(other.until));
        (from <= until).then_some(Self { from, until })
    }
}

/// Which records to read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// Their time.
    pub span: Span,
    /// Leaves out the records of other memberships, so that one cluster learns nothing about another.
    pub membership: Option<HostId>,
    /// Leaves out the frequent kinds.
    pub is_sparse: bool,
    /// Leaves out all that is not about these projects.
    pub projects: Option<berth_wire::grants::Projects>,
    /// Only this many of the newest are returned.
    pub limit: usize,
}

impl Query {
    pub(crate) fn matches(&self, record: &Record) -> bool {
        let is_foreign =
            self.membership.is_some() && record.membership.is_some() && self.membership != record.membership;
        let is_wanted_kind = !self.is_sparse || !record.is_frequent();
        let mut projects = self.projects.iter();
        let is_hidden = projects.any(|projects| !projects.owns(record.entry.subject.project()));

        !is_foreign && !is_hidden && is_wanted_kind && (self.span.from..=self.span.until).contains(&record.entry.time)
    }
}

/// Why a history lacks entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossCause {
    /// A day's database was set aside.
    Damaged,
    /// The queue or the day was full.
    Dropped,
    /// A later read may succeed.
    Unreadable,
}

/// A time in which entries may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loss {
    /// When.
    pub span: Span,
    /// Why.
    pub cause: LossCause,
}

/// The result of a read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// Newest first. An entry that was recorded with several times may repeat.
    pub records: Vec<Record>,
    /// What is missing of the query's time.
    pub losses: Vec<Loss>,
}

impl Page {
    pub(crate) fn add_loss(&mut self, span: Span, cause: LossCause, query: &Query) {
        let loss = span.overlap(query.span).map(|span| Loss { span, cause });
        self.losses.extend(loss);
    }
}

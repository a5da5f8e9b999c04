//! What is remembered of a problem, so that its beginning and its end are sent once.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::problems::{Problem, Severity, Subject};

/// A longer name or cause is cut in the store, and a longer remedy is left out.
const MAX_TEXT_CHARS: usize = 255;
/// Further remedies of a problem are not stored.
const MAX_REMEDIES: usize = 3;
/// Further subjects that suffer from a problem are not stored.
const MAX_AFFECTED: usize = 10;

/// What the receiver has learnt of a problem, or will from a message that waits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Notice {
    /// Nothing.
    #[default]
    Unsent,
    /// Nothing, although the problem lasted long enough before it ended.
    Owed,
    /// Its beginning, with this severity.
    Sent(Severity),
    /// Its beginning, and perhaps its end: the record comes from a backup.
    Restored,
}

/// A problem that lasts, or has ended a short while ago.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemRecord {
    /// The problem as it was when it began, changed its severity, or was sent. It has `since`, and no details.
    pub problem: Problem,
    /// When it ended, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<i64>,
    /// From when its wait for an alert counts, in Unix seconds.
    #[serde(default)]
    pub waits_since: i64,
    /// The seconds of its earlier spells that count towards the next message.
    #[serde(default)]
    pub lasted: i64,
    /// Since when a serious problem has been only a warning, in Unix seconds, until that has lasted the quiet time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eased: Option<i64>,
    /// What was sent.
    #[serde(default)]
    pub notice: Notice,
    /// The [`Problem::incidents`] that were sent; `None` if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_incidents: Option<BTreeSet<String>>,
    /// Since when the problem has an incident that was not sent, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<i64>,
    /// Since when it lacks one that was sent, in Unix seconds, until that has lasted the quiet time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receded: Option<i64>,
}

impl ProblemRecord {
    /// The record of a problem that has just begun. `waits_since` is in Unix seconds.
    #[must_use]
    pub fn new(problem: Problem, waits_since: i64, notice: Notice) -> Self {
        Self {
            problem,
            ended: None,
            waits_since,
            lasted: 0,
            eased: None,
            notice,
            sent_incidents: None,
            spread: None,
            receded: None,
        }
    }
}

/// The problem as the store may hold it: bounded, and without what only some may see.
#[must_use]
pub fn abridge(problem: &Problem, since: Option<i64>) -> Problem {
    let cut = |text: &String| text.chars().take(MAX_TEXT_CHARS).collect::<String>();
    let cut_subject = |subject: &Subject| Subject {
        kind: subject.kind,
        name: cut(&subject.name),
        id: subject.id.as_ref().map(cut),
        stack: subject.stack.as_ref().map(cut),
    };

    let remedies = problem.remedies.iter();
    let remedies = remedies.filter(|remedy| remedy.command().len() <= MAX_TEXT_CHARS);
    Problem {
        since,
        remedies: remedies.take(MAX_REMEDIES).cloned().collect(),
        affected: problem.affected.iter().take(MAX_AFFECTED).map(cut_subject).collect(),
        ..Problem::new(
            problem.kind,
            cut_subject(&problem.subject),
            problem.severity,
            cut(&problem.cause),
        )
    }
}

//! A query, checked and with its steps chosen, so that all hosts sum by the same ones.

use std::fmt;

use berth_wire::grants::Projects;
use berth_wire::usage::{MAX_ROWS, Series, SeriesKind, UsageQuery};
use serde::{Deserialize, Serialize};

use crate::frame::{COARSE_SECONDS, DAY_SECONDS, FINE_DAYS, KEPT_DAYS, MINUTE_SECONDS, round_down};

/// The steps that a reader can follow on a clock. The last one is longer than all that is kept.
const STEP_MINUTES: [i64; 15] = [
    1, 2, 5, 10, 20, 30, 60, 120, 180, 360, 720, 1_440, 2_880, 10_080, 46_080,
];

/// Why a query is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryError {
    /// It ends before it begins.
    Reversed,
    /// It ends before the oldest day that is kept.
    Expired,
    /// It asks for more than [`MAX_ROWS`].
    TooManyRows,
    /// It asks for the rows of everything.
    NoSubject,
}

impl fmt::Display for QueryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reversed => f.write_str("since is later than until, or than the host's clock"),
            Self::Expired => write!(f, "usage is kept for only {KEPT_DAYS} days"),
            Self::TooManyRows => write!(f, "at most {MAX_ROWS} rows can be read at once"),
            Self::NoSubject => f.write_str("rows need a name or a project, and a service needs its project"),
        }
    }
}

/// What each host is asked for. Times are Unix seconds, and the other fields are those of a [`UsageQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// A multiple of `step`.
    pub(crate) since: i64,
    pub(crate) until: i64,
    pub(crate) step: i64,
    pub(crate) has_rows: bool,
    kind: Option<SeriesKind>,
    name: String,
    project: String,
    /// Those that the caller may see, unless that is all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    projects: Option<Projects>,
    service: String,
}

impl Selection {
    /// Chooses the shortest step that gives no more rows than the query asks for.
    ///
    /// # Errors
    /// If the query is invalid.
    pub fn new(query: UsageQuery, now: i64) -> Result<Self, QueryError> {
        let has_project = !query.project.is_empty();
        if query.rows > MAX_ROWS {
            return Err(QueryError::TooManyRows);
        }
        if !has_project && (!query.service.is_empty() || query.rows > 0 && query.name.is_empty()) {
            return Err(QueryError::NoSubject);
        }

        let until = query.until.unwrap_or(now).min(now);
        let since = query.since.max(now - i64::from(KEPT_DAYS) * DAY_SECONDS);
        if query.since > until {
            return Err(QueryError::Reversed);
        }
        if since > until {
            return Err(QueryError::Expired);
        }

        // The minute to spare is for `--since 2d`, which the client has computed a moment ago.
        let has_minutes = since >= now - i64::from(FINE_DAYS) * DAY_SECONDS - MINUTE_SECONDS;
        let shortest = if has_minutes { MINUTE_SECONDS } else { COARSE_SECONDS };
        let steps = STEP_MINUTES.map(|minutes| minutes * MINUTE_SECONDS);
        let fits = |step: &i64| query.rows == 0 || until / step - since / step < i64::from(query.rows);
        let step = steps.into_iter().filter(|step| *step >= shortest).find(fits);
        let step = step.unwrap_or(steps[steps.len() - 1]);

        Ok(Self {
            since: round_down(since, step),
            until,
            step,
            has_rows: query.rows > 0,
            kind: query.kind,
            name: query.name,
            project: query.project,
            projects: None,
            service: query.service,
        })
    }

    /// Leaves out the hosts, and all that belongs to none of `projects`.
    #[must_use]
    pub fn within(self, projects: Option<Projects>) -> Self {
        Self { projects, ..self }
    }

    /// Whether the host with this name can have any of it.
    #[must_use]
    pub fn concerns_host(&self, host: &str) -> bool {
        self.kind != Some(SeriesKind::Host) || self.name.is_empty() || self.name == host
    }

    /// Whether the rows of all series are added up, since there may be any number of those.
    pub(crate) fn sums_rows(&self) -> bool {
        self.name.is_empty() && self.service.is_empty()
    }

    /// The series under which a stored one is reported; `None` if it is not selected.
    pub(crate) fn report_as(&self, mut series: Series, host: &str) -> Option<Series> {
        if series.kind == SeriesKind::Host {
            host.clone_into(&mut series.name);
        }
        let allows = |wanted: &str, value: &str| wanted.is_empty() || wanted == value;

        if allows(&self.name, &series.name) {
            series.route.clear();
        } else if self.name != series.route {
            return None;
        }
        let is_selected = self.kind.is_none_or(|kind| kind == series.kind)
            && allows(&self.project, &series.project)
            && self.projects.iter().all(|projects| projects.contains(&series.project))
            && allows(&self.service, &series.service);
        is_selected.then_some(series)
    }

    /// The start of the step of a frame; `None` if it begins outside the selected time.
    pub(crate) fn step_of(&self, time: i64) -> Option<i64> {
        let is_selected = (self.since..self.until.max(self.since.saturating_add(1))).contains(&time);
        is_selected.then(|| round_down(time, self.step.max(1)))
    }
}

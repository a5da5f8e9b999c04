//! The documents of `/berth/usage`: what hosts, services and routes have used over time.

mod totals;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::Gap;
use crate::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, STACK_LABEL, deployed_project};

pub use totals::{Fill, Row, Totals};

/// The route of a [`UsageReport`]. It takes the fields of a [`UsageQuery`].
pub const USAGE_PATH: &str = "/berth/usage";
/// A month has this many rows of ten minutes, with a day to spare. A query for more is rejected.
pub const MAX_ROWS: u32 = 31 * 144;

/// What sort of thing a series measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SeriesKind {
    /// A whole machine.
    Host,
    /// All containers of a Docker service, or of a Compose service.
    Service,
    /// A container of no service.
    Container,
}

/// Whose usage it is. An empty field does not apply.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Series {
    /// What it is.
    pub kind: SeriesKind,
    /// Such as `shop_web`.
    pub name: String,
    /// Its stack or Compose project.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// Its name within that project, such as `web`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub service: String,
    /// Set if the series has only the requests of this HTTPS route to the service.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub route: String,
}

impl Series {
    /// A series of no project.
    #[must_use]
    pub fn new(kind: SeriesKind, name: impl Into<String>) -> Self {
        Self {
            kind,
            name: name.into(),
            project: String::new(),
            service: String::new(),
            route: String::new(),
        }
    }

    /// The series of a Docker service whose containers get these labels.
    #[must_use]
    pub fn of_service(name: &str, labels: &BTreeMap<String, String>) -> Self {
        let project = labels.get(STACK_LABEL).or(labels.get(COMPOSE_PROJECT_LABEL));
        let short_name = project.and_then(|project| name.strip_prefix(project.as_str())?.strip_prefix('_'));
        let service = labels.get(COMPOSE_SERVICE_LABEL).map(String::as_str).or(short_name);
        Self {
            project: project.cloned().unwrap_or_default(),
            service: service.unwrap_or_default().to_owned(),
            ..Self::new(SeriesKind::Service, name)
        }
    }

    /// The series in which a container counts. Replacing it, or turning its project into a stack, continues that.
    #[must_use]
    pub fn of_container(name: &str, labels: &BTreeMap<String, String>) -> Self {
        let label = |name: &str| labels.get(name).map(String::as_str);
        let compose = label(COMPOSE_PROJECT_LABEL).zip(label(COMPOSE_SERVICE_LABEL));

        match (label("com.docker.swarm.service.name"), compose) {
            (Some(service), _) => Self::of_service(service, labels),
            (None, Some((project, service))) if deployed_project(label).is_some() => {
                Self::of_service(&format!("{project}_{service}"), labels)
            }
            // Each `compose run` has another name, and is no replica.
            (None, Some((project, service))) => Self {
                project: project.to_owned(),
                ..Self::new(SeriesKind::Container, format!("{project}-{service}-run"))
            },
            (None, None) => Self::new(SeriesKind::Container, name),
        }
    }
}

/// Which usage to read. Times are Unix seconds, and an empty text selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageQuery {
    /// The start. What is no longer kept is left out.
    pub since: i64,
    /// The end; `None` is now.
    pub until: Option<i64>,
    /// Each series gets at most this many rows beside its total. More than 0 need `name`, or `project`.
    pub rows: u32,
    /// Only series of this kind.
    pub kind: Option<SeriesKind>,
    /// Only what has this name, which may be that of a route.
    pub name: String,
    /// Only this project.
    pub project: String,
    /// Only this service of the project.
    pub service: String,
}

/// The usage of the hosts that respond. Times are Unix seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageReport {
    /// Where the first row begins. It is rounded down to a step.
    pub since: i64,
    /// The end of the time.
    pub until: i64,
    /// The seconds from one row to the next.
    pub step: i64,
    /// A service has the requests of all its routes. In a query for a whole project, only `sum` has rows.
    pub series: Vec<SeriesUsage>,
    /// In a query for the rows of a whole project, those of all its series together.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sum: Vec<Row>,
    /// What the responding hosts have not recorded, or have lost.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<Gap>,
    /// The names of the hosts that did not respond, or whose version records no usage.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_hosts: Vec<String>,
}

/// The usage of one series.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SeriesUsage {
    /// Whose it is.
    #[serde(flatten)]
    pub series: Series,
    /// The whole time as one row.
    pub total: Row,
    /// Oldest first. A step in which nothing was measured has no row.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rows: Vec<Row>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::ONE_OFF_LABEL;

    #[test]
    fn containers_are_summed_by_service() {
        let compose = [(COMPOSE_PROJECT_LABEL, "shop"), (COMPOSE_SERVICE_LABEL, "web")];
        let task = ("com.docker.swarm.service.name", "shop_web");
        for (labels, expected) in [
            (vec![], (SeriesKind::Container, "c1", "", "")),
            (vec![task], (SeriesKind::Service, "shop_web", "", "")),
            (
                vec![task, (STACK_LABEL, "shop")],
                (SeriesKind::Service, "shop_web", "shop", "web"),
            ),
            (compose.to_vec(), (SeriesKind::Service, "shop_web", "shop", "web")),
            (
                [&compose[..], &[task]].concat(),
                (SeriesKind::Service, "shop_web", "shop", "web"),
            ),
            (
                [&compose[..], &[(ONE_OFF_LABEL, "True")]].concat(),
                (SeriesKind::Container, "shop-web-run", "shop", ""),
            ),
        ] {
            let labels = labels
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value.to_owned()));
            let series = Series::of_container("c1", &labels.collect());
            assert_eq!(
                (series.kind, &*series.name, &*series.project, &*series.service),
                expected
            );
        }
    }
}

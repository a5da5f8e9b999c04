//! The list of problems: its route and its gauge.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use berth_futures::boxed;
use berth_wire::problems::{ProblemKind, ProblemList, Severity};
use berth_wire::prometheus::Page;
use serde_json::json;

use super::{ApiResult, json_response};
use crate::caller::Limit;
use crate::cluster::Cluster;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/problems", get(list))
}

/// Whoever reaches this route can read any log anyway.
async fn list(State(cluster): State<Arc<Cluster>>, limit: Limit) -> ApiResult {
    let shows_details = true;
    json_response(&boxed(cluster.problem_list(shows_details, limit.projects())).await)
}

pub(super) fn write_gauge(list: &ProblemList, page: &mut Page) {
    // One sample is always there, so that a query can tell no problems from no data.
    let mut counts = BTreeMap::from([((Severity::Serious, ProblemKind::NoQuorum), 0)]);
    for problem in &list.problems {
        *counts.entry((problem.severity, problem.kind)).or_default() += 1;
    }

    let name = "berth_problems";
    page.head("gauge", name, "What needs a person, as `berth status` lists it.");
    for ((severity, kind), count) in counts {
        let (severity, kind) = (json!(severity), json!(kind));
        let labels = [
            ("severity", severity.as_str().unwrap_or_default()),
            ("kind", kind.as_str().unwrap_or_default()),
        ];
        page.sample(name, &labels, count);
    }
}

#[cfg(test)]
mod tests {
    use berth_wire::problems::{Problem, Subject, SubjectKind};

    use super::*;

    fn lost_host_and_kill() -> ProblemList {
        let host = Subject {
            id: Some("b1".to_owned()),
            ..Subject::new(SubjectKind::Host, "b")
        };
        let web = Subject::new(SubjectKind::Service, "web");
        let lost = Problem {
            affected: vec![web.clone()],
            ..Problem::new(ProblemKind::HostLost, host, Severity::Serious, "lost")
        };
        let killed = Problem::new(ProblemKind::OutOfMemory, web, Severity::Warning, "killed");
        ProblemList {
            problems: vec![lost, killed],
            ..ProblemList::default()
        }
    }

    #[test]
    fn the_gauge_counts_by_severity_and_kind() {
        let mut page = Page::default();
        write_gauge(&lost_host_and_kill(), &mut page);
        let text = page.into_text();
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))),
            [
                r#"berth_problems{severity="warning",kind="out_of_memory"} 1"#,
                r#"berth_problems{severity="serious",kind="no_quorum"} 0"#,
                r#"berth_problems{severity="serious",kind="host_lost"} 1"#,
            ]
        );
    }
}

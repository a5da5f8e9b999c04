//! Chooses the problems of HTTPS routes to report. Their notices have fields that the list of problems lacks.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::https::{HttpsReport, RouteReport};
use berth_wire::problems::{ProblemKind, ProblemList};
use serde::Serialize;

/// A problem is reported in this poll that shows it, since a proxy may be restarting.
const CONFIRMING_POLLS: u64 = 2;
/// Likewise for a route without tasks, since a new service needs time to start.
const CONFIRMING_POLLS_WITHOUT_TASKS: u64 = 12;

/// A problem of some routes, or of a host.
#[derive(Debug, Serialize)]
pub(super) struct RouteProblem {
    pub(super) text: String,
    /// Empty for a host's problem.
    routes: Vec<String>,
}

/// What makes a problem the same as before. A route's text does not, since it has the time of the next attempt.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Host(String),
    Tasks(String),
    Unserved(String),
    Renewal(String),
}

/// Reports each problem once while it lasts.
#[derive(Debug, Default)]
pub(super) struct RouteTracker {
    /// The services to track; empty means all.
    service_filter: Vec<String>,
    /// The services whose lost instances get their own notices.
    reported_services: BTreeSet<String>,
    /// The routes, or their host names, that the list of problems calls down; `None` if the host has no list.
    listed_as_down: Option<Vec<String>>,
    /// In how many consecutive polls each problem has appeared.
    polls: BTreeMap<Subject, u64>,
}

impl RouteTracker {
    pub(super) fn new(service_filter: Vec<String>) -> Self {
        Self {
            service_filter,
            ..Self::default()
        }
    }

    /// Notes that these services were in a notice about a lost instance.
    pub(super) fn record_loss(&mut self, services: &BTreeMap<String, usize>) {
        self.reported_services.extend(services.keys().cloned());
    }

    /// Leaves it to the list whether a route without tasks has a problem of its own.
    pub(super) fn record_list(&mut self, list: &ProblemList) {
        let down = list
            .problems
            .iter()
            .filter(|problem| problem.kind == ProblemKind::RouteDown);
        self.listed_as_down = Some(down.map(|problem| problem.subject.name.clone()).collect());
    }

    /// Whether this tracker reports a problem of the route with this name, or of one below this host name.
    pub(super) fn covers(&self, name: &str) -> bool {
        self.polls.keys().any(|subject| match subject {
            Subject::Unserved(route) | Subject::Renewal(route) => is_route_of(route, name),
            Subject::Host(_) | Subject::Tasks(_) => false,
        })
    }

    /// Returns the problems to report now.
    pub(super) fn update(&mut self, report: HttpsReport) -> Vec<RouteProblem> {
        let is_routed = |service: &String| report.routes.iter().any(|route| route.service == *service);
        self.reported_services.retain(is_routed);
        let (earlier, mut due) = (std::mem::take(&mut self.polls), BTreeMap::<String, Vec<String>>::new());
        for route in report.routes {
            if let Some((subject, text)) = self.subject(&route).zip(route.problem)
                && self.confirm(subject, &earlier)
            {
                due.entry(text).or_default().push(route.route);
            }
        }
        for text in report.problems {
            if self.confirm(Subject::Host(text.clone()), &earlier) {
                due.entry(text).or_default();
            }
        }
        due.into_iter()
            .map(|(text, routes)| RouteProblem { text, routes })
            .collect()
    }

    /// `None` if a problem of this route needs no notice: it is stopped on purpose, not tracked, or reported already.
    fn subject(&self, route: &RouteReport) -> Option<Subject> {
        // A stack's service is also registered without its prefix.
        let is_named = |name: &String| route.service == *name || route.service.ends_with(&format!("_{name}"));
        let is_tracked = self.service_filter.is_empty() || self.service_filter.iter().any(is_named);
        let name = route.route.clone();
        if route.wanted_tasks == 0 || !is_tracked {
            None
        } else if route.ready_tasks == 0 && route.redirects_to.is_none() {
            match &self.listed_as_down {
                Some(down) => down
                    .iter()
                    .any(|down| is_route_of(&name, down))
                    .then_some(Subject::Unserved(name)),
                None => (!self.reported_services.contains(&route.service)).then_some(Subject::Tasks(name)),
            }
        } else if route.is_served {
            Some(Subject::Renewal(name))
        } else {
            Some(Subject::Unserved(name))
        }
    }

    /// Counts this poll, and says whether it is the one that reports the problem.
    fn confirm(&mut self, subject: Subject, earlier: &BTreeMap<Subject, u64>) -> bool {
        let needed = match subject {
            Subject::Tasks(_) => CONFIRMING_POLLS_WITHOUT_TASKS,
            Subject::Host(_) | Subject::Unserved(_) | Subject::Renewal(_) => CONFIRMING_POLLS,
        };
        let polls = earlier.get(&subject).map_or(1, |polls| polls + 1);
        self.polls.insert(subject, polls);
        polls == needed
    }
}

fn is_route_of(route: &str, name: &str) -> bool {
    route == name || route.split('/').next() == Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(name: &str, ready_tasks: u64, wanted_tasks: u64) -> RouteReport {
        RouteReport {
            route: name.to_owned(),
            service: "shop_web".to_owned(),
            ready_tasks,
            wanted_tasks,
            ..RouteReport::default()
        }
    }

    /// The notices of twenty polls, in each of which the routes' problem has another text.
    fn notices(tracker: &mut RouteTracker, routes: &[RouteReport], problems: &[&str]) -> Vec<String> {
        let poll = |number: u64| {
            let mut report = HttpsReport {
                routes: routes.to_vec(),
                problems: problems.iter().map(|text| (*text).to_owned()).collect(),
                ..HttpsReport::default()
            };
            for route in &mut report.routes {
                route.problem = Some(format!("poll {number}"));
            }
            tracker.update(report)
        };
        let all = (1..=20).flat_map(poll);
        all.map(|one| format!("{}: {}", one.text, one.routes.join(" ")))
            .collect()
    }

    #[test]
    fn lasting_problem_is_reported_once_each_time() {
        let (tracker, routes) = (&mut RouteTracker::default(), [route("a", 1, 1), route("a/b", 1, 1)]);
        assert_eq!(notices(tracker, &routes, &["host c"]), ["host c: ", "poll 2: a a/b"]);
        assert!(notices(tracker, &routes, &[]).is_empty());
        assert_eq!(notices(tracker, &routes[..1], &["host c"]), ["host c: "]);
        assert_eq!(notices(tracker, &routes, &[]), ["poll 2: a/b"]);
    }

    #[test]
    fn stopped_untracked_and_reported_services_are_left_out() {
        for (filter, lost, (ready, wanted), expected) in [
            ("web", "db", (0, 1), &["poll 12: a"][..]),
            ("web", "shop_web", (0, 1), &[]),
            ("shop_web", "shop_web", (1, 2), &["poll 2: a"]),
            ("web", "db", (0, 0), &[]),
            ("db", "db", (1, 1), &[]),
        ] {
            let mut tracker = RouteTracker::new(vec![filter.to_owned()]);
            tracker.record_loss(&[(lost.to_owned(), 0)].into());
            assert_eq!(notices(&mut tracker, &[route("a", ready, wanted)], &[]), expected);
        }
    }

    #[test]
    fn with_a_list_only_that_says_whether_a_route_without_tasks_is_down() {
        for (down, expected) in [("b", &[][..]), ("a", &["poll 2: a/api"]), ("a/api", &["poll 2: a/api"])] {
            let mut tracker = RouteTracker {
                listed_as_down: Some(vec![down.to_owned()]),
                ..RouteTracker::default()
            };
            assert_eq!(notices(&mut tracker, &[route("a/api", 0, 1)], &[]), expected);
            assert_eq!(tracker.covers(down), !expected.is_empty());
        }
    }
}

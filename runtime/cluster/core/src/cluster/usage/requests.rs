//! Turns the counters of this host's proxy into the requests since the last sample.

use std::collections::BTreeMap;
use std::sync::Weak;

use berth_https::Durations;
use berth_wire::usage::{Series, Totals};

use crate::cluster::{Cluster, JoinedHost};

pub(super) struct RequestMeter {
    /// In Unix nanoseconds. The proxy outlives the daemon, so an older count may have been recorded already.
    started: u64,
    /// By route.
    last: BTreeMap<String, Durations>,
    /// The series of the routes that have had requests. A route's last ones are read after its service is gone.
    series: BTreeMap<String, Series>,
    totals: BTreeMap<Series, Totals>,
}

impl RequestMeter {
    pub(super) fn start(now_nanos: i64) -> Self {
        Self {
            started: now_nanos.unsigned_abs(),
            last: BTreeMap::new(),
            series: BTreeMap::new(),
            totals: BTreeMap::new(),
        }
    }

    /// Counts each report of the proxy, since a route's counters go with the route. It never returns.
    pub(super) async fn follow(&mut self, cluster: &Weak<Cluster>) {
        let joined = || cluster.upgrade()?.joined();
        if let Some(mut reports) = joined().map(|joined| joined.https.watch_counters()) {
            while let Some(joined) = joined() {
                let added = self.advance(&reports.borrow_and_update().durations);
                self.attribute(added, &joined);
                drop(joined);
                if reports.changed().await.is_err() {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    /// The requests since the last call.
    pub(super) fn take(&mut self) -> BTreeMap<Series, Totals> {
        self.series.retain(|route, _| self.last.contains_key(route));
        std::mem::take(&mut self.totals)
    }

    fn attribute(&mut self, added: Vec<(String, Totals)>, joined: &JoinedHost) {
        if added.is_empty() {
            return;
        }

        let (view, services) = (joined.store.snapshot(), joined.https.services_by_route());
        for (route, totals) in added {
            if let Some(service) = services.get(&route).and_then(|id| view.services.all.get(id)) {
                let labels = &service.current.spec.task_template.container_spec.labels;
                let series = Series {
                    route: route.clone(),
                    ..Series::of_service(&service.name, labels)
                };
                self.series.insert(route.clone(), series);
            }
            if let Some(series) = self.series.get(&route) {
                self.totals.entry(series.clone()).or_default().add(&totals);
            }
        }
    }

    /// The routes that have had requests since the last call.
    fn advance(&mut self, counts: &BTreeMap<String, Durations>) -> Vec<(String, Totals)> {
        // A report that could not be read is empty, and must not make the next one count in full.
        if counts.is_empty() || *counts == self.last {
            return Vec::new();
        }

        let nothing = Durations::default();
        let mut added = Vec::new();
        for (route, now) in counts {
            let last = self.last.get(route).filter(|last| last.since == now.since);
            let last = last.or((now.since >= self.started).then_some(&nothing));
            if let Some(last) = last.filter(|last| *last != now) {
                added.push((route.clone(), difference(last, now)));
            }
        }
        self.last.clone_from(counts);
        added
    }
}

fn difference(last: &Durations, now: &Durations) -> Totals {
    let mut totals = Totals {
        durations: now.counts.clone(),
        failures: now.failed.saturating_sub(last.failed),
        ..Totals::default()
    };
    totals.durations.retain(|millis, count| {
        *count = count.saturating_sub(last.counts.get(millis).copied().unwrap_or_default());
        *count > 0
    });
    totals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_counts_once_through_restarts_of_the_daemon_and_the_proxy() {
        let mut meter = RequestMeter::start(100);
        for (report, expected) in [
            (Some((50, 7)), 0),
            (Some((50, 9)), 2),
            (Some((50, 9)), 0),
            (Some((200, 4)), 4),
            (None, 0),
            (Some((200, 5)), 1),
        ] {
            let counts = report.map(|(since, requests)| Durations {
                since,
                counts: [(10, requests)].into(),
                failed: requests,
                ..Durations::default()
            });
            let added = meter.advance(&counts.map(|counts| ("shop".to_owned(), counts)).into_iter().collect());

            let counted = added
                .first()
                .map(|(_, totals)| (totals.durations[&10], totals.failures));
            assert_eq!(counted.unwrap_or_default(), (expected, expected), "{report:?}");
        }
    }
}

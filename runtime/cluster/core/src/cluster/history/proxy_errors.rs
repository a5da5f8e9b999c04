//! Sums up the requests that this host's HTTPS proxy has failed, by route, task and reason.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_https::ReasonCount;
use berth_wire::duration;
use berth_wire::history::{Entry, EntryKind};
use berth_wire::problems::{Severity, Subject, SubjectKind};
use tokio::time::sleep;

use super::new_entry;
use crate::cluster::JoinedHost;
use crate::identity::machine::now;

/// The errors of one kind within this time after the first one share an entry.
const SUM_SECONDS: i64 = 180;
/// Anybody can send bad requests, so each kind of them gets its next entry only after this time.
const QUIET_SECONDS: i64 = 3_600;
/// With this many open sums, further kinds of failures are left out.
const MAX_SUMS: usize = 1_024;
/// The same for bad requests. It is low, so that they cannot push deploys out of a day's timeline.
const MAX_BAD_REQUEST_SUMS: usize = 8;
/// How often open sums are checked while the proxy reports nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What the errors of one entry have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    route: Option<String>,
    task: Option<String>,
    status: u16,
    reason: String,
}

/// The errors that have no entry yet. Times are Unix seconds.
#[derive(Debug, Default)]
struct Sum {
    count: u64,
    began: i64,
    quiet_until: i64,
}

#[derive(Debug, Default)]
struct Sums {
    /// The proxy's previous counts, each with the time at which it began.
    seen: BTreeMap<Kind, (i64, u64)>,
    open: BTreeMap<Kind, Sum>,
    /// Keeps apart the IDs of entries with one time.
    entries: u64,
}

pub(super) async fn run(joined: &JoinedHost, record: &(dyn Fn(Entry) + Sync)) {
    let (mut reports, mut sums) = (joined.https.watch_counters(), Sums::default());
    if reports.changed().await.is_err() {
        return;
    }
    // The proxy outlives the daemon, so the errors of its first report may have their entries already.
    sums.add(&reports.borrow_and_update().reasons, now());
    sums.open.clear();

    loop {
        tokio::select! {
            changed = reports.changed() => if changed.is_err() { return },
            () = sleep(CHECK_INTERVAL), if !sums.open.is_empty() => {}
        }
        sums.add(&reports.borrow_and_update().reasons, now());
        sums.take_due(&joined.identity.name(), now())
            .into_iter()
            .for_each(record);
    }
}

impl Kind {
    /// Whether a service has failed, rather than a request.
    fn is_failure(&self) -> bool {
        self.status >= 500 && self.route.is_some()
    }
}

impl Sums {
    fn add(&mut self, counts: &[ReasonCount], now: i64) {
        let seen = std::mem::take(&mut self.seen);
        for count in counts.iter().filter(|count| count.status >= 400) {
            let kind = Kind {
                route: count.route.clone(),
                task: count.task.clone(),
                status: count.status,
                reason: count.reason.clone(),
            };
            self.seen.insert(kind.clone(), (count.first, count.count));

            // A count that has begun anew, as in a new process, is new in full.
            let before = seen.get(&kind).filter(|(first, _)| *first == count.first);
            let added = count.count.saturating_sub(before.map_or(0, |(_, count)| *count));
            if added == 0 || !self.has_space_for(&kind) {
                continue;
            }

            let sum = self.open.entry(kind).or_default();
            if sum.count == 0 {
                sum.began = now;
            }
            sum.count += added;
        }
    }

    fn has_space_for(&self, kind: &Kind) -> bool {
        let max_sums = if kind.is_failure() {
            MAX_SUMS
        } else {
            MAX_BAD_REQUEST_SUMS
        };
        let similar = self.open.keys().filter(|other| other.is_failure() == kind.is_failure());
        self.open.contains_key(kind) || similar.count() < max_sums
    }

    fn take_due(&mut self, host: &str, now: i64) -> Vec<Entry> {
        let mut due = Vec::new();
        for (kind, sum) in &mut self.open {
            if sum.count > 0 && now >= sum.quiet_until.max(sum.began + SUM_SECONDS) {
                self.entries += 1;
                due.push(entry_of(host, self.entries, kind, sum, now));
                sum.count = 0;
                sum.quiet_until = if kind.is_failure() { now } else { now + QUIET_SECONDS };
            }
        }
        self.open.retain(|_, sum| sum.count > 0 || now < sum.quiet_until);
        due
    }
}

fn entry_of(host: &str, number: u64, kind: &Kind, sum: &Sum, now: i64) -> Entry {
    let (count, status, period) = (sum.count, kind.status, duration::rough(now - sum.began));
    let task = kind.task.as_ref().map(|task| format!(" at task {task}"));
    let text = format!(
        "requests failed on host {host} within {period}: {count} with {status}{}: {}",
        task.unwrap_or_default(),
        kind.reason
    );
    let subject = match &kind.route {
        Some(route) => Subject::new(SubjectKind::Route, route.clone()),
        None => Subject::new(SubjectKind::Host, host),
    };
    let id = format!("proxy/{host}/{number}/{}", sum.began);
    Entry {
        severity: kind.is_failure().then_some(Severity::Warning),
        ..new_entry(id, sum.began, EntryKind::ProxyErrors, subject, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(status: u16, first: i64, count: u64) -> ReasonCount {
        ReasonCount {
            route: Some("shop.example".to_owned()),
            task: (status == 502).then(|| "web.1".to_owned()),
            status,
            reason: "why".to_owned(),
            count,
            first,
            last: first,
        }
    }

    #[test]
    fn each_error_counts_once_also_after_a_restart_of_the_proxy() {
        let mut sums = Sums::default();
        for (now, first, responses) in [(0, 0, 9), (1, 0, 12), (2, 0, 12), (3, 3, 20)] {
            sums.add(&[count(502, first, responses), count(308, first, responses)], now);
            assert_eq!(sums.take_due("a", now), []);
        }

        assert_eq!(
            Vec::from_iter(sums.take_due("a", SUM_SECONDS).into_iter().map(|entry| entry.text)),
            ["requests failed on host a within 3 min: 32 with 502 at task web.1: why"]
        );
        assert!(sums.open.is_empty());
    }

    #[test]
    fn many_kinds_of_bad_requests_get_few_entries_and_hide_no_failure() {
        let mut sums = Sums::default();
        sums.add(&Vec::from_iter((400..=502).map(|status| count(status, 0, 1))), 0);
        assert_eq!(sums.take_due("a", SUM_SECONDS).len(), MAX_BAD_REQUEST_SUMS + 3);
    }

    #[test]
    fn a_day_of_bad_requests_has_an_entry_for_each_hour() {
        let (mut sums, mut entries) = (Sums::default(), Vec::new());
        for minute in 0..24 * 60_u32 {
            let now = i64::from(minute) * 60;
            sums.add(&[count(400, 0, u64::from(minute + 1) * 1_000)], now);
            entries.extend(sums.take_due("a", now));
        }

        assert_eq!(entries.len(), 24);
        assert_eq!(
            entries[1].text,
            "requests failed on host a within 59 min: 60000 with 400: why"
        );
    }
}

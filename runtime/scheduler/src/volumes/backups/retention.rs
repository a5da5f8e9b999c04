//! Decides which snapshots are deleted. Days and weeks count only if they have a snapshot, so neither an outage nor a
//! clock that jumps ahead empties the history.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::backups::{CLUSTER, Contents, Keep, RepositoryEntry, Setting, Snapshot, complete_snapshots};

pub(super) const HOUR: i64 = 3_600;
pub(super) const DAY: i64 = 24 * HOUR;

/// The IDs to forget. Only this cluster's own snapshots and receipts can be among them.
#[must_use]
pub fn expired_snapshots(entries: &[RepositoryEntry], setting: &Setting, now: i64) -> Vec<String> {
    let complete = complete_snapshots(entries, now);
    let is_candidate = |snapshot: &&Snapshot| snapshot.cluster == setting.cluster && snapshot.time <= now;
    let own: Vec<&Snapshot> = complete.iter().filter(is_candidate).collect();
    let Some(latest) = own.first().map(|snapshot| snapshot.time) else {
        return Vec::new();
    };
    let mut kept = kept_by_copies(&own, setting.keep, latest);
    kept.extend(
        complete
            .iter()
            .filter(|one| !is_candidate(one))
            .map(|one| one.id.as_str()),
    );
    let mut needed: BTreeSet<&String> = BTreeSet::new();
    for snapshot in complete.iter().filter(|one| kept.contains(one.id.as_str())) {
        if let Contents::Cluster { images } = &snapshot.contents {
            needed.extend(images);
        }
    }
    // A running job may still store a receipt, or the cluster snapshot that needs an image.
    let is_settled = |time: i64| time < latest - DAY;
    let by_id: BTreeMap<&str, &Contents> = complete.iter().map(|one| (one.id.as_str(), &one.contents)).collect();
    let is_own = |entry: &RepositoryEntry| entry.cluster() == Some(setting.cluster.as_str());
    let (mut expired, rest): (Vec<&RepositoryEntry>, Vec<&RepositoryEntry>) = entries.iter().partition(|entry| {
        let is_unneeded = match by_id.get(entry.id.as_str()) {
            Some(Contents::Images(images)) => is_settled(entry.time) && !images.iter().any(|id| needed.contains(id)),
            Some(_) => !kept.contains(entry.id.as_str()),
            None => is_settled(entry.time) && entry.snapshot().is_some(),
        };
        is_unneeded && is_own(entry)
    });
    let originals = |entries: &[&RepositoryEntry]| -> BTreeSet<String> {
        entries.iter().map(|entry| entry.original.clone()).collect()
    };
    let (leaving, staying) = (originals(&expired), originals(&rest));
    expired.extend(rest.into_iter().filter(|entry| {
        // A listing during a backup can have the receipt without its snapshot.
        let is_gone = |id: &str| !staying.contains(id) && (leaving.contains(id) || is_settled(entry.time));
        is_own(entry) && entry.confirms().is_some_and(is_gone)
    }));
    expired.into_iter().map(|entry| entry.id.clone()).collect()
}

/// The IDs of the snapshots that any of their copies keeps. `snapshots` are sorted, newest first.
fn kept_by_copies<'a>(snapshots: &[&'a Snapshot], keep: Keep, latest: i64) -> BTreeSet<&'a str> {
    let mut periods: BTreeMap<&str, (BTreeSet<i64>, BTreeSet<i64>)> = BTreeMap::new();
    let mut kept = BTreeSet::new();
    for &snapshot in snapshots {
        let cluster = matches!(snapshot.contents, Contents::Cluster { .. }).then_some(CLUSTER);
        let is_recent = latest - snapshot.time < i64::from(keep.hours) * HOUR;
        let day = snapshot.time.div_euclid(DAY);
        // Day 0 was a Thursday.
        let week = (day + 3).div_euclid(7);
        for copy in snapshot
            .volumes()
            .iter()
            .map(|volume| volume.copy.as_str())
            .chain(cluster)
        {
            let (days, weeks) = periods.entry(copy).or_default();
            let is_newest = days.is_empty();
            let is_daily = days.insert(day) && days.len() <= keep.days as usize;
            let is_weekly = weeks.insert(week) && weeks.len() <= keep.weeks as usize;
            if is_newest || is_recent || is_daily || is_weekly {
                kept.insert(snapshot.id.as_str());
            }
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::backups::SavedVolume;

    /// A Sunday, at 23:00.
    const NOW: i64 = 7_003 * DAY + 23 * HOUR;

    #[derive(Default)]
    struct Repository(Vec<RepositoryEntry>);

    fn volumes(copies: &[&str]) -> Contents {
        let volume = |copy: &&str| SavedVolume {
            name: "data".to_owned(),
            copy: (*copy).to_owned(),
            restored_from: Some("first".to_owned()),
        };
        Contents::Volumes(copies.iter().map(volume).collect())
    }

    impl Repository {
        /// Adds a snapshot, whose ID is its age in hours, and then its receipt.
        fn save(&mut self, cluster: &str, age: i64, contents: Contents) -> Snapshot {
            let (id, time, cluster) = (age.to_string(), NOW - age * HOUR, cluster.to_owned());
            let snapshot = Snapshot {
                id,
                time,
                cluster,
                contents,
                pause_ms: Some(7),
                ..Snapshot::default()
            };
            for (id, tags) in [
                (age.to_string(), snapshot.tags()),
                (format!("r{age}"), snapshot.receipt_tags()),
            ] {
                self.0.push(RepositoryEntry {
                    original: id.clone(),
                    id,
                    time,
                    tags,
                    ..RepositoryEntry::default()
                });
            }
            snapshot
        }

        fn expired(&self, keep: &str, now: i64) -> Vec<String> {
            let parent = Setting {
                cluster: "parent".to_owned(),
                keep: keep.parse().unwrap(),
                ..Setting::default()
            };
            expired_snapshots(&self.0, &parent.recovered("own".to_owned()), now)
        }
    }

    #[test]
    fn hours_days_and_weeks_stay_whatever_the_clock_says() {
        let mut repository = Repository::default();
        for age in 0..1_000 {
            repository.save("own", age, volumes(&["a"]));
        }
        let wanted: Vec<i64> = (0..24).chain([24, 48, 72, 96, 120, 144, 168, 336, 504]).collect();
        for now in [NOW, NOW + 9_000 * DAY] {
            let expired = repository.expired("24h,7d,4w", now);
            let kept: Vec<i64> = (0..1_000_i64)
                .filter(|age| !expired.contains(&age.to_string()))
                .collect();
            assert_eq!(kept, wanted);
        }
        assert!(repository.expired("24h,7d,4w", 0).is_empty());
    }

    /// <https://github.com/Dokploy/dokploy/issues/2686>
    #[test]
    fn each_copy_keeps_its_newest_and_other_clusters_keep_all() {
        let mut repository = Repository::default();
        repository.save("own", 1, volumes(&["a"]));
        repository.save("own", 2, volumes(&["a"]));
        repository.save("own", 900, volumes(&["a", "b"]));
        for (age, cluster) in [(0, "other"), (901, "other"), (902, "parent"), (903, "parent")] {
            repository.save(cluster, age, volumes(&["a"]));
        }
        repository.0.push(RepositoryEntry::default());
        assert_eq!(repository.expired("0h,0d,0w", NOW), ["2", "r2"]);
    }

    #[test]
    fn incomplete_and_future_snapshots_displace_none() {
        let mut repository = Repository::default();
        let future = repository.save("own", -50, volumes(&["a"]));
        let good = repository.save("own", 5, volumes(&["a"]));
        for age in [1, 100] {
            repository.save("own", age, volumes(&["a"]));
            repository.0.pop();
        }
        assert_eq!(complete_snapshots(&repository.0, NOW), [good, future]);
        assert_eq!(repository.expired("0h,0d,0w", NOW), ["100"]);
    }

    #[test]
    fn a_copied_snapshot_counts_and_a_repaired_one_is_left_alone() {
        let mut repository = Repository::default();
        repository.save("own", 1, volumes(&["a"]));
        repository.save("own", 100, volumes(&["a"]));
        repository.0[0].id = "copied".to_owned();
        repository.0[2].tags.push("repaired".to_owned());
        let offered: Vec<String> = complete_snapshots(&repository.0, NOW)
            .into_iter()
            .map(|one| one.id)
            .collect();
        assert_eq!(offered, ["copied"]);
        assert!(repository.expired("0h,0d,0w", NOW).is_empty());
    }

    #[test]
    fn images_stay_while_any_cluster_needs_them() {
        let mut repository = Repository::default();
        for (age, cluster, image) in [(1, "own", "x"), (2, "own", "y"), (3, "child", "z")] {
            let images = BTreeSet::from([image.to_owned()]);
            repository.save("own", 100 + age, Contents::Images(images.clone()));
            repository.save(cluster, age, Contents::Cluster { images });
        }
        repository.save("own", 4, Contents::Images(BTreeSet::from(["new".to_owned()])));
        assert_eq!(repository.expired("0h,0d,0w", NOW), ["102", "2", "r102", "r2"]);
    }

    #[test]
    fn keep_needs_all_three_numbers() {
        assert_eq!(Keep::default().to_string(), "24h,7d,4w");
        for text in ["", "30d", "24h,7d", "7d,24h,4w", "24h,7d,4w,1y", "-1h,7d,4w"] {
            assert!(text.parse::<Keep>().is_err(), "{text}");
        }
    }
}

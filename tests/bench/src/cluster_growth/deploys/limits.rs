//! How much of each measure a host may hold at the end of a run.
//!
//! Most must level off: the peak of the last third may exceed that of the middle third only by a margin for noise. What
//! Berth keeps for a long time, or up to a large count, is held to that bound instead.

use berth_cluster_model::volumes::MAX_INVENTORY_ITEMS;

use super::sample::{MIB, Measure, Sample};

const KIB: f64 = 1_024.0;

/// For what a deploy or a periodic job has just begun. In a third of the shortest run, one leak per deploy makes 100.
const COUNT_MARGIN: f64 = 30.0;
/// For the allocator's free lists, and the timeline's short-lived helper.
const MEMORY_MARGIN: f64 = 8.0 * MIB;
/// For the journals, which grow until they are rewritten.
const BYTES_MARGIN: f64 = 128.0 * KIB;
/// For the images of the job's last runs, which a host has only if they ran there.
const IMAGE_FILES_MARGIN: f64 = 60.0;

/// Each image that a host reports is one key of at most this size.
const KEY_BYTES_PER_IMAGE: f64 = 512.0;
/// For each such key, and for each copy and cached step of the host's engine. They take about half of this.
const MEMORY_PER_ENTRY: f64 = 2.5 * KIB;

/// An unused copy stays for an hour, from one pass to another. Passes are ten minutes apart.
const COPY_SECONDS: f64 = 80.0 * 60.0;
/// The copies that the kept releases and the ended tasks use.
const USED_COPIES: f64 = 6.0;
const MAX_CACHED_STEPS: f64 = 10_000.0;
/// The WAL goes back to the older of two snapshots, which are 10,000 entries apart.
const WAL_ENTRIES: f64 = 20_000.0;
/// Three segments of 16 MiB: the partly outdated one, the partly written one and the spare one.
const WAL_OVERHEAD: f64 = 48.0 * MIB;
/// Two, and one that is being written.
const SNAPSHOTS: f64 = 3.0;
/// A snapshot has the last 1,000 v2 events, which take less than 4 KiB on average.
const V2_HISTORY_BYTES: f64 = 4.0 * MIB;
/// Two days, since a run may pass midnight.
const MAX_TIMELINE_BYTES: f64 = 4.0 * MIB;
/// For the two services whose tasks end.
const MAX_KEPT_LOG_BYTES: f64 = 2.0 * 200e6;

#[derive(Debug, Clone, Copy)]
pub(super) struct Verdict {
    pub(super) measure: Measure,
    pub(super) earlier: f64,
    pub(super) later: f64,
    /// For `later`. `None` if only [`judge_prunes`] can tell.
    pub(super) limit: Option<f64>,
}

impl Verdict {
    pub(super) fn has_failed(&self) -> bool {
        self.limit.is_some_and(|limit| self.later > limit)
    }
}

/// Takes one host's samples, at equal numbers of deploys from each other.
pub(super) fn judge_run(samples: &[Sample]) -> Vec<Verdict> {
    let third = samples.len() / 3;
    let (middle, last) = samples[third..].split_at(third);
    let growth = |value: fn(&Sample) -> f64| (peak(last, value) - peak(middle, value)).max(0.0);
    let new_image_keys = growth(reported_images);
    let new_entries = new_image_keys + growth(|sample| sample.get(Measure::Copies) + sample.get(Measure::CachedSteps));

    let judge = |measure: Measure| {
        let [earlier, later] = [middle, last].map(|part| peak(part, |sample| sample.get(measure)));
        let limit = match measure {
            Measure::Processes
            | Measure::Threads
            | Measure::Descriptors
            | Measure::Mounts
            | Measure::Cgroups
            | Measure::Interfaces
            | Measure::Containers
            | Measure::Images
            | Measure::V3Keys
            | Measure::OtherFiles => Some(earlier + COUNT_MARGIN),
            Measure::OtherBytes => Some(earlier + BYTES_MARGIN),
            Measure::Memory => Some(earlier + MEMORY_MARGIN + new_entries * MEMORY_PER_ENTRY),
            Measure::V2Keys => Some(earlier + COUNT_MARGIN + new_image_keys),
            Measure::KeyBytes => Some(earlier + BYTES_MARGIN + new_image_keys * KEY_BYTES_PER_IMAGE),
            Measure::Copies => Some(max_copies(samples)),
            Measure::CachedSteps => Some(MAX_CACHED_STEPS),
            Measure::StoreBytes => Some(max_store_bytes(samples)),
            Measure::TimelineBytes => Some(MAX_TIMELINE_BYTES),
            Measure::KeptLogBytes => Some(MAX_KEPT_LOG_BYTES),
            Measure::ImageFiles | Measure::ImageBytes => None,
        };
        Verdict {
            measure,
            earlier,
            later,
            limit,
        }
    };
    Measure::ALL.map(judge).to_vec()
}

/// Copies and cached steps could hide a leak among their files and keys, so these are also compared without them.
pub(super) fn judge_prunes(first: &Sample, last: &Sample) -> Vec<Verdict> {
    let margins = [
        (Measure::Copies, USED_COPIES),
        (Measure::CachedSteps, COUNT_MARGIN),
        (Measure::V2Keys, COUNT_MARGIN),
        (Measure::KeyBytes, BYTES_MARGIN),
        (Measure::ImageFiles, IMAGE_FILES_MARGIN),
        (Measure::ImageBytes, BYTES_MARGIN),
    ];
    let judge = |(measure, margin)| Verdict {
        measure,
        earlier: first.get(measure),
        later: last.get(measure),
        limit: Some(first.get(measure) + margin),
    };
    margins.map(judge).to_vec()
}

fn peak(samples: &[Sample], value: impl Fn(&Sample) -> f64) -> f64 {
    samples.iter().map(value).fold(0.0, f64::max)
}

fn reported_images(sample: &Sample) -> f64 {
    let counts = sample.images_by_host.iter();
    counts.map(|count| count.min(MAX_INVENTORY_ITEMS as f64)).sum()
}

fn max_copies(samples: &[Sample]) -> f64 {
    USED_COPIES + max_increase(samples, |sample| sample.deploys, COPY_SECONDS, |sample| sample.seconds)
}

fn max_store_bytes(samples: &[Sample]) -> f64 {
    let wal = max_increase(samples, |one| one.log_bytes, WAL_ENTRIES, |one| one.log_entries);
    let snapshot = peak(samples, |sample| sample.get(Measure::KeyBytes)) + V2_HISTORY_BYTES;
    wal + WAL_OVERHEAD + SNAPSHOTS * snapshot
}

/// The most that `counter` has risen while `clock` advanced by `span`, rounded up to whole samples.
fn max_increase(samples: &[Sample], counter: fn(&Sample) -> f64, span: f64, clock: fn(&Sample) -> f64) -> f64 {
    peak(samples, |end| {
        let start = samples.iter().rfind(|start| clock(start) <= clock(end) - span);
        counter(end) - start.map_or(0.0, counter)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host with 300 deploys, at one a minute, on which only `measure` depends on their number.
    fn failures(measure: Measure, value: fn(f64) -> f64) -> Vec<Measure> {
        let sample = |number: u32| {
            let deploys = f64::from(number * 10);
            Sample {
                values: [(measure, value(deploys))].into(),
                deploys,
                seconds: deploys * 60.0,
                log_entries: deploys * 200.0,
                log_bytes: deploys * MIB,
                ..Sample::default()
            }
        };
        let verdicts = judge_run(&Vec::from_iter((1..=30).map(sample)));
        let failed = verdicts.into_iter().filter(Verdict::has_failed);
        failed.map(|verdict| verdict.measure).collect()
    }

    #[test]
    fn a_leak_in_each_deploy_fails_and_a_bounded_measure_does_not() {
        type Curve = fn(f64) -> f64;
        let cases: [(Measure, Curve, Curve); 7] = [
            (Measure::Descriptors, |n| n.min(150.0), |n| n),
            (Measure::OtherFiles, |n| n % 70.0, |n| n),
            (Measure::V2Keys, |_| 300.0, |n| 300.0 + n),
            (Measure::Memory, |n| n.min(180.0) * MIB, |n| n * 0.1 * MIB),
            (Measure::Copies, |n| n.min(85.0), |n| n),
            (Measure::CachedSteps, |n| n * 3.0, |n| n * 40.0),
            (Measure::StoreBytes, |n| (98.0 + n % 50.0) * MIB, |n| n * MIB),
        ];
        for (measure, bounded, leaking) in cases {
            assert_eq!(failures(measure, bounded), [], "{measure:?}");
            assert_eq!(failures(measure, leaking), [measure]);
        }
    }

    #[test]
    fn images_excuse_keys_only_while_hosts_report_them() {
        for (images_at_start, has_failed) in [(0, false), (MAX_INVENTORY_ITEMS, true)] {
            let sample = |number: usize| Sample {
                values: [(Measure::V2Keys, (number * 10) as f64)].into(),
                images_by_host: vec![(images_at_start + number * 10) as f64],
                ..Sample::default()
            };
            let verdicts = judge_run(&Vec::from_iter((1..=30).map(sample)));
            assert_eq!(verdicts.iter().any(Verdict::has_failed), has_failed);
        }
    }
}

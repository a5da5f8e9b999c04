//! Takes the samples, and sums each minute of them.

use std::sync::Weak;
use std::time::Duration;

use berth_test_hooks::HOOKS;
use berth_usage::{Frame, MINUTE_SECONDS};
use berth_wire::usage::{Series, SeriesKind, Totals};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::host::{HostMeter, disk_fill};
use super::requests::RequestMeter;
use super::saver::Saver;
use crate::cluster::Cluster;
use crate::identity::machine::{now, now_nanos};

/// Processor time and requests are counters, so this is only how often memory is sampled. It divides a minute.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(15);

/// What was used since the sample before.
struct Sample {
    /// In Unix seconds.
    time: i64,
    millis: u64,
    membership: Option<String>,
    series: Vec<(Series, Totals)>,
}

/// Records usage, with or without a cluster, until the daemon stops.
pub(in crate::cluster) async fn record(cluster: Weak<Cluster>) {
    let Some(owner) = cluster.upgrade() else { return };
    let Some(engine) = owner.engine_slot.get() else { return };
    let (data_dir, unsaved) = (owner.settings.data_dir.clone(), owner.usage.unsaved.clone());
    let mut saver = Saver::new(owner.usage.archive.clone(), data_dir.clone());
    drop(owner);

    let mut requests = RequestMeter::start(now_nanos());
    let membership = || Some(cluster.upgrade()?.host_id()?.to_string());
    drop(engine.sample_usage(0).await);

    let (mut host, mut last_sample) = (HostMeter::start(), Instant::now());
    loop {
        let earlier_membership = membership();
        tokio::select! {
            () = sleep_until(Instant::now() + until_next_sample(now_nanos())) => {}
            () = requests.follow(&cluster) => {}
        }
        let elapsed = std::mem::replace(&mut last_sample, Instant::now()).elapsed();
        let (time, millis) = (now(), elapsed.as_millis().try_into().unwrap_or(u64::MAX));

        // Before any wait, so that the counters belong to that time.
        let mut own = host.sample(millis);
        let Ok(containers) = engine.sample_usage(millis).await else {
            return;
        };
        own.disk = disk_fill(data_dir.clone()).await;
        let own = (Series::new(SeriesKind::Host, ""), own);

        let sample = Sample {
            time,
            millis,
            // After a leave, the sample still has the end of that cluster's tasks.
            membership: earlier_membership.or_else(membership),
            series: containers.into_iter().chain(requests.take()).chain([own]).collect(),
        };
        add_sample(sample, &unsaved, &mut saver).await;
    }
}

/// Adds a sample to the current frame, and saves each frame that is complete.
async fn add_sample(sample: Sample, unsaved: &watch::Sender<Option<Frame>>, saver: &mut Saver) {
    // The sample at a full minute is the last of the minute before.
    let mut frame = Frame {
        id: now_nanos().unsigned_abs(),
        membership: sample.membership,
        ..Frame::around(sample.time - 1, MINUTE_SECONDS)
    };
    let earlier = unsaved.borrow().clone();
    match earlier {
        Some(earlier) if earlier.time == frame.time && earlier.membership == frame.membership => frame = earlier,
        // Its last sample was late, the clock was set, or the host has joined or left.
        Some(earlier) => saver.save(earlier).await,
        None => {}
    }
    frame.add(sample.millis, sample.series);

    // Readers get the frame from here until it is in the file.
    unsaved.send_replace(Some(frame.clone()));
    if sample.time >= frame.time + frame.period {
        saver.save(frame).await;
        unsaved.send_replace(None);
    }
}

/// Samples are taken at multiples of their interval, so that each minute has the same number.
fn until_next_sample(now_nanos: i64) -> Duration {
    let interval = HOOKS.usage_interval.unwrap_or(SAMPLE_INTERVAL);
    let interval_nanos = u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX);
    interval - Duration::from_nanos(now_nanos.unsigned_abs() % interval_nanos)
}

//! Tests clock skew and jumps: each member runs in its own time namespace, with a different offset at each start.

use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use berth_checker::prng::Prng;
use berth_harness::{Berth, Cluster, Scratch, need_root, short_or_full, until};

use crate::recorder::{assert_history_consistent, record_history};
use crate::{FAST_ELECTION_FLAGS, berth};

/// Number of times the leader is killed and restarted with a different clock offset.
const CLOCK_JUMPS: usize = 3;
const FULL_RUN_CLOCK_JUMPS: usize = 5;
/// The largest offset of a clock, in seconds: more than a month.
const MAX_OFFSET_SECS: u64 = 3_000_000;

/// Wraps the binary in a script that applies the clock offset from a per-member file at each start.
fn berth_with_clock_offsets(scratch: &Scratch) -> Berth {
    let path = scratch.join("clocked");
    let offsets = scratch.join("offset");
    let text = format!(
        "#!/bin/sh\nname=$3\noffset=$(cat {}-$name)\n\
         exec unshare -T --monotonic $offset --boottime $offset {} \"$@\"\n",
        offsets.display(),
        berth().program().display()
    );
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    Berth::new(path)
}

fn set_clock(scratch: &Scratch, member: usize, offset: u64) {
    std::fs::write(scratch.join(&format!("offset-m{member}")), offset.to_string()).unwrap();
}

#[test]
fn clock_jumps_do_not_expire_leases_early() {
    need_root();
    let scratch = Scratch::new();
    let mut prng = Prng::new(4, "clocks");
    for member in 0..3 {
        set_clock(&scratch, member, prng.below(MAX_OFFSET_SECS));
    }
    let berth = berth_with_clock_offsets(&scratch);
    let mut cluster = Cluster::start(&berth, &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let clients = cluster.clients();
    let history = record_history(&clients, 4, |_| {
        for jump in 0..short_or_full(CLOCK_JUMPS, FULL_RUN_CLOCK_JUMPS) {
            let deadline = Instant::now() + Duration::from_millis(800);
            until("a moment", Duration::from_secs(10), || {
                (Instant::now() >= deadline).then_some(())
            });
            let leader = cluster.leader();
            cluster.kill(leader);
            // Restart the killed leader with a shifted clock, alternating between the smallest and the largest offset.
            let offset = if jump % 2 == 0 { 0 } else { MAX_OFFSET_SECS };
            set_clock(&scratch, leader, offset + prng.below(1_000));
            cluster.restart(leader);
            cluster.wait_all_healthy();
        }
    });
    assert_history_consistent(&history, &cluster);
}

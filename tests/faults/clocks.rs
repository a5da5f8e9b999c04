//! Restarts a member with a different monotonic clock each time. Leases must resume where they left off: none
//! expires early, or late by more than the downtime.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_harness::{Scratch, Store, request, until};

use crate::berth;
use crate::raw::{FORM_CONTENT_TYPE, wrapper_script};

/// Monotonic clock offsets in seconds, one per start: far ahead, back to zero, further ahead, and back to almost zero.
const CLOCK_OFFSETS: [u64; 4] = [5_000_000, 0, 90_000_000, 1_000];
/// How long the store runs with each clock offset.
const RUN_TIME_PER_CLOCK_OFFSET: Duration = Duration::from_secs(3);
/// TTLs in seconds, one per key; the last outlives the test.
const KEY_TTLS_SECS: [u64; 6] = [2, 4, 7, 10, 14, 600];
/// By how much a reported TTL may exceed the time that is left: it is rounded up, and the store's clock moves in steps.
const TTL_TOLERANCE: Duration = Duration::from_secs(2);

struct LeaseTracker {
    store: Store,
    /// The earliest time at which each test key may expire. Keys are identified by their TTL, which is unique.
    earliest_expiry: BTreeMap<u64, Instant>,
    /// When the store had acknowledged all test keys.
    written_at: Instant,
    /// Total downtime, measured from the last write before each restart to the first write after it.
    outage: Duration,
    /// Time of the test's last periodic write. Each write records in the Raft log how much TTL time has
    /// elapsed, so a restart delays expiry by no more than the downtime.
    last_heartbeat: Instant,
}

impl LeaseTracker {
    fn write_heartbeat(&mut self) {
        let sent_at = Instant::now();
        let response = request(
            self.store.address(),
            "PUT",
            "/v2/keys/beat",
            &[FORM_CONTENT_TYPE],
            b"value=1",
        );
        assert!(response.unwrap().status < 300);
        self.last_heartbeat = sent_at;
    }

    /// Checks that no remaining key expires too early, or has gained more time than the store was down.
    fn check_expiry(&mut self) {
        let (address, outage) = (self.store.address(), self.outage);
        // The store has counted at least this much, however slowly it responds now.
        let counted = self
            .last_heartbeat
            .duration_since(self.written_at)
            .saturating_sub(outage);
        self.earliest_expiry.retain(|ttl, due| {
            let response = request(address, "GET", &format!("/v2/keys/k{ttl}"), &[], b"").unwrap();
            let exists = response.status == 200;
            assert!(
                exists || Instant::now() >= *due,
                "the key with a TTL of {ttl} s is gone {:?} early",
                due.saturating_duration_since(Instant::now())
            );
            if !exists {
                return false;
            }

            // A key that is due has no TTL.
            let reported = response.json()["node"]["ttl"].as_i64().unwrap_or(0);
            let left = Duration::from_secs(*ttl).saturating_sub(counted);
            assert!(
                reported <= (left + TTL_TOLERANCE).as_secs().cast_signed(),
                "the key with a TTL of {ttl} s has {reported} s left instead of {left:?}, with outages of {outage:?}"
            );
            true
        });
    }
}

#[test]
fn clock_jump_across_restart_neither_shortens_nor_extends_leases() {
    let scratch = Scratch::new();
    let offset = scratch.join("offset");
    let set_offset = |seconds: u64| std::fs::write(&offset, seconds.to_string()).unwrap();
    let script = format!(
        "N=$(cat {}); exec unshare -T --monotonic $N --boottime $N \"$B\" \"$@\"",
        offset.display()
    );
    set_offset(CLOCK_OFFSETS[0]);
    let store = Store::start_in(&wrapper_script(&scratch, &script), &scratch.join("store"), &[]);
    let clock = std::fs::read_to_string(format!("/proc/{}/timens_offsets", store.id())).unwrap();
    assert!(
        clock.contains("5000000"),
        "the store has no time namespace offset: {clock}"
    );
    let mut due = BTreeMap::new();
    for ttl in KEY_TTLS_SECS {
        let sent = Instant::now();
        let form = format!("value=1&ttl={ttl}");
        let target = format!("/v2/keys/k{ttl}");
        let response = request(store.address(), "PUT", &target, &[FORM_CONTENT_TYPE], form.as_bytes()).unwrap();
        assert_eq!(response.status, 201);
        due.insert(ttl, sent + Duration::from_secs(ttl));
    }
    let mut leases = LeaseTracker {
        store,
        earliest_expiry: due,
        written_at: Instant::now(),
        outage: Duration::ZERO,
        last_heartbeat: Instant::now(),
    };
    for (number, next) in CLOCK_OFFSETS.into_iter().enumerate().skip(1) {
        let started = Instant::now();
        until("the run duration to elapse", 10 * RUN_TIME_PER_CLOCK_OFFSET, || {
            leases.write_heartbeat();
            leases.check_expiry();
            (started.elapsed() > RUN_TIME_PER_CLOCK_OFFSET).then_some(())
        });
        leases.write_heartbeat();
        let last = leases.last_heartbeat;
        set_offset(next);
        if number % 2 == 0 {
            leases.store.stop();
        } else {
            leases.store.kill();
        }
        leases.store.restart();
        leases.write_heartbeat();
        leases.outage += last.elapsed();
        leases.check_expiry();
    }
    until("all leases but one to expire", Duration::from_secs(120), || {
        leases.check_expiry();
        (leases.earliest_expiry.len() == 1).then_some(())
    });
    let left = request(leases.store.address(), "GET", "/v2/keys/k600", &[], b"").unwrap();
    let ttl = left.json()["node"]["ttl"].as_u64().unwrap();
    assert!((500..=600).contains(&ttl), "{ttl}");
    leases.store.stop();
}

#[test]
fn a_restart_of_a_quiet_store_keeps_the_elapsed_part_of_a_ttl() {
    const TTL_SECS: u64 = 600;
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    let seconds_left = |store: &Store| {
        let response = request(store.address(), "GET", "/v2/keys/lock", &[], b"").unwrap();
        response.json()["node"]["ttl"].as_u64().unwrap()
    };

    let sent_at = Instant::now();
    let target = format!("/v2/keys/lock?value=holder&ttl={TTL_SECS}");
    assert_eq!(request(store.address(), "PUT", &target, &[], b"").unwrap().status, 201);
    let before = until("some seconds to pass", Duration::from_secs(60), || {
        Some(seconds_left(&store)).filter(|left| *left <= TTL_SECS - 3)
    });
    store.stop();
    store.restart();

    let after = seconds_left(&store);
    assert!(after <= before + 1, "{before} s were left, and now {after} s");
    assert!(
        after + sent_at.elapsed().as_secs() + 1 >= TTL_SECS,
        "only {after} s are left"
    );
}

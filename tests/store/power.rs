//! Disk faults: power cuts, in which each member's disk loses unsynced data, I/O stalls and full disks.

use std::io::Write as _;
use std::time::{Duration, Instant};

use berth_checker::prng::Prng;
use berth_harness::{Cluster, Disk, Scratch, V3JsonClient, need_root, request, short_or_full, until};
use serde_json::json;

use crate::nemesis::sleep_ms;
use crate::recorder::{PROBE_KEY, assert_history_consistent, record_history};
use crate::{FAST_ELECTION_FLAGS, berth};

/// Number of power cuts, alternating between the whole cluster and one member.
const POWER_CUT_COUNT: usize = 2;
const FULL_RUN_POWER_CUT_COUNT: usize = 5;
const DISK_SIZE: u64 = 256;

/// Creates a data disk for each of the three members.
fn create_member_disks(scratch: &Scratch) -> Vec<Disk> {
    let disk = |at| {
        let (disk_dir, data) = (format!("disk{at}"), format!("m{at}"));
        Disk::new(scratch.join(&disk_dir), scratch.join(&data), DISK_SIZE)
    };
    (0..3).map(disk).collect()
}

#[test]
fn power_cuts_lose_nothing_that_was_acknowledged() {
    need_root();
    let scratch = Scratch::new();
    let mut disks = create_member_disks(&scratch);
    let flags = [&FAST_ELECTION_FLAGS[..], &["--snapshot-count", "300"]].concat();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &flags);
    cluster.wait_all_healthy();
    let clients = cluster.clients();
    let mut prng = Prng::new(3, "power");
    let history = record_history(&clients, 3, |_| {
        for cut in 0..short_or_full(POWER_CUT_COUNT, FULL_RUN_POWER_CUT_COUNT) {
            sleep_ms(300 + prng.below(900));
            let victims: Vec<usize> = match cut % 2 {
                0 => vec![0, 1, 2],
                _ => vec![cluster.leader()],
            };
            victims.iter().for_each(|at| cluster.pause(*at));
            victims.iter().for_each(|at| disks[*at].power_off());
            victims.iter().for_each(|at| cluster.kill(*at));
            victims.iter().for_each(|at| disks[*at].power_on());
            victims.iter().for_each(|at| cluster.restart(*at));
            cluster.wait_all_healthy();
        }
    });
    assert_history_consistent(&history, &cluster);
    drop(cluster);
}

/// Maximum duration of a disk stall, and maximum time between stalls, in milliseconds.
const MAX_STALL_MS: u64 = 900;
const MAX_STALL_INTERVAL_MS: u64 = 300;
/// Time within which the other members must accept a write while one member's disk is stalled.
const LONG_STALL_MS: u64 = 4_000;
const DISK_STALL_COUNT: usize = 2;
const FULL_RUN_DISK_STALL_COUNT: usize = 8;

#[test]
fn refreshes_that_came_in_time_outlast_a_stall() {
    // More than one batch holds.
    const INSTANCES: usize = 300;

    need_root();
    let scratch = Scratch::new();
    let disk = Disk::new(scratch.join("disk"), scratch.join("m0"), DISK_SIZE);
    let cluster = Cluster::start(&berth(), &scratch, 1, &[]);
    cluster.wait_all_healthy();
    let address = cluster.client(0);
    let put = |target: &str| request(address, "PUT", &format!("/v2/keys/{target}"), &[], b"").unwrap();

    assert_eq!(put("instance?value=up&ttl=4").status, 201);
    disk.freeze();
    let refreshed = std::thread::scope(|scope| {
        scope.spawn(|| put("stalled?value=1"));
        sleep_ms(500);
        for _ in 0..INSTANCES {
            scope.spawn(|| put("stalled?refresh=true&ttl=60"));
        }
        sleep_ms(1_000);
        let last = scope.spawn(|| put("instance?refresh=true&prevExist=true&ttl=60"));
        sleep_ms(2_700);
        disk.unfreeze();
        last.join().unwrap()
    });
    assert_eq!(refreshed.status, 200, "{}", refreshed.text());
    drop(cluster);
}

#[test]
fn disk_stalls_lose_nothing_and_do_not_block_other_members() {
    need_root();
    let scratch = Scratch::new();
    let disks = create_member_disks(&scratch);
    let flags = [&FAST_ELECTION_FLAGS[..], &["--snapshot-count", "300"]].concat();
    let cluster = Cluster::start(&berth(), &scratch, 3, &flags);
    cluster.wait_all_healthy();
    let mut prng = Prng::new(9, "stalls");
    let history = record_history(&cluster.clients(), 9, |_| {
        for round in 0..short_or_full(DISK_STALL_COUNT, FULL_RUN_DISK_STALL_COUNT) {
            let at = match round % 2 {
                0 => cluster.leader(),
                _ => usize::try_from(prng.below(3)).unwrap(),
            };
            disks[at].freeze();
            sleep_ms(prng.below(MAX_STALL_MS));
            disks[at].unfreeze();
            sleep_ms(prng.below(MAX_STALL_INTERVAL_MS));
        }
        let leader = cluster.leader();
        disks[leader].freeze();
        let started = Instant::now();
        until(
            "a write while a disk is stalled",
            Duration::from_millis(LONG_STALL_MS),
            || crate::workload::put_key(cluster.client((leader + 1) % 3), PROBE_KEY, "1"),
        );
        println!("a write during a disk stall took {:?}", started.elapsed());
        sleep_ms(MAX_STALL_MS);
        disks[leader].unfreeze();
        cluster.wait_all_healthy();
    });
    assert_history_consistent(&history, &cluster);
    drop(cluster);
}

#[test]
fn leader_with_full_disk_steps_down_and_recovers() {
    need_root();
    let scratch = Scratch::new();
    let _disks = create_member_disks(&scratch);
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let clients = cluster.clients();
    let history = record_history(&clients, 5, |_| {
        for _ in 0..short_or_full(1, 2) {
            let leader = cluster.leader();
            let filler = cluster.members()[leader].data.join("filler");
            fill_disk(&filler);
            let other = clients[(leader + 1) % 3];
            until("a write although a disk is full", Duration::from_secs(30), || {
                crate::workload::put_key(other, PROBE_KEY, "1").filter(|_| cluster.current_leader() != Some(leader))
            });
            std::fs::remove_file(filler).unwrap();
            cluster.wait_all_healthy();
        }
    });
    assert_history_consistent(&history, &cluster);
    drop(cluster);
}

#[test]
fn a_follower_whose_disk_is_full_stays_and_catches_up() {
    need_root();
    let scratch = Scratch::new();
    let disks = create_member_disks(&scratch);
    let cluster = Cluster::start(&berth(), &scratch, 3, &[]);
    cluster.wait_all_healthy();
    let (clients, leader) = (cluster.clients(), cluster.leader());
    let full = (leader + 1) % 3;
    let filler = disks[full].fill();
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let put = |at: usize, body: &str| {
        until("a write", Duration::from_secs(60), || {
            let response = request(
                clients[at],
                "PUT",
                "/v2/keys/large?noValueOnSuccess=true",
                &form,
                body.as_bytes(),
            );
            response.ok().filter(|response| response.status < 300)
        });
    };
    // Write more than fits in the follower's two existing WAL segments.
    let large = format!("value={}", "x".repeat(1 << 20));
    (0..36).for_each(|_| put(leader, &large));
    let read = request(clients[full], "GET", "/v2/keys/large?quorum=true", &[], b"").unwrap();
    assert!(read.status >= 500, "{}", read.status);
    let refused = request(clients[full], "PUT", "/v2/keys/small", &form, b"value=x").unwrap();
    assert_eq!(refused.status, 503);
    // Check that no WAL write is blocked waiting for disk space, because a member exits once a write has been
    // blocked for ten seconds.
    let metrics = request(clients[full], "GET", "/metrics", &[], b"").unwrap();
    let metrics = String::from_utf8(metrics.body).unwrap();
    assert!(
        metrics.lines().any(|line| line == "berth_log_write_seconds 0"),
        "{metrics}"
    );
    std::fs::remove_file(filler).unwrap();
    put(full, "value=small");
}

/// Seconds for which the leader must stay the same while all disks are full.
const STABLE_LEADER_SECS: u64 = 3;
const FULL_RUN_STABLE_LEADER_SECS: u64 = 6;

#[test]
fn leader_stays_and_reads_work_when_all_disks_are_full() {
    need_root();
    let scratch = Scratch::new();
    let disks = create_member_disks(&scratch);
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let clients = cluster.clients();
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let send = |at: usize, method: &str, key: &str, body: &str| {
        let target = format!("/v2/keys{key}");
        request(clients[at], method, &target, &form, body.as_bytes()).unwrap()
    };
    assert_eq!(send(0, "PUT", "/kept", "value=1&ttl=600").status, 201);
    let fillers: Vec<_> = disks.iter().map(Disk::fill).collect();
    until("a leader that stays", Duration::from_secs(30), || {
        let stays = |at| cluster.log(at).contains("no other member has space");
        (0..3).any(stays).then_some(())
    });
    // Every member must now reject writes with "the disk is full". Poll, because followers forward writes
    // until they learn that the leader's disk is full too.
    for at in 0..3 {
        until("a refused write", Duration::from_secs(30), || {
            let refused = send(at, "PUT", "/new", "value=1");
            (refused.status == 503 && refused.text().contains("the disk is full")).then_some(())
        });
    }
    let term = || send(0, "GET", "/kept", "").header("x-raft-term").unwrap().to_owned();
    let (started, first) = (Instant::now(), term());
    until(
        "some seconds",
        Duration::from_secs(short_or_full(STABLE_LEADER_SECS, FULL_RUN_STABLE_LEADER_SECS) + 30),
        || {
            for at in 0..3 {
                assert_eq!(send(at, "GET", "/kept?quorum=true", "").status, 200);
                assert_eq!(send(at, "PUT", "/new", "value=1").status, 503);
                let renewal = send(at, "PUT", "/kept", "refresh=true&ttl=600&prevExist=true");
                assert_eq!(renewal.status, 200, "{}", renewal.text());
            }
            (started.elapsed() > Duration::from_secs(short_or_full(STABLE_LEADER_SECS, FULL_RUN_STABLE_LEADER_SECS)))
                .then_some(())
        },
    );
    assert_eq!(term(), first, "the leader changed");
    // Freeing disk space on one follower is enough to restore writes, because leadership is transferred to
    // that follower.
    let leader = cluster.leader();
    std::fs::remove_file(&fillers[(leader + 1) % 3]).unwrap();
    until(
        "a write with one disk that has free space",
        Duration::from_secs(30),
        || crate::workload::put_key(clients[leader], "/new", "1").filter(|_| cluster.current_leader() != Some(leader)),
    );
    for at in [leader, (leader + 2) % 3] {
        std::fs::remove_file(&fillers[at]).unwrap();
    }
    cluster.wait_all_healthy();
    drop(cluster);
}

#[test]
fn a_sole_voter_with_a_full_disk_refuses_forwarded_writes() {
    need_root();
    let scratch = Scratch::new();
    let disk = Disk::new(scratch.join("disk0"), scratch.join("m0"), DISK_SIZE);
    let mut cluster = Cluster::start(&berth(), &scratch, 1, &[]);
    cluster.wait_all_healthy();

    let (voter, learner) = (0, cluster.prepare_member(&scratch));
    let url = format!("http://{}", cluster.members()[learner].peer);
    let added = json!({"peerURLs": [url], "isLearner": true});
    V3JsonClient::new(cluster.client(voter)).ok("cluster/member/add", &added);
    cluster.start_joining(learner, &cluster.initial_cluster(voter, learner), &[]);

    let send = |at, method, key: &str, form: &str| cluster.request(at, method, &format!("/v2/keys/{key}"), form);
    let wait_for_write = |key| {
        until("a forwarded write", Duration::from_secs(60), || {
            let response = send(learner, "PUT", key, "value=1&ttl=600");
            response.ok().filter(|response| response.status < 300)
        })
    };
    for key in ["deleted", "expiring"] {
        wait_for_write(key);
    }

    let filler = disk.fill();
    let on_voter = until("a refused write", Duration::from_secs(60), || {
        Some(send(voter, "PUT", "probe", "value=1").unwrap()).filter(|response| response.status == 503)
    });

    // Together, these are more than the log has left.
    let large = format!("value={}", "x".repeat(1 << 20));
    for _ in 0..40 {
        let refused = send(learner, "PUT", "large", &large).unwrap();
        assert_eq!((refused.status, refused.text()), (503, on_voter.text()));
    }
    let refused = V3JsonClient::new(cluster.client(learner)).put("k", "1").unwrap_err();
    assert_eq!(refused, "etcdserver: mvcc: database space exceeded");
    assert_eq!(send(voter, "GET", "large", "").unwrap().status, 404);

    assert_eq!(send(learner, "DELETE", "deleted", "").unwrap().status, 200);
    let renewal = send(learner, "PUT", "expiring", "refresh=true&ttl=1&prevExist=true");
    assert_eq!(renewal.unwrap().status, 200);
    until("the key's expiry", Duration::from_secs(60), || {
        (send(learner, "GET", "expiring", "").unwrap().status == 404).then_some(())
    });

    std::fs::remove_file(filler).unwrap();
    wait_for_write("after");
    drop(cluster);
}

/// Writes zeros until there is no space left.
fn fill_disk(path: &std::path::Path) {
    let mut file = std::fs::File::create(path).unwrap();
    for size in [1 << 20, 4096, 1] {
        let block = vec![0; size];
        while file.write_all(&block).and_then(|()| file.sync_data()).is_ok() {}
    }
}

//! Disks: power cuts, where every member has a disk of its own that forgets what was not synced, and a full one.

use std::io::Write as _;
use std::time::{Duration, Instant};

use berth_checker::prng::Prng;
use berth_harness::{Cluster, Disk, Scratch, need_root, request, rounds, until};

use crate::nemesis::pass;
use crate::recorder::{MARK, check, recorded};
use crate::{QUICK, berth};

/// Power cuts of the whole cluster at once, and of one member.
const CUTS: usize = 2;
const CUTS_IN_FULL: usize = 5;
const DISK: u64 = 256;

/// A disk for the data of each of three members.
fn disks(scratch: &Scratch) -> Vec<Disk> {
    let disk = |at| {
        let (place, data) = (format!("disk{at}"), format!("m{at}"));
        Disk::new(scratch.join(&place), scratch.join(&data), DISK)
    };
    (0..3).map(disk).collect()
}

#[test]
fn power_cuts_lose_nothing_that_was_acknowledged() {
    need_root();
    let scratch = Scratch::new();
    let mut disks = disks(&scratch);
    let flags = [&QUICK[..], &["--snapshot-count", "300"]].concat();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &flags);
    cluster.wait_all();
    let clients = cluster.clients();
    let mut prng = Prng::new(3, "power");
    let history = recorded(&clients, 3, |_| {
        for cut in 0..rounds(CUTS, CUTS_IN_FULL) {
            pass(300 + prng.below(900));
            let victims: Vec<usize> = match cut % 2 {
                0 => vec![0, 1, 2],
                _ => vec![cluster.leader()],
            };
            victims.iter().for_each(|at| cluster.pause(*at));
            victims.iter().for_each(|at| disks[*at].power_off());
            victims.iter().for_each(|at| cluster.kill(*at));
            victims.iter().for_each(|at| disks[*at].power_on());
            victims.iter().for_each(|at| cluster.restart(*at));
            cluster.wait_all();
        }
    });
    check(&history, &cluster);
    drop(cluster);
}

/// How long a disk stands still, and how long it works in between, in milliseconds, at most.
const STALL: u64 = 900;
const WORKS: u64 = 300;
/// The longest stall: the disk of one member does not keep the others from writing.
const LONG_STALL: u64 = 4_000;
const STALLS: usize = 2;
const STALLS_IN_FULL: usize = 8;

#[test]
fn disks_that_stand_still_now_and_then_lose_nothing_and_do_not_stop_the_others() {
    need_root();
    let scratch = Scratch::new();
    let disks = disks(&scratch);
    let flags = [&QUICK[..], &["--snapshot-count", "300"]].concat();
    let cluster = Cluster::start(&berth(), &scratch, 3, &flags);
    cluster.wait_all();
    let mut prng = Prng::new(9, "stalls");
    let history = recorded(&cluster.clients(), 9, |_| {
        for turn in 0..rounds(STALLS, STALLS_IN_FULL) {
            let at = match turn % 2 {
                0 => cluster.leader(),
                _ => usize::try_from(prng.below(3)).unwrap(),
            };
            disks[at].stall();
            pass(prng.below(STALL));
            disks[at].go_on();
            pass(prng.below(WORKS));
        }
        let leader = cluster.leader();
        disks[leader].stall();
        let begun = Instant::now();
        until(
            "a write although a disk stands still",
            Duration::from_millis(LONG_STALL),
            || crate::workload::put(cluster.client((leader + 1) % 3), MARK, "1"),
        );
        println!(
            "a write beside a disk that stands still took {:?}",
            begun.elapsed()
        );
        pass(STALL);
        disks[leader].go_on();
        cluster.wait_all();
    });
    check(&history, &cluster);
    drop(cluster);
}

#[test]
fn a_leader_whose_disk_is_full_makes_way_and_comes_back() {
    need_root();
    let scratch = Scratch::new();
    let _disks = disks(&scratch);
    let cluster = Cluster::start(&berth(), &scratch, 3, &QUICK);
    cluster.wait_all();
    let clients = cluster.clients();
    let history = recorded(&clients, 5, |_| {
        for _ in 0..rounds(1, 2) {
            let leader = cluster.leader();
            let filler = cluster.members()[leader].data.join("filler");
            fill(&filler);
            let other = clients[(leader + 1) % 3];
            until("a write although a disk is full", Duration::from_secs(30), || {
                crate::workload::put(other, MARK, "1").filter(|_| cluster.leader_now() != Some(leader))
            });
            std::fs::remove_file(filler).unwrap();
            cluster.wait_all();
        }
    });
    check(&history, &cluster);
    drop(cluster);
}

#[test]
fn a_follower_whose_disk_is_full_stays_and_catches_up() {
    need_root();
    let scratch = Scratch::new();
    let disks = disks(&scratch);
    let cluster = Cluster::start(&berth(), &scratch, 3, &[]);
    cluster.wait_all();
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
    // More than the two segments that it has.
    let large = format!("value={}", "x".repeat(1 << 20));
    (0..36).for_each(|_| put(leader, &large));
    let asked = request(clients[full], "GET", "/v2/keys/large?quorum=true", &[], b"").unwrap();
    assert!(asked.status >= 500, "{}", asked.status);
    let refused = request(clients[full], "PUT", "/v2/keys/small", &form, b"value=x").unwrap();
    assert_eq!(refused.status, 503);
    // A write that waits for room would end the process after ten seconds.
    let metrics = request(clients[full], "GET", "/metrics", &[], b"").unwrap();
    let metrics = String::from_utf8(metrics.body).unwrap();
    assert!(
        metrics.lines().any(|line| line == "berth_log_write_seconds 0"),
        "{metrics}"
    );
    std::fs::remove_file(filler).unwrap();
    put(full, "value=small");
}

/// Seconds that the leader is looked at while all disks are full: it changed every second once.
const RESTS: u64 = 3;
const RESTS_IN_FULL: u64 = 6;

#[test]
fn where_all_disks_are_full_the_leader_stays_and_reads_go_on() {
    need_root();
    let scratch = Scratch::new();
    let disks = disks(&scratch);
    let cluster = Cluster::start(&berth(), &scratch, 3, &QUICK);
    cluster.wait_all();
    let clients = cluster.clients();
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let ask = |at: usize, method: &str, key: &str, body: &str| {
        let target = format!("/v2/keys{key}");
        request(clients[at], method, &target, &form, body.as_bytes()).unwrap()
    };
    assert_eq!(ask(0, "PUT", "/kept", "value=1&ttl=600").status, 201);
    let fillers: Vec<_> = disks.iter().map(Disk::fill).collect();
    until("a leader that stays", Duration::from_secs(30), || {
        let stays = |at| cluster.log(at).contains("no other member has room");
        (0..3).any(stays).then_some(())
    });
    // Only now: a follower passes writes on until it has heard that this leader has no room either.
    for at in 0..3 {
        until("a refused write", Duration::from_secs(30), || {
            let refused = ask(at, "PUT", "/new", "value=1");
            (refused.status == 503 && refused.text().contains("the disk is full")).then_some(())
        });
    }
    let term = || {
        ask(0, "GET", "/kept", "")
            .header("x-raft-term")
            .unwrap()
            .to_owned()
    };
    let (begun, first) = (Instant::now(), term());
    until(
        "some seconds",
        Duration::from_secs(rounds(RESTS, RESTS_IN_FULL) + 30),
        || {
            for at in 0..3 {
                assert_eq!(ask(at, "GET", "/kept?quorum=true", "").status, 200);
                assert_eq!(ask(at, "PUT", "/new", "value=1").status, 503);
                let renewal = ask(at, "PUT", "/kept", "refresh=true&ttl=600&prevExist=true");
                assert_eq!(renewal.status, 200, "{}", renewal.text());
            }
            (begun.elapsed() > Duration::from_secs(rounds(RESTS, RESTS_IN_FULL))).then_some(())
        },
    );
    assert_eq!(term(), first, "another one leads");
    // Room at one member that does not lead is enough: it is asked to.
    let leader = cluster.leader();
    std::fs::remove_file(&fillers[(leader + 1) % 3]).unwrap();
    until(
        "a write with one disk that has room",
        Duration::from_secs(30),
        || {
            crate::workload::put(clients[leader], "/new", "1")
                .filter(|_| cluster.leader_now() != Some(leader))
        },
    );
    for at in [leader, (leader + 2) % 3] {
        std::fs::remove_file(&fillers[at]).unwrap();
    }
    cluster.wait_all();
    drop(cluster);
}

/// Writes zeros until there is no space left.
fn fill(path: &std::path::Path) {
    let mut file = std::fs::File::create(path).unwrap();
    for size in [1 << 20, 4096, 1] {
        let block = vec![0; size];
        while file.write_all(&block).and_then(|()| file.sync_data()).is_ok() {}
    }
}

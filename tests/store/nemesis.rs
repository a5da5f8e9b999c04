//! Injects a seeded random sequence of faults while clients record a history, then checks it. Hosts are
//! network namespaces.

use std::time::{Duration, Instant};

use berth_checker::prng::Prng;
use berth_harness::{Cluster, Lan, Scratch, need_root, short_or_full, until};

use crate::recorder::{assert_history_consistent, record_history};
use crate::{FAST_ELECTION_FLAGS, berth};

/// How long an injected fault lasts, in milliseconds: (minimum, maximum random extra time).
const FAULT_DURATION_MS: (u64, u64) = (300, 1_700);
/// Maximum time between faults, in milliseconds.
pub(crate) const MAX_FAULT_INTERVAL_MS: u64 = 600;

pub(crate) fn sleep_ms(milliseconds: u64) {
    let end = Instant::now() + Duration::from_millis(milliseconds);
    let limit = Duration::from_millis(milliseconds) + Duration::from_secs(5);
    until("a moment", limit, || (Instant::now() >= end).then_some(()));
}

/// Picks a random element.
pub(crate) fn pick_random<T: Copy>(prng: &mut Prng, among: &[T]) -> T {
    among[usize::try_from(prng.below(among.len() as u64)).unwrap()]
}

/// Performs a rolling restart.
fn restart_all(cluster: &mut Cluster, present: &[usize]) -> &'static str {
    for at in present {
        cluster.stop(*at);
        cluster.restart(*at);
        cluster.wait_healthy(*at);
    }
    "rolling restart"
}

/// Injects one random fault into the current members, then heals it. `hosts` maps each member to its host.
pub(crate) fn inject_random_fault(cluster: &mut Cluster, lan: &Lan, hosts: &[u8], prng: &mut Prng) -> &'static str {
    let present = cluster.current_members();
    let host = |at: usize| hosts[at];
    // Target the leader half of the time.
    let victim = match cluster.current_leader().filter(|_| prng.flip_coin()) {
        Some(leader) => leader,
        None => pick_random(prng, &present),
    };
    let others: Vec<usize> = present.iter().copied().filter(|at| *at != victim).collect();
    let other = pick_random(prng, &others);
    let time = FAULT_DURATION_MS.0 + prng.below(FAULT_DURATION_MS.1);
    match prng.below(9) {
        0 => {
            cluster.kill(victim);
            sleep_ms(time);
            cluster.restart(victim);
            "kill"
        }
        1 => {
            // Kill a majority at once.
            let further = others.iter().copied().take(present.len() / 2);
            let majority: Vec<usize> = further.chain([victim]).collect();
            majority.iter().for_each(|at| cluster.kill(*at));
            sleep_ms(time / 2);
            majority.iter().for_each(|at| cluster.restart(*at));
            "kill of a majority"
        }
        2 => {
            cluster.pause(victim);
            sleep_ms(time);
            cluster.resume(victim);
            "pause"
        }
        3 => {
            lan.isolate(host(victim));
            sleep_ms(time);
            lan.heal();
            "isolation"
        }
        4 => {
            lan.cut_link(host(victim), host(other));
            sleep_ms(time);
            lan.heal();
            "one-way cut"
        }
        5 => {
            lan.add_packet_loss(host(victim), 20);
            lan.add_packet_loss(host(other), 20);
            sleep_ms(time);
            lan.restore_link(host(victim));
            lan.restore_link(host(other));
            "loss"
        }
        6 => {
            lan.throttle_egress(host(victim), 400);
            sleep_ms(time);
            lan.restore_link(host(victim));
            "slow link"
        }
        7 => restart_all(cluster, &present),
        _ => {
            cluster.stop(victim);
            sleep_ms(time / 4);
            cluster.restart(victim);
            "restart"
        }
    }
}

fn run_random_fault_test(size: u8, seed: u64, time: Duration) {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, size);
    let flags = [&FAST_ELECTION_FLAGS[..], &["--snapshot-count", "500"]].concat();
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.member_endpoints(), &flags);
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        let clients = cluster.clients();
        let mut prng = Prng::new(seed, "nemesis");
        let mut faults = Vec::new();
        let hosts: Vec<u8> = (0..size).collect();
        let history = record_history(&clients, seed, |_| {
            let started = Instant::now();
            while started.elapsed() < time {
                faults.push(inject_random_fault(&mut cluster, &lan, &hosts, &mut prng));
                sleep_ms(prng.below(MAX_FAULT_INTERVAL_MS));
            }
            cluster.wait_all_healthy();
        });
        println!("seed {seed}, {size} members: {faults:?}");
        assert_history_consistent(&history, &cluster);
    });
}

/// Reads a number from the environment, to override the run duration or the seed.
pub(crate) fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

#[test]
fn three_members_survive_any_order_of_faults() {
    let time = env_or("BERTH_FAULT_SECONDS", short_or_full(5, 12));
    run_random_fault_test(3, env_or("BERTH_FAULT_SEED", 1), Duration::from_secs(time));
}

#[test]
fn five_members_survive_any_order_of_faults() {
    let time = env_or("BERTH_FAULT_SECONDS", short_or_full(4, 10));
    run_random_fault_test(5, env_or("BERTH_FAULT_SEED", 2), Duration::from_secs(time));
}

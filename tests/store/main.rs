//! Tests of the store's members: acknowledged writes survive when members are killed, paused, partitioned or lagging.
#![allow(clippy::print_stdout, reason = "tests print their measurements")]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod bootstrap;
mod checker_tests;
mod churn;
mod clocks;
mod discovery_full;
mod fast_failover;
mod faulty_gateway;
mod force_new_cluster;
mod history;
mod kills;
mod lagging_member;
mod membership;
mod membership_clients;
mod membership_errors;
mod metrics;
mod nemesis;
mod partitions;
mod power;
mod probes;
mod proxy;
mod quorum;
mod recorder;
mod replay;
mod restored;
mod snapshot_interrupted;
mod snapshot_large;
mod srv;
mod unknown_peers;
mod upgrade;
mod v3_etcd_bugs;
mod v3_members;
mod v3_robustness;
mod watcher;
mod workload;

use berth_harness::Berth;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// Timing flags for fast elections.
const FAST_ELECTION_FLAGS: [&str; 4] = ["--heartbeat-interval", "50", "--election-timeout", "500"];

//! Clusters of several members as processes: what was acknowledged stays, whoever is killed, stopped, cut off or late.
#![allow(clippy::print_stdout, reason = "a test says what it measured")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod behind;
mod churn;
mod clocks;
mod discovery_full;
mod follower;
mod forced;
mod forming;
mod gateway;
mod gone;
mod history;
mod images_cut;
mod images_large;
mod kills;
mod membership;
mod membership_clients;
mod membership_refused;
mod metrics;
mod nemesis;
mod partitions;
mod planted;
mod power;
mod proxy;
mod quorum;
mod recorder;
mod replay;
mod restored;
mod srv;
mod strangers;
mod upgrade;
mod v3_members;
mod v3_reports;
mod v3_robustness;
mod workload;

use berth_harness::Berth;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// Times that make an election short.
const QUICK: [&str; 4] = ["--heartbeat-interval", "50", "--election-timeout", "500"];

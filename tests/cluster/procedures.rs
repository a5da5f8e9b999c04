//! The procedures that the manual and Berth's messages prescribe, each with a PostgreSQL whose rows are checked.
//! A test runs several on one cluster. `CASE=NAME,…` selects them by the names of their functions.

pub(crate) mod advice;
mod alternatives;
mod copies;
mod data;
mod deploys;
mod disks;
mod edits;
mod jobs;
mod membership;
mod moves;
mod obstacles;
mod one_host;
mod recovery;
mod remedies;
mod replacements;
mod replicas;
mod restarts;
mod scripts;
mod security;
mod site;
mod two_hosts;
mod warnings;

use std::fs;

use berth_harness::{Hosts, is_full_run, need_root, report_skip};

use self::advice::{command_in, commands_in, words_of};
use self::site::{Site, VOLUME};
use crate::berth;
use crate::network::{expect_eq, expect_that};

const UP: &str = "berth -H cluster compose up -d";

/// Whether a test of slow procedures is skipped, which it reports.
fn skips_slow_procedures() -> bool {
    if !is_full_run() {
        report_skip("slow procedures, without BERTH_TEST_FULL=1");
    }
    !is_full_run()
}

#[track_caller]
fn assert_mentions(message: &str, fragment: &str) {
    assert!(
        berth_harness::mentions(message, fragment),
        "{fragment:?} is missing in:\n{message}"
    );
}

//! Builds older versions. `cargo xtask test` runs this before the first test, and only this with a network.

use crate::rolling_upgrade::{FIRST_CLUSTER_COMMIT, RELEASE_COMMIT, build_commit};

#[test]
fn older_versions_are_built() {
    if berth_harness::is_full_run() {
        for commit in [FIRST_CLUSTER_COMMIT, RELEASE_COMMIT] {
            assert!(build_commit(commit).program().exists());
        }
    }
}

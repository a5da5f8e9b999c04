//! Builds older Berth versions. `cargo xtask test` runs this before all other tests, and gives only this step
//! network access.

use crate::rolling_upgrade::{
    BACKUPS_COMMIT, DATA_MAP_COMMIT, FIRST_CLUSTER_COMMIT, RELEASE_COMMIT, SERVICES_V1_COMMIT, STACKS_COMMIT,
    build_commit,
};

#[test]
fn older_versions_are_built() {
    if berth_harness::is_full_run() {
        for commit in [
            FIRST_CLUSTER_COMMIT,
            RELEASE_COMMIT,
            SERVICES_V1_COMMIT,
            STACKS_COMMIT,
            BACKUPS_COMMIT,
            DATA_MAP_COMMIT,
        ] {
            assert!(build_commit(commit).program().exists());
        }
    }
}

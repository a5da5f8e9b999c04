//! Builds the previous release. `cargo xtask test` runs this before all other tests, and gives only this step
//! network access.

use crate::rolling_upgrade::previous_release;

#[test]
fn previous_release_is_built() {
    if berth_harness::is_full_run() {
        assert!(previous_release().program().exists());
    }
}

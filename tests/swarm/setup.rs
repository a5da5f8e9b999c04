//! Builds older versions. `cargo xtask test` runs this before the first test, and only this with a network.

use crate::upgrading::{FIRST, RELEASED, build_of};

#[test]
fn older_versions_are_built() {
    if berth_harness::full() {
        for commit in [FIRST, RELEASED] {
            assert!(build_of(commit).program().exists());
        }
    }
}

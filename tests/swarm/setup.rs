//! Builds older versions. `cargo xtask test` runs this before the first test, and only this with a network.

#[test]
fn older_versions_are_built() {
    if berth_harness::full() {
        assert!(crate::upgrading::first_build().program().exists());
    }
}

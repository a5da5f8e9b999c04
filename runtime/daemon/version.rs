//! What identifies this build. No library is compiled with the commit, so a new one recompiles only the binary.

pub(crate) use berth_cli::version::{COMMIT_ATTRIBUTE, VERSION};

/// One word: the abbreviated commit, which may end in `-modified`, or `unknown`, or `test-build`.
pub(crate) const COMMIT: &str = if berth_test_hooks::IS_TEST_BUILD {
    "test-build"
} else {
    env!("BUILD_COMMIT")
};

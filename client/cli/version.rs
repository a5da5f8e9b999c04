//! What identifies this build. No library knows the commit, so a new one recompiles only the binary.

use std::sync::LazyLock;

/// This program's version.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// One word: the abbreviated commit, which may end in `-modified`, or `unknown`, or `test-build`.
pub(crate) const COMMIT: &str = if berth_hooks::IS_TEST_BUILD {
    "test-build"
} else {
    env!("BUILD_COMMIT")
};

/// Both, for people. The version is a word of its own, which scripts read.
pub(crate) fn description() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| format!("{VERSION} ({COMMIT})"));
    &TEXT
}

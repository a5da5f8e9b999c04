//! What identifies this build. No library knows the commit, so a new one recompiles only the binary.

use std::sync::LazyLock;

use berth_wire::cluster::HostDocument;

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

/// The built-in attribute in which a host publishes its [`COMMIT`].
pub(crate) const COMMIT_ATTRIBUTE: &str = "berth.commit";

/// A host's version and commit as one word, so that a table keeps its columns. Older hosts publish no commit.
pub(crate) fn of_host(host: &HostDocument) -> String {
    match host.facts.get(COMMIT_ATTRIBUTE) {
        Some(commit) => format!("{}+{commit}", host.version),
        None => host.version.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_without_a_commit_shows_only_its_version() {
        let shown = |text| of_host(&serde_json::from_str(text).unwrap());
        assert_eq!(shown(r#"{"version":"1.2.3"}"#), "1.2.3");
        assert_eq!(
            shown(r#"{"version":"1.2.3","facts":{"berth.commit":"ab"}}"#),
            "1.2.3+ab"
        );
    }
}

//! What identifies this build. The binary passes in its commit at run time.

use std::sync::{LazyLock, OnceLock};

use berth_wire::cluster::HostDocument;

/// This program's version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Takes the binary's commit. Call it before anything else in this crate.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The commit that the binary has set.
pub(crate) fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or("unknown")
}

/// Both, for people. The version is a word of its own, which scripts read.
pub(crate) fn description() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| format!("{VERSION} ({})", commit()));
    &TEXT
}

/// The built-in attribute in which a host publishes its commit.
pub const COMMIT_ATTRIBUTE: &str = "berth.commit";

/// A host's version and commit as one word, so that a table keeps its columns.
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

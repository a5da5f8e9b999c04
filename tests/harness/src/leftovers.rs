//! Detects resources that an engine leaked on the host: interfaces, mounts, cgroups, nftables tables and processes.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The leaked host resources (interfaces, mounts, cgroups and so on) that mention one of the names unique to a test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeakedResources(pub BTreeSet<String>);

impl LeakedResources {
    /// Finds all host resources that mention one of `names` (bridge, table, cgroup parent, scratch directory).
    #[must_use]
    pub fn find_by_names(names: &[&str]) -> Self {
        let mut found = BTreeSet::new();
        let mut record = |kind: &str, line: &str| {
            if names.iter().any(|name| line.contains(name)) {
                found.insert(format!("{kind}: {line}"));
            }
        };
        for line in std::fs::read_to_string("/proc/self/mountinfo")
            .unwrap_or_default()
            .lines()
        {
            record("mount", line);
        }
        for entry in std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten() {
            record("interface", &entry.file_name().to_string_lossy());
        }
        walk_cgroups(Path::new("/sys/fs/cgroup"), 3, &mut record);
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let command = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let command = String::from_utf8_lossy(&command).replace('\0', " ");
            if entry.file_name().to_string_lossy() != std::process::id().to_string() {
                record("process", &command);
            }
        }
        let tables = std::process::Command::new("/usr/sbin/nft")
            .args(["list", "tables"])
            .output()
            .expect("the leak check needs Debian's nftables");
        for line in String::from_utf8_lossy(&tables.stdout).lines() {
            record("nft", line);
        }
        Self(found)
    }

    /// # Panics
    /// Panics if any host resource has leaked.
    pub fn expect_none(&self) {
        assert!(
            self.0.is_empty(),
            "left behind:\n  {}",
            self.0.iter().cloned().collect::<Vec<_>>().join("\n  ")
        );
    }
}

fn walk_cgroups(dir: &Path, depth: u32, record: &mut impl FnMut(&str, &str)) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            record("cgroup", &entry.path().to_string_lossy());
            // Skip leaf cgroups (link count 2, so no subdirectories): most cgroups are leaves, and each has
            // dozens of files.
            if depth > 0 && entry.metadata().is_ok_and(|metadata| metadata.nlink() != 2) {
                walk_cgroups(&entry.path(), depth - 1, record);
            }
        }
    }
}

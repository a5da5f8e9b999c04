//! Detects resources that a test run leaked on the machine: services, nftables tables, interfaces,
//! namespaces, mounts and cgroups.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

/// A snapshot of the machine's resources, one line per resource.
#[derive(Debug)]
pub(super) struct ResourceSnapshot(BTreeSet<String>);

impl ResourceSnapshot {
    pub(super) fn capture() -> anyhow::Result<Self> {
        let mut resources = BTreeSet::new();
        let mut add = |kind: &str, paths: Vec<PathBuf>| {
            resources.extend(paths.iter().map(|path| format!("{kind} {}", path.display())));
        };
        add("service", list_paths_recursively("/etc/systemd/system".as_ref(), 2));
        add("service", list_paths_recursively("/etc/init.d".as_ref(), 1));
        add("interface", list_paths_recursively("/sys/class/net".as_ref(), 1));
        add("namespace", list_paths_recursively("/run/netns".as_ref(), 1));
        // List only top-level cgroups, where engines create theirs. Deeper ones come and go with unrelated processes.
        let mut cgroups = list_paths_recursively("/sys/fs/cgroup".as_ref(), 2);
        cgroups.retain(|path| path.is_dir() && !path.to_string_lossy().contains(".slice"));
        add("cgroup", cgroups);
        let mounts = fs::read_to_string("/proc/thread-self/mountinfo")?;
        let points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
        add("mount", points.map(PathBuf::from).collect());
        let tables = Command::new("/usr/sbin/nft").args(["list", "tables"]).output();
        let tables = String::from_utf8(tables.context("cannot run nft")?.stdout)?;
        resources.extend(tables.lines().map(|table| format!("nftables {table}")));
        Ok(Self(resources))
    }

    /// The machine resources that are in this snapshot but not in `before`.
    pub(super) fn changes_since(&self, before: &Self) -> Vec<String> {
        self.0.difference(&before.0).cloned().collect()
    }
}

/// The paths below a directory, down to `depth`.
fn list_paths_recursively(directory: &Path, depth: u32) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if depth > 1 && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            paths.extend(list_paths_recursively(&entry.path(), depth - 1));
        }
        paths.push(entry.path());
    }
    paths
}

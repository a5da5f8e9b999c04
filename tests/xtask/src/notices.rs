//! Collects the licences of third-party code, which must accompany the binary.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::Value;

use crate::cargo;
use crate::package::capture_stdout;

/// Also finds the licences of C libraries that a crate includes.
const FILE_PATTERN: &str = r".*/(licen[cs]e|copying|copyright|notice|unlicense)[^/]*";

/// The notices for the registry's crates among cargo's messages of a build. Each text stands once.
pub(crate) fn render(messages: &[Value]) -> anyhow::Result<String> {
    let manifests: BTreeSet<&Path> = messages
        .iter()
        .filter(|message| {
            message["package_id"]
                .as_str()
                .is_some_and(|id| !id.starts_with("path+"))
        })
        .filter_map(|message| message["manifest_path"].as_str().map(Path::new))
        .collect();
    let licence = fs::read_to_string(cargo::repository_root().join("client/ui/page/uplot/LICENSE"))?;
    let mut notices = format!("Berth's web UI includes uPlot, from https://github.com/leeoniya/uPlot.\n\n{licence}\n");
    notices += "Berth is built with these crates. Cargo's default registry has their sources.\n";
    let mut users = BTreeMap::<String, BTreeSet<&str>>::new();
    for manifest in manifests {
        let directory = manifest.parent().context("a manifest has no directory")?;
        let name = directory.file_name().and_then(|name| name.to_str());
        let name = name.context("a crate's directory has no name")?;
        writeln!(notices, "\n{name}")?;
        let manifest = fs::read_to_string(manifest)?;
        let field = |start: &str| manifest.lines().find(|line| line.starts_with(start));
        for line in ["license = ", "repository = "].into_iter().filter_map(field) {
            writeln!(notices, "  {line}")?;
        }
        let mut files = licence_files(directory)?;
        // Berth's own licence file has the text of Apache-2.0.
        if files.is_empty() && !field("license = ").is_some_and(|line| line.contains("Apache-2.0")) {
            files.push(cargo::repository_root().join("tests/xtask/licences").join(name));
        }
        for file in files {
            let bytes =
                fs::read(&file).with_context(|| format!("the licence of {name} is not in {}", file.display()))?;
            let text = String::from_utf8_lossy(&bytes).trim().to_owned();
            users.entry(text).or_default().insert(name);
        }
    }
    for (text, names) in users {
        writeln!(notices, "\n==== {}\n\n{text}", Vec::from_iter(names).join(", "))?;
    }
    Ok(notices)
}

fn licence_files(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut find = Command::new("find");
    find.arg(directory)
        .args(["-regextype", "egrep", "-type", "f", "-iregex", FILE_PATTERN]);
    Ok(capture_stdout(&mut find)?.lines().map(PathBuf::from).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::directories::Scratch;

    #[test]
    fn third_party_crates_are_listed_and_share_equal_texts() -> anyhow::Result<()> {
        let (scratch, mut messages) = (Scratch::new()?, Vec::new());
        for (name, source, file) in [
            ("a-1", "registry+", "LICENSE-MIT"),
            ("b-2", "registry+", "c/Copying"),
            ("own", "path+", "LICENSE"),
        ] {
            let directory = scratch.path().join(name);
            fs::create_dir_all(directory.join("c"))?;
            fs::write(directory.join("Cargo.toml"), "name = 'x'\nlicense = 'MIT'\n")?;
            fs::write(directory.join(file), "Terms\n")?;
            messages.push(json!({"package_id": source, "manifest_path": directory.join("Cargo.toml")}));
        }
        let expected = "sources.\n\na-1\n  license = 'MIT'\n\nb-2\n  license = 'MIT'\n\n==== a-1, b-2\n\nTerms\n";
        let notices = render(&messages)?;
        assert!(notices.ends_with(expected), "{notices}");
        fs::remove_file(scratch.path().join("a-1/LICENSE-MIT"))?;
        assert!(render(&messages).is_err());
        Ok(())
    }
}

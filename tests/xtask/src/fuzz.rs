//! Runs the targets in `tests/fuzz` with `cargo fuzz`, whose libFuzzer is guided by coverage.

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, bail, ensure};

use crate::cargo;

/// How long each target runs, unless `BERTH_FUZZ_SECONDS` says otherwise.
const DEFAULT_SECONDS: &str = "600";

/// An input that takes longer than this many seconds counts as a hang.
const INPUT_TIMEOUT: &str = "-timeout=20";

/// The parsers have no unsafe code, so a sanitizer would only slow them down, and need nightly Rust.
const BUILD_FLAGS: [&str; 4] = [
    "--fuzz-dir=tests/fuzz",
    "--target-dir=target/fuzz",
    "--sanitizer=none",
    "--codegen-units=16",
];

/// Fuzzes each named target in turn, or all of them.
pub(crate) fn run(arguments: &[String]) -> anyhow::Result<()> {
    let root = cargo::repository_root();
    let all = target_names(&root.join("tests/fuzz/targets"))?;
    if let Some(unknown) = arguments.iter().find(|name| !all.contains(name)) {
        bail!("unknown target {unknown}; there are {}", all.join(", "));
    }
    let selected = if arguments.is_empty() { &all } else { arguments };

    // The targets are a workspace of their own, but must use the product's versions of its dependencies.
    fs::copy(root.join("Cargo.lock"), root.join("tests/fuzz/Cargo.lock"))?;
    cargo::run(&["fuzz", "--version"]).context("install it with `cargo install --locked cargo-fuzz`")?;
    cargo::run(&[&["fuzz", "build"][..], &BUILD_FLAGS].concat())?;

    let mut failed = Vec::new();
    for name in selected {
        if fuzz(name).is_err() {
            failed.push(name.as_str());
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

fn target_names(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let file = PathBuf::from(entry?.file_name());
        names.push(file.with_extension("").display().to_string());
    }
    names.sort();
    Ok(names)
}

/// libFuzzer writes what it finds into its first directory, so the saved corpus stays small.
fn fuzz(name: &str) -> anyhow::Result<()> {
    let (found, saved) = (
        format!("target/fuzz/corpus/{name}"),
        format!("tests/fuzz/corpus/{name}"),
    );
    fs::create_dir_all(cargo::repository_root().join(&found))?;

    let seconds = env::var("BERTH_FUZZ_SECONDS").unwrap_or_else(|_| DEFAULT_SECONDS.to_owned());
    let duration = format!("-max_total_time={seconds}");
    let target = [name, &found, &saved, "--", &duration, INPUT_TIMEOUT];
    cargo::run(&[&["fuzz", "run"][..], &BUILD_FLAGS, &target].concat())
}

//! What users' builds contain. The test run builds none, so these tests compile the few files that decide it.

mod commit;
mod hooks;

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::repository_root;

/// A directory whose programs can run, which those in `TMPDIR` may not.
fn scratch() -> TempDir {
    TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn stdout(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A command that compiles one of the repository's files.
fn rustc(source: &str, output: &Path) -> Command {
    let mut command = Command::new(Path::new(env!("CARGO")).with_file_name("rustc"));
    command.current_dir(repository_root());
    command.args(["--edition=2024", "-Dwarnings", source, "-o"]).arg(output);
    command
}

/// The values of one kind of instruction in a build script's output.
fn instructions<'a>(output: &'a str, kind: &str) -> Vec<&'a str> {
    let prefix = format!("cargo::{kind}=");
    output.lines().filter_map(|line| line.strip_prefix(&prefix)).collect()
}

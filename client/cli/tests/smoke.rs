//! Runs the client without any server. Hosted CI also runs this on a Mac.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

fn berth(dir: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_berth_client"));
    command.args(line.split(' ')).current_dir(dir);
    command.env_clear().env("HOME", dir).output().unwrap()
}

fn stdout(dir: &Path, line: &str) -> String {
    let output = berth(dir, line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn client_names_its_version_and_reads_a_project() {
    let dir = tempfile::tempdir().unwrap();
    assert!(stdout(dir.path(), "--version").contains(env!("CARGO_PKG_VERSION")));

    fs::write(dir.path().join(".env"), "TAG=1.29\n").unwrap();
    fs::write(
        dir.path().join("compose.yaml"),
        "services: {web: {image: 'nginx:${TAG}'}}\n",
    )
    .unwrap();
    assert!(stdout(dir.path(), "compose -p shop config").contains("nginx:1.29"));
}

#[test]
fn servers_name_the_way_to_a_host_in_one_line() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["serve", "store", "engine", "demo"] {
        let output = berth(dir.path(), name);
        let error = String::from_utf8(output.stderr).unwrap();

        assert_eq!((output.status.code(), error.lines().count()), (Some(1), 1), "{error}");
        assert!(
            error.contains(&format!("needs Linux: run it on a host, with `ssh HOST berth {name}`")),
            "{error}"
        );
    }
}

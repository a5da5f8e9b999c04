//! Procedures that need whole systems, or no engine at all. They are the shell scripts in `scripts`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{LeakedResources, Scratch, import_small_postgres_image, run};

use super::site::{message_of, report};
use super::*;
use crate::rolling_upgrade::{PREVIOUS_RELEASE_COMMIT, previous_release};

/// Each takes a few minutes on an idle machine.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(3_600);

#[test]
fn no_row_is_lost_by_packages() {
    run_script("packages.sh", true);
}

#[test]
fn no_row_is_lost_by_machines() {
    run_script("machines.sh", true);
}

#[test]
fn no_key_is_lost_by_a_single_store() {
    run_script("store.sh", false);
}

#[test]
fn no_key_is_lost_by_several_members() {
    run_script("members.sh", false);
}

#[test]
fn no_row_is_lost_by_changing_versions() {
    run_script("versions.sh", true);
}

#[test]
fn no_row_is_lost_by_adding_a_refused_host() {
    run_script("refusals.sh", true);
}

#[test]
fn no_key_is_lost_by_a_repeated_import() {
    run_script("imports.sh", false);
}

fn save_postgres_image(path: &Path) {
    let hosts = Hosts::start(&berth(), 1);
    import_small_postgres_image(&hosts);
    let save = ["save", "-o", path.to_str().unwrap(), "postgres"];
    hosts.run_berth(0, &save).ok();
}

fn run_script(name: &str, needs_image: bool) {
    if skips_slow_procedures() {
        return;
    }
    need_root();
    let (work, files) = (Scratch::new(), Scratch::new());
    let image = files.join("postgres.tar");
    if needs_image {
        save_postgres_image(&image);
    }
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/procedures/scripts");
    let mut command = Command::new("unshare");
    command
        .args(["--net", "--mount-proc", "--pid", "--kill-child", "bash"])
        .arg(scripts.join(name))
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("PROGRAM", berth().program())
        .env("RELEASED", previous_release().program())
        .env("RELEASED_COMMIT", PREVIOUS_RELEASE_COMMIT)
        .env("IMAGE", image)
        .current_dir(work.path())
        .stdin(Stdio::null());
    let output = run(&mut command, SCRIPT_TIMEOUT);
    report(&message_of(&output));
    assert_eq!(output.code, 0, "{name} has failed");
    LeakedResources::find_by_names(&[work.path().file_name().unwrap().to_str().unwrap()]).expect_none();
}

//! The data directories and backups of all releases open whole. `stored_data/make.sh` says what each archive has and
//! how it was made, and `stored_data/check.sh` what must be found in it.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{LeakedResources, RESTIC, Scratch, need_root, report_skip, run};

use crate::berth;

/// Each part takes less than a minute on an idle machine.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(540);

/// Each release has a test for these functions of `check.sh`, and for those of its row.
macro_rules! releases {
    ($($name:ident: $release:literal $(, $part:ident)*;)+) => {
        $(mod $name {
            parts!($release: open_data_directory, open_standalone_store, restore_plain_backup, restore_encrypted_backup);
            parts!($release: $($part),*);
        })+
    };
}

macro_rules! parts {
    ($release:literal: $($part:ident),*) => {
        $(#[test] fn $part() { super::check($release, stringify!($part)); })*
    };
}

releases! {
    of_0_1_0: "0.1.0";
    of_0_2_0: "0.2.0", recover_from_repository;
    of_0_3_0: "0.3.0", recover_from_repository;
    of_0_4_0: "0.4.0", recover_from_repository;
}

fn check(release: &str, part: &str) {
    if !cfg!(target_arch = "x86_64") {
        return report_skip("stored data, whose images are for amd64");
    }
    need_root();

    let work = Scratch::new();
    let mut command = Command::new("unshare");
    command
        .args(["--net", "--mount-proc", "--pid", "--kill-child", "bash"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/stored_data/check.sh"))
        .args([release, part])
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("PROGRAM", berth().program())
        .env("RESTIC", RESTIC)
        .current_dir(work.path())
        .stdin(Stdio::null());

    let output = run(&mut command, SCRIPT_TIMEOUT);

    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    LeakedResources::find_by_names(&[work.path().file_name().unwrap().to_str().unwrap()]).expect_none();
}

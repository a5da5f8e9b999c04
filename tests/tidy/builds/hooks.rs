//! Only test builds have hooks.

use std::fs;
use std::path::Path;
use std::process::Command;

use toml::{Table, Value};

use super::{instructions, rustc, scratch, stdout};
use crate::{assert_no_violations, read_repository_file, repository_files};

const PREFIX: &str = "BERTH_TEST_";

/// All kinds of files count, since the binary embeds scripts and pages.
#[test]
fn one_file_of_the_product_names_the_variables() {
    let files: Vec<_> = repository_files()
        .into_iter()
        .filter(|path| ["client", "runtime", "server"].iter().any(|dir| path.starts_with(dir)))
        .filter(|path| !path.with_extension("").iter().any(|part| part == "tests"))
        .filter(|path| read_repository_file(path).contains(PREFIX))
        .collect();
    assert_eq!(files, [Path::new("server/test-hooks/src/environment.rs")]);
}

fn enables_assertions(settings: &Value) -> bool {
    let is_enabled = settings.get("debug-assertions").and_then(Value::as_bool) == Some(true);
    is_enabled
        || settings
            .as_table()
            .is_some_and(|table| table.values().any(enables_assertions))
}

#[test]
fn only_test_profiles_have_debug_assertions() {
    let manifest: Table = read_repository_file(Path::new("Cargo.toml")).parse().unwrap();
    let profiles = manifest["profile"].as_table().unwrap();
    assert_eq!(profiles["dev"]["debug-assertions"].as_bool(), Some(false));
    let is_for_tests = |name: &str| ["test", "checked"].contains(&name);
    let mut violations = Vec::new();
    for (name, settings) in profiles {
        let inherits = settings
            .get("inherits")
            .and_then(Value::as_str)
            .is_some_and(is_for_tests);
        if (inherits || enables_assertions(settings)) != is_for_tests(name) {
            violations.push(name.clone());
        }
    }
    assert_no_violations(
        "debug assertions turn the hooks on, and are wrong in these profiles",
        &violations,
    );
}

#[test]
fn hooks_need_debug_assertions_and_a_debug_profile() {
    let dir = scratch();
    let (script, library) = (dir.path().join("script"), dir.path().join("libhooks.rlib"));
    stdout(&mut rustc("server/test-hooks/build.rs", &script));
    for (profile, assertions, expected) in [
        ("debug", "on", true),
        ("debug", "off", false),
        ("release", "on", false),
        ("release", "off", false),
    ] {
        let output = stdout(Command::new(&script).env("PROFILE", profile));
        let mut compile = rustc("server/test-hooks/src/lib.rs", &library);
        compile.args(["--crate-type=lib", &format!("-Cdebug-assertions={assertions}")]);
        for cfg in instructions(&output, "rustc-cfg") {
            compile.args(["--cfg", cfg]);
        }
        stdout(&mut compile);
        let has_hooks = String::from_utf8_lossy(&fs::read(&library).unwrap()).contains(PREFIX);
        assert_eq!(has_hooks, expected, "{profile} with assertions {assertions}");
    }
}

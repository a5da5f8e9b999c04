//! Tests `berth import --keys` with enough keys to trigger batched writes.

use std::fs;

use berth_harness::{Etcd, Scratch, Store};

use crate::berth;

const KEY_COUNT: usize = 1250;

/// Checks that a bad key fails only its own line, not the batch, and that the last line wins for a duplicate key.
fn check_import_edge_cases(url: &str, scratch: &Scratch) {
    let run = |args: &[&str]| berth().run(&[&["--endpoints", url], args].concat());
    let line = |key: &str, value: &str| format!(r#"{{"key":"{key}","value":"{value}","ttl":900}}"#);
    let mut lines: Vec<String> = (0..KEY_COUNT).map(|at| line(&format!("/many/{at}"), "ä &=")).collect();
    lines.insert(1150, line("/file/below", "refused"));
    lines.push(line("/many/1249", "later"));
    let file = scratch.join("lines").display().to_string();
    fs::write(&file, lines.join("\n")).unwrap();
    run(&["set", "/file", "1"]).ok();

    let first = run(&["import", "--keys", &file]);
    assert_eq!(first.code, 1, "{}", first.stderr);
    for expected in [
        r#"line 1151: key "/file/below""#,
        "1251 keys and 0 directories written, 0 left alone, 1 lines failed",
    ] {
        assert!(first.stderr.contains(expected), "{}", first.stderr);
    }
    assert_eq!(run(&["get", "/many/1249"]).ok(), "later");
    let exported = run(&["export", "/many"]).stdout;
    assert_eq!(exported.matches(r#""value":"ä &=","ttl":"#).count(), KEY_COUNT - 1);

    run(&["rm", "/many/1040"]).ok();
    let second = run(&["import", "--keys", "--skip-existing", &file]);
    let summary = "1 keys and 0 directories written, 1250 left alone, 1 lines failed";
    assert!(second.stderr.contains(summary), "{}", second.stderr);

    // Too large for Berth if it is fully percent-encoded.
    let value = "é".repeat(300_000) + "%41 &+;=";
    fs::write(&file, line("/large", &value)).unwrap();
    run(&["import", "--keys", &file]).ok();
    assert!(
        run(&["export", "/large"])
            .ok()
            .contains(&format!(r#""{value}","ttl":"#))
    );
    assert!(
        run(&["import", "--keys", "--skip-existing", &file])
            .stderr
            .contains("1 left alone")
    );
}

#[test]
fn batched_import_behaves_like_single_writes() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    check_import_edge_cases(&store.url(), &scratch);
}

#[test]
fn import_falls_back_to_single_writes_without_transactions() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    check_import_edge_cases(&format!("http://{}", etcd.address()), &scratch);
}

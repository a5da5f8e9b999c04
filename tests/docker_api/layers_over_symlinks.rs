//! Layers with files under a path that is a symlink in a lower layer, such as `lib/x` where `/lib` points to
//! `usr/lib`. Uses the pre-1.10 Docker archive format: one directory per layer, plus `repositories`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use berth_harness::run;
use serde_json::{Value, json};

use crate::TestBench;
use crate::kills::TIMEOUT;

fn run_tar(args: &[&str], dir: &Path) {
    run(
        Command::new("tar")
            .arg("-C")
            .arg(dir)
            .args(["--owner=0", "--group=0"])
            .args(args),
        TIMEOUT,
    )
    .ok();
}

/// Writes a layer's legacy `json` and `VERSION` files. Its `layer.tar` already exists.
fn write_layer_metadata(dir: &Path, id: &str, parent: Option<&str>) {
    let mut metadata = json!({
        "id": id,
        "created": "2014-01-02T03:04:05Z",
        "docker_version": "1.6.0",
        "container_config": { "Cmd": ["/bin/sh", "-c", format!("#(nop) ADD {}", &id[..1])] },
        "config": { "Cmd": ["sh", "-c", "ls /link /usr/real"], "Env": ["PATH=/bin"] },
        "architecture": "amd64",
        "os": "linux",
    });
    if let Some(parent) = parent {
        metadata["parent"] = Value::from(parent);
    }
    fs::write(dir.join(id).join("json"), metadata.to_string()).unwrap();
    fs::write(dir.join(id).join("VERSION"), "1.0").unwrap();
}

#[test]
fn upper_layer_directory_replaces_lower_symlink() {
    let bench = TestBench::new();
    let dir = bench.scratch.join("first");
    let ids = ["a", "b", "c"].map(|letter| letter.repeat(64));
    let layer = |id: &str| {
        fs::create_dir_all(dir.join(id)).unwrap();
        dir.join(id).join("layer.tar").to_string_lossy().into_owned()
    };
    fs::copy(bench.scratch.join("rootfs.tar"), layer(&ids[0])).unwrap();
    let files = bench.scratch.join("files");
    fs::create_dir_all(files.join("usr/real")).unwrap();
    fs::write(files.join("usr/real/old"), "old\n").unwrap();
    symlink("usr/real", files.join("link")).unwrap();
    run_tar(&["-cf", &layer(&ids[1]), "usr/real/old", "link"], &files);
    fs::remove_file(files.join("link")).unwrap();
    fs::create_dir(files.join("link")).unwrap();
    fs::write(files.join("link/new"), "new\n").unwrap();
    // Omit the entry for the parent directory, as many archives do.
    run_tar(&["-cf", &layer(&ids[2]), "link/new"], &files);
    for (number, id) in ids.iter().enumerate() {
        write_layer_metadata(&dir, id, number.checked_sub(1).map(|parent| ids[parent].as_str()));
    }
    let names = json!({ "over/link": { "1": ids[2] } });
    fs::write(dir.join("repositories"), names.to_string()).unwrap();
    let archive = bench.scratch.join("first.tar").to_string_lossy().into_owned();
    run_tar(&["-cf", &archive, "."], &dir);
    bench.docker.ok(&["load", "-i", &archive]);
    let output = bench.docker.ok(&["run", "--rm", "over/link:1"]);
    assert_eq!(output, "/link:\nnew\n\n/usr/real:\nold");
    let history = bench.docker.ok(&["history", "--no-trunc", "over/link:1"]);
    assert_eq!(history.matches("#(nop) ADD").count(), 3, "{history}");
    bench.finish();
}

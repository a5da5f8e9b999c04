//! Layers with files below a link of a lower one, such as `lib/x` where `/lib` leads to `usr/lib`, in an archive as docker wrote
//! them before 1.10: a folder for each layer, and `repositories`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use berth_harness::run;
use serde_json::{Value, json};

use crate::Bench;
use crate::kills::PATIENCE;

fn tar(words: &[&str], place: &Path) {
    run(
        Command::new("tar")
            .arg("-C")
            .arg(place)
            .args(["--owner=0", "--group=0"])
            .args(words),
        PATIENCE,
    )
    .ok();
}

/// Writes what was known of the image up to a layer; its archive is there already.
fn describe(place: &Path, id: &str, parent: Option<&str>) {
    let mut known = json!({
        "id": id,
        "created": "2014-01-02T03:04:05Z",
        "docker_version": "1.6.0",
        "container_config": { "Cmd": ["/bin/sh", "-c", format!("#(nop) ADD {}", &id[..1])] },
        "config": { "Cmd": ["sh", "-c", "ls /link /usr/real"], "Env": ["PATH=/bin"] },
        "architecture": "amd64",
        "os": "linux",
    });
    if let Some(parent) = parent {
        known["parent"] = Value::from(parent);
    }
    fs::write(place.join(id).join("json"), known.to_string()).unwrap();
    fs::write(place.join(id).join("VERSION"), "1.0").unwrap();
}

#[test]
fn a_layer_over_a_link_takes_its_place() {
    let bench = Bench::new();
    let place = bench.scratch.join("first");
    let ids = ["a", "b", "c"].map(|letter| letter.repeat(64));
    let layer = |id: &str| {
        fs::create_dir_all(place.join(id)).unwrap();
        place.join(id).join("layer.tar").to_string_lossy().into_owned()
    };
    fs::copy(bench.scratch.join("rootfs.tar"), layer(&ids[0])).unwrap();
    let files = bench.scratch.join("files");
    fs::create_dir_all(files.join("usr/real")).unwrap();
    fs::write(files.join("usr/real/old"), "old\n").unwrap();
    symlink("usr/real", files.join("link")).unwrap();
    tar(&["-cf", &layer(&ids[1]), "usr/real/old", "link"], &files);
    fs::remove_file(files.join("link")).unwrap();
    fs::create_dir(files.join("link")).unwrap();
    fs::write(files.join("link/new"), "new\n").unwrap();
    // Without the folder itself, as many archives are.
    tar(&["-cf", &layer(&ids[2]), "link/new"], &files);
    for (number, id) in ids.iter().enumerate() {
        describe(
            &place,
            id,
            number.checked_sub(1).map(|parent| ids[parent].as_str()),
        );
    }
    let names = json!({ "over/link": { "1": ids[2] } });
    fs::write(place.join("repositories"), names.to_string()).unwrap();
    let archive = bench.scratch.join("first.tar").to_string_lossy().into_owned();
    tar(&["-cf", &archive, "."], &place);
    bench.docker.ok(&["load", "-i", &archive]);
    let seen = bench.docker.ok(&["run", "--rm", "over/link:1"]);
    assert_eq!(seen, "/link:\nnew\n\n/usr/real:\nold");
    let history = bench.docker.ok(&["history", "--no-trunc", "over/link:1"]);
    assert_eq!(history.matches("#(nop) ADD").count(), 3, "{history}");
    bench.finish();
}

//! An image that contains the same layer twice, as BuildKit produces for two equivalent instructions. It must
//! run, work as a base image, and survive save and load unchanged.

use std::fs;
use std::path::Path;
use std::process::Command;

use berth_harness::{request_unix, run};
use serde_json::{Value, json};

use crate::TestBench;
use crate::kills::TIMEOUT;

fn run_tar(args: &[&str], dir: &Path) {
    run(Command::new("tar").arg("-C").arg(dir).args(args), TIMEOUT).ok();
}

/// Creates an archive of the `app` image, tagged `twice`, with its only layer duplicated.
fn duplicate_layer_archive(bench: &TestBench) -> String {
    let dir = bench.scratch.join("saved");
    fs::create_dir(&dir).unwrap();
    let file = bench.scratch.join("app.tar").to_string_lossy().into_owned();
    bench.docker.ok(&["save", "-o", &file, "app"]);
    run_tar(&["-xf", &file], &dir);
    let read = |name: &str| -> Value { serde_json::from_slice(&fs::read(dir.join(name)).unwrap()).unwrap() };
    let saved = read("manifest.json");
    let layer = saved[0]["Layers"][0].as_str().unwrap().to_owned();
    let mut config = read(saved[0]["Config"].as_str().unwrap());
    let diff_id = config["rootfs"]["diff_ids"][0].clone();
    config["rootfs"]["diff_ids"] = json!([diff_id, diff_id]);
    let step = json!({"created": "2026-01-02T03:04:05Z", "created_by": "WORKDIR /srv"});
    config["history"] = json!([step, step]);
    let manifest = json!([{"Config": "config.json", "RepoTags": ["twice:latest"], "Layers": [layer, layer]}]);
    fs::write(dir.join("config.json"), config.to_string()).unwrap();
    fs::write(dir.join("manifest.json"), manifest.to_string()).unwrap();
    let archive_path = bench.scratch.join("twice.tar").to_string_lossy().into_owned();
    run_tar(&["-cf", &archive_path, "config.json", "manifest.json", &layer], &dir);
    archive_path
}

#[test]
fn image_can_contain_a_duplicate_layer() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let works = |image: &str| assert_eq!(docker.ok(&["run", "--rm", image, "echo", "works"]), "works");
    let layers = |image: &str| {
        let format = "{{len .RootFS.Layers}}";
        docker.ok(&["image", "inspect", "--format", format, image])
    };
    docker.ok(&["load", "-i", &duplicate_layer_archive(&bench)]);
    works("twice");

    docker.ok(&["rmi", "app"]);
    let usage = request_unix(&bench.engine.socket(), "GET", "/system/df", &[], b"");
    let usage = usage.unwrap().json();
    let mut rows = usage["Images"].as_array().unwrap().iter();
    let row = rows.find(|row| row["RepoTags"][0] == "twice:latest").unwrap();
    assert_eq!(row["SharedSize"], 0, "no other image has its layer");

    let dir = bench.scratch.join("build");
    fs::create_dir(&dir).unwrap();
    let dockerfile = "FROM twice\nRUN echo made > /made\nCMD [\"cat\", \"/made\"]\n";
    fs::write(dir.join("Dockerfile"), dockerfile).unwrap();
    docker.ok(&["build", "-q", "-t", "above", &dir.to_string_lossy()]);
    assert_eq!(docker.ok(&["run", "--rm", "above"]), "made");
    // A save/load round trip keeps all layers.
    let saved = bench.scratch.join("above.tar").to_string_lossy().into_owned();
    docker.ok(&["save", "-o", &saved, "above", "twice"]);
    docker.ok(&["rmi", "above", "twice"]);
    docker.ok(&["load", "-i", &saved]);
    assert_eq!(layers("twice"), "2");
    assert_eq!(layers("above"), "3");
    assert!(
        docker
            .ok(&["history", "--no-trunc", "twice"])
            .matches("WORKDIR /srv")
            .count()
            == 2
    );
    works("twice");
    assert_eq!(docker.ok(&["run", "--rm", "above"]), "made");
    bench.finish();
}

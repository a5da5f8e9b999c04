//! An image that has one layer twice, as BuildKit makes them of two lines that do the same: it runs, can be built on, and goes
//! on its journeys as it is.

use std::fs;
use std::path::Path;
use std::process::Command;

use berth_harness::run;
use serde_json::{Value, json};

use crate::Bench;
use crate::kills::PATIENCE;

fn tar(words: &[&str], place: &Path) {
    run(Command::new("tar").arg("-C").arg(place).args(words), PATIENCE).ok();
}

/// The image `app` under the name `twice`, with its only layer two times.
fn archive(bench: &Bench) -> String {
    let place = bench.scratch.join("saved");
    fs::create_dir(&place).unwrap();
    let file = bench.scratch.join("app.tar").to_string_lossy().into_owned();
    bench.docker.ok(&["save", "-o", &file, "app"]);
    tar(&["-xf", &file], &place);
    let read =
        |name: &str| -> Value { serde_json::from_slice(&fs::read(place.join(name)).unwrap()).unwrap() };
    let saved = read("manifest.json");
    let layer = saved[0]["Layers"][0].as_str().unwrap().to_owned();
    let mut config = read(saved[0]["Config"].as_str().unwrap());
    let once = config["rootfs"]["diff_ids"][0].clone();
    config["rootfs"]["diff_ids"] = json!([once, once]);
    let step = json!({"created": "2026-01-02T03:04:05Z", "created_by": "WORKDIR /srv"});
    config["history"] = json!([step, step]);
    let manifest = json!([{"Config": "config.json", "RepoTags": ["twice:latest"], "Layers": [layer, layer]}]);
    fs::write(place.join("config.json"), config.to_string()).unwrap();
    fs::write(place.join("manifest.json"), manifest.to_string()).unwrap();
    let made = bench.scratch.join("twice.tar").to_string_lossy().into_owned();
    tar(&["-cf", &made, "config.json", "manifest.json", &layer], &place);
    made
}

#[test]
fn an_image_may_have_a_layer_twice() {
    let bench = Bench::new();
    let docker = &bench.docker;
    let works = |image: &str| assert_eq!(docker.ok(&["run", "--rm", image, "echo", "works"]), "works");
    let layers = |image: &str| {
        let format = "{{len .RootFS.Layers}}";
        docker.ok(&["image", "inspect", "--format", format, image])
    };
    docker.ok(&["load", "-i", &archive(&bench)]);
    works("twice");
    let folder = bench.scratch.join("build");
    fs::create_dir(&folder).unwrap();
    let dockerfile = "FROM twice\nRUN echo made > /made\nCMD [\"cat\", \"/made\"]\n";
    fs::write(folder.join("Dockerfile"), dockerfile).unwrap();
    docker.ok(&["build", "-q", "-t", "above", &folder.to_string_lossy()]);
    assert_eq!(docker.ok(&["run", "--rm", "above"]), "made");
    // Out and in again, with all its layers.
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

//! An image layer is deleted from disk behind the engine's back: operations that need it fail with a clear
//! error, the rest keep working, and everything recovers once it is restored.

use std::path::Path;
use std::process::Command;

use berth_harness::{Registry, run};

use crate::kills::TIMEOUT;
use crate::{TestBench, skip_on_reference};

fn copy_recursively(from: &Path, to: &Path) {
    let mut command = Command::new("cp");
    run(command.arg("-a").arg(from).arg(to), TIMEOUT).ok();
}

/// Asserts that every operation that needs the image's files fails and names the missing layer.
fn assert_missing_layer_errors(bench: &TestBench, layer: &str) {
    let out = bench.scratch.join("out");
    let out = out.to_string_lossy();
    for line in [
        &["start", "made"][..],
        &["start", "ended"],
        &["restart", "ended"],
        &["commit", "ended", "more"],
        &["export", "-o", &out, "ended"],
        &["cp", "ended:/own", &out],
        &["diff", "ended"],
        &["run", "--rm", "app", "true"],
    ] {
        let refused = bench.docker.run(line);
        let stderr = &refused.stderr;
        assert!(
            refused.code != 0 && stderr.contains(layer) && stderr.contains("missing"),
            "{line:?}: {} {stderr}",
            refused.code
        );
    }
    let format = "{{.State.Status}} {{.State.ExitCode}}";
    assert_eq!(bench.docker.ok(&["inspect", "--format", format, "made"]), "created 128");
    assert_eq!(bench.docker.ok(&["logs", "ended"]), "written");
    let images = bench.docker.ok(&["images", "--format", "{{.Repository}}"]);
    assert!(images.lines().any(|name| name == "app"), "{images}");
}

#[test]
fn container_with_missing_layer_cannot_start_but_can_be_removed() {
    if skip_on_reference("Berth's data directory") {
        return;
    }
    let mut bench = TestBench::new();
    let docker = bench.docker.clone();
    docker.ok(&["create", "--name", "made", "app", "true"]);
    docker.ok(&["create", "--name", "unwanted", "app", "true"]);
    docker.ok(&[
        "run",
        "--name",
        "ended",
        "app",
        "sh",
        "-c",
        "echo mine > /own; echo written",
    ]);
    for name in ["stays", "goes"] {
        docker.ok(&["run", "-d", "--name", name, "app", "sleep", "1000"]);
    }
    let digest = docker.ok(&["image", "inspect", "--format", "{{index .RootFS.Layers 0}}", "app"]);
    let layers = bench.scratch.join("engine").join("images").join("layers");
    let layer = layers.join(&digest["sha256:".len()..]);
    let backup = bench.scratch.join("aside");
    copy_recursively(&layer, &backup);
    std::fs::remove_dir_all(&layer).unwrap();
    assert_missing_layer_errors(&bench, &digest);
    docker.ok(&["rm", "unwanted"]);
    // The running containers' image layer is gone. These commands may fail, but the engine must keep managing
    // the containers.
    docker.run(&["exec", "stays", "true"]);
    docker.run(&["export", "-o", &bench.scratch.join("rest").to_string_lossy(), "stays"]);
    docker.run(&["commit", "stays"]);
    docker.ok(&["rm", "-f", "goes"]);
    bench.engine.kill();
    bench.engine.restart();
    assert_missing_layer_errors(&bench, &digest);
    let state = || docker.ok(&["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", "stays"]);
    assert_eq!(state(), "running 0");
    assert!(docker.ok(&["top", "stays"]).contains("sleep 1000"));
    docker.ok(&["stop", "-t", "0", "stays"]);
    assert_eq!(state(), "exited 137");
    docker.ok(&["rm", "stays"]);
    // Restoring the layer directory makes the containers usable again.
    copy_recursively(&backup, &layer);
    docker.ok(&["start", "-a", "ended"]);
    assert_eq!(docker.ok(&["logs", "ended"]), "written\nwritten");
    docker.ok(&["start", "-a", "made"]);
    docker.ok(&["rm", "made", "ended"]);
    docker.ok(&["rmi", "app"]);
    // The engine does not know about the restored layer, which was missing when it started. The next startup
    // finds the layer unreferenced and deletes it.
    bench.engine.kill();
    bench.engine.restart();
    assert!(!layer.exists(), "an unreferenced layer is left");
    bench.finish();
}

/// A layer lost from disk can be pulled again from the registry.
#[test]
fn a_pull_fetches_the_layers_that_are_missing() {
    if skip_on_reference("Berth's data directory") {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    let registry = Registry::start(&bench.scratch);
    let name = format!("{}/app:1", registry.address());
    docker.ok(&["tag", "app", &name]);
    docker.ok(&["push", &name]);
    docker.ok(&["rmi", "app", &name]);
    docker.ok(&["pull", &name]);
    docker.ok(&["create", "--name", "made", &name, "echo", "there"]);
    let format = "{{index .RootFS.Layers 0}}";
    let layer = docker.ok(&["image", "inspect", "--format", format, &name]);
    let layers = bench.scratch.join("engine").join("images").join("layers");
    let layer = layers.join(&layer["sha256:".len()..]);
    for lost in [layer.clone(), layer.join("diff")] {
        std::fs::remove_dir_all(lost).unwrap();
        let refused = docker.run(&["start", "-a", "made"]);
        let again = refused.stderr.split("docker pull ").nth(1);
        let again = again.and_then(|rest| rest.split('`').next());
        // The error message suggests the `docker pull` command to run.
        docker.ok(&["pull", again.unwrap_or_else(|| panic!("{}", refused.stderr))]);
        assert_eq!(docker.ok(&["start", "-a", "made"]), "there");
    }
    std::fs::remove_dir_all(&layer).unwrap();
    docker.ok(&["pull", &name]);
    assert_eq!(docker.ok(&["run", "--rm", &name, "echo", "again"]), "again");
    docker.ok(&["rm", "made"]);
    docker.ok(&["rmi", &name]);
    drop(registry);
    bench.finish();
}

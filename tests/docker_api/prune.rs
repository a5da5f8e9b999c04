//! Disk usage reporting and pruning.

use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use berth_harness::{request_unix, until};
use serde_json::Value;

use crate::{TestBench, with_each_client};

/// Timeout for a container state change.
const TIMEOUT: Duration = Duration::from_secs(30);

fn disk_usage(bench: &TestBench) -> Value {
    let response = request_unix(&bench.engine.socket(), "GET", "/system/df", &[], b"").unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    serde_json::from_str(&response.text()).unwrap()
}

#[test]
fn disk_usage_is_reported() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let write = "dd if=/dev/zero of=/file bs=1000 count=2000 2>/dev/null";
        docker.ok(&["run", "--name", "big", "app", "sh", "-c", write]);
        docker.ok(&["run", "--name", "small", "app", "true"]);
        let usage = disk_usage(bench);
        let find_row = |list: &str, key: &str, expected: &str| {
            let rows = usage[list].as_array().unwrap().clone();
            let found = rows.into_iter().find(|row| row[key].to_string().contains(expected));
            found.unwrap_or_else(|| panic!("{expected} in {usage}"))
        };
        let big = find_row("Containers", "Names", "/big");
        assert!(
            (2_000_000..2_100_000).contains(&big["SizeRw"].as_i64().unwrap()),
            "{big}"
        );
        let image = find_row("Images", "RepoTags", "app:latest");
        assert_eq!(image["Containers"], 2);
        let layers = usage["LayersSize"].as_i64().unwrap();
        assert!(layers >= image["Size"].as_i64().unwrap(), "{usage}");
        docker.ok(&[
            "run",
            "--name",
            "filler",
            "-v",
            "data:/data",
            "app",
            "sh",
            "-c",
            "echo 12345 > /data/file",
        ]);
        let volume = disk_usage(bench)["Volumes"][0].clone();
        assert_eq!(
            (&volume["Name"], &volume["UsageData"]["RefCount"]),
            (&Value::from("data"), &Value::from(1))
        );
        assert!(volume["UsageData"]["Size"].as_u64().unwrap() >= 6, "{volume}");
        docker.ok(&["rm", "filler"]);
        docker.ok(&["volume", "rm", "data"]);
        let shown = docker.ok(&["system", "df"]);
        for heading in ["Images", "Containers", "Local Volumes", "Build Cache"] {
            assert!(shown.contains(heading), "{heading} in {shown}");
        }
        docker.ok(&["system", "df", "-v"]);
        let sized = docker.ok(&["ps", "-as", "--filter", "name=big", "--format", "{{.Size}}"]);
        assert!(sized.starts_with("2MB (virtual "), "{sized}");
        let inspected = docker.ok(&["inspect", "-s", "--format", "{{.SizeRw}} {{.SizeRootFs}}", "big"]);
        let sizes: Vec<i64> = inspected.split(' ').map(|number| number.parse().unwrap()).collect();
        assert!(sizes[1] > sizes[0] && sizes[0] >= 2_000_000, "{inspected}");
        docker.ok(&["rm", "big", "small"]);
    });
}

#[test]
fn prune_removes_only_unused_containers_and_images() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        docker.ok(&["run", "-d", "--name", "runs", "app", "sleep", "1000"]);
        docker.ok(&["create", "--name", "kept", "--label", "keep=1", "app", "true"]);
        docker.ok(&["create", "--name", "new", "app", "true"]);
        docker.ok(&[
            "run",
            "--name",
            "done",
            "app",
            "sh",
            "-c",
            "dd if=/dev/zero of=/file bs=1000 count=1000 2>/dev/null",
        ]);
        let left = || {
            let names = docker.ok(&["ps", "-a", "--format", "{{.Names}}"]);
            let mut names: Vec<String> = names.lines().map(str::to_owned).collect();
            names.sort_unstable();
            names.join(" ")
        };
        docker.ok(&["container", "prune", "-f", "--filter", "until=1h"]);
        assert_eq!(left(), "done kept new runs", "nothing is that old");
        docker.ok(&["container", "prune", "-f", "--filter", "label=nothing"]);
        assert_eq!(left(), "done kept new runs");
        let pruned = docker.ok(&["container", "prune", "-f", "--filter", "label!=keep"]);
        assert!(
            pruned.contains("Total reclaimed space: 1MB") || pruned.contains("Total reclaimed space: 1.0"),
            "{pruned}"
        );
        assert_eq!(left(), "kept runs");
        // Three images: one dangling, one tagged but unused, and one in use.
        let rootfs = bench.scratch.join("rootfs.tar").to_string_lossy().into_owned();
        docker.ok(&["import", "--change", "LABEL a=1", &rootfs, "other"]);
        let dangling = docker.ok(&["import", "--change", "LABEL a=2", &rootfs]);
        let pruned = docker.ok(&["image", "prune", "-f"]);
        assert!(pruned.contains(&dangling), "{pruned}");
        assert!(docker.ok(&["images", "--format", "{{.Repository}}"]).contains("other"));
        docker.ok(&["image", "prune", "-af", "--filter", "label=a=9"]);
        assert!(docker.ok(&["images", "--format", "{{.Repository}}"]).contains("other"));
        let pruned = docker.ok(&["image", "prune", "-af"]);
        assert!(pruned.contains("untagged: other:latest"), "{pruned}");
        assert_eq!(docker.ok(&["images", "--format", "{{.Repository}}"]), "app");
        let bad = docker.run(&["container", "prune", "-f", "--filter", "until=yesterday"]);
        assert!(bad.code != 0 && bad.stderr.contains("yesterday"), "{bad:?}");
        docker.ok(&["rm", "-f", "runs"]);
        until("the removal", TIMEOUT, || (left() == "kept").then_some(()));
        docker.ok(&["builder", "prune", "-f"]);
        docker.ok(&["rm", "kept"]);
    });
}

#[test]
fn option_that_limits_a_removal_is_obeyed_or_refused() {
    let bench = TestBench::new();
    let (docker, socket) = (&bench.docker, bench.engine.socket());
    let context = bench.scratch.join("context");
    std::fs::create_dir(&context).unwrap();
    std::fs::write(context.join("Dockerfile"), "FROM app\nRUN echo step > /file\n").unwrap();
    docker.ok(&["build", "-t", "built", &context.to_string_lossy()]);
    docker.ok(&["rmi", "built"]);
    docker.ok(&["volume", "create", "named"]);
    let counts = || ["Images", "Volumes", "BuildCache"].map(|kind| disk_usage(&bench)[kind].as_array().map(Vec::len));
    let before = counts();

    for (method, path, status) in [
        ("POST", "/build/prune?all=1&min-free-space=1048576", 200),
        ("POST", "/build/prune?all=1&max-used-space=1048576", 200),
        (
            "POST",
            "/build/prune?all=1&reserved-space=1048576&min-free-space=1125899906842624",
            200,
        ),
        ("POST", "/build/prune?all=1&min-free-space=much", 400),
        ("POST", r#"/images/prune?filters={"dangling":["true","false"]}"#, 400),
        ("POST", r#"/volumes/prune?filters={"all":["true","false"]}"#, 400),
        ("POST", r#"/v1.41/volumes/prune?filters={"all":["false"]}"#, 200),
        (
            "DELETE",
            r#"/images/app?platforms={"os":"linux","architecture":"riscv64"}"#,
            501,
        ),
    ] {
        let response = request_unix(&socket, method, &path.replace('"', "%22"), &[], b"").unwrap();
        assert_eq!((response.status, counts()), (status, before), "{path}");
    }

    request_unix(
        &socket,
        "POST",
        "/build/prune?min-free-space=1125899906842624",
        &[],
        b"",
    )
    .unwrap();
    assert_ne!(counts(), before);
    bench.finish();
}

#[test]
fn image_removed_during_save_is_freed_afterwards() {
    if crate::skip_on_reference("dockerd accounts for such layers differently") {
        return;
    }
    let bench = TestBench::new();
    let size = || disk_usage(&bench)["LayersSize"].as_i64().unwrap();
    // Create a layer larger than the buffers between the engine and this test, so that an unread image save
    // stays in progress.
    bench.docker.ok(&[
        "run",
        "--name",
        "big",
        "app",
        "dd",
        "if=/dev/urandom",
        "of=/file",
        "bs=1M",
        "count=16",
    ]);
    let before = size();
    bench.docker.ok(&["commit", "big", "big"]);
    let mut save = bench
        .docker
        .command(&["save", "big"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    save.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    bench.docker.ok(&["rmi", "big"]);
    assert!(size() > before);
    assert!(save.wait_with_output().unwrap().status.success());
    until("its layer to be removed", TIMEOUT, || (size() == before).then_some(()));
    bench.finish();
}

//! Dangling symlinks in images: mounts and working directories on them are created at the link target.

use std::fs;
use std::os::unix::fs::symlink;

use crate::TestBench;

#[test]
fn mounts_are_created_at_dangling_symlink_targets() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let root = bench.scratch.join("linked");
    fs::create_dir_all(root.join("etc")).unwrap();
    fs::create_dir_all(root.join("var")).unwrap();
    for (target, link) in [
        ("/usr/share/zoneinfo/Etc/UTC", "etc/localtime"),
        ("../run", "var/run"),
        ("/data/current", "work"),
        ("/srv/cache", "cache"),
        ("/srv/volume", "volume"),
    ] {
        symlink(target, root.join(link)).unwrap();
    }
    docker.ok(&["create", "--name", "made", "app", "true"]);
    docker.ok(&["cp", "-a", &format!("{}/.", root.display()), "made:/"]);
    docker.ok(&["commit", "made", "linked"]);
    let zone = bench.scratch.join("zone");
    fs::write(&zone, "host\n").unwrap();
    let (zone, socket) = (
        format!("{}:/etc/localtime:ro", zone.display()),
        format!("{}:/var/run/docker.sock", zone.display()),
    );
    let script = "cat /etc/localtime /var/run/docker.sock; pwd; touch /cache/c /volume/v; ls /srv/cache /srv/volume";
    let output = docker.ok(&[
        "run", "--rm", "-v", &zone, "-v", &socket, "--tmpfs", "/cache", "-v", "/volume", "-w", "/work", "linked", "sh",
        "-c", script,
    ]);
    assert_eq!(output, "host\nhost\n/data/current\n/srv/cache:\nc\n\n/srv/volume:\nv");
    docker.ok(&["rm", "made"]);
    bench.finish();
}

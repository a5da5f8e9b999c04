//! Images that other programs make come in, ours go to them, and what is in them stays the same; archives of strangers do no
//! harm.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use berth_harness::{Registry, run};

use crate::{Bench, skipped};

/// Longest a program may take; there are layers of gigabytes.
const PATIENCE: Duration = Duration::from_secs(600);

/// Runs another program; its last words are its answer.
fn other(program: &str, arguments: &[&str]) -> String {
    // As root, skopeo would keep a cache in /var/lib/containers, which all runs share.
    let home = berth_harness::Scratch::new();
    let mut command = Command::new(program);
    command
        .env("_CONTAINERS_ROOTLESS_UID", "1")
        .env("XDG_DATA_HOME", home.path());
    run(command.args(arguments), PATIENCE).ok().to_owned()
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Names, kinds, modes, owners, links and contents of a tree, without the places of a container's own things.
fn tree(root: &Path) -> String {
    let look = "find . -mindepth 1 \\( -path ./dev -o -path ./proc -o -path ./sys -o -path ./.dockerenv \
                -o -path ./etc/hosts -o -path ./etc/hostname -o -path ./etc/resolv.conf -o -path ./etc/mtab \\) -prune \
                -o \\( -type d -printf '%P %m %U %G\\n' -o -printf '%P %y %m %U %G %s %l\\n' \\) | sort; \
                find . -type f -path './[a-z]*/*' ! -path './etc/host*' ! -path './etc/resolv*' ! -path './dev/*' \
                -exec sha256sum {} + | sort -k 2";
    run(Command::new("sh").args(["-c", look]).current_dir(root), PATIENCE)
        .ok()
        .to_owned()
}

/// The tree of an image as the engine has it.
fn exported(bench: &Bench, image: &str) -> String {
    let container = bench.docker.ok(&["create", image, "x"]);
    let (archive, root) = (bench.scratch.join("out.tar"), bench.scratch.join("out"));
    bench.docker.ok(&["export", "-o", &text(&archive), &container]);
    std::fs::create_dir_all(&root).unwrap();
    other("tar", &["-xpf", &text(&archive), "-C", &text(&root)]);
    bench.docker.ok(&["rm", &container]);
    let found = tree(&root);
    std::fs::remove_dir_all(&root).unwrap();
    found
}

/// An image of two layers, the second of which takes something away.
fn made(bench: &Bench) {
    let script = "rm /etc/group; mkdir -p /opt/a; echo x > /opt/a/f; ln /opt/a/f /opt/hard; chmod 1777 /opt; chown 7:8 /opt/a";
    bench
        .docker
        .ok(&["run", "--name", "maker", "app", "sh", "-c", script]);
    bench.docker.ok(&["commit", "maker", "made:1"]);
    bench.docker.ok(&["rm", "maker"]);
}

#[test]
fn skopeo_and_umoci_read_ours_and_we_read_theirs() {
    if skipped("it is about Berth's archives") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let host = registry.address().to_string();
    made(&bench);
    let here = exported(&bench, "made:1");
    assert!(
        here.contains("opt/a 755 7 8") && !here.contains("etc/group "),
        "{here}"
    );
    let (saved, layout) = (bench.scratch.join("made.tar"), bench.scratch.join("layout"));
    bench.docker.ok(&["save", "-o", &text(&saved), "made:1"]);
    // By docker's form, into a layout of OCI; umoci unpacks the same tree.
    let from = format!("docker-archive:{}", saved.display());
    let to = format!("oci:{}:one", layout.display());
    other("skopeo", &["copy", "--insecure-policy", &from, &to]);
    let bundle = bench.scratch.join("bundle");
    let image = format!("{}:one", layout.display());
    other("umoci", &["unpack", "--image", &image, &text(&bundle)]);
    assert_eq!(tree(&bundle.join("rootfs")), here);
    // By OCI's form, and to a registry with layers of zstd.
    let from = format!("oci-archive:{}", saved.display());
    let to = format!("docker://{host}/made:zstd");
    let flags = [
        "copy",
        "--insecure-policy",
        "--dest-tls-verify=false",
        "--dest-compress-format",
        "zstd",
    ];
    other("skopeo", &[&flags[..], &["--format", "oci", &from, &to]].concat());
    bench.docker.ok(&["rmi", "made:1"]);
    bench.docker.ok(&["pull", &format!("{host}/made:zstd")]);
    assert_eq!(exported(&bench, &format!("{host}/made:zstd")), here);
    bench.docker.ok(&["rmi", &format!("{host}/made:zstd")]);
    // A layout as an archive, compressed, and without a whole name.
    let packed = bench.scratch.join("layout.tar.gz");
    other("tar", &["-czf", &text(&packed), "-C", &text(&layout), "."]);
    let loaded = bench.docker.ok(&["load", "-i", &text(&packed)]);
    // skopeo has written the configuration anew: it is another image of the same layers.
    let other_id = loaded
        .lines()
        .last()
        .and_then(|line| line.strip_prefix("Loaded image ID: "))
        .unwrap();
    assert_eq!(exported(&bench, other_id), here);
    bench.docker.ok(&["rmi", other_id]);
    drop(registry);
    bench.finish();
}

/// A layout whose image is made of archives.
pub(crate) struct Layout(PathBuf);

impl Layout {
    pub(crate) fn new(bench: &Bench, name: &str) -> Self {
        let path = bench.scratch.join(name);
        other("umoci", &["init", "--layout", &text(&path)]);
        let layout = Self(path);
        other("umoci", &["new", "--image", &layout.image()]);
        layout
    }

    fn image(&self) -> String {
        format!("{}:one", self.0.display())
    }

    pub(crate) fn add(&self, archive: &Path) {
        other(
            "umoci",
            &["raw", "add-layer", "--image", &self.image(), &text(archive)],
        );
    }

    /// Sends it to a registry, whatever is in it.
    pub(crate) fn push(&self, name: &str) {
        let (from, to) = (format!("oci:{}", self.image()), format!("docker://{name}"));
        other(
            "skopeo",
            &["copy", "--insecure-policy", "--dest-tls-verify=false", &from, &to],
        );
    }
}

#[test]
fn layers_of_strangers_reach_nothing_and_leave_nothing() {
    if skipped("dockerd has its own words") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let folder = bench.scratch.join("hostile");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("f"), "x").unwrap();
    let archive = bench.scratch.join("hostile.tar");
    let pack = |transform: &str| {
        let transform = format!("--transform={transform}");
        other(
            "tar",
            &[
                "-P",
                &transform,
                "-cf",
                &text(&archive),
                "-C",
                &text(&folder),
                "f",
            ],
        );
    };
    for (number, transform) in ["s,^f,../../escaped,", "s,^f,a/../../../escaped,"]
        .iter()
        .enumerate()
    {
        pack(transform);
        let layout = Layout::new(&bench, &format!("hostile{number}"));
        layout.add(&archive);
        let name = format!("{}/hostile:{number}", registry.address());
        layout.push(&name);
        bench
            .docker
            .run(&["pull", &name])
            .refused("leads out of the layer");
        let packed = bench.scratch.join("layout.tar");
        other("tar", &["-cf", &text(&packed), "-C", &text(&layout.0), "."]);
        bench
            .docker
            .run(&["load", "-i", &text(&packed)])
            .refused("leads out of the layer");
    }
    let images = bench.data_dir().join("images");
    for (place, count) in [("layers", 2), ("partial", 0), ("tmp", 0)] {
        assert_eq!(
            std::fs::read_dir(images.join(place)).unwrap().count(),
            count,
            "{place}"
        );
    }
    drop(registry);
    bench.finish();
}

#[test]
fn an_image_may_have_127_layers_and_no_more() {
    if skipped("dockerd has its own words") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let layout = Layout::new(&bench, "many");
    layout.add(&bench.scratch.join("rootfs.tar"));
    let (folder, archive) = (bench.scratch.join("one"), bench.scratch.join("one.tar"));
    for number in 1..=127 {
        std::fs::create_dir_all(folder.join("made")).unwrap();
        std::fs::write(folder.join(format!("made/{number}")), number.to_string()).unwrap();
        other("tar", &["-cf", &text(&archive), "-C", &text(&folder), "made"]);
        std::fs::remove_dir_all(&folder).unwrap();
        let name = format!("{}/many:{number}", registry.address());
        if number == 127 {
            layout.push(&name);
            bench.docker.ok(&["pull", &name]);
            assert_eq!(
                bench
                    .docker
                    .ok(&["run", "--rm", &name, "sh", "-c", "ls /made | wc -l"]),
                "126"
            );
            bench.docker.ok(&["rmi", &name]);
        }
        layout.add(&archive);
    }
    let name = format!("{}/many:all", registry.address());
    layout.push(&name);
    bench
        .docker
        .run(&["pull", &name])
        .refused("it has 128 layers, the limit is 127");
    drop(registry);
    bench.finish();
}

//! Image interoperability with skopeo and umoci in both directions, and safe handling of malicious archives.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use berth_harness::{Registry, run};

use crate::{TestBench, skip_on_reference};

/// Timeout for external commands; some layers are gigabytes in size.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Runs an external tool and returns its stdout.
fn run_tool(program: &str, arguments: &[&str]) -> String {
    // Give skopeo a private cache directory. As root it would use `/var/lib/containers`, which all test runs share.
    let home = berth_harness::Scratch::new();
    let mut command = Command::new(program);
    command
        .env("_CONTAINERS_ROOTLESS_UID", "1")
        .env("XDG_DATA_HOME", home.path());
    run(command.args(arguments), TIMEOUT).ok().to_owned()
}

fn path_string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Lists the names, types, modes, owners, link targets and checksums in a directory tree, excluding paths
/// that the runtime creates.
fn list_tree(root: &Path) -> String {
    let script = "find . -mindepth 1 \\( -path ./dev -o -path ./proc -o -path ./sys -o -path ./.dockerenv \
                -o -path ./etc/hosts -o -path ./etc/hostname -o -path ./etc/resolv.conf -o -path ./etc/mtab \\) -prune \
                -o \\( -type d -printf '%P %m %U %G\\n' -o -printf '%P %y %m %U %G %s %l\\n' \\) | sort; \
                find . -type f -path './[a-z]*/*' ! -path './etc/host*' ! -path './etc/resolv*' ! -path './dev/*' \
                -exec sha256sum {} + | sort -k 2";
    run(Command::new("sh").args(["-c", script]).current_dir(root), TIMEOUT)
        .ok()
        .to_owned()
}

/// Lists an image's filesystem as exported by the engine.
fn exported_tree(bench: &TestBench, image: &str) -> String {
    let container = bench.docker.ok(&["create", image, "x"]);
    let (archive, root) = (bench.scratch.join("out.tar"), bench.scratch.join("out"));
    bench.docker.ok(&["export", "-o", &path_string(&archive), &container]);
    std::fs::create_dir_all(&root).unwrap();
    run_tool("tar", &["-xpf", &path_string(&archive), "-C", &path_string(&root)]);
    bench.docker.ok(&["rm", &container]);
    let found = list_tree(&root);
    std::fs::remove_dir_all(&root).unwrap();
    found
}

/// Creates a two-layer image whose second layer deletes a file.
fn create_two_layer_image(bench: &TestBench) {
    let script =
        "rm /etc/group; mkdir -p /opt/a; echo x > /opt/a/f; ln /opt/a/f /opt/hard; chmod 1777 /opt; chown 7:8 /opt/a";
    bench.docker.ok(&["run", "--name", "maker", "app", "sh", "-c", script]);
    bench.docker.ok(&["commit", "maker", "made:1"]);
    bench.docker.ok(&["rm", "maker"]);
}

#[test]
fn images_round_trip_through_skopeo_and_umoci() {
    if skip_on_reference("it is about Berth's archives") {
        return;
    }
    let bench = TestBench::new();
    let registry = Registry::start(&bench.scratch);
    let host = registry.address().to_string();
    create_two_layer_image(&bench);
    let expected_tree = exported_tree(&bench, "made:1");
    assert!(
        expected_tree.contains("opt/a 755 7 8") && !expected_tree.contains("etc/group "),
        "{expected_tree}"
    );
    let (saved, layout) = (bench.scratch.join("made.tar"), bench.scratch.join("layout"));
    bench.docker.ok(&["save", "-o", &path_string(&saved), "made:1"]);
    // Convert the Docker archive to an OCI layout; umoci must unpack the same tree.
    let from = format!("docker-archive:{}", saved.display());
    let to = format!("oci:{}:one", layout.display());
    run_tool("skopeo", &["copy", "--insecure-policy", &from, &to]);
    let bundle = bench.scratch.join("bundle");
    let image = format!("{}:one", layout.display());
    run_tool("umoci", &["unpack", "--image", &image, &path_string(&bundle)]);
    assert_eq!(list_tree(&bundle.join("rootfs")), expected_tree);
    // Read the saved file as an OCI archive and push it with zstd layers.
    let from = format!("oci-archive:{}", saved.display());
    let to = format!("docker://{host}/made:zstd");
    let flags = [
        "copy",
        "--insecure-policy",
        "--dest-tls-verify=false",
        "--dest-compress-format",
        "zstd",
    ];
    run_tool("skopeo", &[&flags[..], &["--format", "oci", &from, &to]].concat());
    bench.docker.ok(&["rmi", "made:1"]);
    bench.docker.ok(&["pull", &format!("{host}/made:zstd")]);
    assert_eq!(exported_tree(&bench, &format!("{host}/made:zstd")), expected_tree);
    bench.docker.ok(&["rmi", &format!("{host}/made:zstd")]);
    // Load a gzipped OCI layout that has no full image name.
    let packed = bench.scratch.join("layout.tar.gz");
    run_tool(
        "tar",
        &["-czf", &path_string(&packed), "-C", &path_string(&layout), "."],
    );
    let loaded = bench.docker.ok(&["load", "-i", &path_string(&packed)]);
    // skopeo rewrote the config, so the image has a new ID but the same layers.
    let other_id = loaded
        .lines()
        .last()
        .and_then(|line| line.strip_prefix("Loaded image ID: "))
        .unwrap();
    assert_eq!(exported_tree(&bench, other_id), expected_tree);
    bench.docker.ok(&["rmi", other_id]);
    drop(registry);
    bench.finish();
}

/// An OCI image layout built from tar layers.
pub(crate) struct OciLayout(PathBuf);

impl OciLayout {
    pub(crate) fn new(bench: &TestBench, name: &str) -> Self {
        let path = bench.scratch.join(name);
        run_tool("umoci", &["init", "--layout", &path_string(&path)]);
        let layout = Self(path);
        run_tool("umoci", &["new", "--image", &layout.image_reference()]);
        layout
    }

    fn image_reference(&self) -> String {
        format!("{}:one", self.0.display())
    }

    pub(crate) fn add_layer(&self, archive: &Path) {
        run_tool(
            "umoci",
            &[
                "raw",
                "add-layer",
                "--image",
                &self.image_reference(),
                &path_string(archive),
            ],
        );
    }

    /// Pushes the image to a registry without validating its contents.
    pub(crate) fn push(&self, name: &str) {
        let (from, to) = (format!("oci:{}", self.image_reference()), format!("docker://{name}"));
        run_tool(
            "skopeo",
            &["copy", "--insecure-policy", "--dest-tls-verify=false", &from, &to],
        );
    }
}

#[test]
fn path_traversal_layers_are_rejected_and_cleaned_up() {
    if skip_on_reference("dockerd uses different error messages") {
        return;
    }
    let bench = TestBench::new();
    let registry = Registry::start(&bench.scratch);
    let dir = bench.scratch.join("hostile");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("f"), "x").unwrap();
    let archive = bench.scratch.join("hostile.tar");
    let pack = |transform: &str| {
        let transform = format!("--transform={transform}");
        run_tool(
            "tar",
            &[
                "-P",
                &transform,
                "-cf",
                &path_string(&archive),
                "-C",
                &path_string(&dir),
                "f",
            ],
        );
    };
    for (number, transform) in ["s,^f,../../escaped,", "s,^f,a/../../../escaped,"].iter().enumerate() {
        pack(transform);
        let layout = OciLayout::new(&bench, &format!("hostile{number}"));
        layout.add_layer(&archive);
        let name = format!("{}/hostile:{number}", registry.address());
        layout.push(&name);
        bench.docker.run(&["pull", &name]).assert_fails("escapes the layer");
        let packed = bench.scratch.join("layout.tar");
        run_tool(
            "tar",
            &["-cf", &path_string(&packed), "-C", &path_string(&layout.0), "."],
        );
        bench
            .docker
            .run(&["load", "-i", &path_string(&packed)])
            .assert_fails("escapes the layer");
    }
    // A list creates the built-in image, which has the second layer.
    bench.docker.ok(&["images"]);
    let images = bench.data_dir().join("images");
    for (subdir, count) in [("layers", 2), ("partial", 0), ("tmp", 0)] {
        assert_eq!(
            std::fs::read_dir(images.join(subdir)).unwrap().count(),
            count,
            "{subdir}"
        );
    }
    drop(registry);
    bench.finish();
}

#[test]
fn image_is_limited_to_127_layers() {
    if skip_on_reference("dockerd uses different error messages") {
        return;
    }
    let bench = TestBench::new();
    let registry = Registry::start(&bench.scratch);
    let layout = OciLayout::new(&bench, "many");
    layout.add_layer(&bench.scratch.join("rootfs.tar"));
    let (dir, archive) = (bench.scratch.join("one"), bench.scratch.join("one.tar"));
    for number in 1..=127 {
        std::fs::create_dir_all(dir.join("made")).unwrap();
        std::fs::write(dir.join(format!("made/{number}")), number.to_string()).unwrap();
        run_tool(
            "tar",
            &["-cf", &path_string(&archive), "-C", &path_string(&dir), "made"],
        );
        std::fs::remove_dir_all(&dir).unwrap();
        let name = format!("{}/many:{number}", registry.address());
        if number == 127 {
            layout.push(&name);
            bench.docker.ok(&["pull", &name]);
            assert_eq!(
                bench.docker.ok(&["run", "--rm", &name, "sh", "-c", "ls /made | wc -l"]),
                "126"
            );
            bench.docker.ok(&["rmi", &name]);
        }
        layout.add_layer(&archive);
    }
    let name = format!("{}/many:all", registry.address());
    layout.push(&name);
    bench
        .docker
        .run(&["pull", &name])
        .assert_fails("it has 128 layers, the limit is 127");
    drop(registry);
    bench.finish();
}

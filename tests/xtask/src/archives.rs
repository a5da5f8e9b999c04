//! What is shipped beside the Debian package: a plain archive for other systems, and an image that runs a store.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::json;

use crate::cargo;
use crate::package::{VERSION, printed, run};

/// Where the files of `tests/xtask/debian` stand in the archive, below `usr/lib`.
const FOR_SYSTEMD: [(&str, &str); 5] = [
    ("berth.service", "systemd/system/berth.service"),
    ("berth.berth-store.service", "systemd/system/berth-store.service"),
    (
        "berth.berth-engine.service",
        "systemd/system/berth-engine.service",
    ),
    ("berth.sysusers", "sysusers.d/berth.conf"),
    ("berth.tmpfiles", "tmpfiles.d/berth.conf"),
];

/// The user of the store in its image: nobody.
const USER: &str = "65534:65534";

fn name() -> String {
    format!("berth-{VERSION}-{}", std::env::consts::ARCH)
}

fn tar(from: &Path, to: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--numeric-owner", "-C"])
        .arg(from)
        .arg("-caf")
        .arg(to);
    tar
}

/// A path in a folder that is there afterwards.
fn made_room(path: PathBuf) -> anyhow::Result<PathBuf> {
    fs::create_dir_all(path.parent().context("a path without a folder")?)?;
    Ok(path)
}

/// The archive of the folders `usr` and `etc` in `files`, with the units and a script that installs all.
pub(crate) fn plain(files: &Path, above: &Path) -> anyhow::Result<PathBuf> {
    let (tree, own) = (above.join(name()), cargo::root().join("tests/xtask"));
    fs::create_dir_all(&tree)?;
    let (script, license) = (own.join("install.sh"), cargo::root().join("LICENSE"));
    run(Command::new("cp").arg("-a").args([
        &files.join("usr"),
        &files.join("etc"),
        &script,
        &license,
        &tree,
    ]))?;
    for (from, to) in FOR_SYSTEMD {
        let text = fs::read_to_string(own.join("debian").join(from))?;
        let text = text.replace("/usr/bin/berth", "/usr/local/bin/berth");
        fs::write(made_room(tree.join("usr/lib").join(to))?, text)?;
    }
    let archive = above.join(format!("{}.tar.gz", name()));
    run(tar(above, &archive).args(["--owner=0", "--group=0", &name()]))?;
    fs::remove_dir_all(tree)?;
    Ok(archive)
}

/// The image `berth/store` for `docker load`: the binary, and the C library of this system.
pub(crate) fn image(binary: &Path, above: &Path) -> anyhow::Result<PathBuf> {
    let tree = above.join("image");
    let (root, layer) = (tree.join("root"), tree.join("layer.tar"));
    fs::copy(binary, made_room(root.join("usr/bin/berth"))?)?;
    let libraries = printed(Command::new("ldd").arg(binary))?;
    for library in libraries
        .split_whitespace()
        .filter_map(|word| word.strip_prefix('/'))
    {
        fs::copy(Path::new("/").join(library), made_room(root.join(library))?)?;
    }
    let data = tree.join("data");
    fs::create_dir_all(root.join("var/lib"))?;
    fs::create_dir_all(data.join("var/lib/berth"))?;
    run(tar(&root, &layer).args(["--owner=0", "--group=0", "--mode=a+rX", "."]))?;
    let mut append = Command::new("tar");
    append
        .args(["--numeric-owner", "--owner=65534", "--group=65534", "-C"])
        .arg(&data);
    run(append.arg("-rf").arg(&layer).arg("./var/lib/berth"))?;
    let sum = printed(Command::new("sha256sum").arg(&layer))?;
    let config = json!({
        "architecture": printed(Command::new("dpkg").arg("--print-architecture"))?.trim(),
        "os": "linux",
        "config": {
            "Entrypoint": ["berth"],
            "Cmd": ["store"],
            "User": USER,
            "Env": ["PATH=/usr/bin", "BERTH_LISTEN_CLIENT=0.0.0.0:2379"],
            "ExposedPorts": { "2379/tcp": {}, "2380/tcp": {} },
            "Volumes": { "/var/lib/berth": {} },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", sum.split(' ').next().unwrap_or_default())] },
    });
    let tags = [format!("berth/store:{VERSION}"), "berth/store:latest".to_owned()];
    let manifest = json!([{ "Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"] }]);
    fs::write(tree.join("config.json"), config.to_string())?;
    fs::write(tree.join("manifest.json"), manifest.to_string())?;
    let image = above.join(format!("{}-image.tar", name()));
    run(tar(&tree, &image).args(["manifest.json", "config.json", "layer.tar"]))?;
    fs::remove_dir_all(tree)?;
    Ok(image)
}

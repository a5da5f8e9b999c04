//! Release artifacts other than the Debian package: a tarball for other distributions, and a container image
//! of the store.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::json;

use crate::architecture::{ARM64_SYSROOT, Architecture};
use crate::cargo;
use crate::package::{VERSION, capture_stdout, git, run_checked};

/// Maps the systemd files in `tests/xtask/debian` to their paths under `usr/lib` in the tarball.
const SYSTEMD_FILES: [(&str, &str); 5] = [
    ("berth.service", "systemd/system/berth.service"),
    ("berth.berth-store.service", "systemd/system/berth-store.service"),
    ("berth.berth-engine.service", "systemd/system/berth-engine.service"),
    ("berth.sysusers", "sysusers.d/berth.conf"),
    ("berth.tmpfiles", "tmpfiles.d/berth.conf"),
];

/// The UID and GID (`nobody`) that the store runs as in the image.
const IMAGE_USER_ID: &str = "65534:65534";

fn artifact_name(architecture: Architecture) -> String {
    format!("berth-{VERSION}-{}", architecture.kernel_name())
}

pub(crate) fn tar_create_command(from: &Path, to: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--numeric-owner", "-C"])
        .arg(from)
        .arg("-caf")
        .arg(to);
    tar
}

/// Creates the parent directory of `path` and returns `path`.
fn ensure_parent_dir(path: PathBuf) -> anyhow::Result<PathBuf> {
    fs::create_dir_all(path.parent().context("path has no parent directory")?)?;
    Ok(path)
}

/// Builds the tarball from `usr` and `etc` in `files`, adding the systemd units and an install script.
pub(crate) fn build_tarball(files: &Path, out_dir: &Path, architecture: Architecture) -> anyhow::Result<()> {
    let name = artifact_name(architecture);
    let (staging, xtask_dir) = (out_dir.join(&name), cargo::repository_root().join("tests/xtask"));
    fs::create_dir_all(&staging)?;
    let (script, license) = (xtask_dir.join("install.sh"), cargo::repository_root().join("LICENSE"));
    run_checked(Command::new("cp").arg("-a").args([
        &files.join("usr"),
        &files.join("etc"),
        &script,
        &license,
        &staging,
    ]))?;
    for (from, to) in SYSTEMD_FILES {
        let text = fs::read_to_string(xtask_dir.join("debian").join(from))?;
        let text = text.replace("/usr/bin/berth", "/usr/local/bin/berth");
        fs::write(ensure_parent_dir(staging.join("usr/lib").join(to))?, text)?;
    }
    let archive = out_dir.join(format!("{name}.tar.gz"));
    run_checked(tar_create_command(out_dir, &archive).args(["--owner=0", "--group=0", &name]))?;
    fs::remove_dir_all(staging)?;
    Ok(())
}

/// Builds the `berth/store` image for `docker load`, containing the binary and Debian's C library.
pub(crate) fn build_store_image(
    binary: &Path,
    notices: &Path,
    out_dir: &Path,
    architecture: Architecture,
) -> anyhow::Result<()> {
    let staging = out_dir.join("image");
    let (root, layer) = (staging.join("root"), staging.join("layer.tar"));
    fs::copy(binary, ensure_parent_dir(root.join("usr/bin/berth"))?)?;
    copy_libraries(binary, &root, architecture)?;
    for (from, to) in [
        (&*cargo::repository_root().join("LICENSE"), "berth/LICENSE"),
        (notices, "berth/THIRD-PARTY"),
        (Path::new("/usr/share/doc/libc6/copyright"), "libc6/copyright"),
        (Path::new("/usr/share/common-licenses/LGPL-2.1"), "libc6/LGPL-2.1"),
    ] {
        let to = ensure_parent_dir(root.join("usr/share/doc").join(to))?;
        fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    }
    let data = staging.join("data");
    fs::create_dir_all(root.join("var/lib"))?;
    fs::create_dir_all(data.join("var/lib/berth"))?;
    fs::create_dir_all(data.join("tmp"))?;
    run_checked(tar_create_command(&root, &layer).args(["--owner=0", "--group=0", "--mode=a+rX", "."]))?;
    let mut append = Command::new("tar");
    append
        .args(["--numeric-owner", "--owner=65534", "--group=65534", "-C"])
        .arg(&data);
    run_checked(append.arg("-rf").arg(&layer).args(["./tmp", "./var/lib/berth"]))?;
    let sum = capture_stdout(Command::new("sha256sum").arg(&layer))?;
    let config = json!({
        "architecture": architecture.debian_name()?,
        "os": "linux",
        "created": git(&["log", "-1", "--format=%cI"])?,
        "config": {
            "Entrypoint": ["berth"],
            "Cmd": ["store"],
            "User": IMAGE_USER_ID,
            "Env": ["PATH=/usr/bin", "BERTH_DEFAULT_LISTEN_CLIENT=0.0.0.0:2379"],
            "ExposedPorts": { "2379/tcp": {}, "2380/tcp": {} },
            "Volumes": { "/var/lib/berth": {} },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", sum.split(' ').next().unwrap_or_default())] },
    });
    let tags = [format!("berth/store:{VERSION}"), "berth/store:latest".to_owned()];
    let manifest = json!([{ "Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"] }]);
    fs::write(staging.join("config.json"), config.to_string())?;
    fs::write(staging.join("manifest.json"), manifest.to_string())?;
    let image = out_dir.join(format!("{}-image.tar", artifact_name(architecture)));
    run_checked(tar_create_command(&staging, &image).args(["manifest.json", "config.json", "layer.tar"]))?;
    fs::remove_dir_all(staging)?;
    Ok(())
}

/// Copies the loader and the libraries that `binary` needs to their paths below `root`.
fn copy_libraries(binary: &Path, root: &Path, architecture: Architecture) -> anyhow::Result<()> {
    // This is how `ldd` asks the loader. The emulator must pass the variable on, and not obey it.
    let (sysroot, variable, value) = match architecture {
        Architecture::Native => ("/", "LD_TRACE_LOADED_OBJECTS", "1"),
        Architecture::CrossArm64 => (ARM64_SYSROOT, "QEMU_SET_ENV", "LD_TRACE_LOADED_OBJECTS=1"),
    };

    let libraries = capture_stdout(architecture.command(binary).env(variable, value))?;
    for library in libraries.split_whitespace().filter_map(|word| word.strip_prefix('/')) {
        let from = Path::new(sysroot).join(library);
        fs::copy(&from, ensure_parent_dir(root.join(library))?)
            .with_context(|| format!("cannot copy {}", from.display()))?;
    }
    Ok(())
}

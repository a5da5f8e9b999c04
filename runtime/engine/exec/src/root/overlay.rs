//! Overlay fallback for kernels before 6.5, which take all lower layers as one string, and before 6.15, which
//! reject detached layers. `fsconfig` limits strings to 255 bytes, so this uses `mount(2)`, which allows a
//! page of options. That needs a mount point, so a thread with a private mount namespace mounts it and
//! returns a detached clone.

use std::fmt::Write as _;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::thread;

use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount, mount_change, move_mount, open_tree,
};

use super::{FULL_COPY_UP_OPTIONS, RootLayers};
use crate::sys::{self, Namespaces};
use crate::userns::UserRemap;

/// The overlay mount options refer to layers by descriptor number relative to this directory, which keeps the
/// paths short and free of colons and commas.
const PROC_FD_DIR: &str = "/proc/self/fd";

/// The kernel silently truncates mount options beyond this size.
const MAX_OPTIONS_BYTES: usize = 4096;

/// Mounts the overlay with `mount(2)`. With `users`, the lower layers are ID-mapped.
pub(crate) fn mount_with_legacy_api(layers: &RootLayers, users: Option<&UserRemap>) -> Result<OwnedFd, Errno> {
    thread::scope(|scope| scope.spawn(|| mount_in_private_namespace(layers, users)).join()).unwrap_or(Err(Errno::IO))
}

fn mount_in_private_namespace(layers: &RootLayers, users: Option<&UserRemap>) -> Result<OwnedFd, Errno> {
    sys::unshare(Namespaces::MOUNT_ONLY)?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    let lower = layers.lower.iter().map(|layer| {
        if let Some(users) = users {
            idmap_layer(layer, users)?;
        }
        open_layer_dir(layer)
    });
    let lower = lower.collect::<Result<Vec<_>, _>>()?;
    let (upper, work) = (open_layer_dir(&layers.upper)?, open_layer_dir(&layers.work)?);
    let options = format_mount_options(layers, &lower, &upper, &work);
    if options.len() >= MAX_OPTIONS_BYTES {
        return Err(Errno::TOOBIG);
    }
    // After `unshare`, the working directory is private to this thread.
    rustix::process::chdir(PROC_FD_DIR)?;
    let options = std::ffi::CString::new(options).map_err(|_| Errno::INVAL)?;
    mount("overlay", &layers.upper, "overlay", MountFlags::empty(), &*options)?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    open_tree(CWD, &layers.upper, flags)
}

/// Mounts an ID-mapped copy over the layer, in this thread's mount namespace only.
fn idmap_layer(layer: &Path, users: &UserRemap) -> Result<(), Errno> {
    let idmapped = users.idmapped_mount(layer)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    move_mount(idmapped.as_fd(), "", CWD, layer, flags)
}

fn open_layer_dir(layer: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::open(layer, flags, Mode::empty())
}

fn format_mount_options(layers: &RootLayers, lower: &[OwnedFd], upper: &OwnedFd, work: &OwnedFd) -> String {
    let names: Vec<String> = lower.iter().map(|layer| layer.as_raw_fd().to_string()).collect();
    let mut text = format!(
        "lowerdir={},upperdir={},workdir={}",
        names.join(":"),
        upper.as_raw_fd(),
        work.as_raw_fd()
    );
    for (name, value) in FULL_COPY_UP_OPTIONS {
        let _ = write!(text, ",{name}={value}");
    }
    if layers.volatile {
        text.push_str(",volatile");
    }
    if let Some(label) = &layers.label {
        // Quote the label, because it may contain commas.
        let _ = write!(text, ",context=\"{label}\"");
    }
    text
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use super::super::RootfsMount;
    use super::*;

    /// The maximum number of layers in an image.
    const MAX_IMAGE_LAYERS: usize = 127;

    #[test]
    #[ignore = "needs root"]
    fn many_layers_with_long_and_odd_names() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let layer = |number: usize| path(&format!("{number}:{},", "x".repeat(100)));
        let lower: Vec<PathBuf> = (0..MAX_IMAGE_LAYERS).map(layer).collect();
        for (number, layer) in lower.iter().enumerate() {
            fs::create_dir_all(layer.join("etc")).unwrap();
            fs::write(layer.join("etc/passwd"), format!("layer {number}")).unwrap();
            fs::create_dir(layer.join(format!("only{number}"))).unwrap();
        }
        let layers = RootLayers {
            lower,
            upper: path("upper"),
            work: path("work"),
            volatile: true,
            label: None,
        };
        fs::create_dir(&layers.upper).unwrap();
        fs::create_dir(&layers.work).unwrap();
        let root = RootfsMount::from_fd(mount_with_legacy_api(&layers, None).unwrap());
        assert_eq!(root.account_files().unwrap().passwd, "layer 0");
        for number in 0..MAX_IMAGE_LAYERS {
            let name = PathBuf::from(format!("/only{number}"));
            assert!(root.open_directory(&name).unwrap().is_some(), "{}", name.display());
        }
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(&*dir.path().to_string_lossy()), "{mounts}");
    }
}

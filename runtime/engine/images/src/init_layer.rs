//! The init layer, stacked on top of every image. It provides real directories and empty files as mount
//! points, hiding any symlinks that the image has at those paths.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;

const MOUNT_POINT_DIRS: [&str; 6] = ["dev", "dev/pts", "dev/shm", "proc", "sys", "etc"];
const MOUNT_POINT_FILES: [&str; 5] = [
    "etc/hosts",
    "etc/hostname",
    "etc/resolv.conf",
    "dev/console",
    ".dockerenv",
];

const DIRECTORY_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;

/// Creates the init layer at `root`, which must not exist.
pub(crate) fn create_init_layer(root: &Path) -> io::Result<()> {
    let directory = |path: &Path| {
        DirBuilder::new().mode(DIRECTORY_MODE).create(path)?;
        // Set the mode explicitly to override the daemon's umask.
        fs::set_permissions(path, fs::Permissions::from_mode(DIRECTORY_MODE))
    };
    directory(root)?;
    for name in MOUNT_POINT_DIRS {
        directory(&root.join(name))?;
    }
    for name in MOUNT_POINT_FILES {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(FILE_MODE)
            .open(root.join(name))?;
        file.set_permissions(fs::Permissions::from_mode(FILE_MODE))?;
    }
    symlink("/proc/mounts", root.join("etc/mtab"))?;
    rustix::fs::syncfs(File::open(root)?)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn creates_mount_points_as_real_files_and_directories() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = temp_dir.path().join("init");
        super::create_init_layer(&root).unwrap();
        for name in super::MOUNT_POINT_DIRS {
            assert!(root.join(name).symlink_metadata().unwrap().is_dir(), "{name}");
        }
        for name in super::MOUNT_POINT_FILES {
            let found = root.join(name).symlink_metadata().unwrap();
            assert!(found.is_file() && found.len() == 0, "{name}");
        }
        assert!(root.join("etc/mtab").symlink_metadata().unwrap().is_symlink());
    }
}

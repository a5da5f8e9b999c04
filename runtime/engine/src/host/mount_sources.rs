//! Resolves paths under a stopped container's mounts to their host sources.

use std::path::{Path, PathBuf};

use berth_exec::RootfsMount;
use berth_plan::{MountSource, UserMount};

use crate::host::random::new_id;
use crate::host::volumes::Volumes;
use crate::model::container::Container;
use crate::model::error::Failure;

/// The innermost mount that contains a path.
pub(crate) fn containing_mount<'a>(container: &'a Container, path: &Path) -> Option<&'a UserMount> {
    let mounts = container.spec.mounts.iter();
    let holding = mounts.filter(|mount| path.starts_with(&mount.target));
    holding.max_by_key(|mount| mount.target.components().count())
}

/// Opens a mount's source directory, and returns it with the path relative to it.
pub(crate) fn open_mount_source(
    volumes: &Volumes,
    mount: &UserMount,
    path: &Path,
) -> Result<Option<(RootfsMount, PathBuf)>, Failure> {
    let rest = path.strip_prefix(&mount.target).unwrap_or(path);
    let rest = Path::new("/").join(rest);
    let root = match &mount.source {
        MountSource::Host { path, .. } if path.is_dir() => RootfsMount::from_host_path(path)?,
        MountSource::Volume(volume) if volumes.data_dir(&volume.name).is_dir() => {
            // Mount the volume only long enough to open it: the descriptor stays usable after the unmount.
            let holder = new_id();
            volumes.acquire(&volume.name, &holder)?;
            let root = RootfsMount::from_host_path(&volumes.data_dir(&volume.name));
            volumes.release(&holder);
            root?
        }
        MountSource::Volume(volume) => return volumes.check_not_moved(&volume.name).map(|()| None),
        MountSource::Host { .. } | MountSource::Tmpfs { .. } => return Ok(None),
    };
    Ok(Some((root, rest)))
}

//! Checks that mounts can propagate between the host and a container: the source's host mount must be shared.

use std::fs;
use std::io;
use std::path::Path;

use berth_plan::Propagation;

use crate::error::ExecError;
use crate::mount_table::MountTable;

/// Checks that the mount containing `path` supports the requested propagation.
///
/// # Errors
/// When the mount does not support it or cannot be determined.
pub fn check_propagation(path: &Path, wanted: Propagation) -> Result<(), ExecError> {
    let (kinds, description): (&[&str], _) = match wanted {
        Propagation::Private => return Ok(()),
        Propagation::Slave => (&["shared:", "master:"], "shared or slave"),
        Propagation::Shared => (&["shared:"], "shared"),
    };
    let failed = || ExecError::io(format!("looking for the mount of {}", path.display()));
    let real = fs::canonicalize(path).map_err(failed())?;
    let table = MountTable::read().map_err(failed())?;
    let Some(mount) = table.enclosing(&real) else {
        return Err(failed()(io::ErrorKind::NotFound.into()));
    };

    let mut groups = mount.propagation.iter();
    if groups.any(|group| kinds.iter().any(|kind| group.starts_with(kind))) {
        return Ok(());
    }
    Err(ExecError::Propagation {
        path: path.to_owned(),
        mount: mount.point.clone(),
        wanted: description,
    })
}

//! The decrypted secrets and configs of this host's tasks and one-off containers, from where they bind them.
//!
//! They have a tmpfs of their own, because the run directory may be on a disk or mounted `noexec`. It is mounted only
//! while a task has files.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use berth_cluster_model::State;
use berth_cluster_model::services::render::has_host_users;
use berth_cluster_model::services::{FileMount, TaskSpec};
use berth_wire::ids::TaskId;
use rustix::fs::{XattrFlags, fsetxattr};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::SecretKeys;
use crate::error::ClusterError;
use crate::local_engine::EngineSlot;

/// The mount point, in the run directory.
const MOUNT_POINT: &str = "secrets";
/// Exists if SELinux is enabled.
const SELINUX_STATUS_FILE: &str = "/sys/fs/selinux/enforce";
/// The label of a `:z` mount. The engine does not relabel other bind mounts.
const SELINUX_LABEL: &[u8] = b"system_u:object_r:container_file_t:s0";

/// Keeps one task's removal from detaching the tmpfs while another's files are written. The tmpfs outlasts a host's
/// membership, and so does this.
static MOUNT_LOCK: Mutex<()> = Mutex::new(());

/// Writes and removes the files of tasks.
#[derive(Debug)]
pub(crate) struct TaskFiles {
    root: PathBuf,
    pub(crate) keys: Arc<SecretKeys>,
    engine: EngineSlot,
}

impl TaskFiles {
    pub(crate) fn new(run_dir: &Path, keys: Arc<SecretKeys>, engine: EngineSlot) -> Self {
        Self {
            root: run_dir.join(MOUNT_POINT),
            keys,
            engine,
        }
    }

    /// The directory in which a task's files are numbered from 0.
    pub(crate) fn directory(&self, task: &TaskId) -> String {
        self.root.join(task.as_str()).to_string_lossy().into_owned()
    }

    /// Writes those of a task's files that are missing.
    pub(crate) async fn write(&self, state: &State, task: &TaskId, spec: &TaskSpec) -> Result<(), ClusterError> {
        self.write_mounts(state, task, &spec.files, has_host_users(spec)).await
    }

    /// Like [`Self::write`], for a task or a placed container. `has_host_users` says that its IDs are not remapped.
    pub(crate) async fn write_mounts(
        &self,
        state: &State,
        task: &TaskId,
        files: &[FileMount],
        has_host_users: bool,
    ) -> Result<(), ClusterError> {
        if files.is_empty() {
            return Ok(());
        }

        let wanted: Vec<_> = files
            .iter()
            .map(|file| (file.secret.as_str(), file.version.as_str()))
            .collect();
        let opened = self.keys.open(state, &wanted).await?;
        let mut contents = Vec::new();
        for (file, data) in files.iter().zip(opened) {
            contents.push((
                self.with_host_ids(file, has_host_users).await?,
                data.ok_or_else(|| unreadable_error(state, file))?,
            ));
        }

        let written = self.change(task, move |root, directory| {
            ensure_mounted(root)?;
            write_files(directory, &contents)
        });
        written
            .await
            .map_err(|error| ClusterError::internal("writing secrets and configs to a tmpfs", &error))
    }

    /// The file with the owner that it needs on the host, since the IDs of a bind mount are not remapped.
    async fn with_host_ids(&self, file: &FileMount, has_host_users: bool) -> Result<FileMount, ClusterError> {
        if has_host_users {
            return Ok(file.clone());
        }
        match self.engine.wait().await.host_ids(file.uid, file.gid) {
            Some((uid, gid)) => Ok(FileMount {
                uid,
                gid,
                ..file.clone()
            }),
            // A world-readable file needs no owner.
            None if file.mode & 0o004 != 0 => Ok(file.clone()),
            None => Err(ClusterError::conflict(format!(
                "{}: its owner {}:{} is outside the ID range of this host's user namespaces",
                file.path, file.uid, file.gid
            ))),
        }
    }

    /// Removes a task's files, if it has any.
    pub(crate) async fn remove(&self, task: &TaskId) {
        if let Err(error) = self.change(task, remove_files).await {
            tracing::warn!(task = task.as_str(), %error, "cannot remove a task's secrets and configs");
        }
    }

    /// Calls `action` with the mount point and the task's directory. Its thread holds the lock, since it continues
    /// when the caller is cancelled.
    async fn change(
        &self,
        task: &TaskId,
        action: impl FnOnce(&Path, &Path) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        if task.as_str().is_empty() || task.as_str().contains(['/', '.']) {
            return Err(io::Error::other(format!("invalid task ID {task:?}")));
        }
        let (root, directory) = (self.root.clone(), self.root.join(task.as_str()));
        let changed = berth_futures::spawn_blocking(move || {
            let _guard = MOUNT_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
            action(&root, &directory)
        });
        changed.await?
    }
}

fn unreadable_error(state: &State, file: &FileMount) -> ClusterError {
    let object = match state.services.secrets.get(&file.secret) {
        Some(secret) => format!("{} {:?}", secret.kind.as_str(), secret.name),
        None => format!("the secret or config at {}", file.path),
    };
    let cause = if state.services.secret_data.contains_key(&file.version) {
        "no key of this cluster decrypts it"
    } else {
        "its data is not in the store"
    };
    ClusterError::conflict(format!("{object} must be set again and the service updated: {cause}"))
}

fn is_mounted(root: &Path) -> io::Result<bool> {
    Ok(root.try_exists()? && fs::metadata(root)?.dev() != fs::metadata(root.join(".."))?.dev())
}

fn ensure_mounted(root: &Path) -> io::Result<()> {
    if !is_mounted(root)? {
        fs::create_dir_all(root)?;
        mount(
            "tmpfs",
            root,
            "tmpfs",
            MountFlags::NOSUID | MountFlags::NODEV,
            c"mode=0700",
        )?;
    }
    Ok(())
}

/// A file gets its name once it is complete, and is never replaced: a container may have bound it.
fn write_files(directory: &Path, contents: &[(FileMount, Vec<u8>)]) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let partial = directory.join("partial");
    for (number, (spec, data)) in contents.iter().enumerate() {
        let path = directory.join(number.to_string());
        if path.try_exists()? {
            continue;
        }
        let mut file = File::create(&partial)?;
        file.write_all(data)?;
        fchown(&file, Some(spec.uid), Some(spec.gid))?;
        file.set_permissions(Permissions::from_mode(spec.mode & 0o777))?;
        if Path::new(SELINUX_STATUS_FILE).exists()
            && let Err(error) = fsetxattr(&file, c"security.selinux", SELINUX_LABEL, XattrFlags::empty())
        {
            // A policy without this label does not confine containers by it either.
            tracing::debug!(%error, "cannot label a secret or config for SELinux");
        }
        fs::rename(&partial, path)?;
    }
    Ok(())
}

fn remove_files(root: &Path, directory: &Path) -> io::Result<()> {
    if let Err(error) = fs::remove_dir_all(directory)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error);
    }
    if root.try_exists()? && fs::read_dir(root)?.next().is_none() {
        detach(root)?;
    }
    Ok(())
}

fn detach(root: &Path) -> io::Result<()> {
    if is_mounted(root)? {
        unmount(root, UnmountFlags::DETACH)?;
    }
    Ok(())
}

/// Removes the files of the container with this full ID, if it has any. It needs no cluster.
pub(crate) fn remove_container_files(run_dir: &Path, id: &str) -> io::Result<()> {
    let root = run_dir.join(MOUNT_POINT);
    let directory = root.join(id);
    if !directory.try_exists()? {
        return Ok(());
    }

    let _guard = MOUNT_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    remove_files(&root, &directory)
}

/// Unmounts the tmpfs with the tasks' secrets and configs, if there is one. Running containers keep their files.
///
/// # Errors
/// If it cannot be unmounted.
pub fn detach_task_files(run_dir: &Path) -> io::Result<()> {
    detach(&run_dir.join(MOUNT_POINT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writing_again_adds_only_the_missing_files() {
        let root = tempfile::tempdir().unwrap();
        let (directory, owner) = (root.path().join("task"), fs::metadata(root.path()).unwrap());
        let spec = FileMount {
            uid: owner.uid(),
            gid: owner.gid(),
            mode: 0o4440,
            ..FileMount::default()
        };
        let file = |text: &str| (spec.clone(), text.as_bytes().to_vec());
        write_files(&directory, &[file("old")]).unwrap();
        write_files(&directory, &[file("new"), file("new")]).unwrap();
        let texts = ["0", "1"].map(|name| fs::read_to_string(directory.join(name)).unwrap());
        assert_eq!(texts, ["old", "new"]);
        assert_eq!(fs::metadata(directory.join("1")).unwrap().mode() & 0o7777, 0o440);
        for _ in 0..2 {
            remove_files(root.path(), &directory).unwrap();
            assert!(!directory.exists());
        }
    }
}

//! Executes `COPY` and `ADD`.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use berth_exec::{FileType, RootfsMount};
use berth_images::{CopySource, ExtractOptions, extract_in_rootfs, is_archive};
use berth_plan::PlanError;

use super::copy_plan::CopyPlan;
use super::sources::{ResolvedSource, resolve_symlinks};
use crate::model::error::Failure;

impl CopyPlan {
    /// Copies all sources. Returns a warning if the `--chown` user or group is not in the image. May block.
    pub(super) fn copy(&self, root: &RootfsMount) -> Result<Option<PlanError>, Failure> {
        let owner = self.owner.as_deref().map(|text| resolve_chown(root, text));
        let (owner, unknown) = owner.transpose()?.unzip();
        let options = ExtractOptions {
            owner: owner.or_else(|| (!self.keeps_owners).then_some((0, 0))),
            mode: self.mode,
            ..ExtractOptions::default()
        };

        let target = Path::new(&self.target);
        let is_directory = |path: &Path| -> Result<bool, Failure> {
            let metadata = root.metadata(path, true)?;
            Ok(metadata.is_some_and(|metadata| metadata.kind() == FileType::Directory))
        };
        let into_directory = self.target.ends_with('/') || is_directory(target)?;
        if self.sources.len() > 1 && !into_directory {
            return Err(Failure::NoSuchThing(format!(
                "when using more than one source file, the destination must be a directory and end with a /: {}",
                self.target
            )));
        }

        for resolved in &self.sources {
            self.copy_one(root, resolved, target, into_directory, options)?;
        }
        Ok(unknown.flatten())
    }

    /// Copies one source to `target`. A directory contributes its contents, and `ADD` extracts an archive. Any other
    /// file keeps its name inside `target` if `into_directory`, and otherwise becomes `target`.
    fn copy_one(
        &self,
        root: &RootfsMount,
        resolved: &ResolvedSource,
        target: &Path,
        into_directory: bool,
        options: ExtractOptions,
    ) -> Result<(), Failure> {
        let owner = options.owner.unwrap_or((0, 0));
        let failed = |error: berth_images::ArchiveError| Failure::Image(error.into());

        let source = resolved.open()?;
        let CopySource::File(parent, name, _) = &source else {
            let to = root.create_dir_all(target, owner)?;
            return source.copy(to, options).map_err(failed);
        };

        if self.unpacks
            && !resolved.never_unpack
            && let Some(archive) = open_archive(parent, name)?
        {
            root.create_dir_all(target, owner)?;
            let top = root.open_directory(Path::new("/"))?.ok_or(Failure::Stopping)?;
            // Extracted files keep the archive's owners unless `--chown` is given, and always keep their modes.
            let options = ExtractOptions {
                owner: self.owner.as_ref().and(options.owner),
                mode: None,
                keep_root: true,
                ..options
            };
            return extract_in_rootfs(archive, top, target, options).map_err(failed);
        }

        let target = if into_directory {
            target.join(resolved.name())
        } else {
            target.to_owned()
        };
        // Follow a symlink at the destination, as `cp` would.
        let target = resolve_symlinks(root, &target)?;

        let directory = target.parent().unwrap_or(&target);
        let target_name = target.file_name().unwrap_or_default();
        let to = root.create_dir_all(directory, owner)?;
        let source = CopySource::File(parent.try_clone()?, name.clone(), target_name.as_bytes().to_vec());
        source.copy(to, options).map_err(failed)
    }
}

/// Opens a file if it is an archive.
fn open_archive(parent: &std::os::fd::OwnedFd, name: &[u8]) -> Result<Option<File>, Failure> {
    let open = || berth_images::open_file(parent, name);
    let Some(file) = open()? else {
        return Ok(None);
    };
    Ok(if is_archive(file)? { open()? } else { None })
}

/// UID and GID of the image's `USER`, for new directories; root if the user does not exist.
pub(super) fn resolve_image_user(root: &RootfsMount, user: &str) -> Result<(u32, u32), Failure> {
    let accounts = root.account_files()?;
    Ok(berth_plan::resolve_uid_gid(&accounts.passwd, &accounts.group, user).unwrap_or_default())
}

/// Resolves `USER:GROUP`, as names in the image or numbers. Without a group, a numeric user gets the same GID
/// and a named user their primary group. Unknown names become root, as in BuildKit, with a warning.
fn resolve_chown(root: &RootfsMount, text: &str) -> Result<((u32, u32), Option<PlanError>), Failure> {
    let accounts = root.account_files()?;
    let find = |text: &str| match text.parse() {
        Ok(number) => Ok((number, number)),
        Err(_) => berth_plan::resolve_uid_gid(&accounts.passwd, &accounts.group, text),
    };
    let unknown = match find(text) {
        Ok(owner) => return Ok((owner, None)),
        Err(unknown @ (PlanError::NoSuchUser(_) | PlanError::NoSuchGroup(_))) => unknown,
        Err(error) => return Err(error.into()),
    };

    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let (user, default_group) = find(user).unwrap_or_default();
    let group = find(&format!("0:{group}")).ok().filter(|_| !group.is_empty());
    Ok(((user, group.map_or(default_group, |(_, group)| group)), Some(unknown)))
}

//! The files of a container from outside: where they are, what they are, and archives of them.
//!
//! A running container is looked at through its own first process, so with all that is mounted in it. The root of one that
//! does not run is mounted for the moment, and a path below one of its mounts is looked for where that mount comes from.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use berth_exec::{FileType, Look, Root};
use berth_images::{Extract, Ids, PackMode};
use berth_plan::OWN_FILES;
use berth_wire::docker::PathStat;

use crate::host::actions::Actions;
use crate::host::mounted::{below, holding};
use crate::host::views::View;
use crate::model::clock;
use crate::model::container::{Container, Status};
use crate::model::error::Failure;

/// A directory of the engine, with the files there that a container sees: where it sees them, and their names.
type OwnFiles = (Root, Vec<(String, &'static str)>);

/// A container whose files somebody looks at: it is neither started nor removed meanwhile.
#[derive(Debug)]
pub(crate) struct HeldContainer {
    pub(crate) container: Arc<Container>,
    /// That of its first process, if it runs.
    pub(crate) root: Option<Arc<Root>>,
    pub(crate) view: Arc<View>,
}

/// A path of a container.
#[derive(Debug)]
pub(crate) struct PathInContainer {
    root: Arc<Root>,
    /// Below that root; absolute and clean.
    path: PathBuf,
    /// The directory that it is in, as the container sees it.
    parent: PathBuf,
    /// A link at its end is followed: it was written as a directory.
    follow: bool,
    /// What its last name is in archives.
    shown: String,
    /// As it was asked for.
    asked: String,
    container: String,
    /// The container's users, if they are not the host's.
    ids: Option<Ids>,
    /// Where the engine keeps files that the container sees below this path, and those files by their paths below it. Those of one
    /// that runs are mounted in it.
    own: Option<(Root, Vec<(String, &'static str)>)>,
}

impl Actions {
    /// Finds the place of a path.
    pub(crate) fn spot(&self, looked: &HeldContainer, asked: &str) -> Result<PathInContainer, Failure> {
        let container = &looked.container;
        let (path, follow, shown) = read(asked);
        let parent = path.parent().unwrap_or(&path).to_owned();
        let mut own = if container.run.status == Status::Running {
            None
        } else {
            self.own_files(container, &path)?
        };
        let itself = own.as_ref().and_then(|(_, files)| match files.as_slice() {
            [(below, name)] if below.is_empty() => Some(*name),
            _ => None,
        });
        let mount = holding(container, &path).filter(|_| container.run.status != Status::Running);
        let (root, path) = match itself.and_then(|name| Some((own.take()?.0, Path::new("/").join(name)))) {
            Some((root, path)) => (Arc::new(root), path),
            None => match mount
                .map(|mount| below(&self.shared.volumes, mount, &path))
                .transpose()?
                .flatten()
            {
                Some((root, rest)) => (Arc::new(root), rest),
                None => (self.root_of(looked)?, path),
            },
        };
        Ok(PathInContainer {
            root,
            path,
            parent,
            follow,
            shown,
            asked: asked.to_owned(),
            container: container.id.clone(),
            ids: self.ids_of(container),
            own,
        })
    }

    /// The container's hosts, hostname and resolv.conf, as far as they are at a path or below it: those of its last run. One that has
    /// never run has none, nor does one with mounts of its user in their place.
    fn own_files(&self, container: &Container, path: &Path) -> Result<Option<OwnFiles>, Failure> {
        let directory = self.directory(container.spec.network_of.as_ref().unwrap_or(&container.id));
        let is_replaced = |target: &str| {
            let mut mounts = container.spec.mounts.iter();
            mounts.any(|mount| mount.target == Path::new(target))
        };
        let files = OWN_FILES.into_iter().filter_map(|(name, target)| {
            let below = Path::new(target).strip_prefix(path).ok()?;
            let is_there = !is_replaced(target) && directory.join(name).is_file();
            is_there.then(|| (below.to_string_lossy().into_owned(), name))
        });
        let files: Vec<_> = files.collect();
        if files.is_empty() {
            return Ok(None);
        }
        Ok(Some((Root::at(&directory)?, files)))
    }

    /// Whether what is at a path can be changed by nobody.
    pub(crate) fn is_read_only(&self, container: &Container, asked: &str) -> Option<Failure> {
        let (path, ..) = read(asked);
        match holding(container, &path) {
            Some(mount) if mount.flags.read_only => {
                Some(Failure::ReadOnly("mounted volume is marked read-only"))
            }
            None if container.spec.readonly_rootfs => {
                Some(Failure::ReadOnly("container rootfs is marked read-only"))
            }
            Some(_) | None => None,
        }
    }

    /// The root of a container: its own view while it runs.
    pub(crate) fn root_of(&self, looked: &HeldContainer) -> Result<Arc<Root>, Failure> {
        match &looked.root {
            Some(root) => Ok(Arc::clone(root)),
            None => looked.view.root(|| self.mount_root(&looked.container)),
        }
    }

    /// The user and group that a container's command runs as; none for root.
    pub(crate) fn account_of(&self, looked: &HeldContainer) -> Result<Option<(u32, u32)>, Failure> {
        let container = &looked.container;
        if container.spec.user.is_empty() {
            return Ok(None);
        }
        let accounts = self.root_of(looked)?.account_files()?;
        let account = berth_plan::account(&accounts.passwd, &accounts.group, &container.spec.user)?;
        Ok(Some(account))
    }

    /// The root of a container that runs.
    pub(crate) fn root_of_process(&self, container: &Container) -> Result<Root, Failure> {
        let pid = u32::try_from(container.run.pid).unwrap_or_default();
        let root = Root::of_process(pid)?;
        self.still_runs(&container.id)?;
        Ok(root)
    }

    /// Writes everything that a container has, without what is mounted in it. The root is that of [`Actions::root_of`].
    pub(crate) fn export(
        &self,
        looked: &HeldContainer,
        root: &Root,
        writer: &mut dyn Write,
    ) -> Result<(), Failure> {
        let Some(directory) = root.directory(Path::new("/"))? else {
            return Err(Failure::NoSuchContainer(looked.container.id.clone()));
        };
        let own: &[&[u8]] = &[b"sbin/.berth-init"];
        berth_images::pack_directory(
            directory,
            b"",
            PackMode::OneFileSystem,
            own,
            self.ids_of(&looked.container),
            writer,
        )?;
        Ok(berth_images::end_archive(writer)?)
    }
}

/// The clean path, whether its end is followed, and what it is called.
fn read(asked: &str) -> (PathBuf, bool, String) {
    let mut path = PathBuf::from("/");
    for component in Path::new(asked).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::ParentDir => drop(path.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    let inside = asked.ends_with("/.") || asked == ".";
    let follow = inside || asked.ends_with('/');
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
    let shown = name.filter(|_| !inside).unwrap_or_else(|| ".".to_owned());
    (path, follow, shown)
}

impl PathInContainer {
    fn missing(&self) -> Failure {
        Failure::NoSuchThing(format!(
            "Could not find the file {} in container {}",
            self.asked, self.container
        ))
    }

    fn look(&self) -> Result<Look, Failure> {
        let found = self.root.look(&self.path, self.follow)?;
        found.ok_or_else(|| self.missing())
    }

    /// What is there.
    pub(crate) fn stat(&self) -> Result<PathStat, Failure> {
        let look = self.look()?;
        let name = match self.path.file_name() {
            Some(name) => name.to_string_lossy().into_owned(),
            None => "/".to_owned(),
        };
        let nanos = i64::try_from(look.stat.st_mtime_nsec).unwrap_or_default();
        let time = look
            .stat
            .st_mtime
            .saturating_mul(clock::NANOS_PER_SECOND)
            .saturating_add(nanos);
        Ok(PathStat {
            name,
            size: look.stat.st_size,
            mode: go_mode(&look),
            mtime: clock::render(time),
            link_target: look
                .link
                .map(|link| read(&self.parent.join(link).to_string_lossy()).0)
                .map(|link| link.to_string_lossy().into_owned())
                .unwrap_or_default(),
        })
    }

    /// Writes it as an archive.
    pub(crate) fn pack(&self, writer: &mut dyn Write) -> Result<(), Failure> {
        if self.look()?.kind() == FileType::Directory {
            let directory = self.root.directory(&self.path)?.ok_or_else(|| self.missing())?;
            let own = self.own.iter().flat_map(|(_, files)| files);
            let skip: Vec<&[u8]> = own.map(|(below, _)| below.as_bytes()).collect();
            let shown = self.shown.as_bytes();
            berth_images::pack_directory(directory, shown, PackMode::Everything, &skip, self.ids, writer)?;
            self.pack_own(writer)?;
        } else {
            let (parent, name) = self.root.parent(&self.path)?.ok_or_else(|| self.missing())?;
            let manner = (PackMode::Everything, self.ids);
            berth_images::pack_file(&parent, &name, self.shown.as_bytes(), manner, writer)?;
        }
        Ok(berth_images::end_archive(writer)?)
    }

    /// Writes the files that the engine keeps for the container, in the places of those that its root has there.
    fn pack_own(&self, writer: &mut dyn Write) -> Result<(), Failure> {
        let Some((root, files)) = &self.own else {
            return Ok(());
        };
        for (below, name) in files {
            if let Some((directory, name)) = root.parent(&Path::new("/").join(name))? {
                let shown = format!("{}/{below}", self.shown);
                let manner = (PackMode::Everything, self.ids);
                berth_images::pack_file(&directory, &name, shown.as_bytes(), manner, writer)?;
            }
        }
        Ok(())
    }

    /// Puts an archive into it.
    pub(crate) fn extract(&self, archive: impl Read + Send, how: Extract) -> Result<(), Failure> {
        let how = Extract { ids: self.ids, ..how };
        let found = self.root.look(&self.path, true)?.ok_or_else(|| self.missing())?;
        if found.kind() != FileType::Directory {
            return Err(Failure::NotADirectory);
        }
        let directory: OwnedFd = self.root.directory(&self.path)?.ok_or_else(|| self.missing())?;
        berth_images::extract(archive, directory, how).map_err(|error| {
            if let berth_images::ArchiveError::Write { source, .. } = &error
                && is_read_only(source)
            {
                return Failure::ReadOnly("the file system is mounted read-only");
            }
            Failure::Image(error.into())
        })
    }
}

fn is_read_only(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ReadOnlyFilesystem
}

/// Permissions and kind as Go's `os.FileMode` has them.
fn go_mode(look: &Look) -> u32 {
    const SETUID: u32 = 0o4000;
    const SETGID: u32 = 0o2000;
    const STICKY: u32 = 0o1000;
    let mode = look.stat.st_mode;
    let kind = match look.kind() {
        FileType::Directory => 1 << 31,
        FileType::Symlink => 1 << 27,
        FileType::BlockDevice => 1 << 26,
        FileType::CharacterDevice => 1 << 26 | 1 << 21,
        FileType::Fifo => 1 << 25,
        FileType::Socket => 1 << 24,
        FileType::RegularFile | FileType::Unknown => 0,
    };
    let special = [(SETUID, 23), (SETGID, 22), (STICKY, 20)];
    let special = special.iter().filter(|(bit, _)| mode & bit != 0);
    kind | mode & 0o777 | special.fold(0, |bits, (_, place)| bits | 1 << place)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_as_clients_write_them() {
        for (asked, path, follow, shown) in [
            ("/a/b", "/a/b", false, "b"),
            ("a/b/", "/a/b", true, "b"),
            ("/a/b/.", "/a/b", true, "."),
            ("/a/../../etc", "/etc", false, "etc"),
            ("/", "/", true, "."),
            ("..", "/", false, "."),
            ("", "/", false, "."),
        ] {
            let wanted = (PathBuf::from(path), follow, shown.to_owned());
            assert_eq!(read(asked), wanted, "{asked}");
        }
    }
}

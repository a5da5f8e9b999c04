//! Turns the source of a copied bind into an image, and uploads that unless a host has it.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) use berth_archive::{COPY_SUBPATH as SUBPATH, CopyError, MountPoint};
use berth_archive::{CopyImage, EntryCount};
use berth_sdk::EngineClient;
use berth_wire::maps::CollectMap as _;
use tokio::net::unix::pipe::Receiver;

use super::state::inspect_all;
use crate::plumbing::exit::{FAILED, Failure};
use crate::plumbing::progress::Progress;
use crate::plumbing::random;

/// Too many to guess.
const SALT_BYTES: usize = 16;

/// What a copy depends on, besides the files.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CopySource {
    /// No link is followed out of it, or out of its repository if it has one.
    pub(super) project_dir: PathBuf,
    /// The bind's absolute source.
    pub(super) path: PathBuf,
    /// The service's other mounts below the bind's target, relative to it.
    pub(super) mount_points: BTreeMap<PathBuf, MountPoint>,
    /// The service's `user`.
    pub(super) user: Option<String>,
    /// As [`berth_compose::CopyRequest::is_single_use`].
    pub(super) is_single_use: bool,
}

/// A copy that is ready for [`upload`].
#[derive(Debug, Clone)]
pub(super) struct PackedCopy {
    /// The ID of its image.
    pub(super) id: String,
    /// How the service may notice that it is not a live bind.
    pub(super) warnings: Vec<String>,
    /// What messages call it.
    path: PathBuf,
    image: Arc<CopyImage>,
}

/// The root of the Git checkout that has this directory. One of a whole home or system is no project's.
pub(super) fn repository_of(directory: &Path) -> Option<PathBuf> {
    let root = directory.ancestors().find(|parent| parent.join(".git").exists())?;
    let is_home = std::env::var_os("HOME").is_some_and(|home| Path::new(&home).starts_with(root));
    (!is_home && root.parent().is_some()).then(|| root.to_owned())
}

/// Reads the files, without any request.
pub(super) fn pack(source: &CopySource) -> Result<PackedCopy, CopyError> {
    let owner = source.user.as_deref().and_then(numeric_owner);
    let read = |root: &Path| CopyImage::read(root, &source.path, &source.mount_points, owner.unwrap_or_default());
    let mut image = match (read(&source.project_dir), repository_of(&source.project_dir)) {
        (Err(CopyError::OutsideProject(_)), Some(repository)) => read(&repository)?,
        (image, _) => image?,
    };
    if source.is_single_use {
        image = image.salted(random::hex::<SALT_BYTES>()?)?;
    }
    // The image's user would not settle it: many start as root and then change to another.
    let private = describe(image.private()).filter(|_| owner.is_none()).map(|entries| {
        format!("only root may read or run {entries} in the copy. Set `user` to a number, or let everybody read them")
    });
    let omitted =
        describe(image.omitted()).map(|entries| format!("sockets, FIFOs and devices are not copied: {entries}"));
    Ok(PackedCopy {
        id: image.id(),
        warnings: private.into_iter().chain(omitted).collect(),
        path: source
            .project_dir
            .parent()
            .map_or(source.path.as_path(), |_| image.path())
            .to_owned(),
        image: Arc::new(image),
    })
}

/// The IDs in `USER[:GROUP]`. `None` for a name that only the service's image can resolve.
fn numeric_owner(text: &str) -> Option<(u32, u32)> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let user = if user == "root" { 0 } else { user.parse().ok()? };
    Some((user, group.parse().unwrap_or(0)))
}

fn describe(entries: &EntryCount) -> Option<String> {
    let first = entries.first.display();
    Some(match entries.count.checked_sub(1)? {
        0 => first.to_string(),
        others => format!("{first} and {others} more"),
    })
}

/// Loads the copies that the engine or cluster lacks. It takes one round trip if there are none.
pub(super) async fn upload(client: &EngineClient, copies: &[&PackedCopy]) -> Result<(), Failure> {
    let mut images: BTreeMap<_, _> = copies.iter().map(|copy| (copy.id.clone(), *copy)).collect_map();
    let present = inspect_all(client, images.keys().cloned().collect()).await?;
    images.retain(|id, _| !present.contains_key(id));
    let mut progress = Progress::new(false);
    for PackedCopy { path, image, .. } in images.into_values() {
        let path = path.display().to_string();
        let title = format!("Files {path}");
        progress.show_pending(&title, "Uploading");
        load(client, Arc::clone(image)).await.map_err(|failure| Failure {
            code: failure.code,
            error: failure
                .error
                .map(|error| error.context(format!("cannot upload {path}"))),
        })?;
        progress.set_state(&title, "Uploaded");
    }
    progress.finish();
    Ok(())
}

async fn load(client: &EngineClient, image: Arc<CopyImage>) -> Result<(), Failure> {
    let (reader, writer) = io::pipe()?;
    let archive = Receiver::from_owned_fd(OwnedFd::from(reader))?;
    let (sender, outcome) = std::sync::mpsc::sync_channel(1);
    // The pipe closes after the send, so a local error is known before the engine complains of a short archive.
    std::thread::spawn(move || drop(sender.send(image.write_archive(&writer))));
    let loaded = match client.load(archive, true).await {
        Ok(messages) => Progress::new(true).follow(messages).await.map(drop),
        Err(error) => Err(error.into()),
    };
    match outcome.try_recv() {
        Ok(Err(CopyError::Read(error))) if error.kind() == io::ErrorKind::BrokenPipe => loaded,
        Ok(Err(error)) => Err(Failure::new(FAILED, error)),
        Ok(Ok(())) | Err(_) => loaded,
    }
}

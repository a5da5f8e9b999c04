//! Named build contexts: extra directories sent inside the main context.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_exec::RootfsMount;
use berth_images::ExtractOptions;
use berth_wire::build_context::{CONTEXTS_INDEX, NAMED_CONTEXTS_DIR, NamedContext};

use super::sources::ResolvedSource;
use super::{Builder, BuiltStage, MAX_IGNORE_FILE_BYTES};
use crate::model::build::parse_context_index;
use crate::model::error::Failure;

/// Workspace subdirectory for named contexts.
const CONTEXTS_DIR: &str = "contexts";

/// Moves the named contexts out of the main context and parses their index.
pub(super) fn extract_named_contexts(
    files: &Path,
    directory: &Path,
) -> Result<BTreeMap<String, NamedContext>, Failure> {
    let sent = files.join(NAMED_CONTEXTS_DIR);
    if !is_directory(&sent) {
        return Ok(BTreeMap::new());
    }
    let directory = directory.join(CONTEXTS_DIR);
    fs::rename(sent, &directory)?;
    let index = RootfsMount::from_host_path(&directory)?
        .read_if_exists(&Path::new("/").join(CONTEXTS_INDEX), MAX_IGNORE_FILE_BYTES)?;
    parse_context_index(index.as_deref().unwrap_or(b"{}")).map_err(Failure::NoSuchThing)
}

/// Whether the path is a directory. Does not follow symlinks, which could point outside the build context.
fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

impl Builder {
    /// Path of a named context's directory.
    pub(super) fn context_dir(&self, number: &str) -> Result<PathBuf, Failure> {
        let path = self.workspace.path().join(CONTEXTS_DIR).join(number);
        if is_directory(&path) {
            return Ok(path);
        }
        // Create the directory if it is missing: an empty named context has no entry in the uploaded archive.
        if fs::symlink_metadata(&path).is_err() {
            fs::create_dir_all(&path)?;
            return Ok(path);
        }
        Err(Failure::NoSuchThing(format!("the context {number} is not a directory")))
    }

    /// Builds an image containing only the files of a named context.
    pub(super) async fn context_as_image(&self, number: &str) -> Result<BuiltStage, Failure> {
        let root = Arc::new(RootfsMount::from_host_path(&self.context_dir(number)?)?);
        let actions = self.engine.actions.clone();
        let drafted = actions.with_image_store(|images| images.start_image(None));
        let mut draft = drafted.await?;
        let base = draft.clone();
        let copied = self.engine.actions.run_blocking(move || {
            let top = Path::new("/");
            let found = ResolvedSource::find(&root, top)?.ok_or(Failure::Stopping)?;
            let digest = found.open()?.digest()?;
            let options = ExtractOptions {
                owner: Some((0, 0)),
                ..ExtractOptions::default()
            };
            let ((), layer) = actions.modify_build_rootfs(&base, |root| {
                let copied = found.open()?.copy(root.create_dir_all(top, (0, 0))?, options);
                copied.map_err(|error| Failure::Image(error.into()))
            })?;
            Ok::<_, Failure>((digest, layer))
        });
        let (key, layer) = copied.await??;
        let config = draft.config().clone();
        draft.add_build_step(config, "COPY / /", layer);
        Ok(BuiltStage {
            draft,
            key,
            arguments: Vec::new(),
        })
    }
}

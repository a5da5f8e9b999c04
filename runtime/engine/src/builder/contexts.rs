//! Further contexts of a build: folders that come with its files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_exec::Root;
use berth_images::Extract;

use super::sources::FoundSource;
use super::{Builder, LONGEST_IGNORE, Made};
use crate::model::build::{CONTEXTS, CONTEXTS_INDEX, NamedContext, contexts_of};
use crate::model::error::Failure;

/// Where they are kept beside the files of the build.
const PLACE: &str = "contexts";

/// Takes them out of the files of the build, and reads what names mean.
pub(super) fn take(files: &Path, place: &Path) -> Result<BTreeMap<String, NamedContext>, Failure> {
    let sent = files.join(CONTEXTS);
    if !is_directory(&sent) {
        return Ok(BTreeMap::new());
    }
    let place = place.join(PLACE);
    fs::rename(sent, &place)?;
    let index = Root::at(&place)?.file(&Path::new("/").join(CONTEXTS_INDEX), LONGEST_IGNORE)?;
    contexts_of(index.as_deref().unwrap_or(b"{}")).map_err(Failure::NoSuchThing)
}

/// A link is none: it could lead anywhere.
fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

impl Builder {
    /// The place of a folder.
    pub(super) fn folder(&self, number: &str) -> Result<PathBuf, Failure> {
        let path = self.place.path().join(PLACE).join(number);
        if is_directory(&path) {
            return Ok(path);
        }
        // An empty one has left no trace in the archive.
        if fs::symlink_metadata(&path).is_err() {
            fs::create_dir_all(&path)?;
            return Ok(path);
        }
        Err(Failure::NoSuchThing(format!("the context {number} is no folder")))
    }

    /// A folder as an image that has its files and nothing else.
    pub(super) async fn folder_as_image(&self, number: &str) -> Result<Made, Failure> {
        let root = Arc::new(Root::at(&self.folder(number)?)?);
        let actions = self.engine.actions.clone();
        let drafted = actions.with_images(|images| images.draft(None));
        let mut draft = drafted.await?;
        let own = draft.clone();
        let copied = self.engine.actions.blocking(move || {
            let top = Path::new("/");
            let found = FoundSource::at(&root, top)?.ok_or(Failure::Stopping)?;
            let digest = found.source.digest()?;
            let how = Extract {
                owner: Some((0, 0)),
                ..Extract::default()
            };
            let ((), layer) = actions.change_draft(&own, |root| {
                let copied = found.source.copy(root.make_directory(top, (0, 0))?, how);
                copied.map_err(|error| Failure::Image(error.into()))
            })?;
            Ok::<_, Failure>((digest, layer))
        });
        let (key, layer) = copied.await??;
        let config = draft.config().clone();
        draft.add(config, "COPY / /", layer);
        Ok(Made {
            draft,
            key,
            arguments: Vec::new(),
        })
    }
}

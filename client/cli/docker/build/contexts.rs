//! `--build-context`: further folders and images by name, which go to the engine with the files of the build.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::Context;
use berth_engine::{CONTEXTS, CONTEXTS_INDEX, NamedContext};
use berth_images::{PackMode, pack_directory, pack_text};

use super::left_out;

/// A folder, and what of it is left out.
type Folder = (PathBuf, Vec<Vec<u8>>);

/// What is sent besides the files of the build.
#[derive(Debug, Default)]
pub(super) struct Contexts {
    names: BTreeMap<String, NamedContext>,
    folders: Vec<Folder>,
}

impl Contexts {
    /// Reads the flags.
    pub(super) fn read(flags: &[String]) -> anyhow::Result<Self> {
        let mut contexts = Self::default();
        for flag in flags {
            let (name, value) = flag.split_once('=').with_context(|| {
                format!("--build-context {flag}: it must be NAME=FOLDER or NAME=docker-image://IMAGE")
            })?;
            let meant = match value.strip_prefix("docker-image://") {
                Some(image) => NamedContext::Image(image.to_owned()),
                None => {
                    anyhow::ensure!(
                        !super::is_remote(value),
                        "--build-context {flag}: only folders and images are taken"
                    );
                    let folder =
                        fs::canonicalize(value).with_context(|| format!("--build-context {flag}"))?;
                    anyhow::ensure!(folder.is_dir(), "--build-context {flag}: it is no folder");
                    let left_out = left_out(&folder, &folder.join(".dockerignore"), "")?;
                    let number = contexts.folders.len().to_string();
                    contexts.folders.push((folder, left_out));
                    NamedContext::Folder(number)
                }
            };
            contexts.names.insert(name.to_owned(), meant);
        }
        Ok(contexts)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Adds them to the archive of the build.
    pub(super) fn write(&self, writer: &mut dyn Write) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let index = serde_json::to_string(&self.names)?;
        pack_text(&format!("{CONTEXTS}/{CONTEXTS_INDEX}"), &index, writer)?;
        for (number, (folder, left_out)) in self.folders.iter().enumerate() {
            let left_out: Vec<&[u8]> = left_out.iter().map(Vec::as_slice).collect();
            let below = format!("{CONTEXTS}/{number}");
            let folder = File::open(folder)?;
            pack_directory(
                folder.into(),
                below.as_bytes(),
                PackMode::Everything,
                &left_out,
                None,
                writer,
            )?;
        }
        Ok(())
    }
}

//! `--build-context`: additional named directories and images, sent to the engine with the main build context.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::Context;
use berth_archive::{PackMode, pack_directory, pack_text_file};
use berth_wire::build_context::{CONTEXTS_INDEX, NAMED_CONTEXTS_DIR, NamedContext};

use super::excluded_paths;

/// A build context directory and the paths to exclude from it.
type ContextDirectory = (PathBuf, Vec<Vec<u8>>);

/// The named contexts sent in addition to the main build context.
#[derive(Debug, Default)]
pub(super) struct NamedBuildContexts {
    pub(super) names: BTreeMap<String, NamedContext>,
    pub(super) directories: Vec<ContextDirectory>,
}

impl NamedBuildContexts {
    /// Parses the `--build-context` flags.
    pub(super) fn read(flags: &[String]) -> anyhow::Result<Self> {
        let mut contexts = Self::default();
        for flag in flags {
            let (name, value) = flag.split_once('=').with_context(|| {
                format!("--build-context {flag}: it must be NAME=FOLDER or NAME=docker-image://IMAGE")
            })?;
            let context = match value.strip_prefix("docker-image://") {
                Some(image) => NamedContext::Image(image.to_owned()),
                None => {
                    anyhow::ensure!(
                        !super::is_remote(value),
                        "--build-context {flag}: only directories and images are supported"
                    );
                    let directory = fs::canonicalize(value).with_context(|| format!("--build-context {flag}"))?;
                    anyhow::ensure!(directory.is_dir(), "--build-context {flag}: not a directory");
                    let excluded = excluded_paths(&directory, &directory.join(".dockerignore"), "")?;
                    let number = contexts.directories.len().to_string();
                    contexts.directories.push((directory, excluded));
                    NamedContext::Folder(number)
                }
            };
            contexts.names.insert(name.to_owned(), context);
        }
        Ok(contexts)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Appends the named contexts to the build archive.
    pub(super) fn append_to_archive(&self, writer: &mut dyn Write) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let index = serde_json::to_string(&self.names)?;
        pack_text_file(&format!("{NAMED_CONTEXTS_DIR}/{CONTEXTS_INDEX}"), &index, writer)?;
        for (number, (directory, excluded)) in self.directories.iter().enumerate() {
            let excluded: Vec<&[u8]> = excluded.iter().map(Vec::as_slice).collect();
            let prefix = format!("{NAMED_CONTEXTS_DIR}/{number}");
            let directory = File::open(directory)?;
            pack_directory(
                directory.into(),
                prefix.as_bytes(),
                PackMode::Everything,
                &excluded,
                None,
                writer,
            )?;
        }
        Ok(())
    }
}

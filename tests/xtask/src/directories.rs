//! Directories outside the checkout: a cache that all clones share, and scratch space.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::Context;

use crate::package::capture_stdout;

/// The cache directory `name`, for tools and disks that do not depend on the commit.
pub(crate) fn cache(name: &str) -> anyhow::Result<PathBuf> {
    let parent = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let parent = parent.or_else(|| Some(env::home_dir()?.join(".cache")));
    Ok(parent.context("HOME is not set")?.join("berth-release").join(name))
}

/// A temporary directory, which is removed on drop.
#[derive(Debug)]
pub(crate) struct Scratch(PathBuf);

impl Scratch {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let path = capture_stdout(Command::new("mktemp").arg("-d"))?;
        Ok(Self(path.trim_end().into()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

//! File system and environment access for loading compose files.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use berth_compose::{LoadEnvironment, MAX_FILE_BYTES};
use berth_wire::text;

/// The local file system and this process's environment.
pub(super) struct LocalEnvironment;

impl LoadEnvironment for LocalEnvironment {
    fn variable(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        let source: Box<dyn Read> = if path == Path::new("-") {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(path)?)
        };
        text::read(source, MAX_FILE_BYTES as u64)
    }
}

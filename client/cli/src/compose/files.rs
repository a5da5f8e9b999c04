//! File system and environment access for loading compose files.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use berth_compose::{LoadEnvironment, MAX_FILE_BYTES};
use berth_wire::typed::unmarked;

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
        let mut bytes = Vec::new();
        source.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() > MAX_FILE_BYTES {
            return Err(io::Error::other(format!("it is longer than {MAX_FILE_BYTES} bytes")));
        }
        String::from_utf8(unmarked(bytes)).map_err(|_| io::Error::other("it is not valid UTF-8"))
    }
}

//! Finds the time of a volume's last write. That may block.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Instant;

use crate::control::Control;
use crate::walk::{Entry, Visit, Visitor, Walk, open_handle};

/// Searches for the latest modification time until `deadline`.
struct WriteSearch {
    deadline: Instant,
    now: i64,
    latest: Option<i64>,
}

impl Visitor for WriteSearch {
    /// A mount must not end the search.
    fn skip(&mut self, directory: &File, name: &[u8]) -> io::Result<bool> {
        if Instant::now() >= self.deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(open_handle(directory, name).is_err())
    }

    fn visit(&mut self, visit: Visit, entry: &Entry<'_>) -> io::Result<()> {
        // A date in the future was set by a program, and shows no write.
        let time = entry.metadata.mtime();
        if visit == Visit::Leaf && time <= self.now {
            self.latest = self.latest.max(Some(time));
        }
        Ok(())
    }
}

/// The latest modification time of the files that can be read until `deadline`. Unlike a ctime, it survives a move or
/// restore. Both it and `now` are in Unix seconds.
#[must_use]
pub fn last_write(data: &Path, now: i64, deadline: Instant) -> Option<i64> {
    let mut search = WriteSearch {
        deadline,
        now,
        latest: None,
    };

    // What was found before an error is still evidence.
    drop(Walk::new(&Control::default(), true).run(data, &mut search));
    search.latest
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn the_last_write_is_that_of_a_file_and_not_in_the_future() {
        let root = tempfile::tempdir().unwrap();
        let deadline = Instant::now() + Duration::from_secs(600);
        fs::create_dir(root.path().join("below")).unwrap();
        assert_eq!(last_write(root.path(), i64::MAX, deadline), None);

        for (name, time) in [("old", 10), ("below/new", 20), ("future", 40)] {
            let file = File::create(root.path().join(name)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(time)).unwrap();
        }
        assert_eq!(last_write(root.path(), 30, deadline), Some(20));
    }
}

//! A blob download that can be read while it is being written, so that network and disk do not stall each
//! other. An interrupted download can be resumed.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use berth_images::{SPACE_CHECK_INTERVAL_BYTES, check_free_space};
use bytes::Bytes;
use tokio::sync::mpsc::Receiver;

/// Progress of a download.
#[derive(Debug, Default)]
struct DownloadProgress {
    length: u64,
    result: Option<Result<(), String>>,
}

#[derive(Debug, Default)]
struct SharedProgress {
    state: Mutex<DownloadProgress>,
    changed: Condvar,
}

impl SharedProgress {
    fn lock_state(&self) -> MutexGuard<'_, DownloadProgress> {
        // Ignore mutex poisoning: the fields of `State` are independent, so a panic cannot leave them inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A download in progress. If it is dropped unfinished, readers get an error.
#[derive(Debug)]
pub(crate) struct Download(Arc<SharedProgress>);

/// Reads a download, blocking for more data until it is complete.
#[derive(Debug)]
pub(crate) struct DownloadReader {
    shared: Arc<SharedProgress>,
    file: File,
    offset: u64,
}

/// Appends received data to the file.
#[derive(Debug)]
pub(crate) struct DownloadWriter {
    shared: Arc<SharedProgress>,
    file: File,
}

impl Download {
    /// Opens and locks the download file, waiting for any other writer. Existing data is kept unless it
    /// exceeds `size`. Also returns the resume offset.
    pub(crate) fn open(path: &Path, size: u64) -> io::Result<(Self, DownloadReader, DownloadWriter, u64)> {
        /// Mode of the download file: readable and writable only by its owner.
        const DOWNLOAD_FILE_MODE: u32 = 0o600;
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(DOWNLOAD_FILE_MODE)
            .open(path)?;
        file.lock()?;
        let mut length = file.metadata()?.len();
        if length > size {
            file.set_len(0)?;
            length = 0;
        }
        let shared = Arc::new(SharedProgress::default());
        shared.lock_state().length = length;
        let reader = DownloadReader {
            shared: Arc::clone(&shared),
            file: File::open(path)?,
            offset: 0,
        };
        let writer = DownloadWriter {
            shared: Arc::clone(&shared),
            file,
        };
        Ok((Self(shared), reader, writer, length))
    }

    /// Marks the download as complete or failed.
    pub(crate) fn finish(&self, result: Result<(), String>) {
        self.0.lock_state().result.get_or_insert(result);
        self.0.changed.notify_all();
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.finish(Err("the download was aborted".to_owned()));
    }
}

impl DownloadWriter {
    /// Writes all chunks, reporting the total length to `progress`.
    pub(crate) fn write(mut self, mut chunks: Receiver<Bytes>, progress: impl Fn(u64)) -> io::Result<()> {
        let mut unchecked = SPACE_CHECK_INTERVAL_BYTES;
        while let Some(chunk) = chunks.blocking_recv() {
            if unchecked >= SPACE_CHECK_INTERVAL_BYTES {
                check_free_space(&self.file)?;
                unchecked = 0;
            }
            self.file.write_all(&chunk)?;
            unchecked += chunk.len() as u64;
            let length = {
                let mut state = self.shared.lock_state();
                state.length += chunk.len() as u64;
                state.length
            };
            self.shared.changed.notify_all();
            progress(length);
        }
        Ok(())
    }
}

impl Read for DownloadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.shared.lock_state();
        while state.length <= self.offset {
            match &state.result {
                Some(Ok(())) => return Ok(0),
                Some(Err(reason)) => return Err(io::Error::other(reason.clone())),
                None => state = self.shared.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
            }
        }
        drop(state);
        let count = self.file.read(buffer)?;
        self.offset += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn reader_blocks_until_data_arrives() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("file");
        std::fs::write(&path, "one ").unwrap();
        let (download, mut reader, writer, length) = Download::open(&path, 100).unwrap();
        assert_eq!(length, 4);
        let (sender, chunks) = mpsc::channel(1);
        std::thread::scope(|scope| {
            let reading = scope.spawn(move || {
                let mut text = String::new();
                reader.read_to_string(&mut text).map(|_| text)
            });
            let writing = scope.spawn(move || writer.write(chunks, |_| ()));
            for chunk in ["two ", "three"] {
                sender.blocking_send(Bytes::from(chunk)).unwrap();
            }
            drop(sender);
            writing.join().unwrap().unwrap();
            download.finish(Ok(()));
            assert_eq!(reading.join().unwrap().unwrap(), "one two three");
        });
    }

    #[test]
    fn aborted_download_fails_its_reader() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("file");
        std::fs::write(&path, "more than there should be").unwrap();
        let (download, mut reader, writer, length) = Download::open(&path, 5).unwrap();
        assert_eq!(length, 0);
        drop((download, writer));
        let error = reader.read_to_end(&mut Vec::new()).unwrap_err();
        assert_eq!(error.to_string(), "the download was aborted");
    }
}

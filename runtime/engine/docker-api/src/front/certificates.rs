//! Delivers TLS certificates to the front process, which cannot open files. The engine polls the files and
//! sends their raw contents at startup and on each change; only the front process parses them.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::time::Duration;

use berth_tls::{FileStamp, MAX_FILE_BYTES, read_file_stamps};
use berth_wire::failure::chain;
use tokio::io::{AsyncRead, BufReader};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use super::control::{self, ControlSocket, TLS_FILES_MESSAGE};
use super::frame::{self, CHUNK_BYTES, Frame, FrameBuffer};
use crate::config::TlsFiles;
use crate::error::DaemonError;
use crate::tls::{PortConfig, TlsError, TlsMaterial, server_config};

/// Poll interval for changes to the certificate files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for sending the TLS files, at most a few megabytes, from the engine to the front (API listener) process.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the certificate files to the front (API listener) process, now and after each change, until it exits.
pub(super) async fn send_changes(control: &ControlSocket, files: &TlsFiles) {
    let mut last_stamps = Vec::new();
    loop {
        match read_if_changed(files, &mut last_stamps).await {
            Ok(None) => {}
            Ok(Some(material)) => match timeout(TRANSFER_TIMEOUT, send_tls_files(control, &material)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    return tracing::debug!(%error, "cannot send certificates to the front process");
                }
                Err(_) => {
                    tracing::warn!("timed out sending certificates to the front process; retrying");
                    last_stamps.clear();
                }
            },
            Err(error) => tracing::error!(
                error = chain(&error),
                "new certificates of the TCP ports cannot be read; keeping the old ones"
            ),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Reads the files if they changed. A read error is returned once per change.
async fn read_if_changed(files: &TlsFiles, last_stamps: &mut Vec<FileStamp>) -> Result<Option<TlsMaterial>, TlsError> {
    let (files, before) = (files.clone(), last_stamps.clone());
    let task = berth_futures::spawn_blocking(move || {
        // Stat before reading, so that a concurrent change is detected on the next poll.
        let stamps = read_file_stamps(&files.paths());
        let read = (stamps != before).then(|| TlsMaterial::read(&files));
        (stamps, read)
    });
    match task.await {
        Ok((stamps, read)) => {
            *last_stamps = stamps;
            read.transpose()
        }
        // The blocking task was cancelled because the engine is shutting down.
        Err(_) => Ok(None),
    }
}

async fn send_tls_files(control: &ControlSocket, material: &TlsMaterial) -> io::Result<()> {
    let (near, far) = control::stream_pair()?;
    control.send(TLS_FILES_MESSAGE, &[far.as_fd()]).await?;
    drop(far);
    let mut stream = UnixStream::from_std(StdStream::from(near))?;
    let mut frames = FrameBuffer::default();
    for part in material.file_contents() {
        for chunk in part.chunks(CHUNK_BYTES) {
            frames.push_data(chunk)?;
            frames.send(&mut stream).await?;
        }
        frames.push_end()?;
    }
    frames.send(&mut stream).await
}

/// Receives the certificate and key files sent by [`send_changes`] and builds a TLS server configuration.
pub(super) async fn receive(descriptors: Vec<OwnedFd>, files: &TlsFiles) -> Result<PortConfig, DaemonError> {
    let failed = DaemonError::Front;
    let stream = control::take_stream_socket(descriptors).ok_or_else(|| failed(io::ErrorKind::InvalidData.into()))?;
    let stream = UnixStream::from_std(StdStream::from(stream)).map_err(failed)?;
    let mut stream = BufReader::new(stream);
    let parts = timeout(TRANSFER_TIMEOUT, read_tls_file_contents(&mut stream, files.count())).await;
    let parts = parts.map_err(|_| failed(io::ErrorKind::TimedOut.into()))?;
    Ok(server_config(&TlsMaterial::from_file_contents(
        parts.map_err(failed)?,
        files,
    ))?)
}

async fn read_tls_file_contents<R: AsyncRead + Unpin>(reader: &mut R, count: usize) -> io::Result<Vec<Vec<u8>>> {
    let max_bytes = usize::try_from(MAX_FILE_BYTES).unwrap_or(usize::MAX);
    let mut parts = Vec::new();
    for _ in 0..count {
        let mut part = Vec::new();
        loop {
            match frame::read(reader).await? {
                Frame::Data(chunk) if part.len() + chunk.len() <= max_bytes => part.extend_from_slice(&chunk),
                Frame::End => break,
                Frame::Data(_) | Frame::Head(_) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        parts.push(part);
    }
    Ok(parts)
}

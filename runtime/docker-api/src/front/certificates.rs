//! How the front gets the certificates of the TCP ports: it cannot open a file. The engine looks at them, and sends what
//! is in them at the start and after each change; what they mean is read by the front alone.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::time::Duration;

use berth_tls::{MAX_FILE_BYTES, Stamp, stamps};
use berth_wire::failure::chain;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, BufReader};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use super::control::{self, ControlSocket, KEYS};
use super::frame::{self, CHUNK_BYTES, Frame, FrameBuffer};
use crate::config::TlsFiles;
use crate::error::DaemonError;
use crate::tls::{TlsError, TlsMaterial, server_config};

/// How often the engine looks whether the files have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long either half waits for the other: some megabytes between two processes.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends what the files hold, now and after each change. Returns when the front is gone.
pub(super) async fn send_changes(control: &ControlSocket, files: &TlsFiles) {
    let mut last_stamps = Vec::new();
    loop {
        match read_if_changed(files, &mut last_stamps).await {
            Ok(None) => {}
            Ok(Some(material)) => match timeout(TRANSFER_TIMEOUT, send(control, &material)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return tracing::debug!(%error, "the front takes no certificates"),
                Err(_) => {
                    tracing::warn!("the front does not take new certificates: they are sent again");
                    last_stamps.clear();
                }
            },
            Err(error) => tracing::error!(
                error = chain(&error),
                "new certificates of the TCP ports cannot be read; going on with the old ones"
            ),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// What the files hold, if that is news. What cannot be read is told once.
async fn read_if_changed(
    files: &TlsFiles,
    last_stamps: &mut Vec<Stamp>,
) -> Result<Option<TlsMaterial>, TlsError> {
    let (files, before) = (files.clone(), last_stamps.clone());
    let task = tokio::task::spawn_blocking(move || {
        // Before the files: what changes meanwhile is read again.
        let stamps = stamps(&files.paths());
        let read = (stamps != before).then(|| TlsMaterial::read(&files));
        (stamps, read)
    });
    match task.await {
        Ok((stamps, read)) => {
            *last_stamps = stamps;
            read.transpose()
        }
        // The engine ends.
        Err(_) => Ok(None),
    }
}

async fn send(control: &ControlSocket, material: &TlsMaterial) -> io::Result<()> {
    let (near, far) = control::stream_pair()?;
    control.send(KEYS, &[far.as_fd()]).await?;
    drop(far);
    let mut stream = UnixStream::from_std(StdStream::from(near))?;
    let mut frames = FrameBuffer::default();
    for part in material.parts() {
        for chunk in part.chunks(CHUNK_BYTES) {
            frames.data(chunk)?;
            frames.send(&mut stream).await?;
        }
        frames.end()?;
    }
    frames.send(&mut stream).await
}

/// Takes what [`send_changes`] has announced, and makes TLS of it.
pub(super) async fn receive(
    descriptors: Vec<OwnedFd>,
    files: &TlsFiles,
) -> Result<ServerConfig, DaemonError> {
    let failed = DaemonError::Front;
    let stream = control::stream(descriptors).ok_or_else(|| failed(io::ErrorKind::InvalidData.into()))?;
    let stream = UnixStream::from_std(StdStream::from(stream)).map_err(failed)?;
    let mut stream = BufReader::new(stream);
    let parts = timeout(TRANSFER_TIMEOUT, parts(&mut stream, files.count())).await;
    let parts = parts.map_err(|_| failed(io::ErrorKind::TimedOut.into()))?;
    Ok(server_config(&TlsMaterial::from_parts(
        parts.map_err(failed)?,
        files,
    ))?)
}

async fn parts<R: AsyncRead + Unpin>(reader: &mut R, count: usize) -> io::Result<Vec<Vec<u8>>> {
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

//! Passes the access port to the front: its listener, and a stream with a frame for each change of the grants or the
//! certificate. The end of that stream closes the port.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use berth_access_port::{AccessPort, Admission};
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::control::{self, ACCESS_PORT_MESSAGE, ControlSocket};
use super::frame::{self, Frame, FrameBuffer};
use crate::config::AccessPortWatch;

/// Sends each port that the cluster opens. Never returns.
pub(super) async fn send_all(control: &ControlSocket, mut ports: AccessPortWatch) {
    ports.mark_changed();
    while ports.changed().await.is_ok() {
        let Some(port) = ports.borrow_and_update().clone() else {
            continue;
        };
        if let Err(error) = send(control, port).await {
            tracing::error!(%error, "the front does not serve the access port");
        }
    }
    std::future::pending().await
}

async fn send(control: &ControlSocket, mut port: AccessPort) -> io::Result<()> {
    let (near, far) = control::stream_pair()?;
    control
        .send(ACCESS_PORT_MESSAGE, &[port.listener.as_fd(), far.as_fd()])
        .await?;
    drop(far);
    let (mut stream, mut frames) = (UnixStream::from_std(near.into())?, FrameBuffer::default());
    port.admission.mark_changed();
    while port.admission.changed().await.is_ok() {
        frames.push_head(&*port.admission.borrow_and_update())?;
        frames.send(&mut stream).await?;
    }
    Ok(())
}

/// Publishes a received port in `ports`, until the engine closes it.
pub(super) async fn receive(descriptors: Vec<OwnedFd>, ports: watch::Sender<Option<AccessPort>>) -> io::Result<()> {
    let [listener, stream] = <[OwnedFd; 2]>::try_from(descriptors).map_err(|_| io::ErrorKind::InvalidData)?;
    let mut stream = UnixStream::from_std(stream.into())?;
    let (sender, admission) = watch::channel(read_admission(&mut stream).await?);
    let listener = Arc::new(listener.into());
    ports.send_replace(Some(AccessPort { listener, admission }));
    while let Ok(admission) = read_admission(&mut stream).await {
        sender.send_replace(admission);
    }
    // This cannot remove a newer port: none can be bound while this listener is open.
    ports.send_replace(None);
    Ok(())
}

async fn read_admission(stream: &mut UnixStream) -> io::Result<Admission> {
    let Frame::Head(bytes) = frame::read(stream).await? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    Ok(serde_json::from_slice(&bytes)?)
}

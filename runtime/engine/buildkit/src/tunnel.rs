//! A session tunnelled through a streaming RPC instead of its own connection. Newer clients use this for
//! sessions shared by several builds.

use std::sync::Arc;

use bytes::BytesMut;
use hyper::body::Incoming;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, split};
use tokio::sync::mpsc;

use crate::BuildServerState;
use crate::proto::session::BytesChunk;
use berth_grpc::MessageReader;

/// Buffer size for each direction of a tunnelled BuildKit session, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// Runs the tunnelled session `id` until either side closes it.
pub(crate) fn open(
    shared: Arc<BuildServerState>,
    id: String,
    mut messages: MessageReader<Incoming>,
) -> mpsc::Receiver<BytesChunk> {
    let (sender, chunks) = mpsc::channel(1);
    let (ours, theirs) = duplex(BUFFER_BYTES);
    let (mut from, mut to) = split(ours);
    let inbound = async move {
        while let Ok(Some(BytesChunk { data })) = messages.next().await {
            if to.write_all(&data).await.is_err() {
                break;
            }
        }
        // The client's stream has ended, so pass on the EOF, which closes the tunnelled session.
        let _ = to.shutdown().await;
    };
    let outbound = async move {
        loop {
            let mut data = BytesMut::with_capacity(BUFFER_BYTES);
            let is_end = from.read_buf(&mut data).await.map_or(true, |count| count == 0);
            let data = data.freeze();
            if is_end || sender.send(BytesChunk { data }).await.is_err() {
                break;
            }
        }
    };
    berth_futures::spawn(async move {
        tokio::join!(shared.sessions.run(id, theirs), inbound, outbound);
    });
    chunks
}

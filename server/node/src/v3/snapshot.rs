//! The state in etcd's own terms: as its database file, and as its hashes. All of it is made beside the thread that serves clients.

use super::call::{Call, root};
use super::failure::Failure;
use super::outbound::Reply;
use crate::backup::etcd::{Stored, tables};
use berth_bolt::Export;
use berth_etcd3::maintenance::{HashKvRequest, HashKvResponse, HashResponse, SnapshotResponse};
use berth_etcd3::{Empty, Error};
use berth_grpc::Code;
use berth_store::View;
use bytes::Bytes;
use futures_util::stream;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The most bytes of the file in one answer.
const PIECE_BYTES: usize = 64 << 10;

/// Answers that are made ahead of the reader; then the writing thread waits.
const PIECES_AHEAD: usize = 4;

/// As in etcd it needs no quorum, and holds what this member has applied. With a quorum that is every write answered before.
pub(super) async fn snapshot(call: Call, _: Empty) -> Result<Reply, Failure> {
    call.permit(root).await?;
    let busy = |_| {
        Failure::new(
            Code::ResourceExhausted,
            "two other snapshots or backups are being taken",
        )
    };
    let permit = Arc::clone(&call.app.backups).try_acquire_owned().map_err(busy)?;
    // Operators need a snapshot most when there is no quorum.
    drop(call.catch_up().await);
    let (_, published) = call.permit(root).await?;
    let revision = published.view.v3().revision();
    tracing::info!(revision, "a snapshot in etcd's format is taken");
    let (header, encoding) = (call.header_at(revision), call.encoding);
    let state = call.pin_state();
    let (sender, mut pieces) = mpsc::channel(PIECES_AHEAD);
    tokio::task::spawn_blocking(move || {
        let _held = (permit, state);
        let written = write(&published.view, |blob, remaining_bytes| {
            let piece = SnapshotResponse {
                header: Some(header.clone()),
                remaining_bytes,
                blob: Bytes::copy_from_slice(blob),
            };
            let sent = sender.blocking_send(Ok(encoding.streamed(&piece)));
            sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
        });
        if let Err(error) = written {
            // Nobody hears it if the reader is what failed.
            drop(sender.blocking_send(Err(Failure::new(Code::Unknown, error.to_string()))));
        }
    });
    Ok(call.open(stream::poll_fn(move |context| pieces.poll_recv(context))))
}

/// Sends the database in pieces, each with the number of bytes that follow it, and then its checksum.
fn write(view: &View, mut send: impl FnMut(&[u8], u64) -> io::Result<()>) -> io::Result<()> {
    let (tables, stored) = (tables(view), Stored(view.v3()));
    let export = Export::new(&tables, &stored)?;
    let pieces = Pieces {
        send: &mut send,
        remaining: export.bytes(),
    };
    let checksum = export.write(BufWriter::with_capacity(PIECE_BYTES, pieces))?;
    send(&checksum, 0)
}

struct Pieces<F> {
    send: F,
    remaining: u64,
}

impl<F: FnMut(&[u8], u64) -> io::Result<()>> Write for Pieces<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.remaining = self.remaining.saturating_sub(piece.len() as u64);
        (self.send)(piece, self.remaining)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) async fn hash(call: Call, _: Empty) -> Result<HashResponse, Failure> {
    let (_, published) = call.permit(root).await?;
    let header = Some(call.header_at(published.view.v3().revision()));
    let hash = move || berth_bolt::hash(&tables(&published.view), &Stored(published.view.v3()));
    let hash = call.aside(hash).await?;
    Ok(HashResponse { header, hash })
}

pub(super) async fn hash_kv(call: Call, request: HashKvRequest) -> Result<HashKvResponse, Failure> {
    let (_, published) = call.permit(root).await?;
    let keyspace = Arc::clone(published.view.v3());
    let revision = match request.revision {
        0 => keyspace.revision(),
        asked if asked > keyspace.revision() => return Err(Error::FutureRevision.into()),
        asked if (1..keyspace.compacted()).contains(&asked) => return Err(Error::Compacted.into()),
        asked => asked,
    };
    let header = Some(call.header_at(keyspace.revision()));
    let compacted = Stored(&keyspace).compacted();
    let hash = move || berth_bolt::hash_kv(&Stored(&keyspace), compacted, revision);
    Ok(HashKvResponse {
        header,
        hash: call.aside(hash).await?,
        compact_revision: compacted.unwrap_or(-1),
        hash_revision: revision,
    })
}

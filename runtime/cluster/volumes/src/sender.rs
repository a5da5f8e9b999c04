//! The source's passes over its volumes.

use std::collections::HashSet;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use berth_wire::message::MessageError;

use crate::blocks::BlockReader;
use crate::contents::ContentSender;
use crate::control::Control;
use crate::digest::mismatch;
use crate::pass::SourceVolume;
use crate::protocol::{Channel, Offer, Request};
use crate::walk::{Entry, Visit, Walk, inode_of};

/// After this many live passes the users stop, however much they still change.
const MAX_LIVE_PASSES: usize = 5;
/// After a pass that sends less, another one would hardly shorten the downtime.
const SMALL_PASS_BYTES: u64 = 32 << 20;
/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;

/// The source's side of a copy. All methods block.
#[expect(missing_debug_implementations, reason = "its buffers hold users' data")]
pub struct Sender<S> {
    channel: Channel<S>,
    reader: BlockReader,
    control: Arc<Control>,
    pub(crate) volumes: Vec<SourceVolume>,
    total_bytes: u64,
}

impl<S: Read + Write> Sender<S> {
    /// Measures the volumes, whose data directories are in the order of the offer.
    pub fn new(stream: S, roots: Vec<PathBuf>, control: Arc<Control>) -> io::Result<Self> {
        let total_bytes = measure(&roots, &control)?;
        Ok(Self {
            channel: Channel::new(stream),
            reader: BlockReader::new(total_bytes),
            control,
            volumes: roots.into_iter().map(SourceVolume::new).collect(),
            total_bytes,
        })
    }

    /// The size that the offer must state.
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Copies the volumes while they are in use, until few changes are left.
    pub fn copy_live(&mut self, offer: &Offer) -> io::Result<()> {
        self.run_live_passes(offer).map_err(|error| self.find_cause(error))
    }

    /// Copies the rest, which nothing may change any more. On success the target has an equal, durable copy.
    pub fn finish(mut self) -> io::Result<()> {
        self.send_pass(false)
            .and_then(|_| self.verify())
            .map_err(|error| self.find_cause(error))
    }

    fn run_live_passes(&mut self, offer: &Offer) -> io::Result<()> {
        self.channel.send_offer(offer)?;
        self.wait_for_response()?;

        // There is always a second pass: it finds the files that the last one need not read.
        let mut previous = None;
        for _ in 0..MAX_LIVE_PASSES {
            let sent_bytes = self.send_pass(true)?;
            self.channel.send(&Request::Sync)?;
            self.wait_for_response()?;
            if previous
                .replace(sent_bytes)
                .is_some_and(|previous| sent_bytes < SMALL_PASS_BYTES || sent_bytes >= previous)
            {
                break;
            }
        }
        Ok(())
    }

    /// Returns the bytes of data that were sent.
    pub(crate) fn send_pass(&mut self, is_live: bool) -> io::Result<u64> {
        let mut walk = Walk::new(&self.control, is_live);
        let mut sender = ContentSender {
            channel: &mut self.channel,
            reader: &mut self.reader,
            control: &self.control,
            is_live,
            sent_bytes: 0,
        };
        for (index, volume) in self.volumes.iter_mut().enumerate() {
            sender.channel.send(&Request::Select(index))?;
            volume.send(&mut walk, &mut sender)?;
        }
        Ok(sender.sent_bytes)
    }

    pub(crate) fn verify(&mut self) -> io::Result<()> {
        self.channel.send(&Request::Verify)?;
        // Both hosts compute their digests at the same time.
        self.channel.flush()?;
        let mut digests = Vec::new();
        for volume in &self.volumes {
            digests.extend(volume.digest(&self.control)?);
        }
        if self.wait_for_response()? != digests {
            return Err(mismatch());
        }
        Ok(())
    }

    fn wait_for_response(&mut self) -> io::Result<Vec<u8>> {
        self.channel.flush()?;
        self.channel
            .receive_response()?
            .map_err(|message| io::Error::other(MessageError(message)))
    }

    /// Replaces the error of a closed connection by the reason for which it was closed.
    fn find_cause(&mut self, error: io::Error) -> io::Error {
        use ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        if ![BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof].contains(&error.kind()) {
            return error;
        }
        match self.channel.receive_response() {
            Ok(Err(message)) => io::Error::other(MessageError(message)),
            Ok(Ok(_)) | Err(_) => self.control.check().err().unwrap_or(error),
        }
    }
}

/// The size of all files without their holes.
fn measure(roots: &[PathBuf], control: &Control) -> io::Result<u64> {
    let (mut walk, mut total) = (Walk::new(control, true), 0_u64);
    for root in roots {
        let mut linked = HashSet::new();
        walk.run(root, &mut |_: Visit, entry: &Entry<'_>| -> io::Result<()> {
            let metadata = &entry.metadata;
            if metadata.is_file() && (metadata.nlink() == 1 || linked.insert(inode_of(metadata))) {
                total = total.saturating_add(metadata.len().min(metadata.blocks() * SECTOR_BYTES));
            }
            Ok(())
        })?;
    }
    Ok(total)
}

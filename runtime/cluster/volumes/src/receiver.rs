//! The target's request loop.

use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use crate::blocks::BlockReader;
use crate::control::Control;
use crate::encoding::protocol_error;
use crate::pause;
use crate::protocol::{ACCEPTED, Change, Channel, Offer, Request};
use crate::staging::StagedVolume;

/// The disk is synced after this much data. Gigabytes at once would stall the store's log on the same disk.
const MAX_UNSYNCED_BYTES: usize = 64 << 20;

/// The target's side of a copy. All methods block.
#[expect(missing_debug_implementations, reason = "its buffers hold users' data")]
pub struct Receiver<S> {
    channel: Channel<S>,
    control: Arc<Control>,
    offer: Offer,
    /// Runs at the end of each pass, with whether the copy is complete. Its error fails the copy.
    check: Box<dyn Fn(bool) -> io::Result<()> + Send>,
}

impl<S: Read + Write> Receiver<S> {
    /// Waits for the offer.
    pub fn new(stream: S, control: Arc<Control>) -> io::Result<Self> {
        let mut channel = Channel::new(stream);
        let offer = channel.receive_offer()?;
        Ok(Self {
            channel,
            control,
            offer,
            check: Box::new(|_| Ok(())),
        })
    }

    /// Runs `check` at the end of each pass, with whether the copy is complete. Its error fails the copy.
    #[must_use]
    pub fn with_check(mut self, check: impl Fn(bool) -> io::Result<()> + Send + 'static) -> Self {
        self.check = Box::new(check);
        self
    }

    /// What the sender is about to copy.
    pub fn offer(&self) -> &Offer {
        &self.offer
    }

    /// Receives into `roots`: empty data directories on one file system, in the order of the offer, or the reason to
    /// reject it. The sender gets any error too.
    pub fn run(mut self, roots: io::Result<Vec<PathBuf>>) -> io::Result<()> {
        let result = roots.and_then(|roots| self.receive(roots));
        if let Err(error) = &result {
            let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
            let prefix = if is_full { "not enough space: " } else { "" };
            let message = berth_wire::failure::message(error).with_text(format!("{prefix}{error}"));
            // The error may be that the sender is gone.
            drop(self.channel.respond(&Err(message)));
        }
        result
    }

    /// Accepts the offer, and applies the sender's requests until `Verify` ends the copy.
    fn receive(&mut self, roots: Vec<PathBuf>) -> io::Result<()> {
        let mut volumes = roots
            .into_iter()
            .map(StagedVolume::create)
            .collect::<io::Result<Vec<_>>>()?;
        let mut reader = BlockReader::new(self.offer.total_bytes);
        self.channel.respond(&Ok(ACCEPTED.to_vec()))?;

        let mut selected = 0;
        let mut unsynced_bytes = 0;
        loop {
            self.control.check()?;
            let volume = volumes
                .get_mut(selected)
                .ok_or_else(|| protocol_error("unknown volume"))?;

            match self.channel.receive()? {
                Request::Select(index) => selected = index,
                Request::Change(change) => {
                    volume.apply(&change, &mut reader)?;
                    if let Change::Data { bytes, .. } = change {
                        if unsynced_bytes == 0 {
                            pause::block_at("receiving", &self.control);
                        }
                        unsynced_bytes += bytes.len();
                    }
                    if unsynced_bytes >= MAX_UNSYNCED_BYTES {
                        volume.sync_file_system()?;
                        unsynced_bytes = 0;
                    }
                }
                Request::Sync => {
                    volume.sync_file_system()?;
                    unsynced_bytes = 0;
                    let is_complete = false;
                    (self.check)(is_complete)?;
                    self.channel.respond(&Ok(Vec::new()))?;
                }
                Request::Verify => return self.verify(&mut volumes),
            }
        }
    }

    fn verify(&mut self, volumes: &mut [StagedVolume]) -> io::Result<()> {
        let mut digests = Vec::new();
        for volume in volumes.iter_mut() {
            digests.extend(volume.finish()?);
        }

        pause::block_at("building", &self.control);
        self.control.check()?;
        // All volumes are on one file system.
        volumes.first().map_or(Ok(()), StagedVolume::sync_file_system)?;

        let is_complete = true;
        (self.check)(is_complete)?;
        self.channel.respond(&Ok(digests))?;
        // Let the sender close first: the end of the connection would cancel its own digest.
        drop(self.channel.receive());
        Ok(())
    }
}

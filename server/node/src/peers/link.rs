//! The way to one other member, as all see it: whether it is open, and what became of what was sent.

use crate::peers::frame::Stream;
use crate::peers::locked;
use crate::peers::room::SharedRoom;
use crate::peers::stats::Figures;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The way to one other member, as all see it.
#[derive(Debug)]
pub(crate) struct Link {
    pub(super) id: u64,
    control_up: AtomicBool,
    bulk_up: AtomicBool,
    /// Bytes of entries that wait.
    pub(super) waiting: AtomicUsize,
    /// Something was dropped since the event loop last looked.
    pub(super) lost: AtomicBool,
    /// What it told of its log.
    pub(super) room: SharedRoom,
    /// A snapshot is on its way to it.
    pub(super) imaging: AtomicBool,
    /// What the last failure to connect was, so that each is logged once.
    trouble: Mutex<String>,
    pub(super) figures: Mutex<Figures>,
}

impl Link {
    pub(super) fn new(id: u64) -> Link {
        Link {
            id,
            control_up: AtomicBool::new(false),
            bulk_up: AtomicBool::new(false),
            waiting: AtomicUsize::new(0),
            lost: AtomicBool::new(false),
            room: SharedRoom::default(),
            imaging: AtomicBool::new(false),
            trouble: Mutex::default(),
            figures: Mutex::default(),
        }
    }

    pub(super) fn up(&self, stream: Stream) -> &AtomicBool {
        match stream {
            Stream::Control => &self.control_up,
            Stream::Bulk | Stream::Snapshot | Stream::MembershipChange => &self.bulk_up,
        }
    }

    /// Whether messages reach it, as far as known.
    pub(crate) fn is_up(&self) -> bool {
        self.control_up.load(Ordering::Relaxed) && self.bulk_up.load(Ordering::Relaxed)
    }

    pub(crate) fn figures(&self) -> Figures {
        *locked(&self.figures)
    }

    /// Bytes went to it.
    pub(super) fn sent(&self, bytes: usize) {
        locked(&self.figures).sent_bytes += bytes as u64;
    }

    /// Bytes came from it.
    pub(super) fn received(&self, bytes: usize) {
        locked(&self.figures).received_bytes += bytes as u64;
    }

    pub(super) fn drop_one(&self) {
        self.lost.store(true, Ordering::Relaxed);
        locked(&self.figures).failed += 1;
    }

    /// Logs a failure to connect once.
    pub(super) fn log_trouble(&self, trouble: &str) {
        let mut logged = locked(&self.trouble);
        if *logged != trouble {
            trouble.clone_into(&mut logged);
            drop(logged);
            tracing::warn!(member = %format_args!("{:x}", self.id), trouble, "cannot reach a member; trying on");
        }
    }

    /// The member is reached again: that is logged if the trouble was.
    pub(super) fn log_recovery(&self) {
        let logged = std::mem::take(&mut *locked(&self.trouble));
        if !logged.is_empty() {
            tracing::info!(member = %format_args!("{:x}", self.id), "a member is reached again");
        }
    }
}

//! The epoll wrapper for the event loop of the keeper.

use std::collections::HashMap;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;

use crate::log::Stream;

/// Maximum events returned by one `epoll_wait`.
const MAX_EVENTS: usize = 64;

/// The source of an epoll event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EventSource {
    Listener,
    Daemon,
    /// The channel on which a container setup process reports success or failure.
    Report(String),
    /// The pidfd of an intermediate setup process that has forked the actual container process.
    Helper(u64),
    /// The pidfd of a container's process.
    Process(String),
    Output(String, Stream),
    Input(String),
    Client(u64),
}

/// Identifies an epoll registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Token(u64);

#[derive(Debug)]
pub(super) struct Poller {
    epoll: OwnedFd,
    /// Tokens are never reused, so a stale event matches no source.
    sources: HashMap<u64, EventSource>,
    next: u64,
}

impl Poller {
    pub(super) fn new() -> Result<Self, Errno> {
        Ok(Self {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            sources: HashMap::new(),
            next: 0,
        })
    }

    pub(super) fn watch(&mut self, fd: BorrowedFd<'_>, source: EventSource, flags: EventFlags) -> Result<Token, Errno> {
        let number = self.next;
        self.next += 1;
        let flags = if matches!(source, EventSource::Process(_) | EventSource::Helper(_)) {
            // Watch pidfds edge-triggered. An exited process that is being ptraced cannot be reaped yet, so
            // level-triggered polling would spin. Another event fires when the tracer releases it.
            flags | EventFlags::ET
        } else {
            flags
        };
        epoll::add(&self.epoll, fd, EventData::new_u64(number), flags)?;
        self.sources.insert(number, source);
        Ok(Token(number))
    }

    pub(super) fn watch_readable(&mut self, fd: BorrowedFd<'_>, source: EventSource) -> Result<Token, Errno> {
        self.watch(fd, source, EventFlags::IN)
    }

    pub(super) fn modify_interest(&mut self, fd: BorrowedFd<'_>, token: Token, flags: EventFlags) {
        // Ignore the result: `epoll_ctl` cannot fail for a registered descriptor. At worst, events would be
        // spurious or missed.
        let _ = epoll::modify(&self.epoll, fd, EventData::new_u64(token.0), flags);
    }

    pub(super) fn unwatch(&mut self, fd: BorrowedFd<'_>, token: Token) {
        // Deregister explicitly: closing the descriptor would not remove it from epoll while a forked
        // container setup process holds a duplicate.
        let _ = epoll::delete(&self.epoll, fd);
        self.sources.remove(&token.0);
    }

    /// Waits for events. Returns an empty list on timeout.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) -> Result<Vec<(EventSource, EventFlags)>, Errno> {
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let mut events = Vec::with_capacity(MAX_EVENTS);
        match epoll::wait(&self.epoll, spare_capacity(&mut events), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(errno) => return Err(errno),
        }
        let resolve = |event: &epoll::Event| {
            let number = event.data.u64();
            Some((self.sources.get(&number)?.clone(), event.flags))
        };
        Ok(events.iter().filter_map(resolve).collect())
    }
}

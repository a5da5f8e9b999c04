//! Long-lived watches that resume from their last index on another member when theirs goes down.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::until;
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use crate::soak::clients::HEARTBEAT_KEY;

/// Describes the soak test's watch workload in the printed report.
pub(super) const WORKLOAD_DESCRIPTION: &str = "500 watches of a key that is written every second";

const WATCH_COUNT: usize = 500;
/// A member that does not accept a watch within this timeout is skipped for a backoff period.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
const MEMBER_BACKOFF: Duration = Duration::from_secs(5);
/// Timeout for the last event to reach all watches.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Watch {
    socket: Option<TcpStream>,
    text: String,
    /// The index of the last event received.
    last_index: u64,
}

/// State and counters shared by all watches.
pub(super) struct Watches {
    members: Vec<SocketAddr>,
    events: AtomicU64,
    opened: AtomicU64,
    /// The store index of the final event that every watch must receive; set at the end of the run.
    last: AtomicU64,
    /// The number of watches that have received the final event.
    done: AtomicU64,
}

impl Watches {
    pub(super) fn new(members: Vec<SocketAddr>) -> Watches {
        Watches {
            members,
            events: AtomicU64::new(0),
            opened: AtomicU64::new(0),
            last: AtomicU64::new(u64::MAX),
            done: AtomicU64::new(0),
        }
    }

    pub(super) fn start(self: &Arc<Self>) -> JoinHandle<anyhow::Result<()>> {
        let own = Arc::clone(self);
        std::thread::spawn(move || own.watch_loop())
    }

    /// A human-readable summary of the counters.
    pub(super) fn summary(&self) -> String {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        format!("{} events, {} watches opened", count(&self.events), count(&self.opened))
    }

    /// Waits until every watch has seen the last event.
    pub(super) fn finish(&self, last: u64) -> anyhow::Result<()> {
        self.last.store(last, Ordering::Relaxed);
        until("the last event at all watches", SETTLE_TIMEOUT, || {
            let done = self.done.load(Ordering::Relaxed);
            (done >= u64::try_from(WATCH_COUNT).unwrap_or(u64::MAX)).then_some(())
        });
        ensure!(self.events.load(Ordering::Relaxed) > 0, "no event was seen");
        Ok(())
    }

    /// Runs the watches until all have received the final event.
    fn watch_loop(&self) -> anyhow::Result<()> {
        let epoll = Epoll::new(EpollCreateFlags::empty())?;
        let mut watches: Vec<Watch> = (0..WATCH_COUNT).map(|_| Watch::default()).collect();
        let mut backoff_until = vec![None; self.members.len()];
        let mut ready = vec![EpollEvent::empty(); 256];
        loop {
            for (number, watch) in watches.iter_mut().enumerate() {
                if watch.socket.is_some() {
                    continue;
                }
                // Closing a socket removes it from epoll automatically.
                if let Some(socket) = self.open(watch.last_index, number, &mut backoff_until)? {
                    let events = EpollEvent::new(EpollFlags::EPOLLIN, number as u64);
                    epoll.add(&socket, events)?;
                    watch.socket = Some(socket);
                    watch.text.clear();
                }
            }
            let ready_count = match epoll.wait(&mut ready, EpollTimeout::from(200_u16)) {
                // Treat an interrupted wait as no events; `EINTR` occurs, for example, after SIGSTOP and SIGCONT.
                Err(Errno::EINTR) => 0,
                waited => waited?,
            };
            for event in &ready[..ready_count] {
                let number = usize::try_from(event.data())?;
                watches
                    .get_mut(number)
                    .context("unknown watch number")?
                    .read(&self.events)?;
            }
            let last = self.last.load(Ordering::Relaxed);
            let done = watches.iter().filter(|watch| watch.last_index >= last).count();
            self.done.store(u64::try_from(done)?, Ordering::Relaxed);
            if done == WATCH_COUNT {
                return Ok(());
            }
        }
    }

    /// Opens a watch after `last_index` on the first member that accepts it.
    fn open(
        &self,
        last_index: u64,
        number: usize,
        backoff_until: &mut [Option<Instant>],
    ) -> anyhow::Result<Option<TcpStream>> {
        for step in 0..self.members.len() {
            let member = (number + step) % self.members.len();
            if backoff_until[member].is_some_and(|until| Instant::now() < until) {
                continue;
            }
            match open_watch(self.members[member], last_index) {
                Ok(socket) => {
                    self.opened.fetch_add(1, Ordering::Relaxed);
                    socket.set_nonblocking(true)?;
                    return Ok(Some(socket));
                }
                Err(_) => backoff_until[member] = Some(Instant::now() + MEMBER_BACKOFF),
            }
        }
        Ok(None)
    }
}

/// Sends the watch request and waits for the response headers.
fn open_watch(address: SocketAddr, last_index: u64) -> anyhow::Result<TcpStream> {
    let mut socket = TcpStream::connect_timeout(&address, OPEN_TIMEOUT)?;
    socket.set_read_timeout(Some(OPEN_TIMEOUT))?;
    let from = match last_index {
        0 => String::new(),
        last_index => format!("&waitIndex={}", last_index + 1),
    };
    write!(
        socket,
        "GET /v2/keys{HEARTBEAT_KEY}?wait=true&stream=true{from} HTTP/1.1\r\nHost: soak\r\n\r\n"
    )?;
    let mut header = Vec::new();
    let mut byte = [0];
    while !header.ends_with(b"\r\n\r\n") {
        socket.read_exact(&mut byte)?;
        header.push(byte[0]);
    }
    ensure!(
        header.starts_with(b"HTTP/1.1 200"),
        "{}",
        String::from_utf8_lossy(&header)
    );
    Ok(socket)
}

impl Watch {
    /// Reads and checks the events available on this watch's socket. Drops a closed socket, so that
    /// `watch_loop` reconnects.
    fn read(&mut self, events: &AtomicU64) -> anyhow::Result<()> {
        let Some(socket) = &mut self.socket else {
            return Ok(());
        };
        let mut bytes = [0; 8 << 10];
        match socket.read(&mut bytes) {
            Ok(count @ 1..) => self.text.push_str(&String::from_utf8_lossy(&bytes[..count])),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Ok(_) | Err(_) => self.socket = None,
        }
        while let Some((line, rest)) = self.text.split_once('\n') {
            // Parse only the JSON lines; the others are chunk sizes of the HTTP chunked encoding.
            if line.starts_with('{') {
                let event: serde_json::Value = serde_json::from_str(line)?;
                let index = event["node"]["modifiedIndex"]
                    .as_u64()
                    .context("no index in an event")?;
                ensure!(
                    index > self.last_index,
                    "a watch received index {index} after {}",
                    self.last_index
                );
                self.last_index = index;
                events.fetch_add(1, Ordering::Relaxed);
            }
            self.text = rest.to_owned();
        }
        Ok(())
    }
}

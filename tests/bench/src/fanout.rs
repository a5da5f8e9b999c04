//! Measures events delivered per second to many watchers of one key, with a limited number of events in flight.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use crate::load::measurement_seconds;
use crate::stats::cpu_seconds;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The fan-out result for one server.
pub(crate) struct FanoutResult {
    pub(crate) per_second: f64,
    pub(crate) cpu_per_ten_thousand: f64,
}

struct Watcher {
    socket: TcpStream,
    /// The last byte read. An event ends with `}` and a newline, which may arrive in separate reads.
    last: u8,
    events: u64,
}

/// Opens `count` watches and counts the delivered events, keeping at most `window` writes undelivered (etcd
/// drops a watcher that is 100 events behind).
pub(crate) fn measure_watch_fanout(
    address: SocketAddr,
    process: u32,
    count: usize,
    window: u64,
) -> anyhow::Result<FanoutResult> {
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    let mut watchers = Vec::with_capacity(count);
    for number in 0..count {
        let watcher = Watcher::open(address)?;
        epoll.add(&watcher.socket, EpollEvent::new(EpollFlags::EPOLLIN, number as u64))?;
        watchers.push(watcher);
    }
    let mut writer = TcpStream::connect(address)?;
    writer.set_nodelay(true)?;
    epoll.add(&writer, EpollEvent::new(EpollFlags::EPOLLIN, count as u64))?;
    let put = format!(
        "PUT /v2/keys/fan/out HTTP/1.1\r\nHost: bench\r\nContent-Type: application/x-www-form-urlencoded\r\n\
         Content-Length: 70\r\n\r\nvalue={}",
        "x".repeat(64)
    );
    let (mut written, mut is_acknowledged) = (0, true);
    let mut ready = vec![EpollEvent::empty(); 256];
    let cpu = cpu_seconds(process);
    let (started, duration) = (Instant::now(), Duration::from_secs(measurement_seconds().into()));
    while started.elapsed() < duration {
        let slowest = watchers.iter().map(|watcher| watcher.events).min().unwrap_or(0);
        if is_acknowledged && written < slowest + window {
            writer.write_all(put.as_bytes())?;
            written += 1;
            is_acknowledged = false;
        }
        let ready_count = epoll.wait(&mut ready, EpollTimeout::try_from(REQUEST_TIMEOUT)?)?;
        ensure!(ready_count > 0, "no event within {REQUEST_TIMEOUT:?}");
        for event in &ready[..ready_count] {
            match watchers.get_mut(usize::try_from(event.data())?) {
                Some(watcher) => watcher.read()?,
                None => {
                    let count = writer.read(&mut [0; 4096])?;
                    ensure!(count > 0, "the writer's connection ended");
                    is_acknowledged = true;
                }
            }
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    let cpu = cpu_seconds(process) - cpu;
    let events: u64 = watchers.iter().map(|watcher| watcher.events).sum();
    #[allow(clippy::cast_precision_loss, reason = "far below 2^52 events")]
    let events = events as f64;
    Ok(FanoutResult {
        per_second: events / seconds,
        cpu_per_ten_thousand: cpu / events * 1e4,
    })
}

impl Watcher {
    /// Opens a watch and waits for the response headers.
    fn open(address: SocketAddr) -> anyhow::Result<Self> {
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        socket.write_all(b"GET /v2/keys/fan?wait=true&stream=true&recursive=true HTTP/1.1\r\nHost: bench\r\n\r\n")?;
        let mut header = Vec::new();
        let mut byte = [0];
        while !header.ends_with(b"\r\n\r\n") {
            socket
                .read_exact(&mut byte)
                .context("no response headers for the watch")?;
            header.push(byte[0]);
        }
        ensure!(
            header.starts_with(b"HTTP/1.1 200"),
            "{}",
            String::from_utf8_lossy(&header)
        );
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            last: 0,
            events: 0,
        })
    }

    fn read(&mut self) -> anyhow::Result<()> {
        let mut bytes = [0; 16 << 10];
        match self.socket.read(&mut bytes) {
            Ok(0) => anyhow::bail!("a watch ended after {} events", self.events),
            Ok(count) => {
                for byte in &bytes[..count] {
                    self.events += u64::from(self.last == b'}' && *byte == b'\n');
                    self.last = *byte;
                }
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

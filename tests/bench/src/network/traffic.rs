//! Sends traffic between network namespaces.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::thread::{ScopedJoinHandle, scope};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sched::{CloneFlags, setns};

use super::TIMEOUT;

/// How long one throughput measurement sends.
const STREAM_DURATION: Duration = Duration::from_secs(1);
const BUFFER_BYTES: usize = 128 << 10;

/// A network namespace, which exists at least as long as this value.
pub(crate) struct Namespace(File);

/// An address in a network namespace.
pub(crate) struct Endpoint {
    pub(crate) namespace: Namespace,
    pub(crate) address: Ipv4Addr,
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl Namespace {
    pub(super) fn open(path: &str) -> anyhow::Result<Self> {
        Ok(Self(File::open(path).with_context(|| path.to_owned())?))
    }

    /// Runs `create` on a new thread, and returns the namespace that it has entered.
    pub(super) fn created_by<T: Send>(create: impl FnOnce() -> T + Send) -> anyhow::Result<(T, Self)> {
        scope(|scope| join(scope.spawn(|| Ok((create(), Self::open("/proc/thread-self/ns/net")?)))))
    }

    /// A path that other processes can open.
    pub(super) fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Runs `work` on a thread in the namespace.
    pub(crate) fn enter<T: Send>(&self, work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
        scope(|scope| {
            join(scope.spawn(|| {
                setns(&self.0, CloneFlags::CLONE_NEWNET)?;
                work()
            }))
        })
    }

    /// Runs a script in the namespace and returns its trimmed output.
    pub(super) fn shell(&self, script: &str) -> anyhow::Result<String> {
        let output = self.enter(|| Ok(berth_harness::run(Command::new("sh").args(["-ec", script]), TIMEOUT)))?;
        ensure!(output.code == 0, "{script}: {}", output.stderr);
        Ok(output.stdout.trim().to_owned())
    }
}

/// Both ends of a new TCP connection.
pub(super) fn connect([from, to]: &[Endpoint; 2]) -> anyhow::Result<(TcpStream, TcpStream)> {
    let listener = to.namespace.enter(|| Ok(TcpListener::bind((to.address, 0))?))?;
    let (address, timeout) = (listener.local_addr()?, Duration::from_secs(20));
    let client = from
        .namespace
        .enter(|| Ok(TcpStream::connect_timeout(&address, timeout)?))?;
    Ok((client, listener.accept()?.0))
}

/// The Mbit/s that arrive over one TCP connection.
pub(crate) fn measure_throughput(pair: &[Endpoint; 2]) -> anyhow::Result<f64> {
    let (mut sender, mut receiver) = connect(pair)?;
    sender.set_write_timeout(Some(TIMEOUT))?;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    let started = Instant::now();
    scope(|scope| {
        let sending = scope.spawn(move || {
            let buffer = vec![1; BUFFER_BYTES];
            while started.elapsed() < STREAM_DURATION {
                sender.write_all(&buffer)?;
            }
            anyhow::Ok(())
        });
        let (mut buffer, mut bytes) = (vec![0; BUFFER_BYTES], 0);
        while let length @ 1.. = receiver.read(&mut buffer)? {
            bytes += length;
        }
        join(sending)?;
        Ok(bytes as f64 * 8e-6 / started.elapsed().as_secs_f64())
    })
}

/// Keeps a datagram in flight while `work` runs. Returns how many were lost, and how many sent.
pub(super) fn count_lost_packets([from, to]: &[Endpoint; 2], work: impl FnOnce() + Send) -> anyhow::Result<(i64, i64)> {
    let bind = |end: &Endpoint| end.namespace.enter(|| Ok(UdpSocket::bind((end.address, 0))?));
    let (sender, receiver) = (bind(from)?, bind(to)?);
    let target = receiver.local_addr()?;
    receiver.set_read_timeout(Some(Duration::from_millis(100)))?;
    scope(|scope| {
        let (working, mut sent, mut received) = (scope.spawn(work), 0, 0);
        while !working.is_finished() {
            sender.send_to(&[0], target)?;
            sent += 1;
            received += i64::from(receiver.recv(&mut [0]).is_ok());
        }
        join(working);
        // Late datagrams are not lost.
        receiver.set_read_timeout(Some(Duration::from_secs(1)))?;
        while received < sent && receiver.recv(&mut [0]).is_ok() {
            received += 1;
        }
        Ok((sent - received, sent))
    })
}

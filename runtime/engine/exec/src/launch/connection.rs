//! A connection to the keeper, carrying requests, responses and exit events.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, Shutdown, shutdown};

use super::{ContainerExit, KeeperEvent, exit_from_record, lock};
use crate::channel;
use crate::error::ExecError;
use crate::protocol::{
    ContainerRecord, KeeperCommand, MAX_MESSAGE_BYTES, Message, Request, Response, VERSION, decode, encode,
};

/// How long to wait for a response from the keeper. Longer than its timeout for starting a container.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for sending a message and for receiving the handshake response.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the keeper may take to kill all containers and exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// The exit code reported when the real one is unknown.
const UNKNOWN_EXIT_CODE: i32 = 255;

type ResponseWithDescriptor = (Response, Option<OwnedFd>);

/// Optional protocol features that the keeper supports.
#[derive(Debug, Default)]
pub(super) struct KeeperFeatures {
    pub(super) deadlines: bool,
    pub(super) gates: bool,
    pub(super) sockets: bool,
}

#[derive(Debug)]
pub(super) struct Connection {
    socket: OwnedFd,
    next_request_number: AtomicU64,
    lost: AtomicBool,
    replaced: AtomicBool,
    closed: AtomicBool,
    pub(super) features: KeeperFeatures,
    /// Response channels by request ID. Each has capacity 1, so the reader thread never blocks.
    pending: Mutex<BTreeMap<u64, SyncSender<ResponseWithDescriptor>>>,
    /// Containers whose exit has not been reported yet.
    running: Mutex<BTreeSet<String>>,
    /// Used to wait for the reader thread, which closes this channel when it exits.
    reader_done: Mutex<Receiver<()>>,
}

impl Connection {
    /// Performs the handshake with the keeper and starts the reader thread. Also returns the containers that the keeper
    /// knows, both running and exited.
    pub(super) fn handshake(
        socket: OwnedFd,
        reports: SyncSender<KeeperEvent>,
    ) -> Result<(Arc<Self>, Vec<ContainerRecord>), ExecError> {
        let failed = || ExecError::io("handshake with the keeper");
        set_socket_timeout(&socket, Timeout::Send, Some(SOCKET_TIMEOUT)).map_err(failed())?;
        set_socket_timeout(&socket, Timeout::Recv, Some(SOCKET_TIMEOUT)).map_err(failed())?;

        let hello = KeeperCommand::Hello {
            version: VERSION,
            deadlines: true,
            gates: true,
            sockets: true,
        };
        send(&socket, 0, hello, &[])?;
        let (containers, features) = read_handshake(&socket)?;
        // From now on the reader thread waits for events, which may take any time.
        set_socket_timeout(&socket, Timeout::Recv, None).map_err(failed())?;

        let running = containers.iter().filter(|container| container.exit.is_none());
        let (reader_alive, reader_done) = sync_channel(0);
        let connection = Arc::new(Self {
            socket,
            next_request_number: AtomicU64::new(1),
            lost: AtomicBool::new(false),
            replaced: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            features,
            pending: Mutex::new(BTreeMap::new()),
            running: Mutex::new(running.map(|container| container.id.clone()).collect()),
            reader_done: Mutex::new(reader_done),
        });

        let reader = Arc::clone(&connection);
        thread::Builder::new()
            .name("keeper".to_owned())
            .spawn(move || {
                reader.read_loop(&reports);
                drop(reader_alive);
            })
            .map_err(ExecError::io("starting a thread"))?;
        Ok((connection, containers))
    }

    pub(super) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    pub(super) fn was_replaced(&self) -> bool {
        self.replaced.load(Ordering::Acquire)
    }

    /// Registers a container whose exit must be reported.
    pub(super) fn track_container(&self, id: &str) {
        lock(&self.running).insert(id.to_owned());
    }

    /// Unregisters a container that failed to start.
    pub(super) fn untrack_container(&self, id: &str) {
        lock(&self.running).remove(id);
    }

    /// Sends a request and waits for the response.
    pub(super) fn request(
        &self,
        ask: KeeperCommand,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<ResponseWithDescriptor, ExecError> {
        let number = self.next_request_number.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = sync_channel(1);
        lock(&self.pending).insert(number, sender);
        let sent = if self.is_lost() {
            Err(ExecError::KeeperGone)
        } else {
            send(&self.socket, number, ask, descriptors)
        };
        let response = sent.and_then(|()| {
            receiver.recv_timeout(RESPONSE_TIMEOUT).map_err(|error| match error {
                RecvTimeoutError::Disconnected => ExecError::KeeperGone,
                RecvTimeoutError::Timeout => ExecError::Timeout {
                    seconds: RESPONSE_TIMEOUT.as_secs(),
                },
            })
        });
        lock(&self.pending).remove(&number);
        response
    }

    /// Sends a request without waiting for the response.
    pub(super) fn send(&self, ask: KeeperCommand) -> Result<(), ExecError> {
        self.send_with(ask, &[])
    }

    pub(super) fn send_with(&self, ask: KeeperCommand, descriptors: &[BorrowedFd<'_>]) -> Result<(), ExecError> {
        send(
            &self.socket,
            self.next_request_number.fetch_add(1, Ordering::Relaxed),
            ask,
            descriptors,
        )
    }

    /// Asks the keeper to kill all containers and exit, and waits until it has.
    pub(super) fn stop_keeper(&self) -> Result<(), ExecError> {
        self.closed.store(true, Ordering::Release);
        self.send(KeeperCommand::End)?;
        match lock(&self.reader_done).recv_timeout(SHUTDOWN_TIMEOUT) {
            Ok(()) | Err(RecvTimeoutError::Disconnected) => Ok(()),
            Err(RecvTimeoutError::Timeout) => Err(ExecError::Timeout {
                seconds: SHUTDOWN_TIMEOUT.as_secs(),
            }),
        }
    }

    /// Closes the connection; containers keep running.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        // Ignore errors: the socket may already be closed.
        let _ = shutdown(&self.socket, Shutdown::Both);
    }

    fn read_loop(&self, reports: &SyncSender<KeeperEvent>) {
        let mut buffer = vec![0; MAX_MESSAGE_BYTES];
        while let Ok((count @ 1.., descriptors)) =
            channel::receive(self.socket.as_fd(), &mut buffer, RecvFlags::empty())
        {
            let Some(message) = decode(&buffer[..count]) else {
                tracing::error!("malformed message from the keeper");
                break;
            };
            self.handle_message(message, descriptors, reports);
        }
        self.on_disconnect(reports);
    }

    fn handle_message(&self, message: Message, descriptors: Vec<OwnedFd>, reports: &SyncSender<KeeperEvent>) {
        match message {
            Message::Response {
                number,
                answer: response,
            } => {
                let waiting = lock(&self.pending).remove(&number);
                if let Some(waiting) = waiting {
                    // Ignore a send error: the caller waiting for this response may have timed out.
                    let _ = waiting.try_send((response, descriptors.into_iter().next()));
                }
            }
            Message::Exited { id, exit: ended } => {
                lock(&self.running).remove(&id);
                // Ignore a send error: the keeper retains the exit status, so it is not lost.
                let _ = reports.send(KeeperEvent::Exited {
                    id,
                    exit: exit_from_record(ended),
                });
            }
            Message::Replaced => self.replaced.store(true, Ordering::Release),
            Message::Known(_) | Message::KeepsDeadlines | Message::KnowsGates | Message::HoldsSockets => {}
        }
    }

    /// Handles a lost connection to the keeper. If it died, reports its containers as exited
    /// with unknown status.
    fn on_disconnect(&self, reports: &SyncSender<KeeperEvent>) {
        self.lost.store(true, Ordering::Release);
        lock(&self.pending).clear();
        let running = std::mem::take(&mut *lock(&self.running));
        if self.closed.load(Ordering::Acquire) || self.was_replaced() {
            return;
        }
        tracing::error!(containers = running.len(), "lost the connection to the keeper");
        for id in running {
            let unknown_exit = ContainerExit {
                code: UNKNOWN_EXIT_CODE,
                signal: None,
                oom_killed: false,
                finished_at: SystemTime::now(),
            };
            let _ = reports.send(KeeperEvent::Exited { id, exit: unknown_exit });
        }
    }
}

fn send(socket: &OwnedFd, number: u64, ask: KeeperCommand, descriptors: &[BorrowedFd<'_>]) -> Result<(), ExecError> {
    let bytes = encode(&Request { number, ask });
    // Any send error means that the keeper is exiting or gone.
    channel::send(socket.as_fd(), &bytes, descriptors, SendFlags::empty()).map_err(|_| ExecError::KeeperGone)
}

/// Reads the handshake response, in which the keeper lists its containers and supported features.
fn read_handshake(socket: &OwnedFd) -> Result<(Vec<ContainerRecord>, KeeperFeatures), ExecError> {
    let mut buffer = vec![0; MAX_MESSAGE_BYTES];
    let mut containers = Vec::new();
    let mut features = KeeperFeatures::default();
    loop {
        let received = channel::receive(socket.as_fd(), &mut buffer, RecvFlags::empty());
        let (count, _) = received.map_err(|_| ExecError::KeeperGone)?;
        if count == 0 {
            return Err(ExecError::KeeperGone);
        }

        match decode(&buffer[..count]) {
            Some(Message::Known(container)) => containers.push(container),
            Some(Message::KeepsDeadlines) => features.deadlines = true,
            Some(Message::KnowsGates) => features.gates = true,
            Some(Message::HoldsSockets) => features.sockets = true,
            Some(Message::Response {
                answer: Response::Version(VERSION),
                ..
            }) => return Ok((containers, features)),
            Some(Message::Response {
                answer: Response::Version(found),
                ..
            }) => {
                return Err(ExecError::KeeperVersion { found, wanted: VERSION });
            }
            // Ignore an exit event that raced with the handshake: the handshake's container list reports that exit too.
            Some(Message::Exited { .. }) => {}
            Some(Message::Response { .. } | Message::Replaced) | None => return Err(ExecError::Malformed),
        }
    }
}

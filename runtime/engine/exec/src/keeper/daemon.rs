//! The keeper's connection to the daemon. There is only one at a time: a new connection replaces the old one.

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::epoll::EventFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, SocketFlags, accept_with};

use super::Keeper;
use super::container::{Container, Phase};
use super::poller::{EventSource, Token};
use super::start::NetworkGate;
use crate::channel;
use crate::launch::AttachStreams;
use crate::protocol::{
    HeldKind, KeeperCommand, MAX_MESSAGE_BYTES, Message, Request, Response, VERSION, decode, encode,
};
use crate::run_step::window_size;

/// Maximum messages queued for a slow daemon. At the limit the connection is dropped; the next one receives
/// the full state.
const MAX_QUEUED_MESSAGES: usize = 16 * 1024;

/// Maximum requests handled per event loop iteration; the rest stay in the socket.
const MAX_REQUESTS_PER_POLL: usize = 16;

#[derive(Debug)]
pub(super) struct Daemon {
    socket: OwnedFd,
    token: Token,
    send_queue: VecDeque<(Vec<u8>, Option<OwnedFd>)>,
    /// The daemon has sent `Hello` with a matching protocol version.
    handshake_done: bool,
}

impl Keeper {
    pub(super) fn accept(&mut self) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let Ok(socket) = accept_with(&self.listener, flags) else {
            return;
        };
        let peer = rustix::net::sockopt::socket_peercred(&socket);
        if !peer.is_ok_and(|peer| peer.uid == rustix::process::geteuid()) {
            return;
        }
        self.notify_daemon(&Message::Replaced);
        self.disconnect_daemon();
        if let Ok(token) = self.poller.watch_readable(socket.as_fd(), EventSource::Daemon) {
            self.daemon = Some(Daemon {
                socket,
                token,
                send_queue: VecDeque::new(),
                handshake_done: false,
            });
        }
    }

    fn disconnect_daemon(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            self.poller.unwatch(daemon.socket.as_fd(), daemon.token);
        }
        self.has_deadlines |= self.held_sockets.await_claims();
        // Abandon the starts in progress: their request IDs would be meaningless to the next daemon that connects.
        self.containers.values_mut().for_each(Container::abandon_start);
        if self.containers.is_empty() {
            // Disconnect clients that attached ahead of a start: with the daemon gone, their containers will
            // never start.
            self.clients.clear();
        }
    }

    pub(super) fn serve_daemon(&mut self, flags: EventFlags) {
        if flags.contains(EventFlags::OUT) {
            self.flush_daemon();
        }
        for _ in 0..MAX_REQUESTS_PER_POLL {
            let Some(daemon) = &self.daemon else {
                return;
            };
            let mut buffer = [0; MAX_MESSAGE_BYTES];
            match channel::receive(daemon.socket.as_fd(), &mut buffer, RecvFlags::DONTWAIT) {
                Ok((0, _)) => return self.disconnect_daemon(),
                Ok((count, descriptors)) => match decode(&buffer[..count]) {
                    Some(request) => self.handle_request(request, descriptors),
                    None => return self.disconnect_daemon(),
                },
                Err(Errno::AGAIN) => return,
                Err(_) => return self.disconnect_daemon(),
            }
        }
    }

    /// Carries out a request of the daemon. Any request other than `Hello` ends a connection that has not completed its
    /// handshake.
    fn handle_request(&mut self, request: Request, descriptors: Vec<OwnedFd>) {
        let Request { number, ask } = request;
        let handshake_done = self.daemon.as_ref().is_some_and(|daemon| daemon.handshake_done);

        match ask {
            KeeperCommand::Hello {
                version,
                deadlines,
                gates,
                sockets,
            } => {
                // Announce only the features that the daemon asked about, since an older one cannot decode the others.
                let features = [
                    deadlines.then_some(Message::KeepsDeadlines),
                    gates.then_some(Message::KnowsGates),
                    sockets.then_some(Message::HoldsSockets),
                ];
                self.handle_hello(number, version, features.into_iter().flatten());
            }
            _ if !handshake_done => self.disconnect_daemon(),

            KeeperCommand::Start => self.start(number, descriptors, NetworkGate::Absent, None),
            KeeperCommand::StartUntil { deadline } => {
                self.start(number, descriptors, NetworkGate::Absent, Some(deadline))
            }
            KeeperCommand::StartGated { deadline } => self.start(number, descriptors, NetworkGate::Sent, deadline),
            KeeperCommand::Postpone { id, deadline } => {
                if let Some(container) = self.containers.get_mut(&id) {
                    container.extend_deadline(deadline);
                }
                self.respond(number, Response::Done);
            }
            KeeperCommand::Signal { id, signal } => {
                let sent = self
                    .containers
                    .get(&id)
                    .is_some_and(|container| container.signal(signal));
                self.respond(number, if sent { Response::Done } else { Response::NotRunning });
            }
            KeeperCommand::Forget { id } => {
                self.forget_container(&id);
                self.respond(number, Response::Done);
            }

            KeeperCommand::Attach {
                id,
                stdin,
                stdout,
                stderr,
                raw,
                patient,
            } => {
                let streams = AttachStreams {
                    stdin,
                    stdout,
                    stderr,
                    raw,
                };
                // Older daemons do not understand `Attached`.
                let on_success = if patient { Response::Attached } else { Response::Done };
                self.handle_attach(number, &id, streams, on_success);
            }
            KeeperCommand::Resize { id, rows, columns } => {
                let response = self.resize_terminal(&id, rows, columns);
                self.respond(number, response);
            }

            KeeperCommand::Hold { owner, kind } => self.hold(owner, kind, descriptors),
            KeeperCommand::Claim { owner, kind } => {
                let descriptor = self.held_sockets.claim(&owner, kind);
                self.respond_with_fd(number, Response::Done, descriptor);
            }
            KeeperCommand::End => self.shut_down(),
        }
    }

    fn handle_attach(&mut self, number: u64, id: &str, streams: AttachStreams, on_success: Response) {
        match self.attach(id, streams) {
            Ok(Some(socket)) => self.respond_with_fd(number, on_success, Some(socket)),
            Ok(None) | Err(_) => self.respond(number, Response::TooManyClients),
        }
    }

    fn hold(&mut self, owner: Option<String>, kind: HeldKind, mut descriptors: Vec<OwnedFd>) {
        let Some(descriptor) = descriptors.pop() else {
            return;
        };

        let is_alive = |id: &String| self.containers.get(id).is_some_and(Container::is_alive);
        if owner.as_ref().is_none_or(is_alive) {
            self.held_sockets.hold(owner, kind, descriptor);
        }
    }

    fn handle_hello(&mut self, number: u64, version: u32, features: impl Iterator<Item = Message>) {
        if version == VERSION {
            features.for_each(|feature| self.notify_daemon(&feature));
            for state in self.container_states() {
                self.notify_daemon(&Message::Known(state));
            }
            if let Some(daemon) = &mut self.daemon {
                daemon.handshake_done = true;
            }
        }
        self.respond(number, Response::Version(VERSION));
    }

    /// Discards a container's state, deferring that until exit if it is still running. If it was never
    /// started, disconnects its attached clients.
    fn forget_container(&mut self, id: &str) {
        match self.containers.get_mut(id) {
            Some(container) => match container.phase {
                Phase::Starting { .. } | Phase::Running | Phase::Failed => container.forgotten = true,
                Phase::Exited(_) => {
                    self.remove_container(id);
                }
            },
            // Disconnect attached clients only after flushing their output: slow ones may still be reading
            // from the container's previous run.
            None => self.drain_clients(id),
        }
    }

    fn resize_terminal(&self, id: &str, rows: u16, columns: u16) -> Response {
        let Some(container) = self.containers.get(id).filter(|container| container.is_alive()) else {
            return Response::NotRunning;
        };
        let Some(terminal) = &container.terminal else {
            return Response::NoTerminal;
        };
        match rustix::termios::tcsetwinsize(terminal, window_size(rows, columns)) {
            Ok(()) => Response::Done,
            Err(_) => Response::NotRunning,
        }
    }

    fn shut_down(&mut self) {
        self.shutting_down = true;
        for container in self.containers.values() {
            container.kill();
        }
    }

    pub(super) fn respond(&mut self, number: u64, response: Response) {
        self.respond_with_fd(number, response, None);
    }

    /// Responds to a start request, unless the daemon that sent it has disconnected.
    pub(super) fn respond_to_start(&mut self, number: Option<u64>, response: Response) {
        if let Some(number) = number {
            self.respond(number, response);
        }
    }

    fn respond_with_fd(&mut self, number: u64, response: Response, descriptor: Option<OwnedFd>) {
        self.send_to_daemon(
            encode(&Message::Response {
                number,
                answer: response,
            }),
            descriptor,
        );
    }

    /// Notifies the daemon if it is connected. Otherwise the next daemon gets the state in its handshake.
    pub(super) fn notify_daemon(&mut self, message: &Message) {
        self.send_to_daemon(encode(message), None);
    }

    fn send_to_daemon(&mut self, bytes: Vec<u8>, descriptor: Option<OwnedFd>) {
        let Some(daemon) = &mut self.daemon else {
            return;
        };
        if daemon.send_queue.len() >= MAX_QUEUED_MESSAGES {
            return self.disconnect_daemon();
        }
        daemon.send_queue.push_back((bytes, descriptor));
        self.flush_daemon();
    }

    fn flush_daemon(&mut self) {
        let Some(daemon) = &mut self.daemon else {
            return;
        };
        while let Some((bytes, descriptor)) = daemon.send_queue.front() {
            let descriptors: Vec<_> = descriptor.iter().map(AsFd::as_fd).collect();
            match channel::send(daemon.socket.as_fd(), bytes, &descriptors, SendFlags::DONTWAIT) {
                Ok(()) => drop(daemon.send_queue.pop_front()),
                Err(Errno::AGAIN) => break,
                Err(_) => return self.disconnect_daemon(),
            }
        }
        let mut flags = EventFlags::IN;
        flags.set(EventFlags::OUT, !daemon.send_queue.is_empty());
        self.poller.modify_interest(daemon.socket.as_fd(), daemon.token, flags);
    }
}

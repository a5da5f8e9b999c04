//! Answers datagrams, on threads of their own: nothing but the kernel stands between a question and its answer.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use berth_dns::{
    DropCounter, PacketInfo, QueryDropReason, enlarge_recv_buffer, recv_cmsg_buffer, send_cmsg_buffer,
    send_from, socket_address,
};
use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg};
use tokio::sync::Semaphore;

use super::cache::ResponseCache;
use super::server::{MAX_QUERY_BYTES, Server};

/// Threads of one port: one for two processors, as those who ask need some too, but not more than these. Each waits for
/// questions, and does nothing else.
const MAX_THREADS: usize = 4;

/// Questions that are taken from the kernel together, and answers that are handed to it together: under load that is half of the
/// work. Further ones wait in the kernel.
const BATCH_SIZE: usize = 32;

/// Questions that wait for others at the same time; further ones are dropped, and asked again by whoever asks.
const MAX_FORWARDED_QUERIES: usize = 1024;

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Where the kernel says who asks, and is told whom to answer.
type Headers = MultiHeaders<SockaddrStorage>;

/// The length of a question, who asks, and at which address of this host if the port has them all.
type ReceivedQuery = (usize, SockaddrStorage, Option<IpAddr>);

/// Answers until it is dropped.
#[derive(Debug)]
pub(super) struct UdpServer(Arc<UdpServerState>);

#[derive(Debug)]
struct UdpServerState {
    socket: UdpSocket,
    /// The port stands at all addresses: this is the one that means them all.
    wildcard: Option<IpAddr>,
    bind_ip: IpAddr,
    server: Arc<Server>,
    /// For those who ask from this host, and for all others.
    caches: [ResponseCache; 2],
    forwarded: Arc<Semaphore>,
    drops: DropCounter,
    stopping: AtomicBool,
}

impl UdpServer {
    /// Begins to answer.
    pub(super) fn serve(socket: UdpSocket, server: Arc<Server>) -> io::Result<Self> {
        let own = socket.local_addr()?;
        enlarge_recv_buffer(&socket)?;
        let wildcard = PacketInfo::enable(&socket, own)?.then_some(own.ip());
        let port = Arc::new(UdpServerState {
            socket,
            wildcard,
            bind_ip: own.ip(),
            server,
            caches: Default::default(),
            forwarded: Arc::new(Semaphore::new(MAX_FORWARDED_QUERIES)),
            drops: DropCounter::default(),
            stopping: AtomicBool::new(false),
        });
        let serving = Self(Arc::clone(&port));
        let processors = thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..(processors / 2).clamp(1, MAX_THREADS) {
            let port = Arc::clone(&port);
            thread::Builder::new()
                .name("dns".to_owned())
                .spawn(move || port.run())?;
        }
        Ok(serving)
    }
}

impl Drop for UdpServer {
    fn drop(&mut self) {
        self.0.stopping.store(true, Ordering::Relaxed);
        // A word to each thread that waits for one; with a full queue none waits.
        if let Ok(mut own) = self.0.socket.local_addr() {
            if own.ip().is_unspecified() {
                own.set_ip(match own {
                    SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                    SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
                });
            }
            for _ in 0..MAX_THREADS {
                let _ = self.0.socket.send_to(&[], own);
            }
        }
    }
}

impl UdpServerState {
    fn run(self: Arc<Self>) {
        let mut queries = vec![[0; MAX_QUERY_BYTES]; BATCH_SIZE];
        let mut responses = vec![Vec::new(); BATCH_SIZE];
        let sent = &mut MultiHeaders::preallocate(BATCH_SIZE, self.wildcard.map(|_| send_cmsg_buffer()));
        while !self.stopping.load(Ordering::Relaxed) {
            match self.receive(&mut queries) {
                // The word to end is no question: nothing is begun for it.
                Ok(_) if self.stopping.load(Ordering::Relaxed) => {}
                Ok(received) => self.handle_batch(&queries, &received, sent, &mut responses),
                Err(Errno::EINTR) => {}
                Err(error) => {
                    tracing::debug!(%error, "a socket of DNS failed");
                    thread::sleep(ERROR_BACKOFF);
                }
            }
        }
    }

    /// Waits for a question, and takes all that are there.
    fn receive(&self, queries: &mut [[u8; MAX_QUERY_BYTES]]) -> nix::Result<Vec<ReceivedQuery>> {
        // New ones each time: the kernel leaves in them only as much room for its words as the last ones took.
        let mut headers = Headers::preallocate(BATCH_SIZE, Some(recv_cmsg_buffer()));
        let slices = queries.iter_mut().map(|query| [IoSliceMut::new(query)]);
        let mut slices: Vec<[IoSliceMut<'_>; 1]> = slices.collect();
        let socket = self.socket.as_raw_fd();
        let received = recvmmsg(
            socket,
            &mut headers,
            slices.iter_mut(),
            MsgFlags::MSG_WAITFORONE,
            None,
        )?;
        Ok(received
            .filter_map(|message| {
                QueryDropReason::BufferFull.count(self.drops.since(&message));
                let local_ip = self
                    .wildcard
                    .map(|all| PacketInfo::destination_of(&message).unwrap_or(all));
                Some((message.bytes, message.address?, local_ip))
            })
            .collect())
    }

    /// Answers at once what can be, and has the rest answered later.
    fn handle_batch(
        self: &Arc<Self>,
        queries: &[[u8; MAX_QUERY_BYTES]],
        received: &[ReceivedQuery],
        headers: &mut Headers,
        responses: &mut [Vec<u8>],
    ) {
        let (mut clients, mut local_ips) = (
            Vec::with_capacity(received.len()),
            Vec::with_capacity(received.len()),
        );
        for (query, (length, from, local_ip)) in queries.iter().zip(received) {
            let query = &query[..*length];
            let Some(response) = responses.get_mut(clients.len()) else {
                break;
            };
            let is_local = socket_address(from)
                .is_some_and(|from| self.server.is_local(from.ip(), local_ip.unwrap_or(self.bind_ip)));
            if self.answer(query, is_local, response) {
                clients.push(Some(*from));
                local_ips.push(*local_ip);
            } else if let Some(from) = socket_address(from) {
                self.answer_later(query, from, *local_ip);
            }
        }
        let mut done = 0;
        for group in local_ips.chunk_by(|one, next| one == next) {
            let range = done..done + group.len();
            self.send(headers, &responses[range.clone()], &clients[range], group[0]);
            done += group.len();
        }
    }

    fn answer(&self, query: &[u8], is_local: bool, answer: &mut Vec<u8>) -> bool {
        let server = &self.server;
        let build = |rotation| server.local_response(query, is_local, rotation);
        let cache = &self.caches[usize::from(is_local)];
        server.is_ready() && cache.answer(server.version(), query, answer, build)
    }

    fn answer_later(self: &Arc<Self>, query: &[u8], from: SocketAddr, local_ip: Option<IpAddr>) {
        let Ok(permit) = Arc::clone(&self.forwarded).try_acquire_owned() else {
            QueryDropReason::TooManyForwarded.count(1);
            return;
        };
        let (port, query) = (Arc::clone(self), query.to_vec());
        self.server.spawn(async move {
            let client = (from.ip(), local_ip.unwrap_or(port.bind_ip));
            if let Some(response) = port.server.answer(&query, false, client).await
                && let Err(error) = send_from(&port.socket, &response, local_ip, from)
            {
                tracing::debug!(%error, "a DNS answer was not sent");
            }
            drop(permit);
        });
    }

    /// Sends answers to those who asked at one address. One that cannot be sent keeps no other back.
    fn send(
        &self,
        headers: &mut Headers,
        responses: &[Vec<u8>],
        clients: &[Option<SockaddrStorage>],
        local_ip: Option<IpAddr>,
    ) {
        let source = local_ip.map(PacketInfo::new);
        let source: Option<ControlMessage<'_>> = source.as_ref().map(PacketInfo::message);
        let mut done = 0;
        while done < responses.len() {
            let slices = responses[done..].iter().map(|answer| [IoSlice::new(answer)]);
            let slices: Vec<[IoSlice<'_>; 1]> = slices.collect();
            let socket = self.socket.as_raw_fd();
            let sent = sendmmsg(
                socket,
                headers,
                &slices,
                &clients[done..],
                source.as_slice(),
                MsgFlags::empty(),
            );
            done += match sent {
                Ok(sent) => sent.count().max(1),
                Err(error) => {
                    tracing::debug!(%error, "a DNS answer was not sent");
                    1
                }
            };
        }
    }
}

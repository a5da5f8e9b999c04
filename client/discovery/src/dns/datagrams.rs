//! Answers datagrams, on threads of their own: nothing but the kernel stands between a question and its answer.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use berth_dns::{
    DroppedQuestion, Drops, Source, answer_space, send_from, socket_address, source_space, widen,
};
use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg};
use tokio::sync::Semaphore;

use super::cache::Cache;
use super::server::{QUESTION, Server};

/// Threads of one port: one for two processors, as those who ask need some too, but not more than these. Each waits for
/// questions, and does nothing else.
const MOST_THREADS: usize = 4;

/// Questions that are taken from the kernel together, and answers that are handed to it together: under load that is half of the
/// work. Further ones wait in the kernel.
const BATCH: usize = 32;

/// Questions that wait for others at the same time; further ones are dropped, and asked again by whoever asks.
const FORWARDED: usize = 1024;

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const PAUSE: Duration = Duration::from_millis(100);

/// Where the kernel says who asks, and is told whom to answer.
type Headers = MultiHeaders<SockaddrStorage>;

/// The length of a question, who asks, and at which address of this host if the port has them all.
type Taken = (usize, SockaddrStorage, Option<IpAddr>);

/// Answers until it is dropped.
#[derive(Debug)]
pub(super) struct Datagrams(Arc<Port>);

#[derive(Debug)]
struct Port {
    socket: UdpSocket,
    /// The port stands at all addresses: this is the one that means them all.
    everywhere: Option<IpAddr>,
    own: IpAddr,
    server: Arc<Server>,
    /// For those who ask from this host, and for all others.
    caches: [Cache; 2],
    forwarded: Arc<Semaphore>,
    drops: Drops,
    ends: AtomicBool,
}

impl Datagrams {
    /// Begins to answer.
    pub(super) fn serve(socket: UdpSocket, server: Arc<Server>) -> io::Result<Self> {
        let own = socket.local_addr()?;
        widen(&socket)?;
        let everywhere = Source::request(&socket, own)?.then_some(own.ip());
        let port = Arc::new(Port {
            socket,
            everywhere,
            own: own.ip(),
            server,
            caches: Default::default(),
            forwarded: Arc::new(Semaphore::new(FORWARDED)),
            drops: Drops::default(),
            ends: AtomicBool::new(false),
        });
        let serving = Self(Arc::clone(&port));
        let processors = thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..(processors / 2).clamp(1, MOST_THREADS) {
            let port = Arc::clone(&port);
            thread::Builder::new()
                .name("dns".to_owned())
                .spawn(move || port.run())?;
        }
        Ok(serving)
    }
}

impl Drop for Datagrams {
    fn drop(&mut self) {
        self.0.ends.store(true, Ordering::Relaxed);
        // A word to each thread that waits for one; with a full queue none waits.
        if let Ok(mut own) = self.0.socket.local_addr() {
            if own.ip().is_unspecified() {
                own.set_ip(match own {
                    SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                    SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
                });
            }
            for _ in 0..MOST_THREADS {
                let _ = self.0.socket.send_to(&[], own);
            }
        }
    }
}

impl Port {
    fn run(self: Arc<Self>) {
        let mut questions = vec![[0; QUESTION]; BATCH];
        let mut answers = vec![Vec::new(); BATCH];
        let sent = &mut MultiHeaders::preallocate(BATCH, self.everywhere.map(|_| answer_space()));
        while !self.ends.load(Ordering::Relaxed) {
            match self.receive(&mut questions) {
                // The word to end is no question: nothing is begun for it.
                Ok(_) if self.ends.load(Ordering::Relaxed) => {}
                Ok(taken) => self.take(&questions, &taken, sent, &mut answers),
                Err(Errno::EINTR) => {}
                Err(error) => {
                    tracing::debug!(%error, "a socket of DNS failed");
                    thread::sleep(PAUSE);
                }
            }
        }
    }

    /// Waits for a question, and takes all that are there.
    fn receive(&self, questions: &mut [[u8; QUESTION]]) -> nix::Result<Vec<Taken>> {
        // New ones each time: the kernel leaves in them only as much room for its words as the last ones took.
        let mut headers = Headers::preallocate(BATCH, Some(source_space()));
        let slices = questions.iter_mut().map(|question| [IoSliceMut::new(question)]);
        let mut slices: Vec<[IoSliceMut<'_>; 1]> = slices.collect();
        let socket = self.socket.as_raw_fd();
        let taken = recvmmsg(
            socket,
            &mut headers,
            slices.iter_mut(),
            MsgFlags::MSG_WAITFORONE,
            None,
        )?;
        Ok(taken
            .filter_map(|message| {
                DroppedQuestion::NoRoom.count(self.drops.since(&message));
                let asked = self.everywhere.map(|all| Source::of(&message).unwrap_or(all));
                Some((message.bytes, message.address?, asked))
            })
            .collect())
    }

    /// Answers at once what can be, and has the rest answered later.
    fn take(
        self: &Arc<Self>,
        questions: &[[u8; QUESTION]],
        taken: &[Taken],
        headers: &mut Headers,
        answers: &mut [Vec<u8>],
    ) {
        let (mut askers, mut places) = (Vec::with_capacity(taken.len()), Vec::with_capacity(taken.len()));
        for (question, (length, from, asked)) in questions.iter().zip(taken) {
            let question = &question[..*length];
            let Some(answer) = answers.get_mut(askers.len()) else {
                break;
            };
            let is_here = socket_address(from)
                .is_some_and(|from| self.server.is_here(from.ip(), asked.unwrap_or(self.own)));
            if self.answer(question, is_here, answer) {
                askers.push(Some(*from));
                places.push(*asked);
            } else if let Some(from) = socket_address(from) {
                self.answer_later(question, from, *asked);
            }
        }
        let mut done = 0;
        for place in places.chunk_by(|one, next| one == next) {
            let these = done..done + place.len();
            self.send(headers, &answers[these.clone()], &askers[these], place[0]);
            done += place.len();
        }
    }

    fn answer(&self, question: &[u8], is_here: bool, answer: &mut Vec<u8>) -> bool {
        let server = &self.server;
        let make = |turn| server.own_answer(question, is_here, turn);
        let cache = &self.caches[usize::from(is_here)];
        server.is_ready() && cache.answer(server.version(), question, answer, make)
    }

    fn answer_later(self: &Arc<Self>, question: &[u8], from: SocketAddr, asked: Option<IpAddr>) {
        let Ok(place) = Arc::clone(&self.forwarded).try_acquire_owned() else {
            DroppedQuestion::TooMany.count(1);
            return;
        };
        let (port, question) = (Arc::clone(self), question.to_vec());
        self.server.spawn(async move {
            let asker = (from.ip(), asked.unwrap_or(port.own));
            if let Some(answer) = port.server.answer(&question, false, asker).await
                && let Err(error) = send_from(&port.socket, &answer, asked, from)
            {
                tracing::debug!(%error, "a DNS answer was not sent");
            }
            drop(place);
        });
    }

    /// Sends answers to those who asked at one address. One that cannot be sent keeps no other back.
    fn send(
        &self,
        headers: &mut Headers,
        answers: &[Vec<u8>],
        askers: &[Option<SockaddrStorage>],
        asked: Option<IpAddr>,
    ) {
        let source = asked.map(Source::new);
        let source: Option<ControlMessage<'_>> = source.as_ref().map(Source::message);
        let mut done = 0;
        while done < answers.len() {
            let slices = answers[done..].iter().map(|answer| [IoSlice::new(answer)]);
            let slices: Vec<[IoSlice<'_>; 1]> = slices.collect();
            let socket = self.socket.as_raw_fd();
            let sent = sendmmsg(
                socket,
                headers,
                &slices,
                &askers[done..],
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

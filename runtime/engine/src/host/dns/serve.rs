//! Answers containers on their sockets until the task is aborted.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use berth_dns::{
    HostServers, ServiceAnswer, ServiceNames, fit_foreign, read_message, refuse, without_name, write_message,
};
use berth_exec::NameSockets;
use hickory_resolver::proto::op::ResponseCode;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::answer::{Outcome, answer};
use super::table::NameTable;
use super::turns::Turns;

/// Questions of one container that are being answered; further ones are dropped, and asked again by whoever asks.
const AT_ONCE: usize = 1024;

/// Streams of one container; further ones wait to be accepted, or are closed where several containers ask.
const STREAMS: usize = 64;

/// Streams of all containers that ask at one place; further ones wait to be accepted.
const STREAMS_OF_ALL: usize = 1024;

/// Containers that are counted each for itself; beyond that, those that ask nothing are forgotten.
const MOST_SHARES: usize = 1024;

/// How long a stream may say nothing, or take nothing.
const IDLE: Duration = Duration::from_secs(10);

/// The longest question, in bytes: a longer datagram is cut, and no question then; a stream ends with it.
const QUESTION: usize = 4096;

/// How often a question is asked again when something had to be found out for it. Once is enough, unless services change.
const TRIES: usize = 3;

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const PAUSE: Duration = Duration::from_millis(100);

/// Who asks.
#[derive(Debug, Clone)]
pub(super) enum Asker {
    /// A container, by its id.
    Container(Arc<str>),
    /// Those of the engine's own network, known by their addresses.
    Neighbours,
}

impl Asker {
    /// Whose share a question from this address takes. A container alone has one, whichever of its addresses it asks from.
    fn share(&self, from: IpAddr) -> IpAddr {
        match self {
            Self::Container(_) => Ipv4Addr::UNSPECIFIED.into(),
            Self::Neighbours => from,
        }
    }
}

/// Who asks, and by what it is answered.
#[derive(Debug, Clone)]
pub(super) struct Resolver {
    pub(super) asker: Asker,
    pub(super) table: watch::Receiver<NameTable>,
    pub(super) names: Option<Arc<dyn ServiceNames>>,
    pub(super) servers: Arc<HostServers>,
    pub(super) turns: Arc<Turns>,
}

/// What each container may have at once, so that one keeps no other out.
#[derive(Debug)]
struct Shares {
    of_each: usize,
    taken: BTreeMap<IpAddr, Arc<Semaphore>>,
}

impl Shares {
    fn new(of_each: usize) -> Self {
        Self {
            of_each,
            taken: BTreeMap::new(),
        }
    }

    /// None when it has all of its share.
    fn take(&mut self, from: IpAddr) -> Option<OwnedSemaphorePermit> {
        if self.taken.len() >= MOST_SHARES {
            let of_each = self.of_each;
            self.taken.retain(|_, share| share.available_permits() < of_each);
        }
        let share = self.taken.entry(from);
        let share = share.or_insert_with(|| Arc::new(Semaphore::new(self.of_each)));
        Arc::clone(share).try_acquire_owned().ok()
    }
}

pub(super) async fn serve(resolver: Resolver, sockets: NameSockets) {
    let opened = UdpSocket::from_std(sockets.datagrams)
        .and_then(|datagrams| Ok((datagrams, TcpListener::from_std(sockets.streams)?)));
    match opened {
        Ok((socket, listener)) => {
            tokio::join!(
                datagrams(resolver.clone(), Arc::new(socket)),
                streams(resolver, listener)
            );
        }
        Err(error) => {
            tracing::error!(asker = ?resolver.asker, %error, "the resolver of containers cannot be served");
        }
    }
}

impl Resolver {
    async fn answer(&self, from: IpAddr, question: &[u8], stream: bool) -> Option<Vec<u8>> {
        let resident = || self.table.borrow().container_at(from).map(str::to_owned);
        let container = match &self.asker {
            Asker::Container(id) => Some(id.to_string()),
            Asker::Neighbours => resident(),
        };
        let Some(container) = container else {
            // Somebody else who reaches the bridge, as the host does.
            return refuse(question, ResponseCode::Refused);
        };
        let known = answer((&self.table.borrow(), &self.turns), &container, question, stream);
        match known {
            Outcome::Answer(bytes) => return Some(bytes),
            Outcome::Ignore => return None,
            Outcome::Ask => {}
        }
        if let Some(answer) = self.of_service(&container, question, stream).await {
            return Some(answer);
        }
        if let Some(answer) = without_name(question, |address| self.table.borrow().is_inside(address)) {
            return Some(answer);
        }
        let servers = self.table.borrow().servers(&container).map(<[IpAddr]>::to_vec);
        let answer = match servers.as_deref() {
            None => None,
            Some([]) => self.servers.ask(question, stream, &[]).await,
            Some(own) => {
                let answer = berth_dns::ask(own, question, stream).await;
                answer.and_then(|answer| fit_foreign(answer, question, stream))
            }
        };
        answer.or_else(|| refuse(question, ResponseCode::ServFail))
    }

    async fn of_service(&self, container: &str, question: &[u8], stream: bool) -> Option<Vec<u8>> {
        let names = self.names.as_ref()?;
        for _ in 0..TRIES {
            let answered = names.answer(question, stream, &|place| {
                self.table.borrow().reach(container, place)
            });
            match answered {
                ServiceAnswer::Message(answer) => return Some(answer),
                ServiceAnswer::Unknown => return None,
                ServiceAnswer::Later(found_out) => found_out.await,
            }
        }
        refuse(question, ResponseCode::ServFail)
    }
}

async fn datagrams(resolver: Resolver, socket: Arc<UdpSocket>) {
    let mut shares = Shares::new(AT_ONCE);
    // Ends with this future: no answer outlives its container.
    let mut answers = JoinSet::new();
    let mut buffer = vec![0; QUESTION];
    loop {
        let (length, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                pause(&resolver, &error).await;
                continue;
            }
        };
        while answers.try_join_next().is_some() {}
        let Some(place) = shares.take(resolver.asker.share(from.ip())) else {
            continue;
        };
        let (resolver, socket, question) = (resolver.clone(), Arc::clone(&socket), buffer[..length].to_vec());
        answers.spawn(async move {
            if let Some(answer) = resolver.answer(from.ip(), &question, false).await {
                send(&socket, &answer, from).await;
            }
            drop(place);
        });
    }
}

async fn send(socket: &UdpSocket, answer: &[u8], to: SocketAddr) {
    if let Err(error) = socket.send_to(answer, to).await {
        tracing::debug!(%error, "an answer was not sent");
    }
}

async fn streams(resolver: Resolver, listener: TcpListener) {
    let places = Arc::new(Semaphore::new(match &resolver.asker {
        Asker::Container(_) => STREAMS,
        Asker::Neighbours => STREAMS_OF_ALL,
    }));
    let mut shares = Shares::new(STREAMS);
    let mut talks = JoinSet::new();
    loop {
        let Ok(place) = Arc::clone(&places).acquire_owned().await else {
            return;
        };
        while talks.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, from)) => {
                let Some(share) = shares.take(resolver.asker.share(from.ip())) else {
                    continue;
                };
                let resolver = resolver.clone();
                talks.spawn(async move {
                    if let Err(error) = talk(&resolver, from.ip(), stream).await {
                        tracing::debug!(%error, "a stream of questions ended");
                    }
                    drop(share);
                    drop(place);
                });
            }
            Err(error) => pause(&resolver, &error).await,
        }
    }
}

async fn talk(resolver: &Resolver, from: IpAddr, mut stream: TcpStream) -> io::Result<()> {
    loop {
        let Ok(question) = timeout(IDLE, read_message(&mut stream, QUESTION)).await else {
            return Ok(());
        };
        let Some(answer) = resolver.answer(from, &question?, true).await else {
            return Ok(());
        };
        // Who does not take its answer has no place here either.
        timeout(IDLE, write_message(&mut stream, &answer)).await??;
    }
}

async fn pause(resolver: &Resolver, error: &io::Error) {
    tracing::debug!(asker = ?resolver.asker, %error, "a socket of a resolver failed");
    tokio::time::sleep(PAUSE).await;
}

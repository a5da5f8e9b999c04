//! What answers every question, however it came: the services from their copy, other names by the host's servers.

use std::fmt::Debug;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use berth_dns::{refuse, without_name};
use berth_sdk::EtcdClient;
use hickory_resolver::proto::op::ResponseCode;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::answer::{QuestionContext, Reply, answer};
use super::hosts::Hosts;
use super::others::Others;
use super::zone::Zone;
use crate::services::{SharedServices, follow, read_once};

/// The longest question, in bytes: a longer datagram is cut, and cannot be read then; a connection ends with it.
pub(super) const QUESTION: usize = 4096;

/// How long the first question waits for the services; those after it are told that there are none yet.
const FIRST_READ: Duration = Duration::from_secs(3);

/// How often a question is answered anew when addresses of hosts had to be looked up. Once is enough, unless services change.
const TRIES: usize = 3;

/// Tells whether an address is in a network of containers.
pub type InNetworks = Box<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// The networks of the containers that run beside this server.
pub trait ContainerNetworks: Debug + Send + Sync {
    /// The networks as they are now.
    fn current(&self) -> Pin<Box<dyn Future<Output = InNetworks> + Send + '_>>;
}

/// The copy of the services, which is kept from the first question on: a store that nobody asks by DNS has no work with it.
#[derive(Debug)]
pub(super) struct Following {
    store: Option<EtcdClient>,
    begun: OnceCell<()>,
    /// Ends with this.
    task: Mutex<JoinSet<()>>,
}

impl Following {
    /// Begins with the first question.
    pub(super) fn when_asked(store: EtcdClient) -> Self {
        Self {
            store: Some(store),
            begun: OnceCell::new(),
            task: Mutex::default(),
        }
    }

    /// Somebody else keeps the copy.
    pub(super) fn elsewhere() -> Self {
        Self {
            store: None,
            begun: OnceCell::new_with(Some(())),
            task: Mutex::default(),
        }
    }

    async fn begin(&self, services: &SharedServices) {
        let begin = async || {
            let Some(store) = &self.store else { return };
            // One that does not answer is told of by what follows it.
            let _ = timeout(FIRST_READ, read_once(store, services)).await;
            let mut task = self.task.lock().unwrap_or_else(PoisonError::into_inner);
            task.spawn(follow(store.clone(), services.clone()));
        };
        self.begun.get_or_init(begin).await;
    }
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) following: Following,
    pub(super) services: SharedServices,
    pub(super) zone: Arc<Zone>,
    pub(super) others: Others,
    pub(super) hosts: Arc<Hosts>,
    pub(super) runtime: Handle,
    /// Knows who is a container.
    pub(super) containers: Arc<OnceLock<Box<dyn ContainerNetworks>>>,
}

impl Server {
    /// What own answers are made of: they are good as long as it stays.
    pub(super) fn version(&self) -> u64 {
        self.services.version()
    }

    /// Whether a question comes from this host, or from a container of its engine, to this address.
    pub(super) fn is_here(&self, from: IpAddr, asked: IpAddr) -> bool {
        let from = from.to_canonical();
        let is_resident = || self.services.home().is_some_and(|home| home.has(from));
        from.is_loopback() || from == asked.to_canonical() || is_resident()
    }

    fn reply(
        &self,
        question: &[u8],
        (stream, is_here): (bool, bool),
        turn: Option<usize>,
        hosts: Option<&Hosts>,
    ) -> Reply {
        let context = QuestionContext {
            zone: &self.zone,
            stream,
            turn,
            reach: None,
            is_here,
            home: self.services.home(),
            hosts,
        };
        self.services
            .look(|services| answer(services, question, &context))
    }

    /// The answer by UDP if nobody else has to be asked; none for what is no question, too.
    pub(super) fn own_answer(&self, question: &[u8], is_here: bool, turn: Option<usize>) -> Option<Vec<u8>> {
        match self.reply(question, (false, is_here), turn, None) {
            Reply::Answer(answer) => Some(answer),
            Reply::Elsewhere | Reply::Hosts(_) | Reply::Ignore => None,
        }
    }

    /// The services are known, as far as they can be.
    pub(super) fn is_ready(&self) -> bool {
        self.following.begun.initialized()
    }

    /// Answers when that may take its time. Others are asked only for those on this host and in containers of its engine: for
    /// the world this is no resolver. `asked` is the address of this host that the question came to.
    pub(super) async fn answer(
        &self,
        question: &[u8],
        stream: bool,
        (from, asked): (IpAddr, IpAddr),
    ) -> Option<Vec<u8>> {
        self.following.begin(&self.services).await;
        match self
            .reply_with_hosts(question, (stream, self.is_here(from, asked)))
            .await
        {
            Reply::Answer(answer) => return Some(answer),
            Reply::Ignore => return None,
            Reply::Hosts(_) => return refuse(question, ResponseCode::ServFail),
            Reply::Elsewhere => {}
        }
        let is_inside = self.networks().await;
        let from = from.to_canonical();
        if !from.is_loopback() && !is_inside(from) {
            return refuse(question, ResponseCode::Refused);
        }
        if let Some(answer) = without_name(question, &is_inside) {
            return Some(answer);
        }
        let answer = self.others.ask(question, stream).await;
        answer.or_else(|| refuse(question, ResponseCode::ServFail))
    }

    /// The same, with the addresses of all hosts.
    async fn reply_with_hosts(&self, question: &[u8], context: (bool, bool)) -> Reply {
        let mut reply = self.reply(question, context, None, Some(&self.hosts));
        for _ in 0..TRIES {
            let Reply::Hosts(names) = reply else { break };
            Arc::clone(&self.hosts).look_up(names).await;
            reply = self.reply(question, context, None, Some(&self.hosts));
        }
        reply
    }

    /// Tells the addresses in the networks of this process's containers.
    async fn networks(&self) -> InNetworks {
        match self.containers.get() {
            Some(networks) => networks.current().await,
            None => Box::new(|_| false),
        }
    }

    /// Keeps the copy of the services no more: the store is about to go.
    pub(super) fn end(&self) {
        let mut task = self.following.task.lock().unwrap_or_else(PoisonError::into_inner);
        task.abort_all();
    }

    /// Does what has to wait for others.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(work);
    }
}

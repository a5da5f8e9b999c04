//! The keys API on a host whose store is no member: each connection goes on to one that is.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::random_word;
use crate::refusal::Refusal;
use crate::ways::{Purpose, Ways, probe_closely, probe_silence};

/// How long the addresses may still belong to the store that has just ended.
const HELD: Duration = Duration::from_secs(5);
/// Pause after a failed accept or bind.
const PAUSE: Duration = Duration::from_millis(50);

/// Serves until it is dropped.
#[derive(Debug)]
pub struct Relay {
    tasks: JoinSet<()>,
}

/// What the connections share.
#[derive(Debug)]
struct Way {
    ways: Arc<Ways>,
    /// `HOST:PORT` of hosts with a member.
    members: watch::Receiver<Vec<String>>,
    /// The member that answered last.
    preferred: AtomicUsize,
}

impl Relay {
    /// Takes the addresses.
    pub(crate) async fn start(
        addresses: &[SocketAddr],
        ways: Arc<Ways>,
        members: watch::Receiver<Vec<String>>,
    ) -> Result<Self, Refusal> {
        let way = Arc::new(Way {
            ways,
            members,
            // Gateways begin with different members, which share the work then.
            preferred: AtomicUsize::new(random_word()?.bytes().map(usize::from).sum()),
        });
        let mut tasks = JoinSet::new();
        for address in addresses {
            let listener = bind(*address).await;
            let listener =
                listener.map_err(|error| Refusal::failed(&format!("listening on {address}"), &error))?;
            tasks.spawn(accept(listener, Arc::clone(&way)));
        }
        Ok(Self { tasks })
    }

    /// Returns when the addresses are free. A relay that is only dropped gives them up a moment later.
    pub(crate) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

/// Takes an address that another part of this process may still hold.
pub(crate) async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let begun = Instant::now();
    loop {
        match TcpListener::bind(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && begun.elapsed() < HELD => {
                sleep(PAUSE).await;
            }
            bound => return bound,
        }
    }
}

async fn accept(listener: TcpListener, way: Arc<Way>) {
    // They end with the relay.
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((client, _)) => {
                let way = Arc::clone(&way);
                connections.spawn(async move {
                    if let Err(error) = way.attend(client).await {
                        tracing::debug!(%error, "a connection to the cluster's store ended");
                    }
                });
            }
            Err(error) => {
                tracing::debug!(%error, "a connection was not taken");
                sleep(PAUSE).await;
            }
        }
    }
}

impl Way {
    async fn attend(&self, mut client: TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        probe_silence(&client)?;
        let members = self.members.borrow().clone();
        let first = self.preferred.load(Ordering::Relaxed);
        let mut last = io::Error::new(io::ErrorKind::NotFound, "no member of the store is known");
        for number in first..first + members.len() {
            let number = number % members.len();
            match self.ways.call(&members[number], Purpose::Store).await {
                Ok(mut member) => {
                    self.preferred.store(number, Ordering::Relaxed);
                    probe_closely(member.get_ref().0)?;
                    copy_bidirectional(&mut client, &mut member).await?;
                    return Ok(());
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

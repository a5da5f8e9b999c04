//! Accepting clients, and the end of it.

use crate::address_limit::AddressLimit;
use crate::budget::{Account, Class};
use crate::clients::connection::{self, PortService};
use crate::clock::Clock;
use crate::http::pace::Pace;
use crate::http::socket::Socket;
use crate::listen::BoundListener;
use crate::metrics::Metrics;
use crate::requests::Shared;
use crate::tls::{self, Tls};
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};

/// Descriptors that connections leave to the log, to snapshots and to whatever else runs in this process; of few, half.
const OWN_FILES: usize = 256;

/// What a connection is charged before its first request.
const CONNECTION_BYTES: usize = 6 << 10;
const TLS_CONNECTION_BYTES: usize = 24 << 10;
/// A client of which nothing is heard for so long is asked whether it is still there, so often and at such intervals. A watch
/// may be silent for days; one whose machine is gone would hold its place for ever.
const SILENCE: Duration = Duration::from_secs(60);
const PROBES: u32 = 4;
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// What was sent has to arrive within this time.
const UNHEARD_MS: u32 = 120_000;
/// Pause after an accept that failed for want of descriptors or memory: some come free meanwhile.
const BACK_OFF: Duration = Duration::from_millis(100);

/// How often the log says that there is no place for more connections, at most.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// What the log says no more often than [`WARN_INTERVAL`] allows.
#[derive(Debug, Default)]
struct Warned(Option<Instant>);

impl Warned {
    /// Whether it is time to say it again.
    fn is_due(&mut self) -> bool {
        let due = self.0.is_none_or(|last| last.elapsed() >= WARN_INTERVAL);
        if due {
            self.0 = Some(Instant::now());
        }
        due
    }
}

/// How far the end of serving has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Not at all.
    Open,
    /// Connections end with the request they are at.
    Draining,
    /// Connections end now.
    Cut,
}

/// A port that is served.
#[derive(Debug)]
pub(crate) struct Serving {
    phase: watch::Sender<Phase>,
    /// Closed when the last task that serves is gone.
    alive: mpsc::Receiver<()>,
}

impl Serving {
    /// No new connections; those there are end with the request they are at.
    pub(crate) fn drain(&self) {
        self.rise(Phase::Draining);
    }

    /// All connections end now.
    pub(crate) fn cut(&self) {
        self.rise(Phase::Cut);
    }

    /// Waits until nothing is served any more.
    pub(crate) async fn ended(&mut self) {
        while self.alive.recv().await.is_some() {}
    }

    fn rise(&self, phase: Phase) {
        self.phase.send_if_modified(|current| {
            let rises = phase > *current;
            *current = phase.max(*current);
            rises
        });
    }
}

/// What every connection of a port shares.
struct Port {
    port_service: Arc<PortService>,
    shared: Arc<Shared>,
    clock: Clock,
    places: Arc<Semaphore>,
    address_limit: Arc<AddressLimit>,
    phase: watch::Receiver<Phase>,
    alive: mpsc::Sender<()>,
}

/// How many connections a port may have. An accept that fails for want of descriptors is the smaller harm: a log that cannot
/// begin its next segment ends the member.
fn places(most: usize) -> usize {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let files = files.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX));
    most.min(files - OWN_FILES.min(files / 2))
}

/// Serves until it is told to end, no more than `most` connections at a time.
pub(crate) fn serve(
    listeners: Vec<BoundListener>,
    tls: Option<&Arc<Tls>>,
    port_service: PortService,
    shared: Arc<Shared>,
    clock: Clock,
    most: usize,
) -> Serving {
    let (phase, watched) = watch::channel(Phase::Open);
    // Nothing is ever sent: what counts is when all senders are gone.
    let (living, alive) = mpsc::channel(1);
    let affordable = shared.budget.shares.connections / 4 * 3 / CONNECTION_BYTES;
    let port = Arc::new(Port {
        places: Arc::new(Semaphore::new(places(most.min(affordable)))),
        address_limit: Arc::new(AddressLimit::new(
            shared.limits.connections_per_address.min(affordable / 5 * 4),
        )),
        port_service: Arc::new(port_service),
        shared,
        clock,
        phase: watched,
        alive: living,
    });
    for (listener, secure) in listeners.into_iter().map(BoundListener::parts) {
        let tls = tls.filter(|_| secure).map(Arc::clone);
        tokio::spawn(accept_all(Arc::clone(&port), listener, tls));
    }
    Serving { phase, alive }
}

/// `port` goes last: the address is free when it has gone.
async fn accept_all(port: Arc<Port>, listener: TcpListener, tls: Option<Arc<Tls>>) {
    let mut phase = port.phase.clone();
    tokio::select! {
        biased;
        _ = phase.wait_for(|phase| *phase > Phase::Open) => {}
        () = accept_next(&listener, tls.as_ref(), &port) => {}
    }
}

async fn accept_next(listener: &TcpListener, tls: Option<&Arc<Tls>>, port: &Arc<Port>) {
    let (mut warned, mut warned_of_address) = (Warned::default(), Warned::default());
    loop {
        // Taken before the accept: at the bound, connections wait in the kernel's queue. It is never closed.
        let place = match Arc::clone(&port.places).try_acquire_owned() {
            Ok(place) => place,
            Err(_) => {
                if warned.is_due() {
                    tracing::warn!(
                        connections = port.shared.metrics.connections.load(Ordering::Relaxed),
                        "as many clients are connected as may be; more wait (--max-connections, --memory-budget, limit of open files)"
                    );
                }
                let Ok(place) = Arc::clone(&port.places).acquire_owned().await else {
                    return;
                };
                place
            }
        };
        match listener.accept().await {
            Ok((socket, address)) => {
                let Some(caller) = port.address_limit.try_acquire(address.ip()) else {
                    if warned_of_address.is_due() {
                        tracing::warn!(
                            address = %address.ip(),
                            "connections are refused: this address has as many as it may (--max-connections-per-address)"
                        );
                    }
                    Metrics::add(&port.shared.metrics.refused_connections, 1);
                    continue;
                };
                let (port, tls) = (Arc::clone(port), tls.map(Arc::clone));
                tokio::spawn(async move {
                    serve_one(socket, tls.as_ref(), &port).await;
                    drop((place, caller));
                });
            }
            Err(error) => {
                // A peer that left the queue costs nothing, all else needs time.
                if error.kind() != io::ErrorKind::ConnectionAborted {
                    tracing::warn!(%error, "accept failed");
                    tokio::time::sleep(BACK_OFF).await;
                }
            }
        }
    }
}

async fn serve_one(socket: TcpStream, tls: Option<&Arc<Tls>>, port: &Port) {
    let _alive = port.alive.clone();
    // Answers are written whole: waiting for more to send would only delay them.
    if let Err(error) = socket.set_nodelay(true).and_then(|()| ask_after(&socket)) {
        tracing::debug!(%error, "client left");
        return;
    }
    let connections = &port.shared.metrics.connections;
    connections.fetch_add(1, Ordering::Relaxed);
    let account = port.shared.budget.open_account();
    let _charge = account.charge(if tls.is_some() {
        TLS_CONNECTION_BYTES
    } else {
        CONNECTION_BYTES
    });
    tokio::select! {
        biased;
        () = poll_fn(|context| account.poll_closed(context)) => {
            tracing::debug!("a connection was closed to free its memory");
            Metrics::add(&port.shared.metrics.cut_connections, 1);
        }
        () = serve_socket(socket, tls, port, &account) => {}
    }
    connections.fetch_sub(1, Ordering::Relaxed);
}

async fn serve_socket(socket: TcpStream, tls: Option<&Arc<Tls>>, port: &Port, account: &Arc<Account>) {
    match tls {
        None => serve_on(socket, None, port, account).await,
        // Boxed: plain connections need no room for it.
        Some(tls) => Box::pin(serve_over(socket, tls, port, account)).await,
    }
}

/// A handshake, and then requests; the handshake has a time of its own.
async fn serve_over(socket: TcpStream, tls: &Arc<Tls>, port: &Port, account: &Arc<Account>) {
    let mut phase = port.phase.clone();
    let accepted = tokio::select! {
        biased;
        accepted = tls.accept(socket) => accepted,
        _ = phase.wait_for(|phase| *phase > Phase::Open) => return,
    };
    // Who was refused was told, as was the log.
    if let Ok(stream) = accepted {
        let client_name = tls::client_name(&stream);
        if client_name.is_some() {
            account.promote(Class::User);
        }
        serve_on(stream, client_name, port, account).await;
    }
}

async fn serve_on<S: Socket>(socket: S, client_name: Option<Arc<str>>, port: &Port, account: &Arc<Account>) {
    let pace = Arc::new(Pace::new(port.clock, Arc::clone(account)).of_client(client_name, S::SECURE));
    connection::serve(socket, pace, &port.port_service, &port.shared, port.phase.clone()).await;
}

/// Lets the kernel find out that a client is gone without a word.
fn ask_after(socket: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, SILENCE)?;
    sockopt::set_tcp_keepintvl(socket, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, PROBES)?;
    sockopt::set_tcp_user_timeout(socket, UNHEARD_MS)?;
    Ok(())
}

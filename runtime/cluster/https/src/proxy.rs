//! The handle through which a process runs the proxy.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::clients::Clients;
use crate::connection::Server;
use crate::head::Scheme;
use crate::limits::Limits;
use crate::routing::Router;
use crate::table::{Report, Table};

/// The pause after `accept` fails for lack of descriptors or memory. Clients wait in the listener's backlog.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A reverse proxy. It accepts connections until it drains or its last handle is dropped.
#[derive(Clone)]
pub struct Proxy {
    runtime: Handle,
    router: Arc<Router>,
    clients: Arc<Clients>,
    /// Each listener holds a receiver until it is closed.
    is_stopped: watch::Sender<bool>,
}

impl Proxy {
    /// Starts without routes and listeners. Panics outside a Tokio runtime; the other methods work on any thread.
    pub fn new(limits: Limits) -> Self {
        let router = Arc::new(Router::new(limits));
        let clients = Arc::new(Clients::new(limits));
        berth_futures::spawn(sweep(router.clone(), Arc::downgrade(&clients)));
        Self {
            runtime: Handle::current(),
            router,
            clients,
            is_stopped: watch::Sender::new(false),
        }
    }

    /// Replaces the table in one step. Open requests continue, unless their task's host is down or lost.
    ///
    /// A subnet that cannot be parsed is left out. A name whose certificate cannot be used keeps its previous one.
    pub fn set_table(&self, table: Table) {
        self.router.reasons.name_tasks(table.task_names.clone());
        self.router.set(table);
    }

    /// Serves a non-blocking listener, which other processes may share. Set a table first: without one, its
    /// clients fail their handshakes.
    pub fn listen(&self, listener: std::net::TcpListener, scheme: Scheme) -> io::Result<()> {
        let _runtime = self.runtime.enter();
        let server = Server::new(self.router.clone(), self.clients.clone(), scheme)?;
        let listener = TcpListener::from_std(listener)?;
        let mut is_stopped = self.is_stopped.subscribe();
        berth_futures::spawn(async move {
            tokio::select! {
                biased;
                _ = is_stopped.wait_for(|&is_stopped| is_stopped) => {}
                () = accept(listener, Arc::new(server)) => {}
            }
        });
        Ok(())
    }

    /// The counters since the start, for the routes that still exist.
    pub fn report(&self) -> Report {
        Report {
            requests: self.router.load().requests(),
            durations: self.router.load().durations(),
            tasks: self.router.tasks.report(Instant::now()),
            connections: self.clients.count() as u64,
            reasons: self.router.reasons.report(),
        }
    }

    /// Closes the listeners, and ends each connection as soon as that loses no request. Returns when all have ended,
    /// or cuts off the rest after [`Limits::drain`].
    pub async fn drain(&self) {
        // First, so that a client that is sent away does not come back to this process.
        self.is_stopped.send_replace(true);
        self.is_stopped.closed().await;
        self.router.begin_drain();
        self.clients.begin_drain();
        let _ = tokio::time::timeout(self.router.limits.drain, self.clients.wait_until_empty()).await;
        self.clients.abort_all();
    }
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxy")
            .field("limits", &self.router.limits)
            .finish_non_exhaustive()
    }
}

async fn accept(listener: TcpListener, server: Arc<Server>) {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => server.accept(stream, peer.ip()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
        }
    }
}

/// Runs while a handle or a connection exists.
async fn sweep(router: Arc<Router>, clients: Weak<Clients>) {
    loop {
        tokio::time::sleep(router.limits.sweep_interval()).await;
        let Some(clients) = clients.upgrade() else {
            return;
        };
        clients.sweep();
        router.sweep();
    }
}

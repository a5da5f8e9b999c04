//! Connects a proxied client to a service instance, trying others on failure. Failing over is safe until the
//! first byte is relayed.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::fchown;
use std::time::Duration;

use berth_sdk::Attached;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::balancer::{BackendAddress, ConnectionGuard};
use super::route::Route;
use super::stats::increment;
use super::tunnel::TunnelError;
use crate::registrations::Host;

/// Connect timeout per instance, after which the next is tried. A dead host never responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before trying a service's instances again after all have failed. It ends early if the registered
/// instances change.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The same with a tunnel, where each attempt is a request that the host may audit.
const TUNNEL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The ID of the user `nobody`.
const NOBODY: u32 = 65_534;

/// A connection to an instance.
pub(super) enum Upstream {
    Direct(TcpStream),
    Tunnel(Box<Attached>),
}

/// Tracks the attempts to connect one proxied client to a service instance.
#[derive(Debug)]
pub(super) struct BackendConnector<'a> {
    route: &'a Route,
    instance_changes: watch::Receiver<()>,
    started: Instant,
    tried: BTreeSet<BackendAddress>,
    /// An instance accepted the connection and closed it without sending data.
    hung_up: bool,
    /// Why no tunnel has opened since the instances were last tried anew.
    tunnel_errors: Vec<TunnelError>,
}

impl<'a> BackendConnector<'a> {
    pub(super) fn new(route: &'a Route) -> Self {
        Self {
            instance_changes: route.balancer.changes(),
            started: Instant::now(),
            tried: BTreeSet::new(),
            hung_up: false,
            tunnel_errors: Vec::new(),
            route,
        }
    }

    /// Connects to the next available instance. Returns `None` on timeout, or if all instances hung up or are
    /// unroutable.
    pub(super) async fn next(&mut self) -> Option<(Upstream, ConnectionGuard)> {
        loop {
            while let Some(connection_guard) = self.route.balancer.pick(&self.tried) {
                let connected = self.connect(connection_guard.address()).await;
                match connected {
                    Ok(stream) => {
                        self.route.balancer.record_result(connection_guard.address(), true);
                        self.route.record_backend_connected();
                        self.route.stats.connect.add(self.started.elapsed());
                        return Some((stream, connection_guard));
                    }
                    Err(error) => self.record_failure(&connection_guard, &error),
                }
            }

            if self.hung_up {
                return None;
            }
            if self.is_waiting_useless() {
                self.give_up();
                return None;
            }

            let delay = if self.tunnel_errors.is_empty() {
                RETRY_DELAY
            } else {
                TUNNEL_RETRY_DELAY
            };
            let next_attempt = async {
                tokio::select! {
                    _ = self.instance_changes.changed() => {}
                    () = sleep(delay) => {}
                }
            };
            let deadline = self.started + self.route.timeouts.connect;
            let has_timed_out = timeout_at(deadline, next_attempt).await.is_err();
            if has_timed_out {
                self.give_up();
                return None;
            }

            self.tried.clear();
            self.tunnel_errors.clear();
        }
    }

    /// Whether the instances are not routable from this host, or every tunnel has failed for a lasting reason.
    fn is_waiting_useless(&self) -> bool {
        if self.tried.is_empty() {
            return self.route.balancer.unreachable_reason().is_some();
        }

        let lasting_errors = self.tunnel_errors.iter().filter(|error| error.is_lasting());
        lasting_errors.count() == self.tried.len()
    }

    /// Connects through the tunnel, if there is one. A published port needs no tunnel, so it is the second choice.
    async fn connect(&mut self, backend: &BackendAddress) -> io::Result<Upstream> {
        let route = self.route;
        let Some((tunnel, container)) = route.tunnel.as_ref().zip(backend.container.as_ref()) else {
            return dial(backend).await.map(Upstream::Direct);
        };

        let error = match tunnel.open(container).await {
            Ok(attached) => return Ok(Upstream::Tunnel(Box::new(attached))),
            Err(error) => error,
        };

        let may_dial = container.is_routed && !matches!(error, TunnelError::Instance(_));
        self.tunnel_errors.push(error);
        if may_dial {
            dial(backend).await.map(Upstream::Direct)
        } else {
            Err(io::ErrorKind::HostUnreachable.into())
        }
    }

    fn give_up(&self) {
        match self.route.tunnel.as_ref().zip(self.tunnel_errors.first()) {
            Some((tunnel, error)) => {
                increment(&self.route.stats.unserved);
                tunnel.report(&self.route.service, error);
            }
            None => self.route.record_no_backend(),
        }
    }

    /// Records that an instance failed before any data was relayed.
    pub(super) fn record_failure(&mut self, connection_guard: &ConnectionGuard, error: &io::Error) {
        let address = connection_guard.address();
        tracing::debug!(service = self.route.service, instance = %address, %error, "cannot connect to an instance");
        increment(&self.route.stats.failures);
        self.route.balancer.record_result(address, false);
        self.tried.insert(address.clone());
    }

    /// Records that an instance closed the connection without sending data, so that the next one is tried. If
    /// all instances do this, it is treated as the service's normal behaviour.
    pub(super) fn record_hangup(&mut self, connection_guard: &ConnectionGuard) {
        self.hung_up = true;
        self.tried.insert(connection_guard.address().clone());
    }
}

/// Opens a TCP connection to a service instance, with a timeout.
pub(super) async fn dial(backend: &BackendAddress) -> io::Result<TcpStream> {
    let connected = async {
        let addresses: Vec<SocketAddr> = match &backend.host {
            Host::Address(address) => vec![SocketAddr::from((*address, backend.port))],
            Host::Name(name) => lookup_host((name.to_string(), backend.port)).await?.collect(),
        };

        let mut result = Err(io::ErrorKind::HostUnreachable.into());
        for address in addresses {
            result = connect_without_privileges(address).await;
            if result.is_ok() {
                break;
            }
        }
        result
    };
    timeout(CONNECT_TIMEOUT, connected).await?
}

/// Any user can register the address of the host's store, which trusts a socket of root. So root's ambassador reaches
/// this machine as `nobody`. Other connections keep their user, by which a firewall may choose.
async fn connect_without_privileges(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    let ip = address.ip().to_canonical();
    if ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok() {
        // Only root can give a socket away.
        drop(fchown(&socket, Some(NOBODY), None));
    }
    socket.connect(address).await
}

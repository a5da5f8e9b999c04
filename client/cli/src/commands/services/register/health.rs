//! Periodic health checks for registered services.

use std::time::Duration;

use berth_sdk::{Call, Endpoint, Method, Transport};
use berth_wire::clock;
use berth_wire::registration::InstanceState;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::args::{ServiceAddress, ServiceCheck, ServiceFlags};
use crate::plumbing::clock::now_unix_nanos;
use crate::plumbing::shell;

/// Initial check interval, doubled until a check passes, so that a new service becomes discoverable quickly.
const INITIAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A service's current health check result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) state: InstanceState,
    /// Why the service instance is not healthy, and so is excluded from service discovery.
    pub(super) reason: String,
    /// When the service's health status last changed, in RFC 3339 format.
    pub(super) since: String,
}

impl Health {
    pub(super) fn new(state: InstanceState, reason: String) -> Self {
        let since = clock::render(now_unix_nanos());
        Self { state, reason, since }
    }
}

/// Health-checks one service address in a loop and sends status changes to `health`. The service is not
/// healthy until a check has passed.
pub(super) async fn monitor(
    check: ServiceCheck,
    address: ServiceAddress,
    flags: ServiceFlags,
    health: watch::Sender<Health>,
) {
    let name = flags.name.clone().unwrap_or_default();
    let mut interval = flags.interval.min(INITIAL_CHECK_INTERVAL);
    let mut failures = 0;

    loop {
        match check_once(&check, &address, flags.timeout).await {
            Ok(()) => {
                failures = 0;
                interval = flags.interval;
                if health.borrow().state != InstanceState::Healthy {
                    health.send_replace(Health::new(InstanceState::Healthy, String::new()));
                    tracing::info!(service = name, %address, "service is healthy");
                }
            }
            Err(why) => {
                failures += 1;
                tracing::debug!(service = name, %address, why, "health check failed");
                let before = health.borrow().state;
                if failures >= flags.retries && before != InstanceState::Unhealthy {
                    if before == InstanceState::Healthy {
                        tracing::warn!(service = name, %address, why, "service is unhealthy, removing it from discovery");
                    } else {
                        tracing::warn!(service = name, %address, why, "service is not discoverable until its check succeeds");
                    }
                    health.send_replace(Health::new(InstanceState::Unhealthy, why));
                }
            }
        }

        sleep(interval).await;
        interval = (interval * 2).min(flags.interval);
    }
}

async fn check_once(check: &ServiceCheck, address: &ServiceAddress, limit: Duration) -> Result<(), String> {
    // If no host is configured, assume that the service listens on all addresses and check it on loopback.
    let host = address.host.as_deref().unwrap_or("127.0.0.1");
    let target = format!("{host}:{}", address.port);
    let timed_out = |_| format!("{target} did not respond within {limit:?}");
    match check {
        ServiceCheck::Tcp => {
            let connected = timeout(limit, TcpStream::connect(&target)).await;
            connected
                .map_err(timed_out)?
                .map(drop)
                .map_err(|error| error.to_string())
        }
        ServiceCheck::Http(path) => {
            let server = Endpoint::parse(&target, None).map_err(|error| error.to_string())?;
            timeout(limit, run_http_check(server, path)).await.map_err(timed_out)?
        }
        ServiceCheck::Url(server, path) => {
            let result = timeout(limit, run_http_check(server.clone(), path)).await;
            result.map_err(|_| format!("{server} did not respond within {limit:?}"))?
        }
        ServiceCheck::Script(line) => shell::run_captured(line, Vec::new(), limit).await,
    }
}

async fn run_http_check(server: Endpoint, path: &str) -> Result<(), String> {
    let url = format!("{server}{path}");
    let call = Call::new(Method::GET, path.to_owned());
    let response = Transport::new(server).send(call).await;
    let status = response.map_err(|error| error.chain())?.status;
    if status.as_u16() < 400 {
        Ok(())
    } else {
        Err(format!("{url}: {status}"))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn tcp_and_http_checks_probe_the_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = ServiceAddress {
            host: None,
            port: listener.local_addr().expect("an address").port(),
            protocol: "tcp".to_owned(),
        };
        let server = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.unwrap_or_default();
                let is_up = request[..length].starts_with(b"GET /up ");
                let status = if is_up { "200 Yes" } else { "503 No" };
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
                drop(stream.write_all(response.as_bytes()).await);
            }
        });
        let limit = Duration::from_secs(10);
        let http = |path: &str| ServiceCheck::Http(path.to_owned());
        assert_eq!(check_once(&ServiceCheck::Tcp, &address, limit).await, Ok(()));
        assert_eq!(check_once(&http("/up"), &address, limit).await, Ok(()));
        let down = check_once(&http("/down"), &address, limit).await;
        let endpoint = format!("http://127.0.0.1:{}", address.port);
        let endpoint = Endpoint::parse(&endpoint, None).expect("a server");
        let elsewhere = ServiceAddress {
            port: 1,
            ..address.clone()
        };
        let url = ServiceCheck::Url(endpoint, "/up".to_owned());
        assert_eq!(check_once(&url, &elsewhere, limit).await, Ok(()));
        assert!(down.is_err_and(|why| why.contains("503")));
        server.abort();
        drop(server.await);
        assert!(check_once(&ServiceCheck::Tcp, &address, limit).await.is_err());
    }
}

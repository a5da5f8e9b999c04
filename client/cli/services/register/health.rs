//! Whether a service works, found out again and again.

use std::time::Duration;

use berth_engine::clock;
use berth_sdk::{Call, Endpoint, Method, Transport};
use berth_wire::registration::InstanceState;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::args::{Address, Check, ServiceFlags};
use crate::shell;

/// Time between the first two checks, which doubles until one works: what has just started is found at once.
const FIRST_INTERVAL: Duration = Duration::from_millis(250);

/// What the checks of a service have come to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) state: InstanceState,
    /// Why it is not found.
    pub(super) reason: String,
    /// RFC 3339.
    pub(super) since: String,
}

impl Health {
    pub(super) fn new(state: InstanceState, reason: String) -> Self {
        let since = clock::render(clock::now());
        Self { state, reason, since }
    }
}

/// Checks one address for ever, and notes when it begins or ceases to work. It does not until a check has worked.
pub(super) async fn keep(check: Check, address: Address, flags: ServiceFlags, health: watch::Sender<Health>) {
    let name = flags.name.clone().unwrap_or_default();
    let mut between = flags.interval.min(FIRST_INTERVAL);
    let mut failures = 0;
    loop {
        match once(&check, &address, flags.timeout).await {
            Ok(()) => {
                (failures, between) = (0, flags.interval);
                if health.borrow().state != InstanceState::Healthy {
                    health.send_replace(Health::new(InstanceState::Healthy, String::new()));
                    tracing::info!(service = name, %address, "it works");
                }
            }
            Err(why) => {
                failures += 1;
                tracing::debug!(service = name, %address, why, "a check has failed");
                let before = health.borrow().state;
                if failures >= flags.retries && before != InstanceState::Unhealthy {
                    if before == InstanceState::Healthy {
                        tracing::warn!(service = name, %address, why, "it does not work and is taken out");
                    } else {
                        tracing::warn!(service = name, %address, why, "it is not found until its check succeeds");
                    }
                    health.send_replace(Health::new(InstanceState::Unhealthy, why));
                }
            }
        }
        sleep(between).await;
        between = (between * 2).min(flags.interval);
    }
}

async fn once(check: &Check, address: &Address, limit: Duration) -> Result<(), String> {
    // A service on all addresses answers here too.
    let host = address.host.as_deref().unwrap_or("127.0.0.1");
    let place = format!("{host}:{}", address.port);
    let late = |_| format!("{place} did not answer within {limit:?}");
    match check {
        Check::Tcp => {
            let connected = timeout(limit, TcpStream::connect(&place)).await;
            connected
                .map_err(late)?
                .map(drop)
                .map_err(|error| error.to_string())
        }
        Check::Http(path) => {
            let server = Endpoint::parse(&place, None).map_err(|error| error.to_string())?;
            timeout(limit, get(server, path)).await.map_err(late)?
        }
        Check::Url(server, path) => {
            let asked = timeout(limit, get(server.clone(), path)).await;
            asked.map_err(|_| format!("{server} did not answer within {limit:?}"))?
        }
        Check::Script(line) => shell::ask(line, Vec::new(), limit).await,
    }
}

async fn get(server: Endpoint, path: &str) -> Result<(), String> {
    let place = format!("{server}{path}");
    let call = Call::new(Method::GET, path.to_owned());
    let answer = Transport::new(server).send(call).await;
    let status = answer.map_err(|error| error.chain())?.status;
    if status.as_u16() < 400 {
        Ok(())
    } else {
        Err(format!("{place}: {status}"))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn servers_are_asked() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = Address {
            host: None,
            port: listener.local_addr().expect("an address").port(),
            protocol: "tcp".to_owned(),
        };
        let server = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                let mut head = [0; 1024];
                let length = stream.read(&mut head).await.unwrap_or_default();
                let is_up = head[..length].starts_with(b"GET /up ");
                let status = if is_up { "200 Yes" } else { "503 No" };
                let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
                drop(stream.write_all(answer.as_bytes()).await);
            }
        });
        let limit = Duration::from_secs(10);
        let http = |path: &str| Check::Http(path.to_owned());
        assert_eq!(once(&Check::Tcp, &address, limit).await, Ok(()));
        assert_eq!(once(&http("/up"), &address, limit).await, Ok(()));
        let down = once(&http("/down"), &address, limit).await;
        let asked = format!("http://127.0.0.1:{}", address.port);
        let asked = Endpoint::parse(&asked, None).expect("a server");
        let elsewhere = Address {
            port: 1,
            ..address.clone()
        };
        let url = Check::Url(asked, "/up".to_owned());
        assert_eq!(once(&url, &elsewhere, limit).await, Ok(()));
        assert!(down.is_err_and(|why| why.contains("503")));
        server.abort();
        drop(server.await);
        assert!(once(&Check::Tcp, &address, limit).await.is_err());
    }
}

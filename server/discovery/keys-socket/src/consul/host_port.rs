//! `--consul-addr`: Consul's reads for programs on the host.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use berth_access::{Arrival, LocalUser, LocalUsers, WebPages};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::{Answers, Client, Refusal, respond};
use crate::caller::Host;
use crate::listener::{ACCEPT_RETRY_INTERVAL, http1_server};

/// Further connections wait in the backlog.
const MAX_CONNECTIONS: usize = 4096;

/// The port, and how it tells its callers apart.
#[derive(Debug)]
pub struct ConsulPort {
    /// Bound to `--consul-addr`.
    pub listener: TcpListener,
    /// Ordinary users do not get the attributes that are private to a project.
    pub local_users: Arc<LocalUsers>,
    /// As for the store's port.
    pub web_pages: WebPages,
}

pub(crate) async fn serve_host(host: Arc<Host>, port: ConsulPort) {
    let client = Client {
        host: &host,
        answers: &Answers::default(),
        container: None,
    };
    host.services.wait_until_ready().await;
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = port.listener.accept(), if open.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, peer)) => open.push(serve_connection(client, &port, stream, peer)),
                Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
            },
            Some(()) = open.next() => {}
        }
    }
}

async fn serve_connection(client: Client<'_>, port: &ConsulPort, stream: TcpStream, peer: SocketAddr) {
    // Each error is the client's, or means that it has gone.
    let Ok(user) = ordinary_user(port, &stream, peer) else {
        return;
    };
    let has_tls = false;
    let arrival = Arrival::new(peer.ip(), has_tls);

    let service = service_fn(|mut request: Request<Incoming>| async move {
        let header = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
        if let Err(error) = port.web_pages.check(arrival, header) {
            let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::FORBIDDEN);
            return Ok(Refusal(status, error.text().trim_end().to_owned()).into_response());
        }

        if let Some(user) = user {
            request.extensions_mut().insert(user);
        }
        Ok::<_, Infallible>(respond(client, request).await)
    });
    drop(stream.set_nodelay(true));
    drop(http1_server().serve_connection(TokioIo::new(stream), service).await);
}

fn ordinary_user(port: &ConsulPort, stream: &TcpStream, peer: SocketAddr) -> io::Result<Option<LocalUser>> {
    let caller = port.local_users.caller(stream, stream.local_addr()?, peer)?;
    Ok(caller.ordinary_user())
}

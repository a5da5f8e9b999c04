//! `--consul-addr`: Consul's reads for programs on the host.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::{Answers, Client, respond};
use crate::caller::Host;
use crate::listener::{ACCEPT_RETRY_INTERVAL, http1_server};

/// Further connections wait in the backlog.
const MAX_CONNECTIONS: usize = 4096;

pub(crate) async fn serve_host(host: Arc<Host>, listener: TcpListener) {
    let client = Client {
        host: &host,
        answers: &Answers::default(),
        container: None,
    };
    host.services.wait_until_ready().await;
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if open.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => open.push(serve_connection(client, stream)),
                Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
            },
            Some(()) = open.next() => {}
        }
    }
}

async fn serve_connection(client: Client<'_>, stream: TcpStream) {
    let service = service_fn(|request| async move { Ok::<_, Infallible>(respond(client, request).await) });
    // An error is the client's, or means that it has gone.
    drop(stream.set_nodelay(true));
    drop(http1_server().serve_connection(TokioIo::new(stream), service).await);
}

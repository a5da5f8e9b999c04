//! The client port of a host without a member. It identifies clients as a member does, and hands their connections on.

use crate::address_limit::AddressLimit;
use crate::clients::{ACCEPT_BACKOFF, connection_limit, prepare_socket};
use crate::config::NodeConfig;
use crate::error::NodeError;
use crate::listen::{BoundListener, Listener, listen};
use crate::tls::Tls;
use crate::tls_setup;
use berth_access::LocalUsers;
use berth_futures::boxed;
use berth_wire::access::ClientInfo;
use futures_util::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// A client's connection, after any TLS handshake.
pub trait ClientStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ClientStream for S {}

type Forward = dyn Fn(Box<dyn ClientStream>, ClientInfo) -> BoxFuture<'static, ()> + Send + Sync;

/// The listeners and their connections, which close when this is dropped.
#[derive(Debug)]
pub struct GatewayPort(JoinSet<()>);

struct Acceptor {
    forward: Box<Forward>,
    slots: Arc<Semaphore>,
    address_limit: Arc<AddressLimit>,
    local_users: Option<Arc<LocalUsers>>,
}

impl GatewayPort {
    /// Listens on the client addresses of `config`, with its TLS settings and connection limits.
    ///
    /// # Errors
    /// Fails if an address is in use or a certificate cannot be loaded.
    pub fn start<F>(
        config: &NodeConfig,
        forward: impl Fn(Box<dyn ClientStream>, ClientInfo) -> F + Send + Sync + 'static,
    ) -> Result<GatewayPort, NodeError>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let tls = tls_setup::load(config)?.clients;
        let listeners = listen("--listen-client", &config.client_listen, &config.tls.client_listen)?;
        // Each connection needs a second file descriptor, towards a member.
        let slots = connection_limit(config.clients.connections.saturating_mul(2)) / 2;
        let acceptor = Arc::new(Acceptor {
            forward: Box::new(move |stream, client| Box::pin(forward(stream, client))),
            slots: Arc::new(Semaphore::new(slots)),
            address_limit: Arc::new(AddressLimit::new(config.clients.connections_per_address)),
            local_users: config.local_users.clone(),
        });
        let accept = |(listener, secure)| Arc::clone(&acceptor).accept(listener, tls.clone().filter(|_| secure));
        Ok(GatewayPort(
            listeners
                .into_iter()
                .map(BoundListener::into_parts)
                .map(accept)
                .collect(),
        ))
    }

    /// Closes everything, and waits until the addresses are free.
    pub async fn stop(mut self) {
        self.0.shutdown().await;
    }
}

impl Acceptor {
    async fn accept(self: Arc<Self>, listener: Listener, tls: Option<Arc<Tls>>) {
        let mut connections = JoinSet::new();
        while let Ok(permit) = Arc::clone(&self.slots).acquire_owned().await {
            while connections.try_join_next().is_some() {}
            let Ok((socket, peer)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            if let Some(address_permit) = self.address_limit.try_acquire(peer.ip()) {
                let served = Arc::clone(&self).serve(socket, peer, tls.clone());
                connections.spawn(boxed(async move {
                    served.await;
                    drop((permit, address_permit));
                }));
            }
        }
    }

    async fn serve(self: Arc<Self>, socket: TcpStream, peer: SocketAddr, tls: Option<Arc<Tls>>) {
        let Some(client) = prepare_socket(&socket, peer, tls.is_some(), self.local_users.as_ref()) else {
            return;
        };
        let Some(tls) = tls else {
            return (self.forward)(Box::new(socket), client.into_forwarded()).await;
        };
        // A failed handshake has already been logged and reported to the client.
        if let Ok(stream) = Box::pin(tls.accept(socket)).await {
            let has_certificate = stream.get_ref().1.peer_certificates().is_some();
            let forward = |stream, identity| {
                let client = client.after_handshake(identity, has_certificate);
                (self.forward)(Box::new(stream), client.into_forwarded())
            };
            Box::pin(tls.serve_until_revoked(stream, forward)).await;
        }
    }
}

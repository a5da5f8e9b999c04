//! Passes datagrams on, and their answers back to whoever asked.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_dns::{UdpPeer, UdpResponder};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::back_off;
use crate::clients::{Client, Clients, LastActivity};
use crate::slots::SlotPool;

/// How long nothing may come back before a client is forgotten; Docker's number.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The longest datagram.
const MAX_DATAGRAM_BYTES: usize = 65_535;

/// Who takes the datagrams of a port.
pub trait DatagramService: Send + Sync + 'static {
    /// What a client has as long as it is passed on.
    type Lease: Send + Sync + 'static;

    /// A socket for a new client, connected with whoever answers it; none while nobody does.
    fn connect(&self) -> impl Future<Output = Option<(UdpSocket, Self::Lease)>> + Send;

    /// Returns when a client has to begin anew.
    fn backend_removed(&self, _lease: &Self::Lease) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// So many bytes were passed on.
    fn on_request(&self, _length: usize) {}

    /// So many bytes came back; with the first ones, how long after the client had begun.
    fn on_response(&self, _length: usize, _first: Option<Duration>) {}

    /// The socket of a client has failed.
    fn on_error(&self, _lease: &Self::Lease, _error: &io::Error) {}
}

/// Passes datagrams on until `stopped` returns. Without a place for a new client, the one of this port that was silent for longest is
/// forgotten; a datagram is dropped only if the port has none, or the kernel had no room for it; both are counted.
pub async fn relay_datagrams<S: DatagramService>(
    port: UdpResponder,
    service: Arc<S>,
    slots: &SlotPool,
    stopped: impl Future<Output = ()>,
) {
    let port = Arc::new(port);
    let mut clients = Clients::new();
    let mut response_tasks = JoinSet::new();
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    let mut stopped = std::pin::pin!(stopped);
    loop {
        let received = tokio::select! {
            received = port.receive(&mut buffer) => received,
            Some(gone) = response_tasks.join_next(), if !response_tasks.is_empty() => {
                if let Ok(peer) = gone {
                    clients.remove_if_finished(peer);
                }
                continue;
            }
            () = &mut stopped => break,
        };
        let (length, peer) = match received {
            Ok((length, peer, dropped)) => {
                slots.record_dropped(dropped);
                (length, peer)
            }
            Err(error) => {
                back_off(&error).await;
                continue;
            }
        };
        let upstream = match clients.socket(peer) {
            Some(upstream) => upstream,
            None => {
                let Some(slot) = slots.try_acquire().or_else(|| clients.evict_oldest()) else {
                    slots.record_dropped(1);
                    continue;
                };
                let Some((upstream, lease)) = service.connect().await else {
                    continue;
                };
                let (upstream, last_activity) = (Arc::new(upstream), clients.last_activity());
                let return_path = ReturnPath {
                    port: Arc::clone(&port),
                    upstream: Arc::clone(&upstream),
                    peer,
                    last_activity: last_activity.clone(),
                };
                let client = Client {
                    upstream: Arc::clone(&upstream),
                    response_task: response_tasks
                        .spawn(return_path.relay_responses(Arc::clone(&service), lease)),
                    last_activity,
                    slot,
                };
                clients.insert(peer, client);
                upstream
            }
        };
        match upstream.send(&buffer[..length]).await {
            Ok(_) => service.on_request(length),
            Err(error) => tracing::debug!(?peer, %error, "a datagram was lost"),
        }
    }
    // They hold the port's socket.
    response_tasks.shutdown().await;
}

/// The way back to a client.
struct ReturnPath {
    port: Arc<UdpResponder>,
    upstream: Arc<UdpSocket>,
    peer: UdpPeer,
    last_activity: LastActivity,
}

impl ReturnPath {
    /// Sends answers back until there are none for a while. A port that nobody listens on answers by an error: the client may
    /// try again.
    async fn relay_responses<S: DatagramService>(self, service: Arc<S>, lease: S::Lease) -> UdpPeer {
        let started = Instant::now();
        let mut first = true;
        let mut removed = std::pin::pin!(service.backend_removed(&lease));
        loop {
            let received = tokio::select! {
                received = timeout(IDLE_TIMEOUT, receive(&self.upstream)) => received,
                () = &mut removed => return self.peer,
            };
            let datagram = match received {
                Err(_) => return self.peer,
                Ok(Err(error)) => {
                    service.on_error(&lease, &error);
                    return self.peer;
                }
                Ok(Ok(datagram)) => datagram,
            };
            self.last_activity.renew();
            match self.port.respond(&datagram, &self.peer).await {
                Ok(()) => {
                    let first = std::mem::take(&mut first).then(|| started.elapsed());
                    service.on_response(datagram.len(), first);
                }
                Err(error) => tracing::debug!(asker = ?self.peer, %error, "an answer was lost"),
            }
        }
    }
}

/// Only a client that is answered has memory for it: there may be many.
async fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    loop {
        socket.readable().await?;
        let mut datagram = Vec::with_capacity(MAX_DATAGRAM_BYTES);
        match socket.try_recv_buf(&mut datagram) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => return received.map(|_| datagram),
        }
    }
}

/// A socket for one client, connected with the address that answers it.
///
/// # Errors
/// When the kernel has no socket, or no route to the address.
pub async fn connect_datagrams(to: SocketAddr) -> io::Result<UdpSocket> {
    let own = match to {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((own, 0)).await?;
    socket.connect(to).await?;
    Ok(socket)
}

/// One address takes the datagrams of all clients.
#[derive(Debug)]
pub(crate) struct FixedAddress(pub(crate) SocketAddr);

impl DatagramService for FixedAddress {
    type Lease = ();

    async fn connect(&self) -> Option<(UdpSocket, ())> {
        let upstream = connect_datagrams(self.0).await.inspect_err(|error| {
            tracing::debug!(to = %self.0, %error, "relayed datagrams are lost");
        });
        Some((upstream.ok()?, ()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::slots::RelaySlots;

    struct TestRelay {
        upstream: UdpSocket,
        address: SocketAddr,
        stop: oneshot::Sender<()>,
        task: JoinHandle<()>,
    }

    impl TestRelay {
        async fn new(slots: SlotPool) -> Self {
            let upstream = UdpSocket::bind("127.0.0.1:0").await.expect("bound");
            let outside = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).await.expect("bound");
            let to = FixedAddress(upstream.local_addr().expect("an address"));
            let at = outside.local_addr().expect("an address");
            let outside = UdpResponder::new(outside).expect("a port");
            let (stop, stopped) = oneshot::channel::<()>();
            let task = tokio::spawn(async move {
                relay_datagrams(outside, Arc::new(to), &slots, async { drop(stopped.await) }).await;
            });
            Self {
                upstream,
                address: at,
                stop,
                task,
            }
        }

        async fn client(&self) -> UdpSocket {
            let client = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).await.expect("bound");
            client.connect(self.address).await.expect("connected");
            client
        }

        /// Where the question comes from, after it was answered.
        async fn round_trip(&self, client: &UdpSocket, payload: &[u8]) -> SocketAddr {
            let mut buffer = [0; 16];
            client.send(payload).await.expect("sent");
            let (length, from) = self.upstream.recv_from(&mut buffer).await.expect("received");
            self.upstream
                .send_to(&buffer[..length], from)
                .await
                .expect("answered");
            let length = client.recv(&mut buffer).await.expect("received");
            assert_eq!(&buffer[..length], payload);
            from
        }
    }

    #[tokio::test]
    async fn responses_reach_the_sender_and_port_is_released() {
        let relay = TestRelay::new(RelaySlots::new(8).udp).await;
        for payload in [b"one", b"two"] {
            let client = relay.client().await;
            let from = relay.round_trip(&client, payload).await;
            assert_eq!(relay.round_trip(&client, payload).await, from);
        }
        drop(relay.stop);
        relay.task.await.expect("ended");
        UdpSocket::bind(relay.address).await.expect("free again");
    }

    #[tokio::test]
    async fn new_client_evicts_least_recently_active() {
        let slots = RelaySlots::new(8).udp;
        let relay = TestRelay::new(slots.clone()).await;
        let (one, two, three) = (relay.client().await, relay.client().await, relay.client().await);
        let first = relay.round_trip(&one, b"1").await;
        let second = relay.round_trip(&two, b"2").await;
        relay.round_trip(&one, b"1").await;
        relay.round_trip(&three, b"3").await;
        assert_eq!((slots.exhausted_count(), slots.in_use()), (1, 2));
        assert_eq!(
            relay.round_trip(&one, b"1").await,
            first,
            "it asked after the other one"
        );
        assert_ne!(relay.round_trip(&two, b"2").await, second, "it begins anew");
        // Another port has none to give up.
        let other = TestRelay::new(slots.clone()).await;
        other.client().await.send(b"lost").await.expect("sent");
        while slots.total_exhausted_count() < 3 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

//! Passes datagrams on, and their answers back to whoever asked.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_dns::{Asker, DatagramPort};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::clients::{Client, Clients, LastWord};
use crate::pause;
use crate::places::Places;

/// How long nothing may come back before a client is forgotten; Docker's number.
const IDLE: Duration = Duration::from_secs(90);

/// The longest datagram.
const DATAGRAM: usize = 65_535;

/// Who takes the datagrams of a port.
pub trait DatagramService: Send + Sync + 'static {
    /// What a client has as long as it is passed on.
    type Lease: Send + Sync + 'static;

    /// A socket for a new client, connected with whoever answers it; none while nobody does.
    fn begin(&self) -> impl Future<Output = Option<(UdpSocket, Self::Lease)>> + Send;

    /// Returns when a client has to begin anew.
    fn left(&self, _lease: &Self::Lease) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// So many bytes were passed on.
    fn asked(&self, _length: usize) {}

    /// So many bytes came back; with the first ones, how long after the client had begun.
    fn answered(&self, _length: usize, _first: Option<Duration>) {}

    /// The socket of a client has failed.
    fn failed(&self, _lease: &Self::Lease, _error: &io::Error) {}
}

/// Passes datagrams on until `stopped` returns. Without a place for a new client, the one of this port that was silent for longest is
/// forgotten; a datagram is dropped only if the port has none, or the kernel had no room for it; both are counted.
pub async fn relay_datagrams<S: DatagramService>(
    port: DatagramPort,
    service: Arc<S>,
    places: &Places,
    stopped: impl Future<Output = ()>,
) {
    let port = Arc::new(port);
    let mut clients = Clients::new();
    let mut answers = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM];
    let mut stopped = std::pin::pin!(stopped);
    loop {
        let received = tokio::select! {
            received = port.receive(&mut buffer) => received,
            Some(gone) = answers.join_next(), if !answers.is_empty() => {
                if let Ok(asker) = gone {
                    clients.ended(asker);
                }
                continue;
            }
            () = &mut stopped => break,
        };
        let (length, asker) = match received {
            Ok((length, asker, dropped)) => {
                places.note_dropped(dropped);
                (length, asker)
            }
            Err(error) => {
                pause(&error).await;
                continue;
            }
        };
        let inside = match clients.socket(asker) {
            Some(inside) => inside,
            None => {
                let Some(place) = places.take().or_else(|| clients.make_room()) else {
                    places.note_dropped(1);
                    continue;
                };
                let Some((inside, lease)) = service.begin().await else {
                    continue;
                };
                let (inside, last_word) = (Arc::new(inside), clients.last_word());
                let way = Way {
                    port: Arc::clone(&port),
                    inside: Arc::clone(&inside),
                    asker,
                    last_word: last_word.clone(),
                };
                let client = Client {
                    inside: Arc::clone(&inside),
                    answers: answers.spawn(way.answer(Arc::clone(&service), lease)),
                    last_word,
                    place,
                };
                clients.insert(asker, client);
                inside
            }
        };
        match inside.send(&buffer[..length]).await {
            Ok(_) => service.asked(length),
            Err(error) => tracing::debug!(?asker, %error, "a datagram was lost"),
        }
    }
    // They hold the port's socket.
    answers.shutdown().await;
}

/// The way back to a client.
struct Way {
    port: Arc<DatagramPort>,
    inside: Arc<UdpSocket>,
    asker: Asker,
    last_word: LastWord,
}

impl Way {
    /// Sends answers back until there are none for a while. A port that nobody listens on answers by an error: the client may
    /// try again.
    async fn answer<S: DatagramService>(self, service: Arc<S>, lease: S::Lease) -> Asker {
        let begun = Instant::now();
        let mut first = true;
        let mut left = std::pin::pin!(service.left(&lease));
        loop {
            let received = tokio::select! {
                received = timeout(IDLE, receive(&self.inside)) => received,
                () = &mut left => return self.asker,
            };
            let datagram = match received {
                Err(_) => return self.asker,
                Ok(Err(error)) => {
                    service.failed(&lease, &error);
                    return self.asker;
                }
                Ok(Ok(datagram)) => datagram,
            };
            self.last_word.renew();
            match self.port.answer(&datagram, &self.asker).await {
                Ok(()) => {
                    let first = std::mem::take(&mut first).then(|| begun.elapsed());
                    service.answered(datagram.len(), first);
                }
                Err(error) => tracing::debug!(asker = ?self.asker, %error, "an answer was lost"),
            }
        }
    }
}

/// Only a client that is answered has memory for it: there may be many.
async fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    loop {
        socket.readable().await?;
        let mut datagram = Vec::with_capacity(DATAGRAM);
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

    async fn begin(&self) -> Option<(UdpSocket, ())> {
        let inside = connect_datagrams(self.0).await.inspect_err(|error| {
            tracing::debug!(to = %self.0, %error, "relayed datagrams are lost");
        });
        Some((inside.ok()?, ()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::places::RelayPlaces;

    struct World {
        inside: UdpSocket,
        at: SocketAddr,
        stop: oneshot::Sender<()>,
        task: JoinHandle<()>,
    }

    impl World {
        async fn new(places: Places) -> Self {
            let inside = UdpSocket::bind("127.0.0.1:0").await.expect("bound");
            let outside = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).await.expect("bound");
            let to = FixedAddress(inside.local_addr().expect("an address"));
            let at = outside.local_addr().expect("an address");
            let outside = DatagramPort::new(outside).expect("a port");
            let (stop, stopped) = oneshot::channel::<()>();
            let task = tokio::spawn(async move {
                relay_datagrams(outside, Arc::new(to), &places, async { drop(stopped.await) }).await;
            });
            Self {
                inside,
                at,
                stop,
                task,
            }
        }

        async fn client(&self) -> UdpSocket {
            let client = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).await.expect("bound");
            client.connect(self.at).await.expect("connected");
            client
        }

        /// Where the question comes from, after it was answered.
        async fn ask(&self, client: &UdpSocket, word: &[u8]) -> SocketAddr {
            let mut buffer = [0; 16];
            client.send(word).await.expect("sent");
            let (length, from) = self.inside.recv_from(&mut buffer).await.expect("received");
            self.inside
                .send_to(&buffer[..length], from)
                .await
                .expect("answered");
            let length = client.recv(&mut buffer).await.expect("received");
            assert_eq!(&buffer[..length], word);
            from
        }
    }

    #[tokio::test]
    async fn answers_go_back_to_whoever_asked_and_the_port_is_free_afterwards() {
        let world = World::new(RelayPlaces::new(8).udp).await;
        for word in [b"one", b"two"] {
            let client = world.client().await;
            let from = world.ask(&client, word).await;
            assert_eq!(world.ask(&client, word).await, from);
        }
        drop(world.stop);
        world.task.await.expect("ended");
        UdpSocket::bind(world.at).await.expect("free again");
    }

    #[tokio::test]
    async fn a_new_client_takes_the_place_of_the_one_that_was_silent_for_longest() {
        let places = RelayPlaces::new(8).udp;
        let world = World::new(places.clone()).await;
        let (one, two, three) = (world.client().await, world.client().await, world.client().await);
        let first = world.ask(&one, b"1").await;
        let second = world.ask(&two, b"2").await;
        world.ask(&one, b"1").await;
        world.ask(&three, b"3").await;
        assert_eq!((places.full(), places.taken()), (1, 2));
        assert_eq!(world.ask(&one, b"1").await, first, "it asked after the other one");
        assert_ne!(world.ask(&two, b"2").await, second, "it begins anew");
        // Another port has none to give up.
        let other = World::new(places.clone()).await;
        other.client().await.send(b"lost").await.expect("sent");
        while places.full_for_all() < 3 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

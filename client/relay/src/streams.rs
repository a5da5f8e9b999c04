//! Passes connections on.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::pause;
use crate::places::Places;

/// What is read at once, in bytes; a connection that fills this gets the larger buffer, as long as there is much to read.
const BUFFER: usize = 8 * 1024;
const LARGE_BUFFER: usize = 256 * 1024;

/// How long a container may take to accept a connection; then the client's is closed.
const PATIENCE: Duration = Duration::from_secs(10);

/// A connection that is silent for so long is asked whether the other side is there, so many times, in so many seconds each:
/// hosts that vanish end no connection.
const SILENCE: u32 = 60;
const QUESTIONS: u32 = 4;
const BETWEEN: u32 = 15;

/// Takes connections until `stopped` returns, as far as there are places; further ones wait to be accepted. Gives those that go on:
/// they end with the set.
pub async fn accept_streams<A: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    places: &Places,
    stopped: impl Future<Output = ()>,
    attend: impl Fn(TcpStream) -> A,
) -> JoinSet<()> {
    let mut connections = JoinSet::new();
    let mut stopped = std::pin::pin!(stopped);
    let mut works = true;
    loop {
        let accepted = async {
            let accepted = listener.accept().await;
            // One that waits for a place keeps the next ones of its port from being accepted, and no others.
            (accepted, places.wait().await)
        };
        let (accepted, place) = tokio::select! {
            accepted = accepted => accepted,
            () = &mut stopped => return connections,
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((client, _)) => {
                works = true;
                let attended = attend(client);
                connections.spawn(async move {
                    attended.await;
                    drop(place);
                });
            }
            Err(error) => {
                if std::mem::take(&mut works) {
                    tracing::warn!(port = ?listener.local_addr(), %error, "connections wait: they cannot be accepted");
                }
                pause(&error).await;
            }
        }
    }
}

/// Prepares a connection that is passed on: nothing waits for more to come, and a side that has vanished is noticed.
///
/// # Errors
/// When the kernel refuses.
pub fn prepare_stream(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &SILENCE)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &BETWEEN)?;
    setsockopt(stream, sockopt::TcpKeepCount, &QUESTIONS)?;
    Ok(())
}

/// Passes on what both sides say, to the ends of both. `asked` and `answered` are told how many bytes were passed on.
///
/// # Errors
/// When one side breaks off.
pub async fn pass_on(
    client: &mut TcpStream,
    service: &mut TcpStream,
    asked: impl FnMut(u64),
    answered: impl FnMut(u64),
) -> io::Result<()> {
    let (from_client, to_client) = client.split();
    let (from_service, to_service) = service.split();
    let questions = pass(from_client, to_service, asked);
    let answers = pass(from_service, to_client, answered);
    tokio::try_join!(questions, answers).map(drop)
}

/// Passes on what comes, to its end, and then the end. Whoever takes nothing more may have said why: the other direction still
/// passes that on, and then ends by itself.
async fn pass(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mut passed: impl FnMut(u64)) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER);
    loop {
        let length = from.read_buf(&mut buffer).await?;
        if length == 0 {
            return to.shutdown().await;
        }
        match to.write_all(&buffer).await {
            Err(error) if [ErrorKind::BrokenPipe, ErrorKind::ConnectionReset].contains(&error.kind()) => {
                return Ok(());
            }
            written => written?,
        }
        passed(length as u64);
        if length >= BUFFER && buffer.capacity() < LARGE_BUFFER {
            buffer = Vec::with_capacity(LARGE_BUFFER);
        } else if length < BUFFER && buffer.capacity() >= LARGE_BUFFER {
            buffer = Vec::with_capacity(BUFFER);
        }
        buffer.clear();
    }
}

/// Takes connections, and passes them on to this address, until `stopped` returns: they end then, too.
pub(crate) async fn relay(
    listener: TcpListener,
    to: SocketAddr,
    places: &Places,
    stopped: impl Future<Output = ()>,
) {
    let attend = |client| async move {
        if let Err(error) = relay_one(client, to).await {
            tracing::debug!(%to, %error, "a relayed connection ended");
        }
    };
    drop(accept_streams(listener, places, stopped, attend).await);
}

async fn relay_one(mut client: TcpStream, to: SocketAddr) -> io::Result<()> {
    prepare_stream(&client)?;
    let mut container = timeout(PATIENCE, TcpStream::connect(to)).await??;
    prepare_stream(&container)?;
    pass_on(&mut client, &mut container, |_| {}, |_| {}).await
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use nix::sys::socket::getsockopt;
    use tokio::sync::oneshot;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::places::RelayPlaces;

    /// A relay to somebody who listens, and how to end it.
    async fn start(places: Places) -> (TcpListener, SocketAddr, oneshot::Sender<()>, JoinHandle<()>) {
        let inside = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let listener = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).await.expect("bound");
        let (to, at) = (
            inside.local_addr().expect("an address"),
            listener.local_addr().expect("an address"),
        );
        let (stop, stopped) = oneshot::channel::<()>();
        let task =
            tokio::spawn(async move { relay(listener, to, &places, async { drop(stopped.await) }).await });
        (inside, at, stop, task)
    }

    #[tokio::test]
    async fn both_directions_end_by_themselves_and_the_port_is_free_afterwards() {
        let (inside, at, stop, task) = start(RelayPlaces::new(8).tcp).await;
        let mut client = TcpStream::connect(at).await.expect("connected");
        let (mut container, _) = inside.accept().await.expect("accepted");
        client.write_all(b"question").await.expect("written");
        client.shutdown().await.expect("closed");
        let mut text = String::new();
        container.read_to_string(&mut text).await.expect("read");
        assert_eq!(text, "question");
        container.write_all(b"answer").await.expect("still open");
        drop(container);
        text.clear();
        client.read_to_string(&mut text).await.expect("read");
        assert_eq!(text, "answer");
        drop(stop);
        task.await.expect("ended");
        let refused = TcpStream::connect(at).await.expect_err("nobody listens");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn a_connection_without_a_place_waits_for_one() {
        let places = RelayPlaces::new(4).tcp;
        let (inside, at, _stop, _task) = start(places.clone()).await;
        let first = TcpStream::connect(at).await.expect("connected");
        let (container, _) = inside.accept().await.expect("accepted");
        let mut second = TcpStream::connect(at).await.expect("connected");
        second.write_all(b"second").await.expect("written");
        while places.full() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop((first, container));
        let (mut container, _) = inside.accept().await.expect("accepted");
        let mut text = [0; 6];
        container.read_exact(&mut text).await.expect("read");
        assert_eq!((&text, places.full()), (b"second", 1));
    }

    #[tokio::test]
    async fn a_side_that_vanished_is_noticed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let at = listener.local_addr().expect("an address");
        let stream = TcpStream::connect(at).await.expect("connected");
        prepare_stream(&stream).expect("prepared");
        assert!(getsockopt(&stream, sockopt::KeepAlive).expect("told"));
        assert_eq!(getsockopt(&stream, sockopt::TcpKeepIdle).expect("told"), SILENCE);
    }
}

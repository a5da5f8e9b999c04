//! Carries any number of connections in one ssh session, since sshd allows ten sessions and starts a shell for each.
//!
//! The client sends [`OFFER`]. A `dial-stdio` that knows it responds with [`ACCEPTANCE`]; any other passes it to the
//! engine, for which it is a ping. Frames follow: the stream's number (4 bytes, big-endian), the [`Kind`] (1), the
//! payload's length (4) and the payload. Frames of an unknown kind or stream are ignored.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

pub(super) const OFFER: &[u8] = b"HEAD /_ping HTTP/1.1\r\nBerth-Streams: 1\r\nHost: localhost\r\n\r\n";
pub(super) const ACCEPTANCE: &[u8] = b"HTTP/1.1 101 Berth-Streams\r\n";

/// A larger frame ends the session.
const MAX_PAYLOAD_BYTES: usize = 64 << 10;
/// What a stream may send before the other side has passed it on. It then waits, so the queues are bounded and a slow
/// reader delays no other stream. ssh's own window has the same size.
const WINDOW_BYTES: usize = 2 << 20;
/// How often a socket that sends no more is checked for whether it still reads.
const HANGUP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a stream connects to on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Api {
    Engine,
    Store,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    OpenEngine = 0,
    OpenStore = 1,
    Opened = 2,
    Data = 3,
    /// The payload is a number of bytes (4, big-endian) that the receiver has passed on.
    Credit = 4,
    /// The sender has no more data, but still reads.
    End = 5,
    /// In place of `Opened`, its payload is the error.
    Close = 6,
}

const KINDS: [Kind; 7] = [
    Kind::OpenEngine,
    Kind::OpenStore,
    Kind::Opened,
    Kind::Data,
    Kind::Credit,
    Kind::End,
    Kind::Close,
];

/// Where the frames of one stream go.
struct Inbox {
    frames: UnboundedSender<(Kind, Vec<u8>)>,
    /// The stream's [`Stream::window`].
    window: Arc<Semaphore>,
}

/// One end of a session.
pub(super) struct Multiplexer {
    outgoing: UnboundedSender<Vec<u8>>,
    inboxes: Mutex<HashMap<u32, Inbox>>,
}

/// One connection within a session. Dropping it closes the other end.
pub(super) struct Stream {
    id: u32,
    multiplexer: Arc<Multiplexer>,
    frames: UnboundedReceiver<(Kind, Vec<u8>)>,
    /// One permit for each byte that may be sent before the other side returns credit.
    window: Arc<Semaphore>,
}

impl Multiplexer {
    pub(super) fn start(writer: impl AsyncWrite + Send + Unpin + 'static) -> Arc<Self> {
        let (outgoing, mut frames) = unbounded_channel::<Vec<u8>>();
        // After an error here, reading fails too.
        berth_futures::spawn(async move {
            let mut writer = BufWriter::new(writer);
            while let Some(frame) = frames.recv().await {
                writer.write_all(&frame).await?;
                if frames.is_empty() {
                    writer.flush().await?;
                }
            }
            Ok::<(), io::Error>(())
        });
        Arc::new(Self {
            outgoing,
            inboxes: Mutex::default(),
        })
    }

    /// Delivers frames until the session ends. `accept` gets each stream that the other side opens.
    pub(super) async fn receive(
        self: &Arc<Self>,
        mut reader: impl AsyncRead + Unpin,
        accept: impl Fn(Api, Stream),
    ) -> io::Result<()> {
        while let Ok(id) = reader.read_u32().await {
            let kind = reader.read_u8().await?;
            let length = reader.read_u32().await? as usize;
            if length > MAX_PAYLOAD_BYTES {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let mut payload = vec![0; length];
            reader.read_exact(&mut payload).await?;
            match KINDS.get(usize::from(kind)) {
                Some(Kind::OpenEngine) => accept(Api::Engine, self.register(id)),
                Some(Kind::OpenStore) => accept(Api::Store, self.register(id)),
                Some(kind) => self.deliver(id, *kind, payload),
                None => {}
            }
        }
        Ok(())
    }

    /// Opens a stream, whose `id` must be new. Data may follow at once.
    pub(super) fn open(self: &Arc<Self>, id: u32, api: Api) -> Stream {
        let stream = self.register(id);
        let kind = match api {
            Api::Store => Kind::OpenStore,
            Api::Engine => Kind::OpenEngine,
        };
        self.send(id, kind, &[]);
        stream
    }

    fn register(self: &Arc<Self>, id: u32) -> Stream {
        let (sender, frames) = unbounded_channel();
        let window = Arc::new(Semaphore::new(WINDOW_BYTES));
        self.inboxes().insert(
            id,
            Inbox {
                frames: sender,
                window: Arc::clone(&window),
            },
        );
        Stream {
            id,
            multiplexer: Arc::clone(self),
            frames,
            window,
        }
    }

    fn deliver(&self, id: u32, kind: Kind, payload: Vec<u8>) {
        let inboxes = self.inboxes();
        let Some(inbox) = inboxes.get(&id) else { return };
        if kind == Kind::Credit {
            let bytes = <[u8; 4]>::try_from(payload).map_or(0, u32::from_be_bytes) as usize;
            inbox
                .window
                .add_permits(bytes.min(WINDOW_BYTES - inbox.window.available_permits()));
        } else {
            drop(inbox.frames.send((kind, payload)));
        }
    }

    fn send(&self, id: u32, kind: Kind, payload: &[u8]) {
        let parts: [&[u8]; 4] = [
            &id.to_be_bytes(),
            &[kind as u8],
            &length_of(payload).to_be_bytes(),
            payload,
        ];
        drop(self.outgoing.send(parts.concat()));
    }

    fn inboxes(&self) -> MutexGuard<'_, HashMap<u32, Inbox>> {
        self.inboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Stream {
    /// Waits until the other side has connected.
    pub(super) async fn opened(&mut self) -> io::Result<()> {
        match self.frames.recv().await {
            Some((Kind::Opened, _)) => Ok(()),
            Some((_, message)) => Err(io::Error::other(String::from_utf8_lossy(&message).into_owned())),
            None => Err(io::ErrorKind::ConnectionReset.into()),
        }
    }

    /// Reports the result of connecting to the side that opened the stream, and relays.
    pub(super) async fn serve(self, socket: anyhow::Result<UnixStream>) {
        match socket {
            Ok(socket) => {
                self.multiplexer.send(self.id, Kind::Opened, &[]);
                self.relay(socket).await;
            }
            Err(error) => self
                .multiplexer
                .send(self.id, Kind::Close, format!("{error:#}").as_bytes()),
        }
    }

    /// Copies in both directions until one end has closed. Each direction can end by itself.
    pub(super) async fn relay(mut self, mut socket: UnixStream) {
        let id = self.id;
        let Self {
            multiplexer,
            window,
            frames,
            ..
        } = &mut self;
        let (mut reader, mut writer) = socket.split();

        let sending = async {
            let mut buffer = vec![0; MAX_PAYLOAD_BYTES];
            while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                if let Ok(permit) = window.acquire_many(length_of(&buffer[..count])).await {
                    // The permits return with the other side's `Credit` frame.
                    permit.forget();
                }
                multiplexer.send(id, Kind::Data, &buffer[..count]);
            }
            multiplexer.send(id, Kind::End, &[]);
            let socket: &UnixStream = reader.as_ref();
            hangup(socket).await;
        };

        let receiving = async {
            // Errors are ignored, because a socket that reads no more may still have output.
            while let Some((kind, payload)) = frames.recv().await.filter(|(kind, _)| *kind != Kind::Close) {
                if kind == Kind::Data {
                    drop(writer.write_all(&payload).await);
                    multiplexer.send(id, Kind::Credit, &length_of(&payload).to_be_bytes());
                } else if kind == Kind::End {
                    drop(writer.shutdown().await);
                }
            }
        };

        tokio::select! {
            () = sending => {}
            () = receiving => {}
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.multiplexer.inboxes().remove(&self.id);
        self.multiplexer.send(self.id, Kind::Close, &[]);
    }
}

fn length_of(payload: &[u8]) -> u32 {
    u32::try_from(payload.len()).unwrap_or(u32::MAX)
}

/// Waits until both directions of a socket are closed, or a pipe has no reader.
pub(super) async fn hangup(file: impl AsFd) {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    while poll(&mut [PollFd::new(&file, PollFlags::empty())], Some(&now)) != Ok(1) {
        tokio::time::sleep(HANGUP_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client, and the far ends of its connections to the engine. There is no store.
    fn session() -> (Arc<Multiplexer>, UnboundedReceiver<UnixStream>) {
        let (near, far) = UnixStream::pair().unwrap();
        let (accepted, sockets) = unbounded_channel();
        let [client, _] = [near, far].map(|socket| {
            let (reader, writer) = socket.into_split();
            let (end, accepted) = (Multiplexer::start(writer), accepted.clone());
            let accept = move |api: Api, stream: Stream| {
                let (ours, theirs) = UnixStream::pair().unwrap();
                accepted.send(theirs).unwrap();
                let socket = if api == Api::Engine {
                    Ok(ours)
                } else {
                    Err(anyhow::anyhow!("no store"))
                };
                tokio::spawn(stream.serve(socket));
            };
            let receiver = Arc::clone(&end);
            tokio::spawn(async move { receiver.receive(reader, accept).await });
            end
        });
        (client, sockets)
    }

    fn connect(client: &Arc<Multiplexer>, id: u32) -> UnixStream {
        let (ours, theirs) = UnixStream::pair().unwrap();
        tokio::spawn(client.open(id, Api::Engine).relay(theirs));
        ours
    }

    #[tokio::test]
    async fn an_unread_stream_waits_while_another_gets_a_response_after_its_half_close() {
        let (client, mut accepted) = session();
        let (mut stalled, _unread) = (connect(&client, 1), accepted.recv().await.unwrap());
        let flood = tokio::spawn(async move { stalled.write_all(&vec![0; 3 * WINDOW_BYTES]).await });
        let (mut near, mut far) = (connect(&client, 2), accepted.recv().await.unwrap());
        tokio::spawn(async move {
            let mut all = Vec::new();
            far.read_to_end(&mut all).await.unwrap();
            far.write_all(&all).await.unwrap();
        });
        let (sent, mut received) = (b"abc".repeat(WINDOW_BYTES), Vec::new());
        near.write_all(&sent).await.unwrap();
        near.shutdown().await.unwrap();
        near.read_to_end(&mut received).await.unwrap();
        assert!(received == sent && !flood.is_finished());
    }

    #[tokio::test]
    async fn a_close_and_an_error_reach_the_other_side() {
        let (client, mut accepted) = session();
        let (near, far) = (connect(&client, 1), accepted.recv().await.unwrap());
        drop(near);
        hangup(&far).await;
        let error = client.open(2, Api::Store).opened().await.unwrap_err();
        assert_eq!(error.to_string(), "no store");
        assert!(client.inboxes().is_empty());
    }
}

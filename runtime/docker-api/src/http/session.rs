//! One attached client: all that its process says, however slow the client is, and what it types.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use berth_engine::AttachedOutput;
use berth_wire::docker::{DetachKeys, Stream, encode_frame, whole_frames};
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::time::timeout;

use super::Api;
use super::logs::streamed;
use super::send_room::SendRoom;

/// How long the news of an end may take when all output was read; then the client gets an error, for the exit code that it would
/// ask for is not known.
const RECORDED: Duration = Duration::from_secs(30);

/// A client that holds its process up for so long is named in the log.
const NOTED: Duration = Duration::from_secs(60);

/// What is moved of the input at a time.
const COPY_SIZE: usize = 32 * 1024;

/// Resolves when the end of a process is on record.
pub(super) type Ended = Shared<BoxFuture<'static, ()>>;

/// Whether the streams can be told apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Framed,
    /// As it comes: a terminal has one stream only.
    Plain,
}

/// One attached client.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) output: Output,
    pub(super) input: Option<Input>,
}

/// What the client gets.
#[derive(Debug)]
pub(super) struct Output {
    /// What comes first.
    pub(super) replay: Option<mpsc::Receiver<io::Result<Bytes>>>,
    pub(super) live: Option<AttachedOutput>,
    /// The client is let go only then: it asks for the exit code next.
    pub(super) ended: Option<Ended>,
    framing: Framing,
    /// Read, and not whole yet.
    buffer: BytesMut,
    /// The engine stops.
    stop: watch::Receiver<bool>,
    /// Whose it is, for the log.
    container: String,
    /// The log knows that the process waits for this client.
    is_noted: bool,
}

/// What the client types.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) process: OwnedWriteHalf,
    /// It is not thrown away.
    pub(super) is_wanted: bool,
    /// The client's end of input is the process's.
    pub(super) ends_process: bool,
    /// A terminal is left with these.
    pub(super) detach: Option<DetachKeys>,
}

impl Session {
    /// Both directions until the output ends. The client's end of input ends only the input.
    pub(super) async fn run<C>(mut self, connection: C, room: &SendRoom) -> io::Result<()>
    where
        C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (client_reader, mut client_writer) = tokio::io::split(connection);
        let (leave, left) = oneshot::channel();
        let mut input = self
            .input
            .map(|input| tokio::spawn(input.copy(client_reader, leave)));
        let mut stop = self.output.stop.clone();
        let widen = async {
            if stop.wait_for(|stop| *stop).await.is_ok() {
                room.widen();
            }
            pending::<()>().await;
        };
        let copied = tokio::select! {
            copied = self.output.copy(&mut client_writer) => copied,
            Ok(()) = left => Ok(()),
            () = room.disconnected() => Err(io::ErrorKind::BrokenPipe.into()),
            () = widen => Ok(()),
        };
        if let (Err(_), Some(input)) = (&copied, &mut input) {
            // The client is gone, and what it has typed is still on its way. The process speaks to nobody meanwhile.
            tokio::select! {
                _ = input => {}
                () = async { while let Ok(Some(_)) = self.output.next().await {} } => {}
            }
        }
        if let Some(input) = input {
            input.abort();
        }
        copied?;
        client_writer.shutdown().await
    }

    /// Output only, for clients that asked for no upgrade. When some of it is missing the answer breaks off.
    pub(super) fn into_body(mut self, place: OwnedSemaphorePermit) -> Body {
        let (sender, pieces) = mpsc::channel(1);
        tokio::spawn(async move {
            loop {
                let next = tokio::select! {
                    next = self.output.next() => next,
                    () = sender.closed() => break,
                };
                let Some(piece) = next.transpose() else { break };
                let is_last = piece.is_err();
                if self.output.deliver(sender.send(piece)).await.is_err() || is_last {
                    break;
                }
            }
            drop((self.input, place));
        });
        streamed(pieces)
    }
}

impl Output {
    /// Nothing yet.
    pub(super) fn new(api: &Api, container: &str, framing: Framing) -> Self {
        Self::until(api.stop.subscribe(), container, framing)
    }

    fn until(stop: watch::Receiver<bool>, container: &str, framing: Framing) -> Self {
        Self {
            replay: None,
            live: None,
            ended: None,
            framing,
            buffer: BytesMut::new(),
            stop,
            container: container.to_owned(),
            is_noted: false,
        }
    }

    /// Says something in the place of the process.
    pub(super) fn say(&mut self, text: &str) {
        let (sender, words) = mpsc::channel(1);
        // There is room for one.
        let _ = sender.try_send(Ok(worded(self.framing, Stream::Stdout, text)));
        self.replay = Some(words);
    }

    /// The next piece; none when the process has ended and has nothing more to say. Nothing is lost when this is dropped before it
    /// is done.
    ///
    /// # Errors
    /// When there is more that cannot be had.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if let Some(replay) = &mut self.replay {
            if let Some(batch) = replay.recv().await {
                return batch.map(Some);
            }
            self.replay = None;
        }
        while let Some(live) = &mut self.live {
            // Whole frames, so that an error may follow at any time.
            let whole = match self.framing {
                Framing::Framed => whole_frames(&self.buffer),
                Framing::Plain => self.buffer.len(),
            };
            if whole > 0 {
                return Ok(Some(self.buffer.split_to(whole).freeze()));
            }
            let read = tokio::select! {
                biased;
                () = left_behind(&mut self.stop, self.ended.as_ref()) => {
                    return Err(io::Error::other("the engine stops, and the process goes on without this client"));
                }
                read = live.read(&mut self.buffer) => read?,
            };
            if read == 0 {
                self.live = None;
            }
        }
        if !self.buffer.is_empty() {
            return Err(io::Error::other("the output broke off"));
        }
        let Some(ended) = self.ended.clone() else {
            return Ok(None);
        };
        let ended = timeout(RECORDED, ended).await;
        ended
            .map_err(|_| io::Error::other("the output broke off, or the end of the process is not known"))?;
        Ok(None)
    }

    /// Writes all of it, and behind it why there is not more, if something is missing.
    async fn copy<W: AsyncWrite + Unpin>(&mut self, client: &mut W) -> io::Result<()> {
        loop {
            let (piece, is_last) = match self.next().await {
                Ok(Some(piece)) => (piece, false),
                Ok(None) => return Ok(()),
                Err(error) => (last_words(self.framing, &error), true),
            };
            let delivery = async {
                client.write_all(&piece).await?;
                client.flush().await
            };
            self.deliver(delivery).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Waits for the client, for as long as it is there. Its process waits with it, as at a pipe.
    async fn deliver<T>(&mut self, delivery: impl Future<Output = T>) -> T {
        let Some(live) = &mut self.live else {
            return delivery.await;
        };
        let (is_noted, container) = (&mut self.is_noted, &self.container);
        let noting = async {
            let mut delivery = pin!(delivery);
            if !*is_noted {
                if let Ok(delivered) = timeout(NOTED, &mut delivery).await {
                    return delivered;
                }
                *is_noted = true;
                tracing::info!(
                    container,
                    "a process waits for an attached client that does not read its output"
                );
            }
            delivery.await
        };
        live.during(noting).await
    }
}

/// Returns when the engine stops and the process does not.
async fn left_behind(stop: &mut watch::Receiver<bool>, ended: Option<&Ended>) {
    let stops = stop.wait_for(|stop| *stop).await.is_ok();
    let is_over = ended.is_some_and(|ended| ended.clone().now_or_never().is_some());
    if !stops || is_over {
        pending::<()>().await;
    }
}

/// What tells a client that something is missing: a message of the daemon, which clients take for an error. On a terminal there is
/// only one stream.
fn last_words(framing: Framing, error: &io::Error) -> Bytes {
    let text = match framing {
        Framing::Framed => error.to_string(),
        Framing::Plain => format!("\r\n{error}\r\n"),
    };
    worded(framing, Stream::System, &text)
}

fn worded(framing: Framing, stream: Stream, text: &str) -> Bytes {
    match framing {
        Framing::Framed => {
            let mut frame = Vec::new();
            encode_frame(stream, text.as_bytes(), &mut frame);
            frame.into()
        }
        Framing::Plain => text.to_owned().into(),
    }
}

impl Input {
    /// Copies until the client's input ends or the keys are typed that leave. The way to the process is given back: dropping it would
    /// end the process's input.
    async fn copy<R: AsyncRead + Unpin>(
        mut self,
        mut client: R,
        leave: oneshot::Sender<()>,
    ) -> OwnedWriteHalf {
        match self.copy_all(&mut client).await {
            Ok(InputEnd::Detached) => {
                // Without anybody who hears it the output has ended, too.
                let _ = leave.send(());
            }
            Ok(InputEnd::Eof) | Err(_) if self.is_wanted && self.ends_process => {
                drop(self.process.shutdown().await);
            }
            Ok(InputEnd::Eof) | Err(_) => {}
        }
        self.process
    }

    async fn copy_all<R: AsyncRead + Unpin>(&mut self, client: &mut R) -> io::Result<InputEnd> {
        let mut buffer = vec![0; COPY_SIZE];
        let mut typed = Vec::new();
        loop {
            let count = client.read(&mut buffer).await?;
            if count == 0 {
                return Ok(InputEnd::Eof);
            }
            if !self.is_wanted {
                continue;
            }
            let Some(keys) = &mut self.detach else {
                self.process.write_all(&buffer[..count]).await?;
                continue;
            };
            typed.clear();
            let detached = keys.take(&buffer[..count], &mut typed);
            self.process.write_all(&typed).await?;
            if detached {
                return Ok(InputEnd::Detached);
            }
        }
    }
}

/// How input ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InputEnd {
    Eof,
    Detached,
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream as StdStream;

    use berth_engine::Attached;
    use berth_exec::AttachedSocket;
    use tokio::net::UnixStream;

    use super::*;

    /// A process as its keeper has it, and the client's view of it.
    struct Process {
        keeper: UnixStream,
        ended: oneshot::Sender<()>,
        stop: watch::Sender<bool>,
        output: Output,
        input: OwnedWriteHalf,
    }

    fn process() -> Process {
        let (keeper, ours) = StdStream::pair().unwrap();
        keeper.set_nonblocking(true).unwrap();
        let attached = Attached::new(AttachedSocket {
            socket: ours.into(),
            is_patient: true,
        });
        let (live, input) = attached.unwrap().into_split();
        let (ended, end) = oneshot::channel();
        let stop = watch::Sender::new(false);
        let mut output = Output::until(stop.subscribe(), "a", Framing::Framed);
        output.live = Some(live);
        output.ended = Some(end.map(drop).boxed().shared());
        Process {
            keeper: UnixStream::from_std(keeper).unwrap(),
            ended,
            stop,
            output,
            input,
        }
    }

    fn frame(stream: Stream, text: &str) -> Vec<u8> {
        let mut frame = Vec::new();
        encode_frame(stream, text.as_bytes(), &mut frame);
        frame
    }

    /// What a client sees of it.
    async fn seen(mut output: Output) -> Vec<u8> {
        let mut client = Vec::new();
        output.copy(&mut client).await.unwrap();
        client
    }

    #[tokio::test]
    async fn a_stop_of_the_engine_is_an_error_unless_the_process_has_ended() {
        let said = frame(Stream::Stdout, "said");
        let mut goes_on = process();
        goes_on.keeper.write_all(&said).await.unwrap();
        assert_eq!(goes_on.output.next().await.unwrap().unwrap(), said);
        goes_on.keeper.write_all(&said[..9]).await.unwrap();
        goes_on.stop.send_replace(true);
        let words = "the engine stops, and the process goes on without this client";
        assert_eq!(seen(goes_on.output).await, frame(Stream::System, words));

        let mut over = process();
        over.ended.send(()).unwrap();
        over.stop.send_replace(true);
        over.keeper.write_all(&said).await.unwrap();
        drop(over.keeper);
        assert_eq!(seen(over.output).await, said);
    }

    #[tokio::test]
    async fn output_that_breaks_off_is_an_error_behind_what_is_whole() {
        let mut process = process();
        let said = frame(Stream::Stderr, "said");
        process
            .keeper
            .write_all(&[&said, &said[..9]].concat())
            .await
            .unwrap();
        drop(process.keeper);
        process.ended.send(()).unwrap();
        let wanted = [said, frame(Stream::System, "the output broke off")].concat();
        assert_eq!(seen(process.output).await, wanted);
    }

    #[tokio::test]
    async fn what_a_client_has_typed_arrives_although_it_is_gone() {
        let mut process = process();
        let typed = vec![b'a'; 100_000];
        let (near, mut far) = tokio::io::duplex(typed.len());
        far.write_all(&typed).await.unwrap();
        drop(far);
        let session = Session {
            output: process.output,
            input: Some(Input {
                process: process.input,
                is_wanted: true,
                ends_process: true,
                detach: None,
            }),
        };
        let run = tokio::spawn(async move { session.run(near, &SendRoom::default()).await });
        let mut heard = Vec::new();
        let mut piece = BytesMut::with_capacity(1000);
        while process.keeper.read_buf(&mut piece).await.unwrap() > 0 {
            // Nobody takes what it answers.
            let answer = frame(Stream::Stdout, "heard");
            process.keeper.write_all(&answer).await.unwrap();
            heard.extend_from_slice(&piece.split());
            piece.reserve(1000);
        }
        assert!(heard == typed);
        assert!(run.await.unwrap().is_err());
    }

    #[tokio::test]
    async fn a_slow_client_gets_all_and_its_process_waits() {
        let process = process();
        let piece = frame(Stream::Stdout, &"a".repeat(60_000));
        let mut keeper = process.keeper;
        drop(process.input);
        let (near, mut far) = tokio::io::duplex(1000);
        let session = Session {
            output: process.output,
            input: None,
        };
        let client = tokio::spawn(async move { session.run(near, &SendRoom::default()).await });
        let said = async {
            let mut count = 0;
            while timeout(Duration::from_millis(100), keeper.write_all(&piece))
                .await
                .is_ok()
            {
                count += 1;
            }
            count
        };
        assert!(said.await < 50, "the process did not wait");
        let mut first = vec![0; piece.len()];
        far.read_exact(&mut first).await.unwrap();
        assert_eq!(first, piece);
        drop(far);
        assert!(client.await.unwrap().is_err());
        let left = keeper.write_all(&piece).await;
        assert!(left.is_err(), "the process waits for a client that is gone");
    }
}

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
use super::client_socket::ClientSocket;
use super::logs::channel_body;

/// How long the news of an end may take when all output was read; then the client gets an error, for the exit code that it would
/// ask for is not known.
const EXIT_RECORD_TIMEOUT: Duration = Duration::from_secs(30);

/// A client that holds its process up for so long is named in the log.
const SLOW_CLIENT_LOG_THRESHOLD: Duration = Duration::from_secs(60);

/// What is moved of the input at a time.
const COPY_SIZE: usize = 32 * 1024;

/// Resolves when the end of a process is on record.
pub(super) type ExitFuture = Shared<BoxFuture<'static, ()>>;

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
    pub(super) ended: Option<ExitFuture>,
    framing: Framing,
    /// Read, and not whole yet.
    buffer: BytesMut,
    /// The engine stops.
    stop: watch::Receiver<bool>,
    /// Whose it is, for the log.
    container: String,
    /// The log knows that the process waits for this client.
    logged_slow_client: bool,
}

/// What the client types.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) process: OwnedWriteHalf,
    /// It is not thrown away.
    pub(super) forwards_stdin: bool,
    /// The client's end of input is the process's.
    pub(super) closes_stdin: bool,
    /// A terminal is left with these.
    pub(super) detach: Option<DetachKeys>,
}

impl Session {
    /// Both directions until the output ends. The client's end of input ends only the input.
    pub(super) async fn run<C>(mut self, connection: C, socket: &ClientSocket) -> io::Result<()>
    where
        C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (client_reader, mut client_writer) = tokio::io::split(connection);
        let (detach_tx, detach_rx) = oneshot::channel();
        let mut input = self
            .input
            .map(|input| tokio::spawn(input.copy(client_reader, detach_tx)));
        let mut stop = self.output.stop.clone();
        let grow_on_shutdown = async {
            if stop.wait_for(|stop| *stop).await.is_ok() {
                socket.grow_send_buffer();
            }
            pending::<()>().await;
        };
        let copied = tokio::select! {
            copied = self.output.copy(&mut client_writer) => copied,
            Ok(()) = detach_rx => Ok(()),
            () = socket.disconnected() => Err(io::ErrorKind::BrokenPipe.into()),
            () = grow_on_shutdown => Ok(()),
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
    pub(super) fn into_body(mut self, permit: OwnedSemaphorePermit) -> Body {
        let (sender, chunks) = mpsc::channel(1);
        tokio::spawn(async move {
            loop {
                let next = tokio::select! {
                    next = self.output.next() => next,
                    () = sender.closed() => break,
                };
                let Some(chunk) = next.transpose() else { break };
                let is_last = chunk.is_err();
                if self.output.deliver(sender.send(chunk)).await.is_err() || is_last {
                    break;
                }
            }
            drop((self.input, permit));
        });
        channel_body(chunks)
    }
}

impl Output {
    /// Nothing yet.
    pub(super) fn new(api: &Api, container: &str, framing: Framing) -> Self {
        Self::with_stop_signal(api.stop.subscribe(), container, framing)
    }

    fn with_stop_signal(stop: watch::Receiver<bool>, container: &str, framing: Framing) -> Self {
        Self {
            replay: None,
            live: None,
            ended: None,
            framing,
            buffer: BytesMut::new(),
            stop,
            container: container.to_owned(),
            logged_slow_client: false,
        }
    }

    /// Says something in the place of the process.
    pub(super) fn inject_stdout(&mut self, text: &str) {
        let (sender, receiver) = mpsc::channel(1);
        // There is room for one.
        let _ = sender.try_send(Ok(encode_text(self.framing, Stream::Stdout, text)));
        self.replay = Some(receiver);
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
                () = shutdown_before_exit(&mut self.stop, self.ended.as_ref()) => {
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
        let ended = timeout(EXIT_RECORD_TIMEOUT, ended).await;
        ended
            .map_err(|_| io::Error::other("the output broke off, or the end of the process is not known"))?;
        Ok(None)
    }

    /// Writes all of it, and behind it why there is not more, if something is missing.
    async fn copy<W: AsyncWrite + Unpin>(&mut self, client: &mut W) -> io::Result<()> {
        loop {
            let (chunk, is_last) = match self.next().await {
                Ok(Some(chunk)) => (chunk, false),
                Ok(None) => return Ok(()),
                Err(error) => (encode_error(self.framing, &error), true),
            };
            let delivery = async {
                client.write_all(&chunk).await?;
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
        let (logged_slow_client, container) = (&mut self.logged_slow_client, &self.container);
        let logged_delivery = async {
            let mut delivery = pin!(delivery);
            if !*logged_slow_client {
                if let Ok(delivered) = timeout(SLOW_CLIENT_LOG_THRESHOLD, &mut delivery).await {
                    return delivered;
                }
                *logged_slow_client = true;
                tracing::info!(
                    container,
                    "a process waits for an attached client that does not read its output"
                );
            }
            delivery.await
        };
        live.buffer_while(logged_delivery).await
    }
}

/// Returns when the engine stops and the process does not.
async fn shutdown_before_exit(stop: &mut watch::Receiver<bool>, ended: Option<&ExitFuture>) {
    let stops = stop.wait_for(|stop| *stop).await.is_ok();
    let is_over = ended.is_some_and(|ended| ended.clone().now_or_never().is_some());
    if !stops || is_over {
        pending::<()>().await;
    }
}

/// What tells a client that something is missing: a message of the daemon, which clients take for an error. On a terminal there is
/// only one stream.
fn encode_error(framing: Framing, error: &io::Error) -> Bytes {
    let text = match framing {
        Framing::Framed => error.to_string(),
        Framing::Plain => format!("\r\n{error}\r\n"),
    };
    encode_text(framing, Stream::System, &text)
}

fn encode_text(framing: Framing, stream: Stream, text: &str) -> Bytes {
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
        detach_tx: oneshot::Sender<()>,
    ) -> OwnedWriteHalf {
        match self.copy_all(&mut client).await {
            Ok(InputEnd::Detached) => {
                // Without anybody who hears it the output has ended, too.
                let _ = detach_tx.send(());
            }
            Ok(InputEnd::Eof) | Err(_) if self.forwards_stdin && self.closes_stdin => {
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
            if !self.forwards_stdin {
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
            has_backpressure: true,
        });
        let (live, input) = attached.unwrap().into_split();
        let (ended, end) = oneshot::channel();
        let stop = watch::Sender::new(false);
        let mut output = Output::with_stop_signal(stop.subscribe(), "a", Framing::Framed);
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
    async fn collect_output(mut output: Output) -> Vec<u8> {
        let mut client = Vec::new();
        output.copy(&mut client).await.unwrap();
        client
    }

    #[tokio::test]
    async fn engine_shutdown_is_an_error_unless_the_process_has_exited() {
        let payload = frame(Stream::Stdout, "said");
        let mut running = process();
        running.keeper.write_all(&payload).await.unwrap();
        assert_eq!(running.output.next().await.unwrap().unwrap(), payload);
        running.keeper.write_all(&payload[..9]).await.unwrap();
        running.stop.send_replace(true);
        let message = "the engine stops, and the process goes on without this client";
        assert_eq!(
            collect_output(running.output).await,
            frame(Stream::System, message)
        );

        let mut exited = process();
        exited.ended.send(()).unwrap();
        exited.stop.send_replace(true);
        exited.keeper.write_all(&payload).await.unwrap();
        drop(exited.keeper);
        assert_eq!(collect_output(exited.output).await, payload);
    }

    #[tokio::test]
    async fn truncated_output_sends_complete_frames_then_an_error() {
        let mut process = process();
        let payload = frame(Stream::Stderr, "said");
        process
            .keeper
            .write_all(&[&payload, &payload[..9]].concat())
            .await
            .unwrap();
        drop(process.keeper);
        process.ended.send(()).unwrap();
        let wanted = [payload, frame(Stream::System, "the output broke off")].concat();
        assert_eq!(collect_output(process.output).await, wanted);
    }

    #[tokio::test]
    async fn input_is_delivered_after_the_client_disconnects() {
        let mut process = process();
        let typed = vec![b'a'; 100_000];
        let (near, mut far) = tokio::io::duplex(typed.len());
        far.write_all(&typed).await.unwrap();
        drop(far);
        let session = Session {
            output: process.output,
            input: Some(Input {
                process: process.input,
                forwards_stdin: true,
                closes_stdin: true,
                detach: None,
            }),
        };
        let run = tokio::spawn(async move { session.run(near, &ClientSocket::default()).await });
        let mut received = Vec::new();
        let mut chunk = BytesMut::with_capacity(1000);
        while process.keeper.read_buf(&mut chunk).await.unwrap() > 0 {
            // Nobody takes what it answers.
            let reply = frame(Stream::Stdout, "heard");
            process.keeper.write_all(&reply).await.unwrap();
            received.extend_from_slice(&chunk.split());
            chunk.reserve(1000);
        }
        assert!(received == typed);
        assert!(run.await.unwrap().is_err());
    }

    #[tokio::test]
    async fn slow_client_blocks_the_process_without_losing_output() {
        let process = process();
        let chunk = frame(Stream::Stdout, &"a".repeat(60_000));
        let mut keeper = process.keeper;
        drop(process.input);
        let (near, mut far) = tokio::io::duplex(1000);
        let session = Session {
            output: process.output,
            input: None,
        };
        let client = tokio::spawn(async move { session.run(near, &ClientSocket::default()).await });
        let written = async {
            let mut count = 0;
            while timeout(Duration::from_millis(100), keeper.write_all(&chunk))
                .await
                .is_ok()
            {
                count += 1;
            }
            count
        };
        assert!(written.await < 50, "the process did not wait");
        let mut first = vec![0; chunk.len()];
        far.read_exact(&mut first).await.unwrap();
        assert_eq!(first, chunk);
        drop(far);
        assert!(client.await.unwrap().is_err());
        let left = keeper.write_all(&chunk).await;
        assert!(left.is_err(), "the process waits for a client that is gone");
    }
}

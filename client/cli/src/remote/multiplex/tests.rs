//! Runs both ends of a session over a socket pair.

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use super::*;

const WINDOW: usize = STREAM_WINDOW_BYTES as usize;
/// What makes no progress for this long counts as waiting.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// A client and a host.
struct Session {
    client: Client,
    /// The engine's ends of the connections.
    accepted: UnboundedReceiver<UnixStream>,
    host: JoinHandle<Result<(), h2::Error>>,
}

impl Session {
    async fn start() -> Self {
        let (near, far) = UnixStream::pair().unwrap();
        let (engine, accepted) = unbounded_channel();
        let host = tokio::spawn(serve(far, move |_| {
            let engine = engine.clone();
            async move {
                let (ours, theirs) = UnixStream::pair()?;
                engine.send(theirs)?;
                Ok(ours)
            }
        }));

        let (client, session) = Client::start(near).await.unwrap();
        tokio::spawn(session);
        Self { client, accepted, host }
    }

    /// The command's and the engine's end of a new connection.
    async fn connect(&mut self) -> (UnixStream, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let stream = self.client.clone().open(Api::Engine).await.unwrap();
        tokio::spawn(stream.relay(theirs));
        (ours, self.accepted.recv().await.unwrap())
    }
}

async fn read_all(socket: &mut UnixStream) -> Vec<u8> {
    let mut all = Vec::new();
    socket.read_to_end(&mut all).await.unwrap();
    all
}

/// Sends `data` and a half-close. Only then does the other end respond, with the same.
async fn assert_echo(mut asking: UnixStream, mut responding: UnixStream, data: Vec<u8>) {
    tokio::spawn(async move {
        let all = read_all(&mut responding).await;
        responding.write_all(&all).await.unwrap();
    });

    asking.write_all(&data).await.unwrap();
    asking.shutdown().await.unwrap();
    assert!(read_all(&mut asking).await == data);
}

/// Writes until the socket takes no more, and returns how much it has taken.
async fn fill(socket: &mut UnixStream) -> usize {
    let mut total = 0;
    while let Ok(count) = timeout(QUIET_PERIOD, socket.write(&[0; 4096])).await {
        total += count.unwrap();
        assert!(
            total < 2 * WINDOW,
            "the session holds more than a window and the sockets' buffers"
        );
    }
    total
}

#[tokio::test]
async fn either_end_gets_a_response_after_its_half_close() {
    let mut session = Session::start().await;

    let (near, far) = session.connect().await;
    assert_echo(near, far, b"abc".repeat(WINDOW)).await;

    let (near, far) = session.connect().await;
    assert_echo(far, near, b"abc".repeat(WINDOW)).await;
}

#[tokio::test]
async fn many_streams_keep_their_own_data() {
    let mut session = Session::start().await;
    let mut connections = Vec::new();
    for _ in 0..100 {
        connections.push(session.connect().await);
    }

    let mut echoes = JoinSet::new();
    for (byte, (near, far)) in (0..).zip(connections) {
        echoes.spawn(assert_echo(near, far, vec![byte; 100_000]));
    }
    echoes.join_all().await;
}

#[tokio::test]
async fn a_stalled_stream_holds_one_window_and_delays_no_other() {
    let mut session = Session::start().await;
    let (mut near, mut far) = session.connect().await;
    let (uploaded, downloaded) = tokio::join!(fill(&mut near), fill(&mut far));

    let (other_near, other_far) = session.connect().await;
    assert_echo(other_near, other_far, b"abc".repeat(WINDOW)).await;

    near.read_exact(&mut vec![0; downloaded]).await.unwrap();
    far.read_exact(&mut vec![0; uploaded]).await.unwrap();
}

#[tokio::test]
async fn a_stream_beyond_the_limit_waits_for_the_end_of_another() {
    // The engine never accepts, so that the streams need no open files.
    let (near, far) = UnixStream::pair().unwrap();
    tokio::spawn(serve(far, |api| async move {
        if api == Api::Engine {
            pending::<()>().await;
        }
        anyhow::bail!("no store")
    }));
    let (client, connection) = Client::start(near).await.unwrap();
    tokio::spawn(connection);

    let mut streams = Vec::new();
    for _ in 0..MAX_STREAMS {
        streams.push(client.clone().open(Api::Engine).await.unwrap());
    }

    let mut further = pin!(client.open(Api::Store).await.unwrap().opened());
    assert!(timeout(QUIET_PERIOD, &mut further).await.is_err());

    streams.clear();
    assert_eq!(further.await.err().unwrap().to_string(), "no store");
}

#[tokio::test]
async fn a_close_reaches_the_other_side_after_all_data() {
    let mut session = Session::start().await;
    for is_closed_by_host in [false, true] {
        let (near, far) = session.connect().await;
        let (mut closing, mut remaining) = if is_closed_by_host { (far, near) } else { (near, far) };

        let sent = fill(&mut closing).await;
        drop(closing);

        assert_eq!(read_all(&mut remaining).await.len(), sent);
        hangup(&remaining).await;
    }
}

#[tokio::test]
async fn the_end_of_the_session_is_not_the_end_of_a_response() {
    let mut session = Session::start().await;
    let (mut near, mut far) = session.connect().await;
    far.write_u8(7).await.unwrap();
    assert_eq!(near.read_u8().await.unwrap(), 7);

    session.host.abort();

    assert!(timeout(QUIET_PERIOD, near.read_u8()).await.is_err());
}

#[tokio::test]
async fn the_output_of_another_program_ends_the_session() {
    let (near, mut far) = UnixStream::pair().unwrap();
    let (_client, session) = Client::start(near).await.unwrap();

    far.write_all(b"You have new mail.\n").await.unwrap();

    assert!(session.await.unwrap_err().is_library());
}

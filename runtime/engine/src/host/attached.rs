//! The live streams of a process, as its keeper hands them out.
//!
//! A process waits for whoever reads its output. A keeper of an earlier release cuts off a reader that takes nothing for ten
//! seconds: what such a reader does not take yet is gathered here instead.

use std::io;
use std::pin::pin;
use std::time::Duration;

use berth_exec::AttachedSocket;
use bytes::BytesMut;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

/// Room for what is read at a time, in bytes: a frame of the longest that keepers write.
const PIECE: usize = 64 * 1024 + 8;

/// How often output is gathered for a slow reader of an earlier keeper, which has to see it go within ten seconds.
const TURN: Duration = Duration::from_secs(3);

/// The most that is gathered in one turn, in bytes: all that the socket holds.
const MOST_OF_TURN: usize = 256 * 1024;

/// The most that is gathered for one reader, in bytes: a pause of about a quarter of an hour. A longer one costs it the rest,
/// and it gets an error behind what is there.
const MOST: usize = 64 * 1024 * 1024;

/// A connection to the input and output of a process.
#[derive(Debug)]
pub struct Attached {
    stream: UnixStream,
    is_patient: bool,
}

/// The output of a process: frames, unless it is raw.
#[derive(Debug)]
pub struct AttachedOutput {
    stream: OwnedReadHalf,
    /// How often it is gathered; never where the process waits.
    turn: Option<Duration>,
    gathered: BytesMut,
    /// There was no room for more, so the keeper may have cut it off.
    is_full: bool,
}

impl Attached {
    /// To be called in a runtime.
    ///
    /// # Errors
    /// When the runtime cannot have the socket.
    pub fn new(attached: AttachedSocket) -> io::Result<Self> {
        let stream = std::os::unix::net::UnixStream::from(attached.socket);
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream: UnixStream::from_std(stream)?,
            is_patient: attached.is_patient,
        })
    }

    /// Both directions. The process's input ends when the second is shut down or dropped.
    #[must_use]
    pub fn into_split(self) -> (AttachedOutput, OwnedWriteHalf) {
        let (stream, input) = self.stream.into_split();
        let output = AttachedOutput {
            stream,
            turn: (!self.is_patient).then_some(TURN),
            gathered: BytesMut::new(),
            is_full: false,
        };
        (output, input)
    }
}

impl AttachedOutput {
    /// Appends what comes next, and returns its length: 0 when the process has ended and all was read. Nothing is lost when
    /// this is dropped before it is done.
    ///
    /// # Errors
    /// When the rest is lost.
    pub async fn read(&mut self, buffer: &mut BytesMut) -> io::Result<usize> {
        if !self.gathered.is_empty() {
            let count = self.gathered.len();
            buffer.unsplit(std::mem::take(&mut self.gathered));
            return Ok(count);
        }
        buffer.reserve(PIECE);
        match self.stream.read_buf(buffer).await? {
            0 if self.is_full => Err(io::Error::other(
                "the rest of the output is lost: it was not read for too long",
            )),
            count => Ok(count),
        }
    }

    /// Waits while a piece of the output is delivered. It may take as long as it wants.
    pub async fn during<T>(&mut self, delivery: impl Future<Output = T>) -> T {
        let Some(turn) = self.turn else {
            return delivery.await;
        };
        let mut delivery = pin!(delivery);
        loop {
            match tokio::time::timeout(turn, &mut delivery).await {
                Ok(delivered) => return delivered,
                Err(_) => self.gather(),
            }
        }
    }

    fn gather(&mut self) {
        if self.gathered.len() >= MOST {
            self.is_full = true;
            return;
        }
        let end = self.gathered.len() + MOST_OF_TURN;
        while self.gathered.len() < end {
            self.gathered.reserve(PIECE);
            // An end or a failure is seen again by the next who reads.
            if !matches!(self.stream.try_read_buf(&mut self.gathered), Ok(1..)) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::io::AsyncWriteExt;
    use tokio::time::timeout;

    use super::*;

    const SHORT: Duration = Duration::from_millis(20);

    fn output(turn: Option<Duration>) -> (AttachedOutput, UnixStream) {
        let (stream, keeper) = UnixStream::pair().unwrap();
        let attached = Attached {
            stream,
            is_patient: true,
        };
        let (output, _) = attached.into_split();
        (AttachedOutput { turn, ..output }, keeper)
    }

    /// Writes until the socket is full.
    fn fill(keeper: &UnixStream) -> usize {
        let mut written = 0;
        while let Ok(count) = keeper.try_write(&[b'a'; 4096]) {
            written += count;
        }
        written
    }

    async fn read_all(output: &mut AttachedOutput) -> io::Result<usize> {
        let mut all = BytesMut::new();
        while output.read(&mut all).await? > 0 {}
        Ok(all.len())
    }

    #[tokio::test]
    async fn an_earlier_keeper_sees_its_output_go_while_the_reader_pauses() {
        let (mut output, mut keeper) = output(Some(SHORT));
        let mut written = fill(&keeper);
        for _ in 0..3 {
            let taken = async {
                keeper.writable().await.unwrap();
                fill(&keeper)
            };
            let more = output.during(taken).await;
            assert!(more > 0, "nothing was taken");
            written += more;
        }
        let end = async {
            keeper.write_all(b"end").await.unwrap();
            drop(keeper);
        };
        output.during(end).await;
        assert_eq!(read_all(&mut output).await.unwrap(), written + 3);
    }

    #[tokio::test]
    async fn a_pause_without_end_costs_the_rest_and_says_so() {
        let (mut output, keeper) = output(Some(SHORT));
        output.gathered = BytesMut::zeroed(MOST);
        let pause = timeout(3 * SHORT, pending::<()>());
        assert!(output.during(pause).await.is_err());
        drop(keeper);
        assert!(read_all(&mut output).await.is_err());
    }

    #[tokio::test]
    async fn a_keeper_that_waits_is_left_to_wait() {
        let (mut output, keeper) = output(None);
        let written = fill(&keeper);
        let pause = timeout(3 * SHORT, pending::<()>());
        assert!(output.during(pause).await.is_err());
        assert_eq!(fill(&keeper), 0, "output was gathered without a need");
        drop(keeper);
        assert_eq!(read_all(&mut output).await.unwrap(), written);
    }
}

//! Calls and answers.

use std::convert::Infallible;
use std::fmt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Response, header};
use http_body::{Body, Frame};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};
use prost::Message;
use tokio::sync::mpsc;

use crate::errors::{Any, RpcStatus};

/// The longest message that is taken, in bytes: a Dockerfile may have 4 MiB, pieces of files are much shorter.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// Whether it is compressed, and the length.
const PREFIX_LEN: usize = 5;

/// What may not stand in a header.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

const STATUS: &str = "grpc-status";
const MESSAGE: &str = "grpc-message";
const DETAILS: &str = "grpc-status-details-bin";

/// The body of everything that goes out.
pub type OutBody = UnsyncBoxBody<Bytes, Infallible>;

/// gRPC's numbers for the ways a call can fail, as far as they are used here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum Code {
    /// The client has ended the call.
    Cancelled = 1,
    /// Nothing more is known.
    Unknown = 2,
    /// The request cannot be right.
    InvalidArgument = 3,
    /// It took too long.
    DeadlineExceeded = 4,
    /// There is no such thing.
    NotFound = 5,
    /// A limit is reached.
    ResourceExhausted = 8,
    /// Something else has to happen first.
    FailedPrecondition = 9,
    /// The server does not know that.
    Unimplemented = 12,
    /// The other side does not answer; a later try may work.
    Unavailable = 14,
}

/// Why a call has failed.
#[derive(Debug, Clone, PartialEq)]
pub struct Status(RpcStatus);

impl Status {
    /// With a message for people.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self(RpcStatus {
            code: code as i32,
            message: message.into(),
            details: Vec::new(),
        })
    }

    /// With something that clients know how to show.
    #[must_use]
    pub fn with_detail(mut self, detail: Any) -> Self {
        self.0.details.push(detail);
        self
    }

    /// Whether it has this number.
    #[must_use]
    pub fn is(&self, code: Code) -> bool {
        self.0.code == code as i32
    }

    /// Its number.
    #[must_use]
    pub fn code(&self) -> i32 {
        self.0.code
    }

    /// In words.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// That of an answer's end; none when all went well.
    fn from_headers(headers: &HeaderMap) -> Result<(), Self> {
        let code = headers
            .get(STATUS)
            .and_then(|code| code.to_str().ok()?.parse().ok());
        let message = headers
            .get(MESSAGE)
            .map(HeaderValue::as_bytes)
            .unwrap_or_default();
        match code {
            Some(0) => Ok(()),
            Some(code) => Err(Self(RpcStatus {
                code,
                message: percent_decode(message).decode_utf8_lossy().into_owned(),
                details: Vec::new(),
            })),
            None => Err(Self::new(
                Code::Unavailable,
                "the client ended an answer without a status",
            )),
        }
    }

    fn write(&self, headers: &mut HeaderMap) {
        headers.insert(STATUS, HeaderValue::from(self.0.code));
        let message = utf8_percent_encode(&self.0.message, ESCAPED).to_string();
        if let Ok(message) = HeaderValue::try_from(message) {
            headers.insert(MESSAGE, message);
        }
        if !self.0.details.is_empty()
            && let Ok(details) = HeaderValue::try_from(BASE64_STANDARD_NO_PAD.encode(self.0.encode_to_vec()))
        {
            headers.insert(DETAILS, details);
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.message)
    }
}

impl From<RpcStatus> for Status {
    fn from(status: RpcStatus) -> Self {
        Self(status)
    }
}

/// What stands in front of a message of this length.
#[must_use]
pub fn prefix(length: usize) -> [u8; PREFIX_LEN] {
    let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    [0, a, b, c, d]
}

/// Adds a message with its length in front.
pub fn append(message: &impl Message, out: &mut Vec<u8>) {
    let length = message.encoded_len();
    out.reserve(PREFIX_LEN + length);
    out.extend_from_slice(&prefix(length));
    // The buffer grows as it has to.
    let _ = message.encode(out);
}

/// The same for a message whose last fields the caller encodes.
pub fn append_with(message: &impl Message, out: &mut Vec<u8>, more: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    append(message, out);
    more(out);
    let length = out.len() - start - PREFIX_LEN;
    out[start..start + PREFIX_LEN].copy_from_slice(&prefix(length));
}

/// A message with its length in front.
pub fn framed(message: &impl Message) -> Bytes {
    let mut bytes = Vec::new();
    append(message, &mut bytes);
    bytes.into()
}

/// Says in the trailers of an answer how it ended, or in the head of one without messages.
pub fn write_status(result: Result<(), Status>, headers: &mut HeaderMap) {
    match result {
        Ok(()) => drop(headers.insert(STATUS, HeaderValue::from_static("0"))),
        Err(status) => status.write(headers),
    }
}

/// Reads messages from a body.
#[derive(Debug)]
pub struct MessageReader<B> {
    body: B,
    buffer: BytesMut,
    trailers: Option<HeaderMap>,
}

impl<B> MessageReader<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: fmt::Display,
{
    /// Those of a body.
    pub fn new(body: B) -> Self {
        Self {
            body,
            buffer: BytesMut::new(),
            trailers: None,
        }
    }

    /// The next one; none at the end of the body.
    ///
    /// # Errors
    /// When it cannot be read, or the connection fails.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        loop {
            if let Some(message) = self.take()? {
                let message = M::decode(message);
                return Ok(Some(message.map_err(|error| {
                    Status::new(
                        Code::InvalidArgument,
                        format!("a message cannot be read: {error}"),
                    )
                })?));
            }
            if !self.read().await? {
                return Ok(None);
            }
        }
    }

    /// How long the next one is, before more of it is read; none at the end of the body.
    ///
    /// # Errors
    /// When the connection fails.
    pub async fn next_length(&mut self) -> Result<Option<usize>, Status> {
        while self.peek_prefix().is_none() && self.read().await? {}
        Ok(self.peek_prefix().map(|(_, length)| length))
    }

    /// The bytes of the next message that have been read so far, and maybe more behind them.
    pub fn buffered(&self) -> &[u8] {
        self.buffer.get(PREFIX_LEN..).unwrap_or_default()
    }

    /// Whether it holds no buffer.
    pub fn is_drained(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Reads more of the body; false at its end.
    ///
    /// # Errors
    /// When the connection fails.
    pub async fn read(&mut self) -> Result<bool, Status> {
        let Some(frame) = self.body.frame().await else {
            return Ok(false);
        };
        let frame = frame.map_err(|error| Status::new(Code::Unavailable, error.to_string()))?;
        match frame.into_data() {
            // Without a copy, if nobody else holds the bytes.
            Ok(data) if self.buffer.is_empty() => self.buffer = data.into(),
            Ok(data) => self.buffer.extend_from_slice(&data),
            Err(frame) => self.trailers = frame.into_trailers().ok(),
        }
        Ok(true)
    }

    /// Whether the next one is compressed, and its length.
    fn peek_prefix(&self) -> Option<(bool, usize)> {
        let [compressed, length @ ..] = *self.buffer.first_chunk::<PREFIX_LEN>()?;
        Some((compressed != 0, u32::from_be_bytes(length) as usize))
    }

    /// What an answer ended with, once it has.
    ///
    /// # Errors
    /// When that was a failure.
    pub fn final_status(&self) -> Result<(), Status> {
        Status::from_headers(self.trailers.as_ref().unwrap_or(&HeaderMap::new()))
    }

    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((is_compressed, length)) = self.peek_prefix() else {
            return Ok(None);
        };
        if is_compressed {
            return Err(Status::new(
                Code::Unimplemented,
                "compressed messages are not supported",
            ));
        }
        if length > MAX_MESSAGE_BYTES {
            return Err(Status::new(
                Code::ResourceExhausted,
                format!("a message of {length} bytes: the limit is {MAX_MESSAGE_BYTES}"),
            ));
        }
        if self.buffer.len() < PREFIX_LEN + length {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_LEN);
        if self.buffer.len() == length {
            // An empty rest would keep the whole buffer for as long as the stream is open.
            return Ok(Some(std::mem::take(&mut self.buffer).freeze()));
        }
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

/// The head of an answer tells how it ended when there is nothing else.
///
/// # Errors
/// When that was a failure.
pub fn check_header_status(headers: &HeaderMap) -> Result<(), Status> {
    if headers.contains_key(STATUS) {
        Status::from_headers(headers)
    } else {
        Ok(())
    }
}

/// An answer of pieces that come one after the other, and how it ends.
fn build_response(chunks: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Response<OutBody> {
    let frames = stream::unfold(Some(Box::pin(chunks)), |chunks| async move {
        let mut chunks = chunks?;
        let mut trailers = HeaderMap::new();
        match chunks.next().await {
            Some(Ok(chunk)) => return Some((Ok(Frame::data(chunk)), Some(chunks))),
            Some(Err(status)) => write_status(Err(status), &mut trailers),
            None => write_status(Ok(()), &mut trailers),
        }
        Some((Ok(Frame::trailers(trailers)), None))
    });
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// An answer of one message, or a failure.
pub fn unary_response<M: Message>(result: Result<M, Status>) -> Response<OutBody> {
    build_response(stream::iter([result.map(|message| framed(&message))]))
}

/// An answer of many messages.
pub fn streaming_response<M: Message + 'static>(messages: mpsc::Receiver<M>) -> Response<OutBody> {
    build_response(stream::unfold(messages, |mut messages| async move {
        let message = messages.recv().await?;
        Some((Ok(framed(&message)), messages))
    }))
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct StatusRequest {
        #[prost(string, tag = "1")]
        reference: String,
    }

    /// What arrives of some bytes, which come one by one.
    async fn read(bytes: &[u8]) -> Vec<Result<String, Status>> {
        let frames = bytes.iter().map(|byte| Ok(Frame::data(Bytes::from(vec![*byte]))));
        let frames: Vec<Result<_, Infallible>> = frames.collect();
        let mut messages = MessageReader::new(StreamBody::new(stream::iter(frames)));
        let mut found = Vec::new();
        while let Some(message) = messages.next::<StatusRequest>().await.transpose() {
            let is_end = message.is_err();
            found.push(message.map(|message| message.reference));
            if is_end {
                break;
            }
        }
        found
    }

    #[tokio::test]
    async fn decodes_messages_split_across_frames() {
        let message = |reference: &str| StatusRequest {
            reference: reference.to_owned(),
        };
        let bytes = [framed(&message("first")), framed(&message(""))].concat();
        let found = read(&bytes).await;
        assert_eq!(found, [Ok("first".to_owned()), Ok(String::new())]);
        for (bytes, expected) in [
            (&[0, 0x7f, 0, 0, 0][..], "the limit is"),
            (&[1, 0, 0, 0, 0], "compressed"),
            (&[0, 0, 0, 0, 1, 0xff], "cannot be read"),
        ] {
            let error = read(bytes).await.pop().unwrap().unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn error_status_is_sent_in_trailers() {
        let failure = Status::new(Code::NotFound, "no 100 % of it\nhere");
        let response = unary_response::<StatusRequest>(Err(failure.clone()));
        let mut messages = MessageReader::new(response.into_body());
        assert_eq!(messages.next::<StatusRequest>().await, Ok(None));
        assert_eq!(messages.final_status(), Err(failure));
        assert!(check_header_status(&HeaderMap::new()).is_ok());
        let mut truncated = MessageReader::new(Full::new(Bytes::new()));
        assert_eq!(truncated.next::<StatusRequest>().await, Ok(None));
        assert!(truncated.final_status().unwrap_err().is(Code::Unavailable));
    }
}

//! Calls to a client, which is the server on the connection of its session.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;

use berth_engine::Patience;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;
use tokio::sync::mpsc;

use berth_grpc::{Code, Messages, OutBody, Status, ended, framed};

/// Messages on their way to the client; then the sender waits.
const MESSAGES: usize = 16;

/// Asks one client. It may pause: whoever is at the other end of its pipes, or thinks about a password, may too.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    sender: SendRequest<OutBody>,
    patience: Patience,
}

impl Caller {
    pub(crate) fn new(sender: SendRequest<OutBody>, patience: Patience) -> Self {
        Self { sender, patience }
    }

    /// One question, one answer.
    pub(crate) async fn ask<A: Message + Default>(
        &self,
        method: &'static str,
        question: &impl Message,
    ) -> Result<A, Status> {
        let mut talk = self.talk(method, HeaderMap::new());
        talk.say(question).await?;
        talk.hush();
        let answer = talk.hear().await?;
        answer.ok_or_else(|| Status::new(Code::Unavailable, format!("{method}: the client said nothing")))
    }

    /// Messages both ways.
    pub(crate) fn talk(&self, method: &'static str, details: HeaderMap) -> Talk {
        let (sender, messages) = mpsc::channel(MESSAGES);
        let frames = stream::unfold(messages, |mut messages| async move {
            let message: Bytes = messages.recv().await?;
            Some((Ok(Frame::data(message)), messages))
        });
        let mut request = Request::new(StreamBody::new(frames).boxed_unsync());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(method);
        *request.headers_mut() = details;
        let headers = request.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        let mut connection = self.sender.clone();
        Talk {
            sender: Some(sender),
            // From here on it is under way, whoever waits for the answer.
            answers: Answers::Awaited(Box::pin(connection.send_request(request))),
            patience: self.patience.clone(),
        }
    }
}

/// Writes what belongs to a call. Letters of other alphabets stand as they are, since older clients know nothing else; only what no
/// header can hold is written in another way.
pub(crate) fn detail(headers: &mut HeaderMap, name: &'static str, values: &[String]) {
    let plain: Result<Vec<HeaderValue>, _> = values
        .iter()
        .map(|value| HeaderValue::from_bytes(value.as_bytes()))
        .collect();
    if let Ok(plain) = plain {
        for value in plain {
            headers.append(name, value);
        }
        return;
    }
    for value in values {
        let value = utf8_percent_encode(value, NON_ALPHANUMERIC).to_string();
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.append(name, value);
        }
    }
    if let Ok(name) = HeaderName::try_from(format!("{name}-encoded")) {
        headers.insert(name, HeaderValue::from_static("1"));
    }
}

type Head = Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send>>;

/// What comes back: some clients begin to answer only when they have heard something.
enum Answers {
    Awaited(Head),
    Begun(Messages<Incoming>),
}

/// One call while it lasts.
pub(crate) struct Talk {
    sender: Option<mpsc::Sender<Bytes>>,
    answers: Answers,
    patience: Patience,
}

impl fmt::Debug for Talk {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Talk").finish_non_exhaustive()
    }
}

impl Talk {
    pub(crate) async fn say(&mut self, message: &impl Message) -> Result<(), Status> {
        let gone = || Status::new(Code::Unavailable, "the client has ended the call");
        let sender = self.sender.as_ref().ok_or_else(gone)?;
        let sent = self.patience.wait(sender.send(framed(message))).await;
        sent.map_err(late)?.map_err(|_| gone())
    }

    /// There will be no more messages.
    pub(crate) fn hush(&mut self) {
        self.sender = None;
    }

    /// The next message; none when the client has ended the call well.
    pub(crate) async fn hear<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let patience = self.patience.clone();
        patience.wait(self.listen()).await.map_err(late)?
    }

    async fn listen<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        if let Answers::Awaited(head) = &mut self.answers {
            let response = head
                .await
                .map_err(|error| Status::new(Code::Unavailable, format!("the session has ended: {error}")))?;
            ended(response.headers())?;
            self.answers = Answers::Begun(Messages::new(response.into_body()));
        }
        let Answers::Begun(messages) = &mut self.answers else {
            return Ok(None);
        };
        match messages.next().await? {
            Some(message) => Ok(Some(message)),
            None => messages.end().map(|()| None),
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature of a mapping")]
fn late(error: io::Error) -> Status {
    Status::new(Code::DeadlineExceeded, error.to_string())
}

//! Calls over gRPC: a request of HTTP/2 in, messages and a status out.

use super::call::Call;
use super::failure::Failure;
use super::inbound::Inbound;
use super::outbound::{Encoding, Pieces, Reply};
use super::services::Running;
use crate::v2::App;
use berth_grpc::{Code, Messages, Status};
use berth_http2::{RequestBody, Service};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use http::HeaderMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Answers the calls of one connection.
pub(crate) struct Calls {
    pub(crate) app: Arc<App>,
    /// The common name of the client's certificate.
    pub(crate) certified: Option<Arc<str>>,
}

impl Service for Calls {
    type Answer = Answer;
    type Call = BoxFuture<'static, Result<Answer, Status>>;

    fn call(&self, path: &str, headers: HeaderMap, body: RequestBody) -> Self::Call {
        let Some(mut running) = Running::by_name(path, &self.app.handle.shared) else {
            // Cut short: a client can repeat a long path with one byte.
            let status = Status::new(Code::Unimplemented, format!("unknown method {path:.200}"));
            return Box::pin(std::future::ready(Err(status)));
        };
        let call = Call {
            app: Arc::clone(&self.app),
            encoding: Encoding::Grpc,
            headers,
            certified: self.certified.clone(),
        };
        Box::pin(async move {
            let reply = running.answer(call, Inbound::Grpc(Messages::new(body))).await;
            Ok(Answer(match reply.map_err(Failure::status)? {
                Reply::Whole(bytes) => Rest::Whole(Some(bytes)),
                Reply::Pieces(pieces) => Rest::Pieces(pieces, running),
            }))
        })
    }
}

/// The messages of an answer.
pub(crate) struct Answer(Rest);

enum Rest {
    Whole(Option<Bytes>),
    Pieces(Pieces, Running),
}

impl Stream for Answer {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (pieces, running) = match &mut self.0 {
            Rest::Whole(bytes) => return Poll::Ready(bytes.take().map(Ok)),
            Rest::Pieces(pieces, running) => (pieces, running),
        };
        let next = ready!(pieces.poll_next_unpin(context));
        match &next {
            Some(Ok(piece)) => running.sent(piece),
            Some(Err(failure)) => running.code = failure.code,
            None => running.code = 0,
        }
        Poll::Ready(next.map(|piece| piece.map_err(Failure::status)))
    }
}

//! Calls over gRPC: a request of HTTP/2 in, messages and a status out.

use super::call::Call;
use super::failure::Failure;
use super::inbound::Inbound;
use super::outbound::{Encoding, Reply};
use super::services::{KV, Running};
use crate::budget::Account;
use crate::v2::App;
use berth_grpc::{Code, Messages, Status};
use berth_http2::{RequestBody, Service};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use http::HeaderMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Answers the calls of one connection.
pub(crate) struct Calls {
    pub(crate) app: Arc<App>,
    pub(crate) account: Arc<Account>,
    /// The common name of the client's certificate.
    pub(crate) certified: Option<Arc<str>>,
}

impl Service for Calls {
    type Answer = Answer;
    type Call = BoxFuture<'static, Result<Answer, Status>>;

    fn ends_by_itself(&self, path: &str) -> bool {
        path.strip_prefix('/').is_some_and(|path| path.starts_with(KV))
    }

    fn call(&self, path: &str, headers: HeaderMap, body: RequestBody) -> Self::Call {
        let Some(mut running) = Running::by_name(path, &self.app.handle.shared, &self.account) else {
            // Cut short: a client can repeat a long path with one byte.
            let status = Status::new(Code::Unimplemented, format!("unknown method {path:.200}"));
            return Box::pin(std::future::ready(Err(status)));
        };
        if self.account.is_closed() {
            // One read of the socket can bring thousands of calls, which all get a turn before the connection ends.
            return Box::pin(std::future::pending());
        }
        let call = Call::new(
            &self.app,
            &self.account,
            Encoding::Grpc,
            headers,
            self.certified.clone(),
        );
        let account = Arc::clone(&self.account);
        Box::pin(async move {
            let reply = {
                let mut answer = pin!(running.answer(call, Inbound::Grpc(Messages::new(body))));
                poll_fn(|context| {
                    if account.is_closed() {
                        Poll::Pending
                    } else {
                        answer.as_mut().poll(context)
                    }
                })
                .await
            };
            Ok(Answer(reply.map_err(Failure::status)?, running))
        })
    }
}

/// The messages of an answer, and its call.
pub(crate) struct Answer(Reply, Running);

impl Stream for Answer {
    type Item = Result<Bytes, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Answer(reply, running) = self.get_mut();
        let pieces = match reply {
            // A message has at least its length.
            Reply::Whole(bytes) => {
                return Poll::Ready((!bytes.is_empty()).then(|| Ok(std::mem::take(bytes))));
            }
            Reply::Pieces(_) if running.charge.account.is_closed() => return Poll::Pending,
            Reply::Pieces(pieces) => pieces,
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

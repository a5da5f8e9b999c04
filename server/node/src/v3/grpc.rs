//! Calls over gRPC: a request of HTTP/2 in, messages and a status out.

use super::call::Call;
use super::failure::Failure;
use super::inbound::Inbound;
use super::outbound::{Encoding, Pieces, Reply};
use super::services::Running;
use crate::v2::App;
use berth_grpc::{Code, Messages};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body::Frame;
use hyper::body::Incoming;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

const CONTENT_TYPE: &str = "application/grpc";

/// Whether a request of HTTP/2 is a call of gRPC.
pub(crate) fn is_call(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(CONTENT_TYPE.as_bytes()))
}

/// Answers a call.
pub(crate) async fn answer(
    app: Arc<App>,
    certified: Option<Arc<str>>,
    request: Request<Incoming>,
) -> Response<Body> {
    let (head, incoming) = request.into_parts();
    let reply = match Running::by_name(head.uri.path(), &app.handle.shared) {
        None => Err(Failure::new(
            Code::Unimplemented,
            format!("unknown method {}", head.uri.path()),
        )),
        Some(mut running) => {
            let call = Call {
                app,
                encoding: Encoding::Grpc,
                headers: head.headers,
                certified,
            };
            let reply = running.answer(call, Inbound::Grpc(Messages::new(incoming))).await;
            reply.map(|reply| match reply {
                Reply::Whole(bytes) => Next::Whole(bytes),
                Reply::Pieces(pieces) => Next::Pieces(pieces, running),
            })
        }
    };
    let mut response = Response::new(Body(Next::Nothing));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
    match reply {
        Ok(next) => response.body_mut().0 = next,
        // An answer without messages has its status in its head.
        Err(failure) => berth_grpc::write_end(Err(failure.status()), headers),
    }
    response
}

/// The messages of an answer, and its status behind them.
pub(crate) struct Body(Next);

enum Next {
    Whole(Bytes),
    Pieces(Pieces, Running),
    Success,
    Nothing,
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let end = match &mut self.0 {
            Next::Nothing => return Poll::Ready(None),
            Next::Success => Ok(()),
            Next::Whole(bytes) => {
                let frame = Frame::data(std::mem::take(bytes));
                self.0 = Next::Success;
                return Poll::Ready(Some(Ok(frame)));
            }
            Next::Pieces(pieces, running) => match ready!(pieces.poll_next_unpin(context)).transpose() {
                Ok(Some(piece)) => {
                    running.sent(&piece);
                    return Poll::Ready(Some(Ok(Frame::data(piece))));
                }
                end => {
                    running.code = end.as_ref().map_or_else(|failure| failure.code, |_| 0);
                    end.map(drop).map_err(Failure::status)
                }
            },
        };
        self.0 = Next::Nothing;
        let mut trailers = HeaderMap::new();
        berth_grpc::write_end(end, &mut trailers);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.0, Next::Nothing)
    }
}

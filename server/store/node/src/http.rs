//! HTTP plumbing shared by all APIs: sockets, timeouts, paths, forms, dates and CORS.

pub(crate) mod cors;
pub(crate) mod date;
pub(crate) mod form;
pub(crate) mod path;
mod replayed;
pub(crate) mod socket;
pub(crate) mod timeouts;

pub(crate) use replayed::PrefixedStream;

/// The start of the HTTP/2 connection preface.
pub(crate) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\n";

/// Maximum request target length in bytes; longer targets get a 414. Large enough for the longest key.
pub(crate) const MAX_TARGET_BYTES: usize = 8 << 10;

/// Whether an HTTP/1.1 request is a gRPC call. Every gRPC service has a package in its name, and no route does.
pub(crate) fn is_grpc<B>(request: &http::Request<B>) -> bool {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    request.method() == http::Method::POST
        && kind.is_some_and(|kind| kind == "application/grpc" || kind == "application/grpc+proto")
        && request
            .uri()
            .path()
            .split('/')
            .nth(1)
            .is_some_and(|service| service.contains('.'))
}

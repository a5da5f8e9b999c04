//! CORS response headers, as etcd sends them.

use berth_access::WebPages;
use http::{HeaderMap, HeaderValue, header};

const ALLOWED_METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const ALLOWED_HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// The `Access-Control-Allow-Origin` value for a request, or `None` if its origin is not listed. With `*`, every
/// response gets it, even without an `Origin` header.
pub(crate) fn allow_origin_header(pages: &WebPages, request: &HeaderMap) -> Option<HeaderValue> {
    if pages.allows_all_origins() {
        return Some(HeaderValue::from_static("*"));
    }
    let origin = request.get(header::ORIGIN)?;
    pages.lists_origin(origin.as_bytes()).then(|| origin.clone())
}

/// Adds the CORS headers to a response.
pub(crate) fn add_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, ALLOWED_METHODS);
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS);
}

//! CORS response headers, as etcd sends them.

use http::{HeaderMap, HeaderValue, header};

const ALLOWED_METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const ALLOWED_HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// The allowed CORS origins.
#[derive(Debug, Default)]
pub(crate) struct Cors {
    any: bool,
    origins: Vec<HeaderValue>,
}

impl Cors {
    pub(crate) fn new(origins: &[String]) -> Cors {
        let trimmed = || origins.iter().map(|origin| origin.trim());
        Cors {
            any: trimmed().any(|origin| origin == "*"),
            // Skip origins that are not valid header values; no client could send them.
            origins: trimmed()
                .filter(|origin| !origin.is_empty())
                .filter_map(|origin| HeaderValue::from_str(origin).ok())
                .collect(),
        }
    }

    /// The `Access-Control-Allow-Origin` value for a request, or `None` if its origin is not allowed. With
    /// `*`, every response gets it, even without an `Origin` header.
    pub(crate) fn allow_origin_header(&self, request: &HeaderMap) -> Option<HeaderValue> {
        if self.any {
            return Some(HeaderValue::from_static("*"));
        }
        if self.origins.is_empty() {
            return None;
        }
        let origin = request.get(header::ORIGIN)?;
        self.origins.contains(origin).then(|| origin.clone())
    }

    /// Adds the CORS headers to a response.
    pub(crate) fn add_headers(headers: &mut HeaderMap, origin: HeaderValue) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, ALLOWED_METHODS);
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS);
    }
}

#[cfg(test)]
mod tests {
    use super::Cors;
    use http::{HeaderMap, HeaderValue, header};

    #[test]
    fn origins_must_match_exactly() {
        let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        for (origins, request_origin, expected) in [
            ("", Some("http://a"), None),
            ("*", None, Some("*")),
            ("http://b, *", Some("http://a"), Some("*")),
            ("http://a", None, None),
            ("http://b, http://a ", Some("http://a"), Some("http://a")),
            ("http://a", Some("http://a:80"), None),
            ("http://a", Some("https://a"), None),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(request_origin) = request_origin {
                headers.insert(header::ORIGIN, HeaderValue::from_static(request_origin));
            }
            let origin = Cors::new(&list(origins)).allow_origin_header(&headers);
            assert_eq!(
                origin,
                expected.map(HeaderValue::from_static),
                "{origins} {request_origin:?}"
            );
        }
    }
}

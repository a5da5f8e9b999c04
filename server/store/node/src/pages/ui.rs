//! `/ui`: serves the files of the web UI, which are in `client/ui`.

use crate::api::auth::RequestCredentials;
use crate::api::error::{self, RouteError, require_method};
use axum::extract::{Path, Request};
use axum::response::{IntoResponse as _, Response};
use berth_ui::{INDEX_HTML, STATIC_ASSETS, index_html_for};
use berth_wire::access::Identity;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use std::borrow::Cow;

/// Content Security Policy: same-origin resources only, no conversion of strings to script or HTML, and no framing.
const CSP_HEADER_VALUE: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Serves the UI's HTML. Asset URLs are relative, so it also works under a reverse proxy's path prefix.
pub(crate) async fn serve_index_html(request: Request) -> Result<Response, RouteError> {
    require_method(request.method(), "GET,HEAD")?;
    let client = RequestCredentials::new(request.headers(), request.extensions()).client;
    let text = match &client.info.identity {
        Identity::Person(person) => index_html_for(&person.role.to_string(), &person.scope.projects.to_string()).into(),
        Identity::Anonymous | Identity::Host | Identity::Certified(_) | Identity::Container(_) => {
            INDEX_HTML.text.into()
        }
    };
    Ok(respond(INDEX_HTML.kind, text, request.headers()))
}

/// Redirects `/ui/` to `/ui`, because a trailing slash would break the relative asset URLs.
pub(crate) async fn redirect_trailing_slash(method: Method, uri: Uri) -> Response {
    error::redirect("../ui", uri.query(), &method).map(axum::body::Body::new)
}

/// Serves a static asset.
pub(crate) async fn serve_asset(
    Path(name): Path<String>,
    method: Method,
    headers: HeaderMap,
) -> Result<Response, RouteError> {
    let Some(file) = STATIC_ASSETS.iter().find(|file| file.name == name) else {
        return Ok(error::page_not_found().await);
    };
    require_method(&method, "GET,HEAD")?;
    Ok(respond(file.kind, file.text.into(), &headers))
}

/// An ETag derived from the content.
fn etag(text: &str) -> String {
    format!("\"{:08x}-{:x}\"", crc32c::crc32c(text.as_bytes()), text.len())
}

/// Responds with the asset or 304. Browsers always revalidate, so they never mix asset versions after an upgrade.
fn respond(content_type: &'static str, text: Cow<'static, str>, request: &HeaderMap) -> Response {
    let tag = etag(&text);
    let cached_tags = request.get_all(header::IF_NONE_MATCH).iter();
    let mut cached_tags = cached_tags
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    let is_cached = cached_tags.any(|one| matches!(one.trim(), "*") || one.trim().trim_start_matches("W/") == tag);
    let fixed = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, CSP_HEADER_VALUE),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ];
    let fixed = fixed.map(|(name, value)| (name, HeaderValue::from_static(value)));
    let tag = [(header::ETAG, tag)];
    if is_cached {
        (StatusCode::NOT_MODIFIED, fixed, tag).into_response()
    } else {
        (fixed, tag, text).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::{INDEX_HTML, STATIC_ASSETS, etag, respond};
    use http::{HeaderMap, HeaderValue, StatusCode, header};

    #[test]
    fn matching_etag_returns_not_modified() {
        let status_for = |if_none_match: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(
                header::IF_NONE_MATCH,
                HeaderValue::from_str(if_none_match).expect("a header"),
            );
            respond(INDEX_HTML.kind, INDEX_HTML.text.into(), &headers).status()
        };
        let tag = etag(INDEX_HTML.text);
        for (if_none_match, status) in [
            (tag.clone(), StatusCode::NOT_MODIFIED),
            (format!("\"a\", W/{tag}"), StatusCode::NOT_MODIFIED),
            ("*".to_owned(), StatusCode::NOT_MODIFIED),
            ("\"a\"".to_owned(), StatusCode::OK),
        ] {
            assert_eq!(status_for(&if_none_match), status, "{if_none_match}");
        }
        assert!(STATIC_ASSETS.iter().all(|file| etag(file.text) != tag));
    }
}

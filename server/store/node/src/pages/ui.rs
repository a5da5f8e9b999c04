//! `/ui`: the web UI. Its assets are embedded in the binary, and it fetches data through the regular client API.

use crate::api::error::{self, RouteError, require_method};
use axum::extract::Path;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};

const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";
const JS_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
const CSS_CONTENT_TYPE: &str = "text/css; charset=utf-8";
const SVG_CONTENT_TYPE: &str = "image/svg+xml";

/// Content Security Policy: same-origin resources only, no conversion of strings to script or HTML, and no framing.
const CSP_HEADER_VALUE: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// An embedded static asset.
struct StaticAsset {
    name: &'static str,
    kind: &'static str,
    text: &'static str,
}

macro_rules! files {
    ($($name:literal $kind:expr,)*) => {
        [$(StaticAsset { name: $name, kind: $kind, text: include_str!(concat!("ui/", $name)) }),*]
    };
}

const INDEX_HTML: StaticAsset = StaticAsset {
    name: "",
    kind: HTML_CONTENT_TYPE,
    text: include_str!("ui/page.html"),
};

/// The assets that the UI page loads.
const STATIC_ASSETS: &[StaticAsset] = &files! {
    "api.js" JS_CONTENT_TYPE,
    "backups.js" JS_CONTENT_TYPE,
    "banner.js" JS_CONTENT_TYPE,
    "bytes.js" JS_CONTENT_TYPE,
    "catalog.js" JS_CONTENT_TYPE,
    "containers.js" JS_CONTENT_TYPE,
    "copy.js" JS_CONTENT_TYPE,
    "dialog.js" JS_CONTENT_TYPE,
    "dom.js" JS_CONTENT_TYPE,
    "editor.js" JS_CONTENT_TYPE,
    "empty.js" JS_CONTENT_TYPE,
    "finder.js" JS_CONTENT_TYPE,
    "follow.js" JS_CONTENT_TYPE,
    "format.js" JS_CONTENT_TYPE,
    "groups.js" JS_CONTENT_TYPE,
    "help.js" JS_CONTENT_TYPE,
    "hosts.js" JS_CONTENT_TYPE,
    "https.js" JS_CONTENT_TYPE,
    "icon.svg" SVG_CONTENT_TYPE,
    "instance.js" JS_CONTENT_TYPE,
    "keys.js" JS_CONTENT_TYPE,
    "lifetime.js" JS_CONTENT_TYPE,
    "live.js" JS_CONTENT_TYPE,
    "log.js" JS_CONTENT_TYPE,
    "main.js" JS_CONTENT_TYPE,
    "members.js" JS_CONTENT_TYPE,
    "message.js" JS_CONTENT_TYPE,
    "monitor.js" JS_CONTENT_TYPE,
    "names.js" JS_CONTENT_TYPE,
    "network.js" JS_CONTENT_TYPE,
    "new-key.js" JS_CONTENT_TYPE,
    "overview.js" JS_CONTENT_TYPE,
    "panel.js" JS_CONTENT_TYPE,
    "releases.js" JS_CONTENT_TYPE,
    "route.js" JS_CONTENT_TYPE,
    "stacks.js" JS_CONTENT_TYPE,
    "store-status.js" JS_CONTENT_TYPE,
    "style.css" CSS_CONTENT_TYPE,
    "table.js" JS_CONTENT_TYPE,
    "tree.js" JS_CONTENT_TYPE,
    "trouble.js" JS_CONTENT_TYPE,
    "unchanged.js" JS_CONTENT_TYPE,
    "usage.js" JS_CONTENT_TYPE,
    "v3-api.js" JS_CONTENT_TYPE,
    "v3-editor.js" JS_CONTENT_TYPE,
    "v3-keys.js" JS_CONTENT_TYPE,
    "v3-value.js" JS_CONTENT_TYPE,
    "value.js" JS_CONTENT_TYPE,
};

/// Serves the UI's HTML. Asset URLs are relative, so it also works under a reverse proxy's path prefix.
pub(crate) async fn serve_index_html(method: Method, headers: HeaderMap) -> Result<Response, RouteError> {
    require_method(&method, "GET,HEAD")?;
    Ok(INDEX_HTML.respond(&headers))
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
    Ok(file.respond(&headers))
}

impl StaticAsset {
    /// An ETag derived from the content.
    fn etag(&self) -> String {
        format!("\"{:08x}-{:x}\"", crc32c::crc32c(self.text.as_bytes()), self.text.len())
    }

    /// Responds with the asset or 304. Browsers always revalidate, so they never mix asset versions after an upgrade.
    fn respond(&self, request: &HeaderMap) -> Response {
        let tag = self.etag();
        let cached_tags = request.get_all(header::IF_NONE_MATCH).iter();
        let mut cached_tags = cached_tags
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','));
        let is_cached = cached_tags.any(|one| matches!(one.trim(), "*") || one.trim().trim_start_matches("W/") == tag);
        let fixed = [
            (header::CONTENT_TYPE, self.kind),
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
            (fixed, tag, self.text).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{INDEX_HTML, JS_CONTENT_TYPE, STATIC_ASSETS, StaticAsset};
    use http::{HeaderMap, HeaderValue, StatusCode, header};

    fn script_assets() -> impl Iterator<Item = &'static StaticAsset> {
        STATIC_ASSETS.iter().filter(|file| file.kind == JS_CONTENT_TYPE)
    }

    #[test]
    fn all_referenced_assets_are_served() {
        let is_served = |name: &str| STATIC_ASSETS.iter().any(|file| file.name == name);
        let mut imports = 0;
        for file in script_assets() {
            for name in file
                .text
                .split("from './")
                .skip(1)
                .filter_map(|rest| rest.split('\'').next())
            {
                assert!(is_served(name), "{}: {name}", file.name);
                imports += 1;
            }
        }
        assert!(imports > STATIC_ASSETS.len(), "only {imports} imports were found");
        let referenced: Vec<&str> = INDEX_HTML
            .text
            .split("\"ui/")
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
            .collect();
        assert!(
            referenced.len() >= 3 && referenced.iter().all(|name| is_served(name)),
            "{referenced:?}"
        );
    }

    #[test]
    fn scripts_avoid_unsafe_dom_apis() {
        let forbidden = [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
            "localStorage",
        ];
        for file in script_assets() {
            assert!(file.text.starts_with("// "), "{} has no header comment", file.name);
            for api in forbidden {
                assert!(!file.text.contains(api), "{}: {api}", file.name);
            }
        }
    }

    #[test]
    fn the_page_knows_the_programs_that_messages_advise() {
        let programs = berth_wire::message::PROGRAMS.map(str::trim_end).join("|");
        assert!(include_str!("ui/message.js").contains(&format!("(?:{programs})")));
    }

    #[test]
    fn matching_etag_returns_not_modified() {
        let status_for = |if_none_match: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(
                header::IF_NONE_MATCH,
                HeaderValue::from_str(if_none_match).expect("a header"),
            );
            INDEX_HTML.respond(&headers).status()
        };
        let tag = INDEX_HTML.etag();
        for (if_none_match, status) in [
            (tag.clone(), StatusCode::NOT_MODIFIED),
            (format!("\"a\", W/{tag}"), StatusCode::NOT_MODIFIED),
            ("*".to_owned(), StatusCode::NOT_MODIFIED),
            ("\"a\"".to_owned(), StatusCode::OK),
        ] {
            assert_eq!(status_for(&if_none_match), status, "{if_none_match}");
        }
        assert!(STATIC_ASSETS.iter().all(|file| file.etag() != tag));
    }
}

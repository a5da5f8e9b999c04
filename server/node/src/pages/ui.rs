//! `/ui`: the web UI. Its assets are embedded in the binary, and it fetches data through the regular client API.

use crate::api::error::{self, RouteError, require_method};
use axum::extract::Path;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const SVG: &str = "image/svg+xml";

/// Content Security Policy: same-origin resources only, no conversion of strings to script or HTML, and no framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// An embedded static asset.
struct File {
    name: &'static str,
    kind: &'static str,
    text: &'static str,
}

macro_rules! files {
    ($($name:literal $kind:expr,)*) => {
        [$(File { name: $name, kind: $kind, text: include_str!(concat!("ui/", $name)) }),*]
    };
}

const PAGE: File = File {
    name: "",
    kind: HTML,
    text: include_str!("ui/page.html"),
};

/// The assets that the UI page loads.
const FILES: &[File] = &files! {
    "api.js" SCRIPT,
    "catalog.js" SCRIPT,
    "copy.js" SCRIPT,
    "dialog.js" SCRIPT,
    "dom.js" SCRIPT,
    "editor.js" SCRIPT,
    "empty.js" SCRIPT,
    "finder.js" SCRIPT,
    "follow.js" SCRIPT,
    "format.js" SCRIPT,
    "groups.js" SCRIPT,
    "help.js" SCRIPT,
    "hosts.js" SCRIPT,
    "icon.svg" SVG,
    "instance.js" SCRIPT,
    "keys.js" SCRIPT,
    "lifetime.js" SCRIPT,
    "live.js" SCRIPT,
    "main.js" SCRIPT,
    "members.js" SCRIPT,
    "new-key.js" SCRIPT,
    "panel.js" SCRIPT,
    "route.js" SCRIPT,
    "style.css" STYLE,
    "tree.js" SCRIPT,
    "trouble.js" SCRIPT,
    "unchanged.js" SCRIPT,
    "value.js" SCRIPT,
};

/// Serves the UI's HTML. Asset URLs are relative, so it also works under a reverse proxy's path prefix.
pub(crate) async fn page(method: Method, headers: HeaderMap) -> Result<Response, RouteError> {
    require_method(&method, "GET,HEAD")?;
    Ok(PAGE.respond(&headers))
}

/// Redirects `/ui/` to `/ui`, because a trailing slash would break the relative asset URLs.
pub(crate) async fn redirect_trailing_slash(method: Method, uri: Uri) -> Response {
    error::redirect("../ui", uri.query(), &method).map(axum::body::Body::new)
}

/// Serves a static asset.
pub(crate) async fn file(Path(name): Path<String>, method: Method, headers: HeaderMap) -> Result<Response, RouteError> {
    let Some(file) = FILES.iter().find(|file| file.name == name) else {
        return Ok(error::page_not_found().await);
    };
    require_method(&method, "GET,HEAD")?;
    Ok(file.respond(&headers))
}

impl File {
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
            (header::CONTENT_SECURITY_POLICY, POLICY),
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
    use super::{FILES, File, PAGE, SCRIPT};
    use http::{HeaderMap, HeaderValue, StatusCode, header};

    fn scripts() -> impl Iterator<Item = &'static File> {
        FILES.iter().filter(|file| file.kind == SCRIPT)
    }

    #[test]
    fn all_referenced_assets_are_served() {
        let is_served = |name: &str| FILES.iter().any(|file| file.name == name);
        let mut imports = 0;
        for file in scripts() {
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
        assert!(imports > FILES.len(), "only {imports} imports were found");
        let referenced: Vec<&str> = PAGE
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
        for file in scripts() {
            assert!(file.text.starts_with("// "), "{} has no header comment", file.name);
            for api in forbidden {
                assert!(!file.text.contains(api), "{}: {api}", file.name);
            }
        }
    }

    #[test]
    fn matching_etag_returns_not_modified() {
        let status_for = |if_none_match: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(
                header::IF_NONE_MATCH,
                HeaderValue::from_str(if_none_match).expect("a header"),
            );
            PAGE.respond(&headers).status()
        };
        let tag = PAGE.etag();
        for (if_none_match, status) in [
            (tag.clone(), StatusCode::NOT_MODIFIED),
            (format!("\"a\", W/{tag}"), StatusCode::NOT_MODIFIED),
            ("*".to_owned(), StatusCode::NOT_MODIFIED),
            ("\"a\"".to_owned(), StatusCode::OK),
        ] {
            assert_eq!(status_for(&if_none_match), status, "{if_none_match}");
        }
        assert!(FILES.iter().all(|file| file.etag() != tag));
    }
}

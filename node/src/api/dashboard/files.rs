//! `/ui/`: the built files of the dashboard, which are part of the program. They hold no data, so
//! they need no credentials.

use std::sync::LazyLock;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Redirect, Response};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};

const ROOT: &str = "/ui/";
/// The page runs only its own files, reaches only its node, and cannot be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; font-src 'self'; connect-src 'self'; manifest-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

static FILES: LazyLock<Vec<File>> =
    LazyLock::new(|| include!(concat!(env!("OUT_DIR"), "/dashboard.rs")));

struct File {
    name: &'static str,
    plain: &'static [u8],
    gzip: &'static [u8],
    /// The ETag. It is weak, because both encodings have it.
    tag: String,
}

impl File {
    fn new(name: &'static str, plain: &'static [u8], gzip: &'static [u8]) -> Self {
        let tag = format!("W/\"{}\"", &blake3::hash(plain).to_hex()[..32]);
        Self {
            name,
            plain,
            gzip,
            tag,
        }
    }

    fn media_type(&self) -> &'static str {
        match self.name.rsplit('.').next().unwrap_or_default() {
            "html" => "text/html; charset=utf-8",
            "js" => "text/javascript; charset=utf-8",
            "css" => "text/css; charset=utf-8",
            "txt" => "text/plain; charset=utf-8",
            "json" => "application/json",
            "webmanifest" => "application/manifest+json",
            "svg" => "image/svg+xml",
            "png" => "image/png",
            "ico" => "image/x-icon",
            "woff2" => "font/woff2",
            _ => "application/octet-stream",
        }
    }
}

/// Whether a header lists an item, and does not refuse it with `q=0`.
fn lists(headers: &HeaderMap, name: &HeaderName, wanted: &str) -> bool {
    let values = headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|item| {
        let mut parts = item.split(';').map(str::trim);
        let is_refusal = |part: &str| {
            part.strip_prefix("q=")
                .is_some_and(|q| q.parse() == Ok(0.0))
        };
        parts.next() == Some(wanted) && !parts.any(is_refusal)
    })
}

/// Answers with a file. Other paths are views, which the page itself tells apart.
pub(in crate::api) async fn show(uri: Uri, headers: HeaderMap) -> Response {
    let Some(path) = uri.path().strip_prefix(ROOT) else {
        return Redirect::temporary(ROOT).into_response();
    };
    let named = |name: &str| FILES.iter().find(|file| file.name == name);
    let page = || named("index.html").filter(|_| !path.starts_with("assets/"));
    let Some(file) = named(path).or_else(page) else {
        return (StatusCode::NOT_FOUND, "the dashboard has no such file\n").into_response();
    };
    let always = [
        (header::CONTENT_TYPE, file.media_type()),
        (header::ETAG, &file.tag),
        // The names stay the same in an upgrade, so browsers must ask each time.
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept-encoding"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            "same-origin",
        ),
    ];
    if lists(&headers, &header::IF_NONE_MATCH, &file.tag) {
        (StatusCode::NOT_MODIFIED, always).into_response()
    } else if lists(&headers, &header::ACCEPT_ENCODING, "gzip") {
        (always, [(header::CONTENT_ENCODING, "gzip")], file.gzip).into_response()
    } else {
        (always, file.plain).into_response()
    }
}

/// Sends a browser from `/` to the dashboard. Other clients do not ask for HTML.
pub(in crate::api) async fn lead_browsers(request: Request, next: Next) -> Response {
    let is_root = request.uri().path() == "/" && request.method() == Method::GET;
    if is_root && lists(request.headers(), &header::ACCEPT, "text/html") {
        return Redirect::temporary(ROOT).into_response();
    }
    next.run(request).await
}

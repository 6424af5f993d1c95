//! The console: a read-only page that polls `/status` and `/history`, and its files.
//!
//! The files are compiled in and hold no data, so they need no token. All their URLs are relative,
//! so that a reverse proxy can serve the page under a path prefix.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;

/// The page runs only its own files, talks only to its origin, and cannot be framed. Trusted Types
/// without a policy make the browser refuse every string that a script assigns as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, content type and text of each file.
const FILES: [(&str, &str, &str); 13] = [
    ("/console", "text/html; charset=utf-8", include_str!("console/index.html")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("console/style.css")),
    ("/console/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
    ("/console/api.js", SCRIPT, include_str!("console/api.js")),
    ("/console/dom.js", SCRIPT, include_str!("console/dom.js")),
    ("/console/flow.js", SCRIPT, include_str!("console/flow.js")),
    ("/console/format.js", SCRIPT, include_str!("console/format.js")),
    ("/console/main.js", SCRIPT, include_str!("console/main.js")),
    ("/console/model.js", SCRIPT, include_str!("console/model.js")),
    ("/console/parts.js", SCRIPT, include_str!("console/parts.js")),
    ("/console/plot.js", SCRIPT, include_str!("console/plot.js")),
    ("/console/standby.js", SCRIPT, include_str!("console/standby.js")),
    ("/console/views.js", SCRIPT, include_str!("console/views.js")),
];

/// Redirects to the page, whose relative URLs would not resolve from here.
const WITH_SLASH: &str = "/console/";

/// The routes of the page and its files.
pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let mut router = Router::new().route(WITH_SLASH, get(async || Redirect::to("../console")));
    for (path, content_type, text) in FILES {
        router = router.route(path, get(move || std::future::ready(file(content_type, text))));
    }
    router
}

/// The route of `/`, unless the routes of Iggy's connectors runtime have their own.
pub(super) fn root<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new().route("/", get(async || redirect_from_root()))
}

/// Leads from `/` to the page.
pub(super) fn redirect_from_root() -> Response {
    Redirect::to("console").into_response()
}

/// Whether `path` is exactly one of [`routes`] or [`root`].
pub(super) fn serves(path: &str) -> bool {
    path == "/" || path == WITH_SLASH || FILES.iter().any(|(known, ..)| *known == path)
}

fn file(content_type: &'static str, text: &'static str) -> Response {
    let headers = [
        (CONTENT_TYPE, content_type),
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
    ];
    (headers, text).into_response()
}

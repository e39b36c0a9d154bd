//! The web page's static files, embedded from `site/`.
//!
//! They are plain HTML, CSS and JavaScript modules, with no build step and no external resources.
//! All live data comes from `/view/`.

use super::HttpState;
use axum::{
    Router,
    http::header,
    response::IntoResponse,
    routing::{MethodRouter, get},
};

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const IMAGE: &str = "image/svg+xml";

/// Path, content type and contents.
pub(super) const FILES: [(&str, &str, &str); 19] = [
    ("/", HTML, include_str!("site/index.html")),
    ("/site/page.css", CSS, include_str!("site/page.css")),
    ("/site/icon.svg", IMAGE, include_str!("site/icon.svg")),
    ("/site/page.js", SCRIPT, include_str!("site/page.js")),
    ("/site/ring.js", SCRIPT, include_str!("site/ring.js")),
    ("/site/charts.js", SCRIPT, include_str!("site/charts.js")),
    ("/site/nodes.js", SCRIPT, include_str!("site/nodes.js")),
    ("/site/actors.js", SCRIPT, include_str!("site/actors.js")),
    ("/site/entities.js", SCRIPT, include_str!("site/entities.js")),
    ("/site/entity.js", SCRIPT, include_str!("site/entity.js")),
    ("/site/workflows.js", SCRIPT, include_str!("site/workflows.js")),
    ("/site/pager.js", SCRIPT, include_str!("site/pager.js")),
    ("/site/keys.js", SCRIPT, include_str!("site/keys.js")),
    ("/site/browser.js", SCRIPT, include_str!("site/browser.js")),
    ("/site/find.js", SCRIPT, include_str!("site/find.js")),
    ("/site/value.js", SCRIPT, include_str!("site/value.js")),
    ("/site/verdict.js", SCRIPT, include_str!("site/verdict.js")),
    ("/site/requests.js", SCRIPT, include_str!("site/requests.js")),
    ("/site/text.js", SCRIPT, include_str!("site/text.js")),
];

pub(super) fn routes() -> Router<HttpState> {
    FILES.into_iter().fold(Router::new(), |routes, (path, kind, content)| {
        routes.route(path, file(kind, content))
    })
}

fn file(kind: &'static str, content: &'static str) -> MethodRouter<HttpState> {
    get(move || async move { ([(header::CONTENT_TYPE, kind)], content).into_response() })
}

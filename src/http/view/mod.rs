//! The web page's data endpoints, below `/view/`.
//!
//! The browser talks only to this node, which queries the others. The page therefore needs no CORS
//! and only one login, and one forwarded port shows the whole cluster. It shows each node as this
//! node can reach it.
//!
//! | module | contents |
//! |---|---|
//! | [`ring`] | the status of all nodes, as server-sent events |
//! | [`entities`] | entity types, quarantine and dead letters |
//! | [`keys`] | a key's replicas and their records |
//! | [`requests`] | the recent requests of all nodes, and the trace of one |

mod entities;
mod keys;
mod requests;
mod ring;

pub(super) use keys::elements;
#[cfg(test)]
pub(super) use ring::STREAMS_MAX;
pub(super) use ring::{StatusFeed, run};

use super::HttpState;
use axum::{Router, routing::get};

pub(super) fn routes() -> Router<HttpState> {
    Router::new()
        .route("/view/ring", get(ring::events))
        .route("/view/entities", get(entities::all))
        .route("/view/key/{hex}", get(keys::key))
        .route("/view/stored/{hex}", get(keys::stored))
        .route("/view/requests", get(requests::recent))
        .route("/view/requests/own", get(requests::own))
        .route("/view/request/{id}", get(requests::request))
}

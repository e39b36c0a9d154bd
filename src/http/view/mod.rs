//! The web page's data endpoints, below `/view/`.
//!
//! The browser talks only to this node, which queries the others. The page therefore needs no CORS
//! and only one login, and one forwarded port shows the whole cluster. It shows each node as this
//! node can reach it.
//!
//! | module | contents |
//! |---|---|
//! | [`ring`] | the verdict and the status of all nodes, as server-sent events |
//! | [`history`] | the recent load of all nodes |
//! | [`browser`] | keys, values, entities and runs, as far as the user may read them |
//! | [`user`] | the user's rights, and the login |
//! | [`entities`] | entity types, quarantine and dead letters |
//! | [`keys`] | a key's replicas and their records |
//! | [`requests`] | the recent requests of all nodes, and the trace of one |

mod browser;
mod entities;
pub(crate) mod hex;
mod history;
mod keys;
mod requests;
mod ring;
mod user;

pub(super) use browser::BrowserSlots;
pub(super) use keys::elements;
#[cfg(test)]
pub(super) use ring::STREAMS_MAX;
pub(super) use ring::{StatusFeed, run};

use super::HttpState;
use axum::{Router, routing::get};

/// The routes for every user.
pub(super) fn user_routes() -> Router<HttpState> {
    Router::new()
        .route("/login", get(user::log_in))
        .route("/view/user", get(user::rights))
        .route("/view/keys", get(browser::keys))
        .route("/view/value", get(browser::value))
        .route("/view/entity", get(browser::entity))
        .route("/view/runs", get(browser::runs))
        .route("/view/run", get(browser::run))
}

/// The routes that show statistics, but no keys.
pub(super) fn load_routes() -> Router<HttpState> {
    Router::new()
        .route("/view/ring", get(ring::events))
        .route("/view/history", get(history::all))
        .route("/view/history/own", get(history::own))
}

/// The routes that can show any key.
pub(super) fn key_routes() -> Router<HttpState> {
    Router::new()
        .route("/view/entities", get(entities::all))
        .route("/view/key/{hex}", get(keys::key))
        .route("/view/stored/{hex}", get(keys::stored))
        .route("/view/requests", get(requests::recent))
        .route("/view/requests/own", get(requests::own))
        .route("/view/request/{id}", get(requests::request))
}

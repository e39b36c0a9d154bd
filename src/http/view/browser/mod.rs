//! The key browser: lists keys and shows values, for any user.
//!
//! Every read is a Redis command of the logged-in user, so it is linearizable and passes the ACL
//! checks. A response takes several commands, and is therefore not a snapshot.
//!
//! Keys and values are arbitrary bytes, so queries and JSON carry them as hex.

mod entity;
mod listing;
mod runs;
mod value;

pub(super) use entity::entity;
pub(super) use listing::keys;
pub(super) use runs::{run, runs};
pub(super) use value::value;

use super::{super::HttpState, hex};
use crate::{resp::InternalClient, users::User};
use axum::{
    Json,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use serde::Serialize;
use simpledynamo_data::{
    frame::{Frame, Protocol},
    value::database::Database,
};
use std::{sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::timeout};

/// Further requests wait. Each may hold a page of maximum-size elements in memory.
const REQUESTS_MAX: usize = 2;
/// The time limit of a request, including its wait. It is far above the cluster's default deadline.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the browser's concurrent requests.
#[derive(Clone)]
pub(in crate::http) struct BrowserSlots(Arc<Semaphore>);

impl Default for BrowserSlots {
    fn default() -> BrowserSlots {
        BrowserSlots(Arc::new(Semaphore::new(REQUESTS_MAX)))
    }
}

struct BrowseError(StatusCode, String);

type Browsed<T> = Result<T, BrowseError>;

impl BrowseError {
    fn invalid(what: impl Into<String>) -> BrowseError {
        BrowseError(StatusCode::BAD_REQUEST, what.into())
    }

    fn of_reply(text: &str) -> BrowseError {
        let status = match text.split(' ').next() {
            Some("NOPERM" | "NOAUTH") => StatusCode::FORBIDDEN,
            Some("ERR") => StatusCode::BAD_REQUEST,
            // The key got another type between two commands.
            Some("WRONGTYPE") => StatusCode::CONFLICT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        BrowseError(status, text.to_owned())
    }

    fn unexpected() -> BrowseError {
        BrowseError(StatusCode::INTERNAL_SERVER_ERROR, "a reply has an unexpected form".into())
    }
}

/// Runs commands as one user in one database.
struct UserCommands {
    client: InternalClient,
    user: Arc<User>,
    database: Database,
}

impl UserCommands {
    /// Fails if the user may not select the database `db`, which is 0 by default.
    async fn open(state: &HttpState, user: Arc<User>, db: Option<&str>) -> Browsed<UserCommands> {
        let database = db.map_or(Ok(Database::ZERO), str::parse).map_err(BrowseError::invalid)?;
        let commands = UserCommands { client: state.settings.commands.clone(), user, database };
        if database != Database::ZERO {
            commands.call(&[b"SELECT", database.to_string().as_bytes()]).await?;
        }
        Ok(commands)
    }

    /// Returns the reply. An array has the form that it has in RESP2.
    async fn call(&self, args: &[&[u8]]) -> Browsed<Frame> {
        let args = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        match self.client.call(Arc::clone(&self.user), self.database, args).await {
            Frame::Error(text) => Err(BrowseError::of_reply(&text)),
            scalar @ (Frame::Nil | Frame::Int(_) | Frame::Bulk(_) | Frame::Status(_)) => Ok(scalar),
            other => {
                let mut encoded = Vec::new();
                other.encode(Protocol::Resp2, &mut encoded);
                Ok(Frame::Packed(encoded.into()))
            }
        }
    }

    /// Like [`call`](Self::call), but returns `None` if the user may not run the command.
    async fn call_if_allowed(&self, args: &[&[u8]]) -> Browsed<Option<Frame>> {
        match self.call(args).await {
            Err(BrowseError(StatusCode::FORBIDDEN, _)) => Ok(None),
            other => other.map(Some),
        }
    }
}

fn array(frame: Frame) -> Browsed<Vec<Frame>> {
    frame.into_parts().ok_or_else(BrowseError::unexpected)
}

fn pair(frame: Frame) -> Browsed<[Frame; 2]> {
    array(frame)?.try_into().map_err(|_| BrowseError::unexpected())
}

fn bytes(frame: &Frame) -> Browsed<&[u8]> {
    match frame {
        Frame::Bulk(value) => Ok(value),
        Frame::Status(text) => Ok(text.as_bytes()),
        _ => Err(BrowseError::unexpected()),
    }
}

fn text(frame: &Frame) -> Browsed<String> {
    bytes(frame).map(|bytes| String::from_utf8_lossy(bytes).into_owned())
}

/// Decodes the query parameter `name`.
fn decode(name: &str, digits: &str) -> Browsed<Vec<u8>> {
    let invalid = || BrowseError::invalid(format!("`{name}` must be pairs of hex digits"));
    hex::decode(digits).ok_or_else(invalid)
}

/// Runs `work` once a slot is free, and responds with its result.
async fn respond<T: Serialize>(
    state: &HttpState,
    work: impl Future<Output = Browsed<T>>,
) -> Response {
    let in_turn = async {
        let _slot = state.browser.0.acquire().await;
        work.await
    };
    match timeout(REQUEST_TIMEOUT, in_turn).await {
        Ok(Ok(found)) => Json(found).into_response(),
        Ok(Err(BrowseError(status, what))) => (status, what + "\n").into_response(),
        Err(_) => super::super::unavailable(),
    }
}

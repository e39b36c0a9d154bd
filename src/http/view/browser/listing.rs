//! `/view/keys`: one page of the keys that match a pattern and that the user may read.
//!
//! Unlike `SCAN` alone, the page leaves out the names of keys outside the user's key patterns.

use super::{Browsed, HttpState, UserCommands, array, bytes, decode, hex, pair, respond, text};
use crate::{resp::scan_cursor, users::User};
use axum::{
    Extension,
    extract::{Query, State},
    response::Response,
};
use bytes::Bytes;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use simpledynamo_data::acl::{Categories, CommandAccess, KeyAccess};
use std::sync::Arc;

const PAGE_KEYS: usize = 50;
/// The `COUNT` of a `SCAN` doubles up to this while the page is not full.
const SCAN_ROWS_MAX: usize = 1_000;
/// After this many `SCAN` steps, a page is returned although it is not full.
const SCAN_STEPS_MAX: usize = 64;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(in crate::http) struct ListingQuery {
    db: Option<String>,
    /// A glob pattern, in hex. Empty for all keys.
    pattern: String,
    cursor: Option<String>,
}

#[derive(Serialize)]
struct ListingPage {
    /// In ring order.
    keys: Vec<ListedKey>,
    /// The cursor of the next page; `None` after the last. Only the last page is surely short.
    next: Option<String>,
}

#[derive(Serialize)]
struct ListedKey {
    hex: String,
    /// `None` if the user may not run `TYPE`.
    #[serde(rename = "type")]
    kind: Option<String>,
}

pub(in crate::http) async fn keys(
    State(state): State<HttpState>,
    Extension(user): Extension<Arc<User>>,
    Query(query): Query<ListingQuery>,
) -> Response {
    respond(&state, list(&state, user, query)).await
}

async fn list(state: &HttpState, user: Arc<User>, query: ListingQuery) -> Browsed<ListingPage> {
    let pattern = decode("pattern", &query.pattern)?;
    let pattern = if pattern.is_empty() { b"*" } else { &pattern[..] };
    let commands = UserCommands::open(state, user, query.db.as_deref()).await?;
    let has_groups = !state.node.ring.get().groups().is_empty();
    let (names, next) = scan(&commands, pattern, query.cursor, has_groups).await?;
    let keys = try_join_all(names.iter().map(|name| with_type(&commands, name))).await?;
    Ok(ListingPage { keys, next })
}

/// Returns the names of a page, and the cursor of the next page. The name of a group's member gives no
/// cursor, so with groups a page ends only with a step of `SCAN`.
pub(super) async fn scan(
    commands: &UserCommands,
    pattern: &[u8],
    cursor: Option<String>,
    has_groups: bool,
) -> Browsed<(Vec<Bytes>, Option<String>)> {
    let mut cursor = cursor.unwrap_or_else(|| "0".to_owned());
    let (mut names, mut rows) = (Vec::new(), PAGE_KEYS + 1);
    for _ in 0..SCAN_STEPS_MAX {
        let count = rows.to_string();
        let step = [b"SCAN", cursor.as_bytes(), b"MATCH", pattern, b"COUNT", count.as_bytes()];
        let [next, found] = pair(commands.call(&step).await?)?;
        let found = array(found)?;
        if has_groups && found.len() > PAGE_KEYS && rows > PAGE_KEYS + 1 {
            rows = PAGE_KEYS + 1;
            continue;
        }
        for name in found {
            let name = Bytes::copy_from_slice(bytes(&name)?);
            if !may_read(&commands.user, &name) {
                continue;
            }
            if names.len() == PAGE_KEYS && !has_groups {
                return Ok((names, Some(scan_cursor(commands.database, &name).to_string())));
            }
            names.push(name);
        }
        cursor = text(&next)?;
        if cursor == "0" {
            return Ok((names, None));
        }
        if has_groups && names.len() >= PAGE_KEYS {
            break;
        }
        rows = (2 * rows).min(SCAN_ROWS_MAX);
    }
    Ok((names, Some(cursor)))
}

/// Whether a selector that allows `SCAN` or `TYPE` also has a read pattern that matches `name`.
fn may_read(user: &User, name: &Bytes) -> bool {
    [("scan", &["readonly"][..]), ("type", &["readonly", "fast"])].into_iter().any(
        |(command, flags)| {
            let access = CommandAccess {
                name: command.into(),
                categories: Categories::of(command, flags, "generic"),
                keys: vec![(name.clone(), KeyAccess::READ)],
                ..CommandAccess::default()
            };
            user.check(&access).is_ok()
        },
    )
}

async fn with_type(commands: &UserCommands, name: &[u8]) -> Browsed<ListedKey> {
    let kind = commands.call_if_allowed(&[b"TYPE", name]).await?;
    Ok(ListedKey { hex: hex::encode(name), kind: kind.as_ref().map(text).transpose()? })
}

//! `/view/value`: a key's type, expiry and length, and one page of its contents.
//!
//! | type | commands | `cursor` |
//! |---|---|---|
//! | string | `GET` | a byte offset |
//! | list, sorted set | `LRANGE`, `ZRANGE` | an index |
//! | hash, set | `HSCAN` with `HPTTL`, `SSCAN` | the command's cursor |
//! | stream | `XRANGE` | an entry id |
//! | entity | `DYNAMO WATCH`, `DYNAMO ROWS` | a byte offset, or `TABLE:INDEX` |

use super::{
    BrowseError, Browsed, HttpState, UserCommands, array, bytes, decode, hex, pair, respond, text,
};
use crate::users::User;
use axum::{
    Extension,
    extract::{Query, State},
    response::Response,
};
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::{to_json, workflow::run_row_json};
use simpledynamo_data::{
    entity::{EntitySnapshot, EntityTypes},
    frame::Frame,
    types::{KeyData, StoredEntity},
};
use std::{rc::Rc, sync::Arc};

/// The elements that one command asks for. Each can have `limits.value_bytes`. A scan may return
/// more: a small hash or set comes whole.
const PAGE_ELEMENTS: usize = 25;
/// The bytes of a string on one page.
const PAGE_BYTES: usize = 16 * 1024;
/// The bytes that are shown of an element, a field or a field's value.
const ELEMENT_BYTES_MAX: usize = 1024;
/// The fields that are shown of a stream entry.
const ENTRY_FIELDS_MAX: usize = 16;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct ValueQuery {
    db: Option<String>,
    /// In hex.
    key: String,
    cursor: Option<String>,
}

#[derive(Default, Serialize)]
struct ValuePage {
    /// The reply of `TYPE`: `none` if the key does not exist.
    #[serde(rename = "type")]
    kind: String,
    /// The reply of `PTTL`: -1 without an expiry. `None` if the user may not run it.
    ttl_millis: Option<i64>,
    /// Elements, or bytes for a string or an entity. `None` if the user may not ask for it.
    length: Option<i64>,
    /// A part of a string or of an entity's state.
    text: Option<TextPart>,
    rows: Vec<ElementRow>,
    /// An entity's tables. Empty if the user may not list them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tables: Vec<TableSummary>,
    /// The table to which `rows` belong.
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<String>,
    /// The cursor of the next page; `None` after the last.
    next: Option<String>,
}

#[derive(Serialize)]
pub(super) struct TableSummary {
    pub(super) name: String,
    pub(super) key_type: String,
    pub(super) rows: usize,
}

#[derive(Serialize)]
struct TextPart {
    offset: usize,
    hex: String,
    /// Whether the bytes are an entity's state as JSON, and not as it is stored.
    is_json: bool,
}

/// One element of a collection. Each type sets only some fields.
#[derive(Default, Serialize)]
struct ElementRow {
    /// The index in a list, sorted set or table, or the id of a stream entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<String>,
    /// The element, the member, or the field or key and the value; for a stream entry, all in turn.
    parts: Vec<ClippedBytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    score: Option<String>,
    /// The time to live of a hash field that has an expiry.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_millis: Option<i64>,
    /// The version of a table's row.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    /// The number of a stream entry's fields, including those that are not shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    fields: Option<usize>,
}

#[derive(Serialize)]
struct ClippedBytes {
    /// The first bytes.
    hex: String,
    /// The whole length.
    bytes: usize,
}

fn clip(frames: &[Frame]) -> Browsed<Vec<ClippedBytes>> {
    let one = |frame| {
        let all = bytes(frame)?;
        let shown = all.get(..boundary(all, ELEMENT_BYTES_MAX)).unwrap_or_default();
        Ok(ClippedBytes { hex: hex::encode(shown), bytes: all.len() })
    };
    frames.iter().map(one).collect()
}

/// Returns an offset of at most `at` that does not split a UTF-8 character of `bytes`.
fn boundary(bytes: &[u8], at: usize) -> usize {
    let at = at.min(bytes.len());
    let is_start = |at: &usize| bytes.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    (at.saturating_sub(3)..=at).rev().find(is_start).unwrap_or(at)
}

fn integer(frame: Option<Frame>) -> Option<i64> {
    if let Some(Frame::Int(number)) = frame { Some(number) } else { None }
}

fn offset(cursor: Option<&str>) -> Browsed<usize> {
    let number = cursor.map_or(Some(0), |cursor| cursor.parse::<i64>().ok());
    let number = number.and_then(|number| usize::try_from(number).ok());
    number.ok_or_else(|| BrowseError::invalid("the position must be a whole number, 0 or more"))
}

pub(in crate::http) async fn value(
    State(state): State<HttpState>,
    Extension(user): Extension<Arc<User>>,
    Query(query): Query<ValueQuery>,
) -> Response {
    respond(&state, read(&state, user, query)).await
}

async fn read(state: &HttpState, user: Arc<User>, query: ValueQuery) -> Browsed<ValuePage> {
    let (key, cursor) = (&decode("key", &query.key)?[..], query.cursor.as_deref());
    let commands = &UserCommands::open(state, user, query.db.as_deref()).await?;
    let kind = text(&commands.call(&[b"TYPE", key]).await?)?;
    let (mut page, counter) = match kind.as_str() {
        "string" => (string(commands, key, offset(cursor)?).await?, None),
        "list" => (ranked(commands, key, offset(cursor)?, false).await?, Some("LLEN")),
        "zset" => (ranked(commands, key, offset(cursor)?, true).await?, Some("ZCARD")),
        "hash" => (hash(commands, key, cursor).await?, Some("HLEN")),
        "set" => (set(commands, key, cursor).await?, Some("SCARD")),
        "stream" => (stream(commands, key, cursor).await?, Some("XLEN")),
        "entity" => (entity(commands, key, cursor, state.settings.entities).await?, None),
        _ => return Ok(ValuePage { kind, ..ValuePage::default() }),
    };
    if let Some(counter) = counter {
        page.length = integer(commands.call_if_allowed(&[counter.as_bytes(), key]).await?);
    }
    let ttl_millis = integer(commands.call_if_allowed(&[b"PTTL", key]).await?);
    Ok(ValuePage { kind, ttl_millis, ..page })
}

fn text_page(all: &[u8], offset: usize, is_json: bool) -> ValuePage {
    let offset = offset.min(all.len());
    let end = boundary(all, offset + PAGE_BYTES);
    let hex = hex::encode(all.get(offset..end).unwrap_or_default());
    ValuePage {
        length: i64::try_from(all.len()).ok(),
        text: Some(TextPart { offset, hex, is_json }),
        next: (end < all.len()).then(|| end.to_string()),
        ..ValuePage::default()
    }
}

/// Uses `GET`, which more users may run than `GETRANGE`. The router reads the whole record for both.
async fn string(commands: &UserCommands, key: &[u8], offset: usize) -> Browsed<ValuePage> {
    match commands.call(&[b"GET", key]).await? {
        Frame::Nil => Err(BrowseError::of_reply("WRONGTYPE the key has just been deleted")),
        value => Ok(text_page(bytes(&value)?, offset, false)),
    }
}

/// The pages of an entity show its state, and then one table after the other.
async fn entity(
    commands: &UserCommands,
    key: &[u8],
    cursor: Option<&str>,
    types: EntityTypes,
) -> Browsed<ValuePage> {
    let tables = tables(commands, key).await?.unwrap_or_default();
    let page = match cursor.and_then(|cursor| cursor.split_once(':')) {
        Some((table, first)) => {
            table_rows(commands, key, table, offset(Some(first))?, &tables).await?
        }
        None => entity_state(commands, key, offset(cursor)?, types).await?,
    };
    let following = tables.iter().find(|table| Some(&table.name) > page.table.as_ref());
    let next = page.next.or_else(|| following.map(|table| format!("{}:0", table.name)));
    Ok(ValuePage { tables, next, ..page })
}

/// Lists an entity's tables. `None` if the user may not.
pub(super) async fn tables(
    commands: &UserCommands,
    key: &[u8],
) -> Browsed<Option<Vec<TableSummary>>> {
    let summary = |table| {
        let [name, key_type, rows] = triple(table)?;
        let rows = integer(Some(rows)).and_then(|rows| usize::try_from(rows).ok()).unwrap_or(0);
        Ok(TableSummary { name: text(&name)?, key_type: text(&key_type)?, rows })
    };
    let listed =
        commands.call_if_allowed(&[b"DYNAMO", b"ROWS", key]).await?.map(array).transpose()?;
    listed.map(|tables| tables.into_iter().map(summary).collect()).transpose()
}

/// Reads up to `count` rows from a position, each as its key, its version and its value.
pub(super) async fn rows(
    commands: &UserCommands,
    key: &[u8],
    table: &str,
    first: usize,
    count: usize,
) -> Browsed<Vec<[Frame; 3]>> {
    let [position, count] = [first, count].map(|number| number.to_string());
    let read =
        [b"DYNAMO", &b"ROWS"[..], key, table.as_bytes(), position.as_bytes(), count.as_bytes()];
    array(commands.call(&read).await?)?.into_iter().map(triple).collect()
}

fn triple(frame: Frame) -> Browsed<[Frame; 3]> {
    array(frame)?.try_into().map_err(|_| BrowseError::unexpected())
}

async fn table_rows(
    commands: &UserCommands,
    key: &[u8],
    table: &str,
    first: usize,
    tables: &[TableSummary],
) -> Browsed<ValuePage> {
    let row = |(index, [key, version, value]): (usize, [Frame; 3])| {
        let row = bytes(&value)?;
        let version = integer(Some(version));
        let json = to_json(row, ELEMENT_BYTES_MAX).or_else(|| run_row_json(table, version?, row));
        let json = json.map(|json| Frame::bulk(json.as_bytes()));
        Ok(ElementRow {
            at: Some(index.to_string()),
            parts: clip(&[key, json.unwrap_or(value)])?,
            version,
            ..ElementRow::default()
        })
    };
    let rows = rows(commands, key, table, first, PAGE_ELEMENTS).await?;
    let rows: Vec<_> = (first..).zip(rows).map(row).collect::<Browsed<_>>()?;
    // A reply with large rows has fewer than were asked for.
    let end = first + rows.len();
    let has_more = !rows.is_empty() && tables.iter().any(|it| it.name == table && it.rows > end);
    let next = has_more.then(|| format!("{table}:{end}"));
    Ok(ValuePage { rows, next, table: Some(table.to_owned()), ..ValuePage::default() })
}

async fn entity_state(
    commands: &UserCommands,
    key: &[u8],
    offset: usize,
    types: EntityTypes,
) -> Browsed<ValuePage> {
    let Frame::Bulk(reply) = commands.call(&[b"DYNAMO", b"WATCH", key]).await? else {
        return Err(BrowseError::unexpected());
    };
    let EntitySnapshot { type_version, state, .. } =
        EntitySnapshot::read(&reply).ok_or_else(BrowseError::unexpected)?;
    let stored = StoredEntity {
        version: type_version,
        state: state.clone(),
        has_ended: type_version == 0,
        ..StoredEntity::default()
    };
    let summary = types.show(key, &KeyData::Entity(Rc::new(stored)).store(None));
    Ok(match summary.and_then(|summary| summary.state) {
        Some(json) => text_page(json.as_bytes(), offset, true),
        None => text_page(&state, offset, false),
    })
}

/// Reads a page of a list or a sorted set, and one more element to see whether it is the last.
async fn ranked(
    commands: &UserCommands,
    key: &[u8],
    first: usize,
    has_scores: bool,
) -> Browsed<ValuePage> {
    let (from, to) = (first.to_string(), (first + PAGE_ELEMENTS).to_string());
    let reply = if has_scores {
        commands.call(&[b"ZRANGE", key, from.as_bytes(), to.as_bytes(), b"WITHSCORES"]).await?
    } else {
        commands.call(&[b"LRANGE", key, from.as_bytes(), to.as_bytes()]).await?
    };
    let frames = array(reply)?;
    let elements = frames.chunks(1 + usize::from(has_scores));
    let next = (elements.len() > PAGE_ELEMENTS).then_some(to);
    let row = |(index, element): (usize, &[Frame])| {
        Ok(ElementRow {
            at: Some(index.to_string()),
            parts: clip(element.get(..1).unwrap_or_default())?,
            score: element.get(1).map(text).transpose()?,
            ..ElementRow::default()
        })
    };
    let rows = (first..).zip(elements).take(PAGE_ELEMENTS).map(row).collect::<Browsed<_>>()?;
    Ok(ValuePage { rows, next, ..ValuePage::default() })
}

/// Runs one step of `HSCAN` or `SSCAN`, whose elements have `width` frames. Also returns the frames.
async fn scan(
    commands: &UserCommands,
    [command, key]: [&[u8]; 2],
    cursor: Option<&str>,
    width: usize,
) -> Browsed<(ValuePage, Vec<Frame>)> {
    let count = PAGE_ELEMENTS.to_string();
    let step = [command, key, cursor.unwrap_or("0").as_bytes(), b"COUNT", count.as_bytes()];
    let [next, found] = pair(commands.call(&step).await?)?;
    let (next, frames) = (Some(text(&next)?).filter(|next| next != "0"), array(found)?);
    let row = |element| Ok(ElementRow { parts: clip(element)?, ..ElementRow::default() });
    let rows = frames.chunks(width).map(row).collect::<Browsed<_>>()?;
    Ok((ValuePage { rows, next, ..ValuePage::default() }, frames))
}

async fn set(commands: &UserCommands, key: &[u8], cursor: Option<&str>) -> Browsed<ValuePage> {
    Ok(scan(commands, [b"SSCAN", key], cursor, 1).await?.0)
}

async fn hash(commands: &UserCommands, key: &[u8], cursor: Option<&str>) -> Browsed<ValuePage> {
    let (mut page, frames) = scan(commands, [b"HSCAN", key], cursor, 2).await?;
    if page.rows.is_empty() {
        return Ok(page);
    }
    let count = page.rows.len().to_string();
    let mut args = vec![b"HPTTL", key, b"FIELDS", count.as_bytes()];
    for field in frames.iter().step_by(2) {
        args.push(bytes(field)?);
    }
    if let Some(reply) = commands.call_if_allowed(&args).await? {
        for (row, ttl) in page.rows.iter_mut().zip(array(reply)?) {
            row.ttl_millis = integer(Some(ttl)).filter(|ttl| *ttl >= 0);
        }
    }
    Ok(page)
}

async fn stream(commands: &UserCommands, key: &[u8], cursor: Option<&str>) -> Browsed<ValuePage> {
    let count = (PAGE_ELEMENTS + 1).to_string();
    let range =
        [b"XRANGE", key, cursor.unwrap_or("-").as_bytes(), b"+", b"COUNT", count.as_bytes()];
    let row = |entry| {
        let [id, fields] = pair(entry)?;
        let fields = array(fields)?;
        Ok(ElementRow {
            at: Some(text(&id)?),
            parts: clip(fields.get(..2 * ENTRY_FIELDS_MAX).unwrap_or(&fields))?,
            fields: Some(fields.len() / 2),
            ..ElementRow::default()
        })
    };
    let entries = array(commands.call(&range).await?)?;
    let mut rows = entries.into_iter().map(row).collect::<Browsed<Vec<_>>>()?;
    let next = if rows.len() > PAGE_ELEMENTS { rows.pop().and_then(|row| row.at) } else { None };
    Ok(ValuePage { rows, next, ..ValuePage::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_a_string_cover_it_and_split_no_character() {
        for all in ["€".repeat(PAGE_BYTES).into_bytes(), vec![0x80; 2 * PAGE_BYTES + 1]] {
            let (mut joined, mut next) = (Vec::new(), Some("0".to_owned()));
            while let Some(cursor) = next {
                let page = text_page(&all, cursor.parse().unwrap(), false);
                let part = hex::decode(&page.text.unwrap().hex).unwrap();
                assert!(!part.is_empty() && part.len() <= PAGE_BYTES);
                assert_eq!(str::from_utf8(&part).is_ok(), str::from_utf8(&all).is_ok());
                joined.extend(part);
                next = page.next;
            }
            assert_eq!(joined, all);
        }
        assert_eq!(text_page(b"short", usize::MAX, false).text.unwrap().hex, "");
    }
}

//! The subcommands of `DYNAMO` that `dynamo backup` reads with.
//!
//! `SNAPSHOT` passes a request to the snapshot service. The others read the live data, for a backup
//! without a snapshot.
//!
//! `DUMP` returns the keys between two ring positions in RDB format. It only names the large
//! collections, which the client then reads with `ROOT` and `PAGES`. A root is a snapshot, so the
//! node keeps no state between those calls, and any node can answer each of them.

use super::key_groups::{page_owner, stored_key};
use super::{Action, Call, Failure, Frame, args, dynamo::task};
use crate::{execute::KEYS_IN_FLIGHT, state::Shared};
use bytes::Bytes;
use simpledynamo_actors::messages::{AskSnapshot, ExportKeys, ExportPage, errors};
use simpledynamo_data::{
    rdb::FragmentWriter,
    types::tree::TreeError,
    value::{Datum, Key, database::Database},
};
use simpledynamo_protocol::{
    backup::SnapshotRequest,
    pages::{PageError, PageName, schedule::PIN_EVERY},
    transaction::{KeyReads, page_failure},
};
use std::{rc::Rc, time::Duration};

/// The size of the largest paged collection that `DUMP` encodes. That blocks the node's thread.
const INLINE_BYTES: usize = 256 * 1024;
/// How often `DUMP` fetches missing pages of one key. Each fetch yields one level of its trees.
const FETCHES_MAX: usize = 8;
/// A reply to `DUMP` ends once its paged collections have this size.
const PAGED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The most pages that a call of `PAGES` names, and the size at which its reply ends.
const PAGES_MAX: (usize, usize) = (512, 512 * 1024);

/// Replies with the encoded answer to an encoded request, which may span several arguments.
pub(super) fn snapshot(call: &mut Call<'_>) -> Result<Action, Failure> {
    // A snapshot has the catalog, with the hashes of all passwords.
    if !call.session.user.is_unrestricted() {
        return Err("NOPERM only a user with all permissions may run 'dynamo|snapshot'".into());
    }
    let request = SnapshotRequest::decode(&call.args.get(2..).unwrap_or_default().concat())
        .ok_or("ERR invalid snapshot request: this subcommand is only for `dynamo backup`")?;
    let shared = Rc::clone(call.shared);
    Ok(task(async move {
        let reply = shared.node.snapshots.send(AskSnapshot(request)).await;
        let bytes = postcard::to_vec(&reply.map_err(|_| errors::STOPPING)?);
        Ok(Frame::Bulk(bytes.map_err(|error| format!("ERR {error}"))?.into()))
    }))
}

fn number(raw: &Bytes) -> Option<u64> {
    std::str::from_utf8(raw).ok()?.parse().ok()
}

/// Replies with the next position (nil at the end), the number of keys, the keys in RDB format, and
/// the stored names of the keys that the client must read itself.
pub(super) fn dump(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, from, to, option] = call.args else { return Err(call.wrong_arguments()) };
    // With this word, the client confirms that it reads the named keys.
    if !args::is(option, "PAGED") {
        return Err(args::SYNTAX);
    }
    let position =
        |raw| number(raw).ok_or("ERR a position must be a number from 0 to 18446744073709551615");
    let request = ExportKeys { from: position(from)?, to: position(to)? };
    let shared = Rc::clone(call.shared);
    Ok(task(async move { export(&shared, request).await }))
}

async fn export(shared: &Shared, request: ExportKeys) -> Result<Frame, Failure> {
    let page = shared.node.chosen.send(request).await.map_err(|_| errors::STOPPING)?;
    let page = page.map_err(|reason| errors::not_applied(None, reason))?;
    let ExportPage { chosen, needs_quorum_read, mut next } = page;
    let mut keys: Vec<_> = chosen.into_iter().map(|(key, datum)| (key, Some(datum))).collect();
    keys.extend(needs_quorum_read.into_iter().map(|key| (key, None)));
    keys.sort_by_cached_key(|(key, _)| key.prefix());
    let (mut found, mut large) = (FragmentWriter::default(), Vec::new());
    let (mut reads, mut paged_bytes) = (KeyReads::new(), 0);
    let mut rest = keys.as_slice();
    while let [(key, chosen), following @ ..] = rest {
        if chosen.is_none() && !reads.contains_key(key) {
            let unread = rest.iter().filter(|(_, chosen)| chosen.is_none());
            let unread = unread.take(KEYS_IN_FLIGHT).map(|(key, _)| key.clone()).collect();
            reads = shared.transactions.read(unread, false).await.map_err(|it| it.text)?;
        }
        let read =
            || reads.get(key)?.0.as_ref().filter(|datum| !datum.expired(shared.clock.wall()));
        if let Some(datum) = chosen.as_ref().or_else(read) {
            let bytes = datum.paged_bytes_max();
            if bytes <= INLINE_BYTES && encode(shared, key, datum, &mut found).await? {
                paged_bytes += bytes;
            } else {
                large.push(Frame::bulk(&key[..]));
            }
        }
        rest = following;
        // Keys with one position must be in one reply.
        if paged_bytes >= PAGED_BYTES_MAX
            && let Some((first, _)) = rest.first().filter(|(it, _)| it.prefix() > key.prefix())
        {
            next = Some(first.prefix());
            break;
        }
    }
    let (bytes, keys) = found.end();
    let next = next.map_or(Frame::Nil, |next| Frame::text(next.to_string()));
    Ok(Frame::Array(vec![next, Frame::count(keys), Frame::Bulk(bytes.into()), Frame::Array(large)]))
}

/// Appends a key to `found`. Returns false if its pages could not be read under this root.
async fn encode(
    shared: &Shared,
    key: &Key,
    datum: &Datum,
    found: &mut FragmentWriter,
) -> Result<bool, Failure> {
    let (_, name) = Database::of(key);
    if datum.root().is_some() {
        tokio::task::yield_now().await;
    }
    for _ in 0..FETCHES_MAX {
        let source = || shared.transactions.local_pager(key).source.clone();
        let added = datum.each_client_key(key, source, |of, name, live| found.add(of, name, live));
        let missing = match added {
            Ok(()) => return Ok(true),
            Err(TreeError::Missing(pages)) => Vec::from_iter(pages.into_iter().map(|it| it.1)),
            Err(error) => return Err(format!("ERR key '{}': {error}", Key::from(name)).into()),
        };
        match shared.transactions.read_pages(key, &missing, usize::MAX).await {
            Ok(_) => {}
            Err(PageError::Absent(_)) => break,
            Err(error) => return Err(page_failure(key, error).text),
        }
    }
    Ok(false)
}

/// Replies with a key's committed contents in their stored encoding, or nil.
pub(super) fn root(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name, database] = call.args else { return Err(call.wrong_arguments()) };
    let (key, shared) = (stored_key(call, name, database)?, Rc::clone(call.shared));
    Ok(task(async move {
        let reads = shared.transactions.read(vec![key.clone()], false).await;
        let read = reads.map_err(|it| it.text)?.remove(&key);
        let is_live =
            |datum: &Datum| datum.value().is_some() && !datum.expired(shared.clock.wall());
        let Some(datum) = read.and_then(|(datum, _)| datum).filter(is_live) else {
            return Ok(Frame::Nil);
        };
        let bytes = postcard::to_vec(&datum).map_err(|error| format!("ERR {error}"))?;
        Ok(Frame::Bulk(bytes.into()))
    }))
}

/// Replies with the first of the named pages, or with nil if no replica has one of them. It also
/// pins the pages of the client's root, which was read the given milliseconds ago.
pub(super) fn pages(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name, database, age, names] = call.args else { return Err(call.wrong_arguments()) };
    let (key, shared) = (page_owner(call, name, database)?, Rc::clone(call.shared));
    let age = Duration::from_millis(number(age).ok_or(args::SYNTAX)?);
    let names = postcard::from_bytes::<Vec<PageName>>(names).ok();
    let names = names.filter(|names| names.len() <= PAGES_MAX.0).ok_or(args::SYNTAX)?;
    Ok(task(async move {
        if age >= PIN_EVERY {
            shared.transactions.pin_pages(key.clone(), age);
        }
        match shared.transactions.read_pages(&key, &names, PAGES_MAX.1).await {
            Ok(pages) => Ok(Frame::Array(pages.into_iter().map(Frame::Bulk).collect())),
            Err(PageError::Absent(_)) => Ok(Frame::Nil),
            Err(error) => Err(page_failure(&key, error).text),
        }
    }))
}

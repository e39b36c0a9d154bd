//! Commands on a whole keyspace: `KEYS`, `SCAN`, `DBSIZE`, `RANDOMKEY`, `FLUSHDB` and `FLUSHALL`.

use super::{
    Action, Call, CommandError, Executor, Failure, Frame, Outcome, Spec, args, key_scope::KeyScope,
    spec,
};
use crate::execute;
pub(super) use crate::execute::listing::{name_in, page};
use bytes::Bytes;
use futures::{
    StreamExt,
    future::{OptionFuture, join},
};
use simpledynamo_actors::messages::Page;
use simpledynamo_data::{
    common::glob,
    operation::Command,
    value::{Key, database::Database},
};
use simpledynamo_protocol::{message::ClientQuery, ring::Position};
use std::time::Duration;
use tokio::time::Instant;

const PAGE_ROWS: u32 = 1_000;
/// The cap on the `COUNT` of `SCAN`, which is only a hint.
const SCAN_ROWS_MAX: u32 = 10_000;
/// The default `COUNT`, as in Redis.
const SCAN_ROWS: u32 = 10;
/// The most pages of one `SCAN` step.
const SCAN_PAGES_MAX: u32 = 256;
/// The time after which a `SCAN` step requests no further page.
const SCAN_TIME_MAX: Duration = Duration::from_millis(250);

const READ: &[&str] = &["readonly"];

pub(super) const COMMANDS: &[Spec] = &[
    spec::read("keys", 2, keys).keys(0, 0, 0).flags(READ).about(
        "generic",
        "1.0.0",
        "Lists matching keys, not atomically.",
    ),
    spec::read("scan", -2, scan).keys(0, 0, 0).flags(READ).about(
        "generic",
        "2.8.0",
        "Iterates over the keys.",
    ),
    spec::write("flushall", -1, |call| flush(call, None)).keys(0, 0, 0).flags(&["write"]).about(
        "server",
        "1.0.0",
        "Deletes all keys of all databases, not atomically.",
    ),
    spec::write("flushdb", -1, |call| flush(call, Some(call.database())))
        .keys(0, 0, 0)
        .flags(&["write"])
        .about("server", "1.0.0", "Deletes all keys of the database, not atomically."),
    spec::write("swapdb", 3, swap).keys(0, 0, 0).about("server", "4.0.0", "Not supported."),
    spec::read("dbsize", 1, dbsize).keys(0, 0, 0).about("server", "1.0.0", "Counts the keys."),
    spec::read("randomkey", 1, randomkey).keys(0, 0, 0).flags(READ).about(
        "generic",
        "1.0.0",
        "Returns a random key.",
    ),
];

fn pattern(bytes: &Bytes) -> Result<Bytes, Failure> {
    glob::check_length(bytes.len())?;
    // Copy the pattern, because a slice would keep the whole input buffer alive.
    Ok(Bytes::copy_from_slice(bytes))
}

fn keys(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, wanted] = call.args else { return Err(call.wrong_arguments()) };
    let wanted = pattern(wanted)?;
    let (scope, database) = (KeyScope::of(call), call.database());
    let max = call.shared.settings.limits.client_output_bytes;
    Ok(Action::query(async move {
        all_keys(&scope.await, database, &wanted, max).await.unwrap_or_else(Frame::Error)
    }))
}

async fn all_keys(
    scope: &KeyScope,
    database: Database,
    wanted: &[u8],
    max: usize,
) -> Result<Frame, Failure> {
    let mut found = Vec::new();
    let (mut from, mut bytes) = (Some(0), 0);
    let mut matcher = glob::Matcher::new(wanted, false);
    while let Some(at) = from {
        let page = scope.page(at, PAGE_ROWS).await?;
        let names = page.keys.iter().filter_map(|key| name_in(database, key));
        for name in names.filter(|name| matcher.matches(name)) {
            bytes += name.len();
            if bytes > max {
                return Ok(execute::too_long(max, "use SCAN, or a narrower pattern"));
            }
            found.push(Frame::bulk(name));
        }
        from = page.next;
    }
    Ok(Frame::Array(found))
}

/// A `SCAN` cursor: the leading 53 bits of a ring position.
///
/// Many libraries store cursors in a double, which is exact up to 2^53. A cursor stands for the
/// first position with these bits, so a key may be returned twice. Scans are stateless: any node
/// accepts the cursor of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor(u64);

impl Cursor {
    const DROPPED_BITS: u32 = u64::BITS - 53;

    fn of(position: u64) -> Cursor {
        Cursor(position >> Cursor::DROPPED_BITS)
    }

    fn position(self) -> u64 {
        self.0 << Cursor::DROPPED_BITS
    }

    /// Parses a cursor into a position. A number above 53 bits is a full position, which older
    /// versions use as their cursor.
    fn read(raw: &[u8]) -> Option<u64> {
        let raw = std::str::from_utf8(raw).ok().filter(|text| !text.starts_with('+'))?;
        let number: u64 = raw.parse().ok()?;
        let is_cursor = Cursor::of(u64::MAX).0 >= number;
        Some(if is_cursor { Cursor(number).position() } else { number })
    }
}

/// Returns the `SCAN` cursor that continues at the key `name`.
pub fn scan_cursor(database: Database, name: &[u8]) -> u64 {
    Cursor::of(Position::of(&database.stored(name)).prefix()).0
}

/// Executes one `SCAN` step. Returns the next cursor (0 at the end) and the keys.
///
/// Reads pages until it has about `count` keys, or reaches a limit on rows, pages or time. The
/// cursor always advances, so that a run of positions with the same leading bits cannot stall the
/// scan.
async fn scan_page(
    scope: &KeyScope,
    database: Database,
    from: u64,
    count: u32,
) -> Result<(Cursor, Vec<Key>), Failure> {
    let deadline = Instant::now() + SCAN_TIME_MAX;
    let mut keys = Vec::new();
    let mut at = from;
    let mut rows = count;
    let mut examined = 0;
    let mut pages = 0;
    loop {
        let page = scope.page(at, rows).await?;
        let listed = page.keys.len();
        keys.extend(page.keys.into_iter().filter(|key| name_in(database, key).is_some()));
        let Some(next) = page.next else { return Ok((Cursor(0), keys)) };
        // The rows of a full page include tombstones. A few of them are not worth another page.
        // Only the first page may be short because it began near the end of a range.
        let is_full = pages > 0 || !scope.begins_range(next);
        let wanted = if is_full { count.div_ceil(2) } else { count };
        examined += if is_full { rows as usize } else { listed };
        pages += 1;
        let is_done = keys.len() >= wanted as usize
            || examined >= SCAN_ROWS_MAX as usize
            || pages >= SCAN_PAGES_MAX
            || Instant::now() >= deadline;
        if is_done && Cursor::of(next) > Cursor::of(from) {
            return Ok((Cursor::of(next), keys));
        }
        if is_full && !is_done {
            rows = (rows * 4).min(PAGE_ROWS).max(count);
        }
        at = next;
    }
}

fn scan(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, cursor, options @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let from = Cursor::read(cursor).ok_or("ERR invalid cursor")?;
    let (mut wanted, mut rows, mut kind) = (None, SCAN_ROWS, None);
    let (pairs, odd) = options.as_chunks::<2>();
    for [option, given] in pairs {
        if args::is(option, "COUNT") {
            let count = args::need_integer(given)?;
            if count < 1 {
                return Err(args::SYNTAX);
            }
            rows = u32::try_from(count).map_or(SCAN_ROWS_MAX, |count| count.min(SCAN_ROWS_MAX));
        } else if args::is(option, "MATCH") {
            wanted = Some(pattern(given)?);
        } else if args::is(option, "TYPE") {
            kind = Some(Bytes::copy_from_slice(given));
        } else {
            return Err(args::SYNTAX);
        }
    }
    if !odd.is_empty() {
        return Err(args::SYNTAX);
    }
    let (executor, scope) = (Executor::of(call), KeyScope::of_scan(call, from));
    let step = async move {
        let database = executor.database;
        let (next, mut keys) = scan_page(&scope.await, database, from, rows).await?;
        if let Some(wanted) = wanted {
            let mut matcher = glob::Matcher::new(&wanted, false);
            keys.retain(|key| matcher.matches(Database::of(key).1));
        }
        if let Some(kind) = kind {
            keys = of_type(&executor, keys, &kind).await?;
        }
        let found = keys.iter().filter_map(|key| name_in(database, key)).map(Frame::bulk).collect();
        Ok(Frame::Array(vec![Frame::text(next.0.to_string()), Frame::Array(found)]))
    };
    Ok(Action::query(async move { step.await.unwrap_or_else(Frame::Error) }))
}

/// Filters keys by type. A listing has no types, so each key is read.
async fn of_type(executor: &Executor, keys: Vec<Key>, kind: &Bytes) -> Result<Vec<Key>, Failure> {
    let mut types = std::pin::pin!(executor.commands.on_each(&keys, &Command::Type));
    let mut found = Vec::new();
    for key in &keys {
        match types.next().await.transpose().map_err(CommandError::into_text)? {
            Some(Frame::Error(text)) => return Err(text),
            Some(Frame::Status(name)) if name != "none" && args::is(kind, &name) => {
                found.push(key.clone())
            }
            _ => {}
        }
    }
    Ok(found)
}

fn dbsize(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (scope, database) = (KeyScope::of(call), call.database());
    Ok(Action::query(async move {
        match scope.await.count().await {
            Ok(counts) => Frame::count(counts.get(database.number()).map_or(0, |count| count.live)),
            Err(text) => Frame::Error(text),
        }
    }))
}

/// Returns one of the first keys at or after a random position. Keys after a wide gap are more likely.
fn randomkey(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (node, database) = (call.shared.node.clone(), call.database());
    let (from, choice) = (call.shared.random(), call.shared.random() as usize);
    // The members of a key group are too close together for a position to choose one.
    let first_rows = if call.shared.ring().groups().is_empty() { 1 } else { PAGE_ROWS };
    Ok(Action::query(async move {
        let mut tries = [from, 0].into_iter();
        let (mut at, mut rows) = (tries.next(), first_rows);
        while let Some(from) = at {
            match page(&node, from, rows).await {
                Err(text) => return Frame::Error(text),
                Ok(Page { keys, next }) => {
                    let names =
                        Vec::from_iter(keys.iter().filter_map(|key| name_in(database, key)));
                    if let Some(name) = names.get(choice % names.len().max(1)) {
                        return Frame::bulk(name);
                    }
                    at = next.or_else(|| tries.next());
                    // Grow the page, because many keys may belong to other databases.
                    rows = (rows * 2).min(PAGE_ROWS);
                }
            }
        }
        Frame::Nil
    }))
}

/// Deletes keys one by one, not atomically. A key that is written meanwhile may survive.
fn flush(call: &mut Call<'_>, only: Option<Database>) -> Result<Action, Failure> {
    match call.args {
        [_] => {}
        [_, how] if args::is(how, "ASYNC") || args::is(how, "SYNC") => {}
        _ => return Err(args::SYNTAX),
    }
    let executor = Executor::of(call);
    Ok(Action::Task(Box::pin(async move {
        let executor = Executor { commands: executor.commands.started().await?, ..executor };
        // Each deletion invalidates its key, too. One flush spares the clients those messages.
        executor.shared.flush_caches();
        executor
            .shared
            .tell_peers(executor.shared.topology.peer_ids().collect(), ClientQuery::FlushCaches);
        let mut has_deleted = false;
        match delete_all(&executor, only, &mut has_deleted).await {
            Err(error) if has_deleted => Err(error.after_other_writes("the keys")),
            outcome => outcome.map(|()| Frame::Ok),
        }
    })))
}

/// Deletes keys page by page. After an error, the keys of earlier pages stay deleted.
async fn delete_all(
    executor: &Executor,
    only: Option<Database>,
    has_deleted: &mut bool,
) -> Outcome<()> {
    let list = |from| page(&executor.shared.node, from, PAGE_ROWS);
    let mut listed = Some(list(0).await?);
    while let Some(Page { keys, next }) = listed {
        let wanted = |key: &Key| only.is_none_or(|only| Database::of(key).0 == only);
        let deletion = executor.commands.delete_each(keys.into_iter().filter(wanted).collect());
        // The next page is listed meanwhile.
        let (deleted, following) = join(deletion, OptionFuture::from(next.map(list))).await;
        *has_deleted |= deleted? != Frame::Int(0);
        listed = following.transpose()?;
    }
    Ok(())
}

/// Refuses `SWAPDB`: a swap would have to move every key of both databases, and clients of other
/// nodes would see it half done.
fn swap(_: &mut Call<'_>) -> Result<Action, Failure> {
    Err("ERR SWAPDB is not supported: have clients SELECT the other database instead".into())
}

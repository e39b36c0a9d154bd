//! `DYNAMO DUMP`: returns the keys and values between two ring positions, for `dynamo backup`.

use super::{Action, Call, Executor, Failure, Frame};
use crate::resp::execute::KEYS_IN_FLIGHT;
use bytes::Bytes;
use futures::{StreamExt, stream};
use simpledynamo_actors::messages::{ExportKeys, ExportPage, errors};
use simpledynamo_data::{
    rdb::FragmentWriter,
    types::LiveKey,
    value::{Key, database::Database},
};

/// A script that reads a key's value and expiry atomically.
const READ: &str = "return {redis.call('DUMP', KEYS[1]), redis.call('PEXPIRETIME', KEYS[1])}";

/// Replies with the next position (nil at the end), the number of keys, and the keys in RDB format.
pub(super) fn dump(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, from, to] = call.args else { return Err(call.wrong_arguments()) };
    let position = |raw: &Bytes| {
        let number = std::str::from_utf8(raw).ok().and_then(|text| text.parse::<u64>().ok());
        number.ok_or("ERR a position must be a number from 0 to 18446744073709551615")
    };
    let request = ExportKeys { from: position(from)?, to: position(to)? };
    let executor = Executor::of(call);
    Ok(Action::Task(Box::pin(async move {
        page(&executor, request).await.unwrap_or_else(Frame::Error)
    })))
}

async fn page(executor: &Executor, request: ExportKeys) -> Result<Frame, Failure> {
    let page = executor.shared.node.chosen.send(request).await.map_err(|_| errors::STOPPING)?;
    let page = page.map_err(|reason| errors::not_applied(None, reason))?;
    let ExportPage { chosen, needs_quorum_read, next } = page;
    let mut found = FragmentWriter::default();
    for (key, datum) in chosen {
        if let Some(mut live) = LiveKey::of(&datum) {
            let (database, name) = Database::of(&key);
            found.add(database, name, &mut live).map_err(|error| format!("ERR {error}"))?;
        }
    }
    let reads = stream::iter(needs_quorum_read).map(|key| read(executor, key));
    let mut reads = std::pin::pin!(reads.buffered(KEYS_IN_FLIGHT));
    while let Some((key, reply)) = reads.next().await {
        let (database, name) = Database::of(&key);
        if let Frame::Error(text) = reply {
            return Err(text);
        }
        match reply.into_parts().as_deref() {
            Some([Frame::Bulk(dumped), Frame::Int(until)]) => {
                found.add_dumped(database, name, u64::try_from(*until).ok(), dumped);
            }
            // The key has been deleted meanwhile.
            Some([Frame::Nil, _]) => {}
            _ => return Err("ERR unexpected reply while reading a key".into()),
        }
    }
    let (bytes, keys) = found.end();
    let next = next.map_or(Frame::Nil, |next| Frame::text(next.to_string()));
    Ok(Frame::Array(vec![next, Frame::count(keys), Frame::Bulk(bytes.into())]))
}

async fn read(executor: &Executor, key: Key) -> (Key, Frame) {
    let (database, name) = Database::of(&key);
    let name = Bytes::copy_from_slice(name);
    let executor = Executor { database, ..executor.clone() };
    let args = [Bytes::from("EVAL_RO"), Bytes::from(READ), Bytes::from("1"), name];
    let reply = executor.execute_without_events(&args).await;
    (key, reply)
}

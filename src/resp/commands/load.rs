//! `DYNAMO LOAD`: stores a collection of any size atomically, for `dynamo restore` and `import`.
//!
//! | step | meaning |
//! |---|---|
//! | `<key> BEGIN <type> [REPLACE]` | reserves the key |
//! | `<key> TREE <separator bytes>` | starts the next tree of the type's paged form |
//! | `<key> ADD <key> <value> …` | appends elements to that tree, in their stored form |
//! | `<key> COMMIT <header> <elements> <expiry or 0>` | replaces the key |
//!
//! A connection has one load at a time. The load is abandoned when the connection closes.

use super::{Action, Call, Failure, Frame, args};
use bytes::Bytes;
use simpledynamo_data::{
    types::tree::Element,
    value::{CollectionType, Key},
};
use simpledynamo_protocol::transaction::LoadStep;
use std::rc::Rc;

const TYPES: [CollectionType; 6] = [
    CollectionType::List,
    CollectionType::Set,
    CollectionType::SortedSet,
    CollectionType::Hash,
    CollectionType::Stream,
    CollectionType::Entity,
];

pub(super) fn load(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, key, name, rest @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let key = call.new_key(key)?;
    if args::is(name, "BEGIN") {
        return begin(call, key, rest);
    }
    let (step, slot) = (parse_step(name, rest)?, Rc::clone(&call.session.load));
    Ok(Action::Task(Box::pin(async move {
        // The user's permissions were checked for `key`, so the load must be of that key.
        let current = slot.take().filter(|(loading, _)| *loading == key);
        let (key, load) = current.ok_or("ERR this connection is not loading the key")?;
        let is_last = matches!(step, LoadStep::Commit { .. });
        load.step(step).await?;
        slot.replace((!is_last).then_some((key, load)));
        Ok(Frame::Ok)
    })))
}

fn begin(call: &Call<'_>, key: Key, rest: &[Bytes]) -> Result<Action, Failure> {
    let (kind, replace) = match rest {
        [kind] => (kind, false),
        [kind, option] if args::is(option, "REPLACE") => (kind, true),
        _ => return Err(args::SYNTAX),
    };
    let kind = TYPES.into_iter().find(|it| args::is(kind, it.name())).ok_or(args::SYNTAX)?;
    let (shared, slot) = (Rc::clone(call.shared), Rc::clone(&call.session.load));
    Ok(Action::Task(Box::pin(async move {
        slot.take();
        let (max, observer) = (shared.settings.limits.inline_bytes(), Rc::clone(&shared));
        let on_applied = move |key: &Key| {
            observer.wake_waiters(key);
            observer.publish_key_event(b'n', "new", key);
            observer.publish_key_event(b'g', "restore", key);
        };
        let load = shared.transactions.begin_load((key.clone(), kind), replace, max, on_applied);
        slot.replace(Some((key, load.await?)));
        Ok(Frame::Ok)
    })))
}

fn parse_step(name: &Bytes, rest: &[Bytes]) -> Result<LoadStep, Failure> {
    fn number<T: std::str::FromStr>(raw: &[u8]) -> Result<T, Failure> {
        std::str::from_utf8(raw).ok().and_then(|text| text.parse().ok()).ok_or(args::SYNTAX)
    }
    match (rest, rest.as_chunks::<2>()) {
        ([bytes], _) if args::is(name, "TREE") => {
            Ok(LoadStep::Tree { separator_bytes: number(bytes)? })
        }
        (_, (pairs, [])) if args::is(name, "ADD") => {
            let element =
                |[key, value]: &[Bytes; 2]| Element { key: key.clone(), value: value.clone() };
            Ok(LoadStep::Append(pairs.iter().map(element).collect()))
        }
        ([header, elements, expiry], _) if args::is(name, "COMMIT") => {
            // As in `RESTORE`, an expiry is an `i64`. Listings give larger times other meanings.
            let expires_at = u64::try_from(number::<i64>(expiry)?).map_err(|_| args::SYNTAX)?;
            let expires_at = Some(expires_at).filter(|at| *at > 0);
            let (header, elements) = ((&header[..]).into(), number(elements)?);
            Ok(LoadStep::Commit { header, elements, expires_at })
        }
        _ => Err(args::SYNTAX),
    }
}

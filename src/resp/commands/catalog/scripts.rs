//! Replication of loaded scripts: `SCRIPT LOAD` writes a script to its bucket, and a node reads that
//! bucket when a command names a digest that it does not know.

use super::store;
use crate::state::{Session, Shared};
use bytes::Bytes;
use futures::future::{LocalBoxFuture, join_all};
use simpledynamo_config::catalog::{
    encode, keys,
    scripts::{ScriptBucket, bucket_of},
};
use simpledynamo_data::{common::args, dispatch::script};
use simpledynamo_protocol::outcome::Outcome;
use std::{collections::BTreeSet, rc::Rc};

const DIGEST_LENGTH: usize = 40;

/// Adds a script to its bucket.
pub(crate) async fn store(shared: &Shared, digest: &str, text: &[u8]) -> Outcome<()> {
    let generation = shared.catalog.get().script_generation;
    let add = |mut bucket: ScriptBucket| {
        bucket.add(generation, text, store::bytes_max(shared)).then(|| encode(&bucket))
    };
    store::update(shared, &keys::bucket(bucket_of(digest).unwrap_or_default()), add).await
}

/// Returns the work that must precede a command, if it names scripts that this node has not cached.
/// After a failed read the command replies `NOSCRIPT`, which clients handle.
pub(crate) fn fetch_missing(
    shared: &Rc<Shared>,
    session: &Session,
    command: &[Bytes],
) -> Option<LocalBoxFuture<'static, ()>> {
    let digests = match command {
        [name, digest, _, ..] if args::is(name, "EVALSHA") || args::is(name, "EVALSHA_RO") => {
            std::slice::from_ref(digest)
        }
        [name, verb, digests @ ..] if args::is(name, "SCRIPT") && args::is(verb, "EXISTS") => {
            digests
        }
        _ => return None,
    };
    let is_missing = |it: &&Bytes| it.len() == DIGEST_LENGTH && shared.scripts.get(it).is_none();
    let missing: BTreeSet<String> =
        digests.iter().filter(is_missing).map(|digest| args::text(digest).to_lowercase()).collect();
    let is_logged_in = || session.authenticated || session.user.rules().is_open();
    if missing.is_empty() || !is_logged_in() {
        return None;
    }
    let shared = Rc::clone(shared);
    Some(Box::pin(async move {
        let buckets: BTreeSet<u8> = missing.iter().filter_map(|it| bucket_of(it)).collect();
        join_all(buckets.into_iter().map(|number| fetch(&shared, number, &missing))).await;
    }))
}

async fn fetch(shared: &Shared, number: u8, digests: &BTreeSet<String>) {
    let Ok(bucket) = store::read::<ScriptBucket>(shared, &keys::bucket(number)).await else {
        return;
    };
    for text in bucket.scripts(shared.catalog.get().script_generation) {
        if digests.contains(&script::name_of(text)) {
            shared.scripts.load(text);
        }
    }
}

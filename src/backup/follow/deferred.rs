//! Tracks the keys with deferred expiries, and moves their expiries to another horizon.
//!
//! Distant expiries are restored while the writers still run, so that their pause depends only on
//! the keys that expire soon. The importer is the cluster's only writer, so it can read an expiry
//! and replace it in a later transaction.

use super::{
    expiry::{self, Horizon},
    target::{Target, TargetCommand, scan_page},
    translate::KeyEffect,
};
use crate::{
    backup::{replicas::unexpected, visit::visit_cluster},
    client::Reply,
    config::Cluster,
    local::failure::Failure,
};
use bytes::Bytes;
use simpledynamo_data::{rdb::FileItem, types::Hash, value::database::Database};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

/// For each key, whether it may have fields with expiries.
type KeySet = RefCell<BTreeMap<(Database, Bytes), bool>>;

fn add(set: &KeySet, database: Database, key: &[u8], has_fields: bool) {
    *set.borrow_mut().entry((database, Bytes::copy_from_slice(key))).or_default() |= has_fields;
}

#[derive(Default)]
pub(super) struct DeferredKeys {
    horizon: Cell<Horizon>,
    is_tracking: Cell<bool>,
    /// The keys whose expiry may belong to another horizon.
    pending: KeySet,
    /// The other keys that may have a deferred expiry.
    adjusted: KeySet,
}

impl DeferredKeys {
    /// The horizon of new expiries.
    pub(super) fn horizon(&self) -> Horizon {
        self.horizon.get()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.borrow().is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.adjusted.borrow().len()
    }

    /// Changes the horizon, and tracks writes. A later [`DeferredKeys::scan`] finds the other keys.
    pub(super) fn start_tracking(&self, horizon: Horizon) {
        self.horizon.set(horizon);
        self.is_tracking.set(true);
        self.adjusted.take();
    }

    pub(super) fn stop_tracking(&self) {
        self.is_tracking.set(false);
        self.adjusted.take();
    }

    pub(super) async fn scan(&self, cluster: &Cluster) -> Result<(), Failure> {
        let visit = |item| {
            let FileItem::Key(mut entry) = item else { return Ok(()) };
            let database = crate::backup::database(entry.database)?;
            let has_fields = entry.content.collection::<Hash>().is_some_and(|it| it.has_expiries());
            if entry.expires_at.is_some_and(|at| self.horizon().adjust(at) != at) {
                add(&self.pending, database, &entry.key, has_fields);
            } else if has_fields || entry.expires_at.is_some_and(expiry::is_deferred) {
                add(&self.adjusted, database, &entry.key, has_fields);
            }
            Ok(())
        };
        visit_cluster(cluster, || Ok(()), visit).await
    }

    pub(super) fn track(&self, database: Database, effect: KeyEffect) {
        if !self.is_tracking.get() {
            return;
        }
        match effect {
            KeyEffect::None => {}
            KeyEffect::Deleted(keys) => {
                for key in keys {
                    self.adjusted.borrow_mut().remove(&(database, key));
                }
            }
            KeyEffect::Deferred(keys) => {
                keys.iter().for_each(|key| add(&self.adjusted, database, key, false));
            }
            KeyEffect::FieldsDeferred(key) => add(&self.adjusted, database, &key, true),
            KeyEffect::Replaced(database, key) => add(&self.pending, database, &key, true),
        }
    }

    /// Gives all keys and fields the expiries that they have at the source.
    pub(super) async fn restore_all(&self, target: &mut Target<'_>) -> Result<(), Failure> {
        self.horizon.set(Horizon::DEFER_NONE);
        for ((database, key), has_fields) in self.adjusted.take() {
            add(&self.pending, database, &key, has_fields);
        }
        while self.has_pending() {
            self.adjust_some(target).await?;
        }
        Ok(())
    }

    /// Adjusts one batch of the pending keys.
    pub(super) async fn adjust_some(&self, target: &mut Target<'_>) -> Result<(), Failure> {
        let horizon = self.horizon();
        let pop = |_| self.pending.borrow_mut().pop_first();
        let keys = Vec::from_iter((0..target.batch_commands).map_while(pop));
        let reads =
            keys.iter().map(|((db, key), _)| TargetCommand::new(*db, &[b"PEXPIRETIME", key]));
        let replies = target.read(&Vec::from_iter(reads)).await?;
        let hashes =
            keys.iter().filter(|(_, has_fields)| *has_fields && horizon == Horizon::DEFER_NONE);
        let mut writes = field_writes(target, hashes.map(|(key, _)| key).collect()).await?;
        for (((database, key), has_fields), reply) in keys.into_iter().zip(replies) {
            let Reply::Integer(stored) = reply else { return Err(unexpected(&reply)) };
            let stored = u64::try_from(stored).ok();
            let wanted = stored.map(|at| horizon.adjust(at));
            if let Some(at) = wanted.filter(|_| wanted != stored).map(|at| at.to_string()) {
                writes.push(TargetCommand::new(database, &[b"PEXPIREAT", &key, at.as_bytes()]));
            }
            if has_fields || wanted.is_some_and(expiry::is_deferred) {
                add(&self.adjusted, database, &key, has_fields);
            }
        }
        for writes in writes.chunks(target.batch_commands) {
            target.commit(writes, |_| ()).await?;
        }
        Ok(())
    }
}

/// Returns the commands that restore the deferred expiries of the keys' fields. The writers wait, so
/// the keys share their round trips.
async fn field_writes(
    target: &mut Target<'_>,
    keys: Vec<&(Database, Bytes)>,
) -> Result<Vec<TargetCommand>, Failure> {
    let reads = keys.iter().map(|(database, key)| TargetCommand::new(*database, &[b"TYPE", key]));
    let types = target.read(&Vec::from_iter(reads)).await?;
    let hashes = keys.into_iter().zip(types).filter(|(_, it)| *it == Reply::Simple("hash".into()));
    let mut cursors = Vec::from_iter(hashes.map(|(key, _)| (key, b"0".to_vec())));
    let mut writes = Vec::new();
    while !cursors.is_empty() {
        let scans = cursors.iter().map(|((database, key), cursor)| {
            TargetCommand::new(*database, &[b"HSCAN", key, cursor, b"COUNT", b"100"])
        });
        let pages = target.read(&Vec::from_iter(scans)).await?;
        let mut reads = Vec::new();
        for ((hash @ (database, key), _), page) in
            std::mem::take(&mut cursors).into_iter().zip(pages)
        {
            let (next, pairs) = scan_page(&page)?;
            let fields = Vec::from_iter(pairs.into_iter().step_by(2));
            cursors.extend(next.map(|next| (hash, next)));
            if !fields.is_empty() {
                let count = fields.len().to_string().into();
                let head = vec!["HPEXPIRETIME".into(), key.clone(), "FIELDS".into(), count];
                reads.push(TargetCommand { database: *database, args: [head, fields].concat() });
            }
        }
        for (read, reply) in reads.iter().zip(target.read(&reads).await?) {
            let ([_, key, _, _, fields @ ..], Reply::Array(times)) = (&read.args[..], &reply)
            else {
                return Err(unexpected(&reply));
            };
            for (field, time) in fields.iter().zip(times) {
                let Reply::Integer(stored) = time else { return Err(unexpected(time)) };
                if let Some(at) = u64::try_from(*stored).ok().and_then(expiry::original_of_field) {
                    let at = at.to_string();
                    let args: [&[u8]; 6] =
                        [b"HPEXPIREAT", key, at.as_bytes(), b"FIELDS", b"1", field];
                    writes.push(TargetCommand::new(read.database, &args));
                }
            }
        }
    }
    Ok(writes)
}

//! Entities in the simulator: records the runs of their handlers, and reads their stored states.

use super::{Failure, Sim, WALL_START, World, message_faults::micros, ms, topics::DiskPages};
use crate::{
    entity::ExecutionObserver,
    flow::{Span, SpanLog, SpanOutcome},
    storage::Store,
};
use bytes::Bytes;
use simpledynamo_data::{
    commands::execution::Execution,
    entity::{
        self, DEAD_LETTERS, DeadLetter, EntitySnapshot, EntityType, EntityTypes, jobs, leases,
    },
    frame::Frame,
    types::{
        LiveKey, StoredEntity,
        tables::MemoryTables,
        tree::{PageSource, Pager, Paging},
    },
    value::database::Database,
};
use simpledynamo_protocol::{
    checker::entity_trace::{EntityTrace, HandlerRun, SettledEntity, VersionedState},
    command::{Context, Reply, apply},
    record::{Datum, Key},
    ring::NodeId,
    time::WallMillis,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ptr,
    rc::Rc,
    sync::atomic::Ordering,
    time::Duration,
};

pub(super) const POLL_INTERVAL: Duration = ms(100);
/// Idle time is skipped if the next timer is at least this far away, in milliseconds.
pub(super) const SKIP_MIN: WallMillis = 500;

impl World {
    /// Declares the entity types of the program's new version, before any node runs it.
    #[doc(hidden)]
    pub fn set_new_types(&mut self, types: EntityTypes) {
        self.new_types = types;
        self.all_types = union(self.config.entities, types);
    }

    /// Gives a node's next incarnations the entity types of the new or the old version.
    #[doc(hidden)]
    pub fn install_types(&mut self, id: NodeId, are_new: bool) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.settings.entities = if are_new { self.new_types } else { self.config.entities };
        }
    }

    /// Returns the observer that records the runs of handlers on this thread.
    pub(super) fn handler_observer(&self) -> ExecutionObserver {
        let (runs, origin) = (self.handler_runs.clone(), self.origin);
        let event_log = self.event_log.clone();
        let old_types = self.config.entities;
        let new_types = self.new_types;
        Rc::new(move |type_name, handling, result| {
            let mut new_messages = new_types.iter().flat_map(|entity| &entity.messages);
            let is_new = new_messages.any(|message| ptr::eq(message, handling.message));
            let types = if is_new { new_types } else { old_types };
            let at = micros(origin.elapsed());
            let Some(run) = HandlerRun::new(types, type_name, handling, result, at) else { return };
            event_log.borrow_mut().note_handler(type_name, handling.name, &run);
            let mut runs = runs.borrow_mut();
            if run.failure.is_some() {
                // The first call has no effect. An atomic call needs one run for each message.
                runs.pop_if(|first| first.span == run.span && first.key == run.key);
            }
            runs.push(run);
        })
    }

    /// Returns the recent spans of all nodes and their earlier incarnations.
    #[doc(hidden)]
    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        let logs = self.nodes.values().flat_map(|node| node.span_logs.borrow().clone());
        logs.flat_map(|log| SpanLog::recent(&log)).collect()
    }

    /// Returns the dead letters in the newest stored record of their hash.
    #[doc(hidden)]
    #[must_use]
    pub fn dead_letters(&self) -> Vec<DeadLetter> {
        let key = Key::from(DEAD_LETTERS);
        let records = self.nodes.values().filter_map(|node| node.disk.get(&key).ok()?);
        let datum = records.max_by_key(|record| record.stamp).map(|record| match record.datum {
            Datum::Locked(locked) => locked.datum.clone(),
            datum => datum,
        });
        let mut exec = Execution::new(context(), 0).in_database(Database::ZERO);
        exec.load(key, datum, 0);
        let values = exec.execute(&["HVALS", DEAD_LETTERS].map(Bytes::from)).ok();
        let letters = values.and_then(Frame::into_parts).into_iter().flatten();
        let letters = letters.filter_map(|letter| match letter {
            Frame::Bulk(letter) => DeadLetter::read(Bytes::copy_from_slice(&letter)),
            _ => None,
        });
        letters.collect()
    }

    /// Returns the newest record of each entity and job, without paged tables. These are one
    /// moment of the cluster, so the result is `None` while a transaction writes.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_entities(&self) -> Option<BTreeMap<Key, StoredEntity>> {
        let mut rows = Vec::from_iter(self.remaining().flat_map(|node| node.disk.rows()));
        rows.sort_by_key(|(_, record)| record.stamp);
        let mut entities = BTreeMap::new();
        for (key, record) in BTreeMap::from_iter(rows) {
            let datum = match &record.datum {
                datum if is_being_written(datum) => return None,
                Datum::Locked(locked) => &locked.datum,
                datum => datum,
            };
            entities.extend(StoredEntity::without_tables(datum).map(|entity| (key, entity)));
        }
        Some(entities)
    }

    /// `None` if the nodes know no entity type.
    pub(super) fn entity_trace(&self, types: EntityTypes) -> Option<EntityTrace> {
        types.iter().next()?;
        let runs = self.handler_runs.borrow().clone();
        let keys: BTreeSet<&Key> = runs.iter().map(|run| &run.key).collect();
        let settled =
            keys.into_iter().filter_map(|key| Some((key.clone(), self.settled(types, key)?)));
        let mut trace =
            EntityTrace { settled: settled.collect(), end: self.now(), ..EntityTrace::default() };
        for span in self.spans() {
            match span.outcome {
                SpanOutcome::Handled => trace.handled.insert(span.id),
                SpanOutcome::Refused | SpanOutcome::Failed | SpanOutcome::DeadLetter => {
                    trace.failed.insert(span.id)
                }
                SpanOutcome::Unknown => continue,
            };
        }
        Some(EntityTrace { runs, ..trace })
    }

    /// `None` unless all replicas hold the same record, and no transaction is changing it.
    fn settled(&self, types: EntityTypes, key: &Key) -> Option<SettledEntity> {
        let replicas = self.ring().replicas_of(key);
        let records = replicas.iter().map(|id| self.nodes.get(id)?.disk.get(key).ok());
        let records: Vec<_> = records.collect::<Option<_>>()?;
        let record = records.first().filter(|first| records.iter().all(|it| it == *first))?;
        let datum = record.as_ref().map(|record| &record.datum);
        let Reply::Bulk(stored) = apply(&entity::state(key, None), datum, context()).reply else {
            return None;
        };
        let EntitySnapshot { type_version, state, .. } = EntitySnapshot::read(&stored)?;
        let summary = datum.and_then(|datum| types.show(key, datum));
        Some(SettledEntity {
            state: (type_version > 0)
                .then_some(VersionedState { version: type_version, bytes: state }),
            tables: datum.map_or(Some(MemoryTables::default()), |it| self.stored_tables(key, it)),
            has_empty_outbox: summary.is_none_or(|summary| summary.outbox == 0),
        })
    }

    /// `None` if no disk has one of the pages.
    fn stored_tables(&self, key: &Key, datum: &Datum) -> Option<MemoryTables> {
        let pager = || {
            let disks = self.remaining().map(|node| node.disk.clone()).collect();
            let source = Some(Rc::new(DiskPages(disks)) as Rc<dyn PageSource>);
            Rc::new(Pager { key: key.clone(), source, paging: Paging::DEFAULT, is_foreign: false })
        };
        let mut live = LiveKey::with_pager(datum, pager);
        let entity = live.as_mut().and_then(|live| live.content.collection::<StoredEntity>());
        let tables = entity.and_then(|entity| entity.tables.as_ref());
        tables.map_or(Some(MemoryTables::default()), |tables| MemoryTables::of(tables).ok())
    }

    /// Whether a message, timer or job is left.
    #[doc(hidden)]
    #[must_use]
    pub fn has_due_entities(&self) -> bool {
        self.idle_time().is_some()
    }

    /// The time of the wall clock that is furthest ahead.
    pub(super) fn latest_wall(&self) -> WallMillis {
        let skews = self.nodes.values().map(|node| node.skew.load(Ordering::Relaxed));
        (WALL_START + self.now() / 1_000).saturating_add_signed(skews.max().unwrap_or(0))
    }

    /// For how many milliseconds no message, timer or job is due or runs. `None` if none is left.
    fn idle_time(&self) -> Option<WallMillis> {
        let wall = self.latest_wall();
        let rows = self.remaining().flat_map(|node| node.disk.rows());
        let idle = rows.filter_map(|(key, record)| {
            if is_being_written(&record.datum) {
                return Some(0);
            }
            if self.has_backlog(&record.datum) || has_running_try(&key, &record.datum) {
                return Some(0);
            }
            Some(super::subscriptions::due_at(&record.datum)?.saturating_sub(wall))
        });
        idle.min()
    }
}

/// Whether a transaction has yet to apply its write to the key.
pub(super) fn is_being_written(stored: &Datum) -> bool {
    matches!(stored, Datum::Locked(locked)
        if locked.intents.iter().any(|intent| !intent.finished && intent.write.is_some()))
}

/// Whether an entity has a claim, or a job awaits the end of a try.
fn has_running_try(key: &Key, stored: &Datum) -> bool {
    leases::header_of(stored).is_some() && (!jobs::is_job(key) || stored.due_at().is_none())
}

/// Prefers the new version of each type and message, which also reads the values of the old one.
fn union(old: EntityTypes, new: EntityTypes) -> EntityTypes {
    let mut by_name: BTreeMap<&str, EntityType> = BTreeMap::new();
    for entity in new.iter().chain(old.iter()) {
        let merged = by_name.entry(entity.name).or_insert_with(|| entity.clone());
        for message in &entity.messages {
            if merged.message(message.name.as_bytes()).is_none() {
                merged.messages.push(message.clone());
            }
        }
    }
    EntityTypes::new(by_name.into_values()).unwrap_or_else(|why| unreachable!("{why}"))
}

fn context() -> Context {
    Context::new(0, usize::MAX)
}

impl Sim {
    /// Lets the cluster run until no message, timer or job is left, for at most `limit`. The wall
    /// clocks skip the idle time before a timer.
    ///
    /// # Errors
    /// An actor has panicked, or an invariant was violated.
    #[doc(hidden)]
    pub fn settle_entities(&mut self, limit: Duration) -> Result<(), Failure> {
        let until = self.elapsed().saturating_add(limit);
        loop {
            self.advance(POLL_INTERVAL)?;
            if self.elapsed() >= until || !self.skip_idle_time() {
                return Ok(());
            }
        }
    }

    /// Whether a message, timer or job is left, and none is due within `span`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_idle_for(&self, span: Duration) -> bool {
        self.idle_time().is_some_and(|idle| ms(idle) > span)
    }

    /// Advances the wall clocks to the next timer, if that is far. Returns whether any work is left.
    #[doc(hidden)]
    pub fn skip_idle_time(&mut self) -> bool {
        let idle = self.idle_time();
        if let Some(idle @ SKIP_MIN..) = idle {
            self.clock().advance(ms(idle));
        }
        idle.is_some()
    }
}

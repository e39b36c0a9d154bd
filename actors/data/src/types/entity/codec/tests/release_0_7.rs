//! A copy of the codec and the pause of release 0.7.0, against which the tests check ours.

use crate::{
    entity::topics::is_topic,
    types::{
        delivery_kind::DeliveryKind,
        entity::{DeliveryState, IdempotencyRecord, OutgoingMessage},
        packed::{Packer, Unpacker},
        span_id::SpanId,
        tables::{self, Directory, IdempotencyTables, StoredTables},
    },
    value::{NEVER, WallMillis},
};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Timer {
    pub(super) at: WallMillis,
    pub(super) message: Bytes,
    pub(super) body: Bytes,
    pub(super) name: Bytes,
    pub(super) period: u64,
    pub(super) delivery: DeliveryState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoredEntity {
    pub(super) version: u64,
    pub(super) state: Bytes,
    pub(super) outbox: VecDeque<OutgoingMessage>,
    pub(super) timers: Vec<Timer>,
    pub(super) idempotency: VecDeque<IdempotencyRecord>,
    pub(super) idempotency_tables: IdempotencyTables,
    pub(super) spilled_until: WallMillis,
    pub(super) has_ended: bool,
    pub(super) is_compact: bool,
    pub(super) tables: Option<StoredTables>,
}

impl DeliveryState {
    fn write_to(self, to: &mut Packer) {
        [self.span.0, self.parent.0, self.failures].into_iter().for_each(|it| to.number(it));
    }

    fn read_from(from: &mut Unpacker) -> Option<DeliveryState> {
        let (span, parent) = (SpanId(from.number()?), SpanId(from.number()?));
        Some(DeliveryState { span, parent, failures: from.number()? })
    }
}

impl StoredEntity {
    pub(super) fn outbox_heads(&self) -> impl Iterator<Item = (usize, &OutgoingMessage)> {
        let mut receivers = BTreeSet::new();
        self.outbox.iter().enumerate().filter(move |(_, it)| receivers.insert(&it.to))
    }

    pub(super) fn next_timer(&self, now: WallMillis) -> Option<(usize, &Timer)> {
        let due = self.timers.iter().enumerate().filter(|(_, timer)| timer.at <= now);
        due.min_by_key(|(_, timer)| timer.at)
    }

    pub(super) fn next_message_due(&self) -> WallMillis {
        if self.outbox.front().is_some_and(|first| first.not_before == 0) {
            return 0;
        }
        let messages = self.outbox_heads().map(|(_, outgoing)| outgoing.not_before);
        self.timers.iter().map(|timer| timer.at).chain(messages).min().unwrap_or(NEVER)
    }

    fn due(&self) -> WallMillis {
        self.idempotency_tables.expiries().fold(self.next_message_due(), WallMillis::min)
    }

    pub(super) fn is_extended(&self) -> bool {
        let untraced = DeliveryState::default();
        let is_plain_message = |it: &OutgoingMessage| {
            (it.kind, it.not_before, it.delivery) == (DeliveryKind::Send, 0, untraced)
        };
        let is_plain_timer =
            |it: &Timer| it.name.is_empty() && it.period == 0 && it.delivery == untraced;
        self.has_ended
            || self.is_compact
            || self.spilled_until != 0
            || !self.idempotency_tables.is_empty()
            || !self.outbox.iter().all(is_plain_message)
            || !self.timers.iter().all(is_plain_timer)
            || self.idempotency.iter().any(|record| record.digest != 0)
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        let is_extended = self.is_extended();
        to.fixed64(self.due());
        if is_extended {
            let has_idempotency_tables = !self.idempotency_tables.is_empty();
            to.raw(&EntityMarker { is_compact: self.is_compact, has_idempotency_tables }.encode());
        }
        to.number(self.version);
        to.bytes(&self.state);
        to.number(self.outbox.len() as u64);
        let mut strings = Interner::default();
        let mut write = |to: &mut Packer, part: &Bytes| {
            if self.is_compact { strings.write(to, part) } else { to.bytes(part) }
        };
        for OutgoingMessage { to: key, message, body, .. } in &self.outbox {
            to.bytes(key);
            [message, body].into_iter().for_each(|part| write(to, part));
        }
        to.number(self.timers.len() as u64);
        for Timer { at, message, body, .. } in &self.timers {
            to.fixed64(*at);
            [message, body].into_iter().for_each(|part| write(to, part));
        }
        to.number(self.idempotency.len() as u64);
        for IdempotencyRecord { id, at, reply, .. } in &self.idempotency {
            to.fixed64(*at);
            [id, reply].into_iter().for_each(|part| to.bytes(part));
        }
        if is_extended {
            self.write_extension(to);
        }
        if let Some(tables) = &self.tables {
            tables.write_directory(to);
        }
    }

    fn write_extension(&self, to: &mut Packer) {
        to.number(self.has_ended.into());
        to.number(self.spilled_until);
        let mut previous = 0;
        for OutgoingMessage { kind, answer, not_before, delivery, .. } in &self.outbox {
            to.number(*kind as u64);
            to.bytes(answer);
            to.number(*not_before);
            DeliveryState { parent: SpanId(delivery.parent.0 ^ previous), ..*delivery }
                .write_to(to);
            previous = if self.is_compact { delivery.parent.0 } else { 0 };
        }
        for Timer { name, period, delivery, .. } in &self.timers {
            to.bytes(name);
            to.number(*period);
            delivery.write_to(to);
        }
        self.idempotency.iter().for_each(|record| to.number(record.digest));
        if !self.idempotency_tables.is_empty() {
            self.idempotency_tables.write_to(to);
        }
    }

    pub(super) fn read_from(from: Unpacker) -> Option<StoredEntity> {
        let (entity, directory) = StoredEntity::read_header(from)?;
        directory.is_none().then_some(entity)
    }

    pub(super) fn read_header(mut from: Unpacker) -> Option<(StoredEntity, Option<Directory>)> {
        let due = from.fixed64()?;
        let marker = EntityMarker::ALL.into_iter().find(|marker| from.skip(&marker.encode()));
        let is_extended = marker.is_some();
        let EntityMarker { is_compact, has_idempotency_tables } = marker.unwrap_or_default();
        let (version, state) = (from.number()?, from.bytes()?);
        let mut entity = StoredEntity { version, state, is_compact, ..StoredEntity::default() };
        let mut strings = Interner::default();
        let mut read =
            |from: &mut Unpacker| if is_compact { strings.read(from) } else { from.bytes() };
        for _ in 0..from.number()? {
            let (to, message, body) = (from.bytes()?, read(&mut from)?, read(&mut from)?);
            entity.outbox.push_back(OutgoingMessage { to, message, body, ..Default::default() });
        }
        for _ in 0..from.number()? {
            let (at, message, body) = (from.fixed64()?, read(&mut from)?, read(&mut from)?);
            entity.timers.push(Timer { at, message, body, ..Timer::default() });
        }
        for _ in 0..from.number()? {
            let (at, id, reply) = (from.fixed64()?, from.bytes()?, from.bytes()?);
            entity.idempotency.push_back(IdempotencyRecord { id, at, reply, digest: 0 });
        }
        if is_extended {
            entity.read_extension(&mut from)?;
        }
        if has_idempotency_tables {
            entity.idempotency_tables = IdempotencyTables::read_from(&mut from)?;
        }
        let is_valid = |directory: &Directory| match directory.is_empty() {
            true => has_idempotency_tables,
            false => !entity.has_ended,
        };
        let directory = match from.end(()).filter(|()| !has_idempotency_tables) {
            Some(()) => None,
            None => Some(tables::read_directory(from).filter(is_valid)?),
        };
        (entity.due() == due && entity.is_extended() == is_extended).then_some((entity, directory))
    }

    fn read_extension(&mut self, from: &mut Unpacker) -> Option<()> {
        self.has_ended = from.number().filter(|flag| *flag <= 1)? == 1;
        self.spilled_until = from.number()?;
        let mut previous = 0;
        for it in &mut self.outbox {
            (it.kind, it.answer) = (DeliveryKind::read_from(from)?, from.bytes()?);
            (it.not_before, it.delivery) = (from.number()?, DeliveryState::read_from(from)?);
            it.delivery.parent.0 ^= previous;
            previous = if self.is_compact { it.delivery.parent.0 } else { 0 };
        }
        for it in &mut self.timers {
            (it.name, it.period) = (from.bytes()?, from.number()?);
            it.delivery = DeliveryState::read_from(from)?;
        }
        for record in &mut self.idempotency {
            record.digest = from.number()?;
        }
        Some(())
    }
}

const SUFFIX_BYTES_MAX: usize = 1_024;
const STRINGS_MAX: usize = 32 * 1024;

#[derive(Debug, Default)]
struct Interner {
    strings: Vec<Bytes>,
    by_content: BTreeMap<Bytes, usize>,
    by_address: BTreeMap<(usize, usize), usize>,
}

impl Interner {
    fn find_or_add(&mut self, string: &Bytes) -> Option<usize> {
        let address = (string.as_ptr().addr(), string.len());
        let found = self.by_address.get(&address).or_else(|| self.by_content.get(string)).copied();
        if found.is_none() {
            self.by_address.insert(address, self.strings.len());
            self.by_content.insert(string.clone(), self.strings.len());
            self.strings.push(string.clone());
        }
        found
    }

    fn shared_suffix(&self) -> usize {
        let [.., previous, last] = &self.strings[..] else { return 0 };
        let pairs = previous.iter().rev().zip(last.iter().rev());
        pairs.take(SUFFIX_BYTES_MAX).take_while(|(one, other)| one == other).count()
    }

    fn write(&mut self, to: &mut Packer, string: &Bytes) {
        if let Some(at) = self.find_or_add(string) {
            return to.number(2 * at as u64 + 1);
        }
        let suffix = self.shared_suffix();
        to.number(2 * suffix as u64);
        to.bytes(string.split_at(string.len() - suffix).0);
    }

    fn read(&mut self, from: &mut Unpacker) -> Option<Bytes> {
        let number = usize::try_from(from.number()?).ok()?;
        if number % 2 == 1 {
            return self.strings.get(number / 2).cloned();
        }
        let previous = self.strings.last().map_or(&[][..], |it| it);
        let suffix = previous.get(previous.len().checked_sub(number / 2)?..)?;
        let string = Bytes::from([&from.bytes()?, suffix].concat());
        let is_canonical =
            self.find_or_add(&string).is_none() && self.shared_suffix() == number / 2;
        (is_canonical && self.strings.len() <= STRINGS_MAX).then_some(string)
    }
}

const PAUSE_TIMER: &str = "@paused";
const DELAY: WallMillis = 0x5a3c_9e17_0000_0000;
const DELAYED_BEFORE: WallMillis = 1 << 48;

pub(super) fn is_paused(entity: &StoredEntity) -> bool {
    entity.timers.iter().any(|timer| timer.name == PAUSE_TIMER)
}

pub(super) fn pause(entity: &mut StoredEntity) {
    let mut receivers = BTreeSet::new();
    let heads = entity.outbox.iter_mut().filter(|outgoing| receivers.insert(outgoing.to.clone()));
    let timers = entity.timers.iter_mut().map(|timer| &mut timer.at);
    for at in heads.map(|it| &mut it.not_before).chain(timers).filter(|at| **at < DELAYED_BEFORE) {
        *at += DELAY;
    }
    for timer in entity.timers.iter_mut().filter(|timer| is_topic(&timer.name)) {
        if let Some(position) = timer.body.first_chunk() {
            timer.period = u64::from_le_bytes(*position);
            timer.body = Bytes::new();
        }
    }
    if !is_paused(entity) {
        entity.timers.push(Timer { at: NEVER - 1, name: PAUSE_TIMER.into(), ..Timer::default() });
    }
}

pub(super) fn resume(entity: &mut StoredEntity) -> bool {
    let mut has_changed = is_paused(entity);
    entity.timers.retain(|timer| timer.name != PAUSE_TIMER);
    let messages = entity.outbox.iter_mut().map(|outgoing| &mut outgoing.not_before);
    let timers = entity.timers.iter_mut().map(|timer| &mut timer.at);
    for at in messages.chain(timers).filter(|at| (DELAY..DELAY + DELAYED_BEFORE).contains(*at)) {
        *at -= DELAY;
        has_changed = true;
    }
    for timer in entity.timers.iter_mut().filter(|it| is_topic(&it.name) && it.body.is_empty()) {
        timer.body = mem::take(&mut timer.period).to_le_bytes().to_vec().into();
        has_changed = true;
    }
    has_changed
}

#[derive(Clone, Copy, Default)]
struct EntityMarker {
    is_compact: bool,
    has_idempotency_tables: bool,
}

impl EntityMarker {
    const ALL: [EntityMarker; 4] = [
        EntityMarker { is_compact: false, has_idempotency_tables: false },
        EntityMarker { is_compact: true, has_idempotency_tables: false },
        EntityMarker { is_compact: false, has_idempotency_tables: true },
        EntityMarker { is_compact: true, has_idempotency_tables: true },
    ];

    fn encode(self) -> [u8; 2] {
        [0x80 | u8::from(self.is_compact) | u8::from(self.has_idempotency_tables) << 1, 0]
    }
}

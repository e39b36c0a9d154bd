//! Due times: the earliest entries of each kind, within a memory budget.
//!
//! The kinds divide the budget by max-min fairness, so a backlog of one evicts no small kind.

use super::{
    DueChange,
    kind::{Changes, ENTRY_BYTES, Earliest, Kind, KindUpdate, LastProgress, Outlook, Place},
};
use simpledynamo_data::{
    entity::{self, jobs},
    value::database::Database,
};
use simpledynamo_protocol::{record::Key, time::WallMillis};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Each kind can fill a window of job offers, however many kinds there are.
const SHARE_MIN: usize = 64 * ENTRY_BYTES;
/// A refill begins this long before its entries are needed, plus twice the time of the last scan.
const LEAD_MIN: Duration = Duration::from_secs(2);
/// A refill that is not urgent follows the last one after this many lead times.
const REST_LEADS: u32 = 5;

type KindName = Arc<str>;

#[derive(Debug, Default)]
pub(super) struct DueTimes {
    /// The entries before this time are due.
    horizon: WallMillis,
    /// Each has an entry or an overflow.
    kinds: BTreeMap<KindName, Kind>,
    /// The [`Kind::next`] of all kinds.
    upcoming: BTreeSet<(WallMillis, KindName)>,
    overflowing: BTreeSet<KindName>,
    /// The changes of due entries that the outbox has not taken. `None` until it takes the first.
    changes: Option<Changes>,
    bytes: usize,
    bytes_max: usize,
    /// The size above which entries are evicted. It exceeds `bytes_max` if the kinds are too many.
    evict_above: usize,
    /// The bytes that each large kind keeps, as of the last eviction or refill.
    share: usize,
    refill: Option<Refill>,
    last_scan: Option<ScanTimes>,
}

/// A running scan of the store.
#[derive(Debug)]
struct Refill {
    /// The position prefix of the first row that the scan has not visited.
    cursor: u64,
    kinds: BTreeMap<KindName, Earliest>,
}

#[derive(Clone, Copy, Debug)]
struct ScanTimes {
    began: Instant,
    ended: Instant,
}

/// An entity's type, or `@job/NAME`.
pub(super) fn kind_of(key: &Key) -> &str {
    let Some((type_name, _)) = entity::names(Database::of(key).1) else { return "" };
    let job = jobs::names(key).and_then(|(name, _)| key.get(..type_name.len() + 1 + name.len()));
    job.and_then(|prefix| str::from_utf8(prefix).ok()).unwrap_or(type_name)
}

impl DueTimes {
    /// The startup scan must follow.
    pub(super) fn new(bytes_max: usize, now: WallMillis) -> DueTimes {
        let began = Instant::now();
        DueTimes {
            horizon: now.saturating_add(1),
            bytes_max,
            evict_above: bytes_max,
            last_scan: Some(ScanTimes { began, ended: began }),
            ..DueTimes::default()
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn kinds(&self) -> impl Iterator<Item = (&str, &Kind)> {
        self.kinds.iter().map(|(name, kind)| (&**name, kind))
    }

    /// The first time in memory that is not due.
    pub(super) fn next(&self) -> Option<WallMillis> {
        self.upcoming.first().map(|(at, _)| *at)
    }

    pub(super) fn changes(&mut self) -> &mut Changes {
        self.changes.get_or_insert_with(|| {
            let due = self.kinds.values().flat_map(|kind| kind.due_entries(self.horizon));
            due.map(|(key, entry)| (key.clone(), DueChange::Due(entry))).collect()
        })
    }

    /// Changes a kind, and then everything that is derived from it.
    fn update<T>(&mut self, name: &str, change: impl FnOnce(&mut KindUpdate<'_>) -> T) -> T {
        let name = self.kinds.get_key_value(name).map_or_else(|| name.into(), |it| it.0.clone());
        let DueTimes { horizon, share, .. } = *self;
        let kind = self.kinds.entry(name.clone()).or_default();
        let old_bytes = kind.bytes();
        let had_overflow = kind.has_overflow();
        let result = change(&mut KindUpdate { kind, horizon, share, changes: &mut self.changes });
        self.bytes = self.bytes - old_bytes + kind.bytes();
        let next = kind.first_future(horizon);
        if kind.next != next {
            if let Some(old) = std::mem::replace(&mut kind.next, next) {
                self.upcoming.remove(&(old, name.clone()));
            }
            self.upcoming.extend(next.map(|at| (at, name.clone())));
        }
        match (had_overflow, kind.has_overflow()) {
            (false, true) => _ = self.overflowing.insert(name.clone()),
            (true, false) => _ = self.overflowing.remove(&name),
            (false, false) | (true, true) => {}
        }
        if kind.bytes() == 0 && !kind.has_overflow() {
            self.kinds.remove(&name);
        }
        result
    }

    /// The entries that the running refill has collected, if it has visited the key.
    fn collected(&mut self, name: &str, key: &Key) -> Option<&mut Earliest> {
        let refill = self.refill.as_mut()?;
        refill.kinds.get_mut(name).filter(|_| key.prefix() < refill.cursor)
    }

    pub(super) fn insert(&mut self, at: WallMillis, key: &Key, progress: LastProgress) {
        let name = kind_of(key);
        let place = (at, key.clone());
        if let Some(earliest) = self.collected(name, key) {
            earliest.insert(place.clone());
        }
        self.update(name, |update| update.insert(place, progress));
        self.fit_budget();
    }

    /// Returns the entry's last progress.
    pub(super) fn remove(&mut self, at: WallMillis, key: &Key) -> Option<LastProgress> {
        let name = kind_of(key);
        let place = (at, key.clone());
        if let Some(earliest) = self.collected(name, key) {
            earliest.remove(&place);
        }
        self.update(name, |update| update.remove(&place))
    }

    pub(super) fn note_failure(&mut self, at: WallMillis, key: &Key, is_suspect: bool) {
        self.update(kind_of(key), |update| update.note_failure(&(at, key.clone()), is_suspect));
    }

    pub(super) fn advance(&mut self, now: WallMillis) {
        let horizon = now.saturating_add(1);
        let earlier = std::mem::replace(&mut self.horizon, horizon);
        let passed = if horizon < earlier {
            // The wall clock was set back.
            Vec::from_iter(self.kinds.keys().cloned())
        } else {
            let passed = self.upcoming.iter().take_while(|(at, _)| *at < horizon);
            passed.map(|(_, name)| name.clone()).collect()
        };
        for name in passed {
            self.update(&name, |update| update.pass(earlier));
        }
        for name in &self.overflowing {
            self.kinds.get_mut(name).into_iter().for_each(|kind| kind.advance_counts(horizon));
        }
        for earliest in self.refill.iter_mut().flat_map(|refill| refill.kinds.values_mut()) {
            earliest.advance_counts(horizon);
        }
    }

    /// Sets the share. An eighth of the budget stays free, so that evictions come in batches.
    fn divide_budget(&mut self) {
        let demand = |kind: &Kind| if kind.has_overflow() { usize::MAX } else { kind.bytes() };
        let mut demands = Vec::from_iter(self.kinds.values().map(demand));
        demands.sort_unstable_by(|a, b| b.cmp(a));
        let mut left = self.bytes_max - self.bytes_max / 8;
        while demands.len() > 1
            && let Some(smallest) = demands.last().filter(|it| **it <= left / demands.len())
        {
            left -= smallest;
            demands.pop();
        }
        self.share = (left / demands.len().max(1)).max(SHARE_MIN.min(self.bytes_max / 8)).max(1);
    }

    fn fit_budget(&mut self) {
        if self.bytes <= self.bytes_max {
            self.evict_above = self.bytes_max;
        }
        if self.bytes <= self.evict_above {
            return;
        }
        self.divide_budget();
        let large = self.kinds.iter().filter(|(_, kind)| kind.bytes() > self.share);
        for name in Vec::from_iter(large.map(|(name, _)| name.clone())) {
            self.update(&name, |update| update.evict());
        }
        self.evict_above = self.bytes_max.max(self.bytes + self.bytes / 8);
    }

    /// Returns `None` while no refill can begin.
    fn outlook(&self) -> Option<Outlook> {
        let is_possible = !self.overflowing.is_empty() && self.refill.is_none();
        let scan = self.last_scan.filter(|_| is_possible)?;
        let lead = LEAD_MIN + 2 * (scan.ended - scan.began);
        let lead_millis = u64::try_from(lead.as_millis()).unwrap_or(u64::MAX);
        Some(Outlook {
            horizon: self.horizon,
            soon: self.horizon.saturating_add(lead_millis),
            share: self.share,
            has_rested: scan.ended.elapsed() >= lead * REST_LEADS,
        })
    }

    pub(super) fn needs_refill(&self) -> bool {
        let mut kinds = self.overflowing.iter().filter_map(|name| self.kinds.get(name));
        self.outlook().is_some_and(|outlook| kinds.any(|kind| kind.needs_refill(outlook)))
    }

    /// Returns the cursor of the running refill, and begins one if it is needed.
    pub(super) fn refill_cursor(&mut self) -> Option<u64> {
        if let Some(outlook) = self.outlook().filter(|_| self.needs_refill()) {
            self.divide_budget();
            let outlook = Outlook { share: self.share, ..outlook };
            let begin = |(name, kind): (&KindName, &mut Kind)| {
                Some((name.clone(), kind.begin_refill(outlook)?))
            };
            // The scan costs the same for all kinds as for one.
            let kinds = self.kinds.iter_mut().filter_map(begin).collect();
            self.refill = Some(Refill { cursor: 0, kinds });
            let began = Instant::now();
            self.last_scan = Some(ScanTimes { began, ended: began });
        }
        self.refill.as_ref().map(|refill| refill.cursor)
    }

    /// Adds the entries of all rows from the cursor up to `next`, or up to the end of the store.
    /// The index must have had exactly the commits that these rows reflect.
    pub(super) fn continue_refill(&mut self, places: Vec<Place>, next: Option<u64>) {
        let Some(mut refill) = self.refill.take() else { return };
        for place in places {
            if let Some(earliest) = refill.kinds.get_mut(kind_of(&place.1)) {
                earliest.insert(place);
            }
        }
        if let Some(cursor) = next {
            self.refill = Some(Refill { cursor, ..refill });
            return;
        }
        for (name, earliest) in refill.kinds {
            self.update(&name, |update| update.merge(earliest));
        }
        self.fit_budget();
        self.end_scan();
    }

    /// Notes the end of the startup scan or of a refill.
    pub(super) fn end_scan(&mut self) {
        if let Some(scan) = &mut self.last_scan {
            scan.ended = Instant::now();
        }
    }

    /// Whether the count of a kind is exact.
    #[cfg(all(test, feature = "harness"))]
    pub(super) fn is_counted(&self, name: &str) -> bool {
        self.kinds.get(name).is_none_or(|kind| kind.is_counted(self.horizon, self.horizon))
    }
}

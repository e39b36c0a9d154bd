//! A property test of the bounded index against an unbounded model: a map of all due times.

use super::{due_times::kind_of, kind::ENTRY_BYTES, *};
use crate::{seeds, settings::Durability, storage::VolatileStore};
use simpledynamo_data::{
    common::splitmix,
    types::{KeyData, StoredEntity},
};
use simpledynamo_protocol::{effect::Write, record::Record};
use std::{collections::BTreeSet, ops::ControlFlow, time::Duration};

const KINDS: [&str; 4] = ["@job/mail", "@job/export", "cart", "user"];
const KEYS_PER_KIND: u64 = 150;
const STEPS: usize = 600;
/// Longer than the rest between two refills.
const REST: Duration = Duration::from_secs(60);

struct Trial {
    rng: u64,
    now: WallMillis,
    bytes_max: usize,
    store: VolatileStore,
    index: TimerIndex,
    model: BTreeMap<Key, WallMillis>,
    /// The due entries, as the outbox knows them from the changes.
    outbox: BTreeMap<Key, DueEntry>,
    /// The entries that have not changed since the last start, and the time of that start.
    recovered: (BTreeMap<Key, WallMillis>, Instant),
    refills: usize,
    /// Whether an entry has failed, which lets later ones pass.
    has_failed: bool,
    /// The entries whose suspect turns have failed.
    suspect: BTreeSet<Key>,
}

fn ordered<'a>(
    entries: impl Iterator<Item = (&'a Key, WallMillis)>,
    kind: &str,
) -> Vec<(WallMillis, Key)> {
    let of_kind = entries.filter(|(key, _)| kind_of(key) == kind);
    let mut places = Vec::from_iter(of_kind.map(|(key, at)| (at, key.clone())));
    places.sort();
    places
}

impl Trial {
    fn new(mut rng: u64) -> Trial {
        let bytes_max = ENTRY_BYTES << (3 + splitmix::next(&mut rng) % 6);
        let now = 1_000_000;
        Trial {
            rng,
            now,
            bytes_max,
            store: VolatileStore::default(),
            index: TimerIndex::new(bytes_max, now, &MemoryMeters::default()),
            model: BTreeMap::new(),
            outbox: BTreeMap::new(),
            recovered: (BTreeMap::new(), Instant::now()),
            refills: 0,
            has_failed: false,
            suspect: BTreeSet::new(),
        }
    }

    fn below(&mut self, end: u64) -> u64 {
        splitmix::next(&mut self.rng) % end
    }

    /// The first kinds are the largest.
    fn any_key(&mut self) -> Key {
        let kind = KINDS[self.below(4).min(self.below(5)) as usize];
        Key::from(format!("{kind}/{}", self.below(KEYS_PER_KIND)).as_str())
    }

    fn any_time(&mut self) -> WallMillis {
        match self.below(6) {
            0 => 0,
            1 => self.now - self.below(100),
            2 => self.now.next_multiple_of(1_000),
            3 => self.now + self.below(100_000),
            _ => self.now + self.below(3_000),
        }
    }

    fn commit(&mut self, key: &Key, new: Option<WallMillis>) {
        let write = new.map_or(Write::Remove(key.clone()), |at| {
            let timers = vec![entity::Timer { at, ..entity::Timer::default() }];
            let datum =
                KeyData::Entity(StoredEntity { timers, ..Default::default() }.into()).store(None);
            Write::Put(key.clone(), Record::new(Default::default(), datum, Default::default()))
        });
        self.store.commit(&[write], Durability::Os).unwrap();
        let old = match new {
            Some(at) => self.model.insert(key.clone(), at),
            None => self.model.remove(key),
        };
        self.recovered.0.remove(key);
        self.suspect.remove(key);
        self.index.change(key, old, new, None);
    }

    fn restart(&mut self) {
        self.index = TimerIndex::new(self.bytes_max, self.now, &MemoryMeters::default());
        let mut visit = |listed: ListedRow| {
            self.index.add_listed(&listed);
            ControlFlow::Continue(())
        };
        self.store.list(0, u64::MAX, &mut visit).unwrap();
        self.index.load_unread(&self.store).unwrap();
        self.outbox.clear();
        self.suspect.clear();
        self.recovered = (self.model.clone(), Instant::now());
    }

    /// A ring change prunes the rows of one range, and copies those of another.
    fn change_ring(&mut self) {
        let [lost, gained] = [self.below(4), self.below(4)];
        let range = |key: &Key| key.prefix() >> 62;
        for key in Vec::from_iter(self.model.keys().filter(|key| range(key) == lost).cloned()) {
            self.commit(&key, None);
        }
        for _ in 0..400 {
            let key = self.any_key();
            let at = self.any_time();
            if range(&key) == gained {
                self.commit(&key, Some(at));
            }
        }
    }

    fn due(&self, kind: &str) -> Vec<(WallMillis, Key)> {
        ordered(self.model.iter().map(|(key, at)| (key, *at)).filter(|it| it.1 <= self.now), kind)
    }

    fn offered(&self, kind: &str) -> Vec<(WallMillis, Key)> {
        ordered(self.outbox.iter().map(|(key, entry)| (key, entry.at)), kind)
    }

    /// Checks what must hold at every moment.
    fn check(&mut self) {
        self.suspect.retain(|key| self.model[key] <= self.now);
        for (key, change) in self.index.take_changes(self.now) {
            match change {
                DueChange::Due(entry) => {
                    assert!(entry.is_suspect || !self.suspect.contains(&key), "{key}");
                    self.outbox.insert(key, entry)
                }
                DueChange::Done | DueChange::Evicted => self.outbox.remove(&key),
            };
        }
        let waiting = self.index.waiting(self.now);
        for kind in KINDS {
            let due = self.due(kind);
            let offered = self.offered(kind);
            assert!(offered.iter().all(|it| due.binary_search(it).is_ok()), "{kind} is stale");
            let has_timer = offered.last().is_some_and(|(at, _)| *at > 0);
            assert!(self.has_failed || !has_timer || due.starts_with(&offered), "{kind} has a gap");
            if self.index.0.entities.lock().is_counted(kind) {
                assert_eq!(waiting.get(kind).copied().unwrap_or(0), due.len() as u64, "{kind}");
            }
        }
        let (recovered, started) = &self.recovered;
        let looks_new =
            |(key, entry): (_, &DueEntry)| recovered.contains_key(key) && entry.changed > *started;
        assert!(!self.outbox.iter().any(looks_new), "recovered work is no longer suspect");
        // Each kind may exceed its share by one entry, and evictions come in batches.
        let bytes_max = (self.bytes_max + KINDS.len() * 2 * ENTRY_BYTES) * 9 / 8;
        assert!(self.index.0.entities.lock().bytes() <= bytes_max);
    }

    fn refill_step(&mut self) -> bool {
        let rows = 1 + self.below(120) as usize;
        let has_more = self.index.refill_rows(&self.store, rows).unwrap();
        self.refills += usize::from(has_more);
        has_more
    }

    /// Runs the refills that the index asks for, and checks that nothing is held back then.
    fn settle(&mut self) {
        for round in 0.. {
            assert!(round < 5, "the refills do not end");
            while self.refill_step() {}
            self.check();
            if !self.index.0.entities.lock().needs_refill() {
                break;
            }
        }
        let first = |places: Vec<(WallMillis, Key)>| places.first().map(|(at, _)| *at);
        for kind in KINDS.into_iter().filter(|_| !self.has_failed) {
            assert_eq!(first(self.offered(kind)), first(self.due(kind)), "{kind}");
        }
    }

    /// Serves the first due entry of a kind, and returns it.
    fn fire(&mut self, kind: &str, next: Option<WallMillis>) -> Option<(WallMillis, Key)> {
        let first = self.offered(kind).into_iter().next()?;
        self.commit(&first.1, next);
        self.check();
        Some(first)
    }

    fn fail(&mut self, (at, key): (WallMillis, Key)) {
        let is_suspect = self.below(20) == 0;
        self.index.note_failure(&key, at, is_suspect);
        self.suspect.extend(is_suspect.then_some(key));
        self.has_failed = true;
    }

    async fn step(&mut self, has_failures: bool) {
        tokio::time::advance(Duration::from_millis(1)).await;
        match self.below(100) {
            0..35 => {
                for _ in 0..self.below(8) {
                    let key = self.any_key();
                    let at = (self.below(5) > 0).then(|| self.any_time());
                    self.commit(&key, at);
                }
            }
            35..45 if has_failures => {
                let kind = KINDS[self.below(4) as usize];
                let count = self.below(8) as usize;
                self.offered(kind).into_iter().take(count).for_each(|place| self.fail(place));
            }
            35..55 => {
                let kind = KINDS[self.below(4) as usize];
                for _ in 0..self.below(6) {
                    let next = (self.below(2) == 0).then(|| self.any_time());
                    self.fire(kind, next);
                }
            }
            55..80 => _ = self.refill_step(),
            80..90 => self.now += self.below(500),
            90 => self.now += self.below(20_000),
            91 => self.now -= self.below(2_000),
            92 => self.restart(),
            93..96 => self.change_ring(),
            96..98 => self.settle(),
            _ => {
                self.settle();
                tokio::time::advance(REST).await;
                self.settle();
                assert!(KINDS.iter().all(|kind| self.index.0.entities.lock().is_counted(kind)));
            }
        }
        self.check();
    }

    /// All remaining entries must fire once and in order, and none later than its time.
    fn drain(&mut self) {
        let all = |kind| ordered(self.model.iter().map(|(key, at)| (key, *at)), kind);
        let mut expected = KINDS.map(all);
        let mut fired = KINDS.map(|_| Vec::new());
        while let Some(first) = self.model.values().min() {
            self.now = self.now.max(*first);
            self.check();
            self.settle();
            for (kind, fired) in KINDS.into_iter().zip(&mut fired) {
                fired.extend(self.fire(kind, None));
            }
        }
        for places in fired.iter_mut().chain(&mut expected) {
            let messages = places.iter().take_while(|(at, _)| *at == 0).count();
            places[..messages].sort();
        }
        assert_eq!(fired, expected);
    }

    /// Serves the outbox until only the entries are left that always fail, and each of them has
    /// been tried again.
    async fn drain_beside(&mut self, always_fails: impl Fn(&Key) -> bool) {
        self.now = self.model.values().copied().fold(self.now, WallMillis::max);
        let mut untried = BTreeSet::from_iter(self.model.keys().cloned());
        for round in 0.. {
            if untried.is_empty() {
                break;
            }
            assert!(round < 2_000, "{} entries starve", untried.len());
            self.now += 1;
            tokio::time::advance(REST).await;
            self.settle();
            for place in KINDS.map(|kind| self.offered(kind)).into_iter().flatten() {
                untried.remove(&place.1);
                if always_fails(&place.1) { self.fail(place) } else { self.commit(&place.1, None) }
            }
        }
    }
}

async fn trials(has_failures: bool) {
    let first = seeds::of_commit();
    let mut refills = 0;
    for seed in (1..=2).chain(first..first + seeds::by_scale(2, 300)) {
        println!("seed {seed}");
        let mut trial = Trial::new(seed);
        for _ in 0..STEPS {
            trial.step(has_failures).await;
        }
        if has_failures {
            trial.drain_beside(|key| key.prefix() % 2 == 0).await;
            trial.drain_beside(|_| false).await;
        } else {
            trial.drain();
        }
        refills += trial.refills;
    }
    assert!(refills > 100, "the trials have had only {refills} steps of refills");
}

#[tokio::test(start_paused = true)]
async fn the_outbox_gets_the_earliest_entries_of_each_kind_and_in_the_end_all() {
    trials(false).await;
}

#[tokio::test(start_paused = true)]
async fn failing_entries_starve_no_other_and_are_tried_again() {
    trials(true).await;
}

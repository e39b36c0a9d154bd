//! Walker: the background task that copies a replica's missing pages, and removes its garbage.
//!
//! It takes the keys that are [due](PendingWalks), reads each key's chosen record through the
//! router, and [walks](simpledynamo_protocol::pages::walk) its trees. A walk that fails is retried
//! after those of the other keys.

use super::walk_io::{KeyWalk, WalkDeps};
use crate::{
    common::log_limit::LogLimiter,
    messages::{Completed, Entry, Execute, Routers, Verdict, WritePages},
    replica::PendingWalks,
    transaction::Transactions,
};
use futures::{StreamExt, stream::FuturesUnordered};
use simpledynamo_protocol::{
    command::{Command, Reply, TxnReply, TxnStep},
    effect::PageWrite,
    node::headroom::Headroom,
    pages::{
        PageName, PageStamp,
        schedule::WalkKind,
        walk::{self, WalkIo, WalkRoots},
    },
    record::{Datum, Key, Record, ballot::Stamp, stamp_of},
    ring::Ring,
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    time::Duration,
};
use tokio::{
    sync::{Semaphore, oneshot},
    time::sleep,
};

/// The most keys whose pages are copied at the same time.
const COPIES_MAX: usize = 16;

/// The most keys whose garbage waits for its delay, of which a few are read and swept at a time.
const COLLECTIONS_MAX: usize = 8_192;
const READS_MAX: usize = 16;
const SWEEPS_MAX: usize = 2;

/// The pause after a failed walk.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// How often a new tail checks whether it may go by its own record.
const JOINING_CHECK_EVERY: Duration = Duration::from_millis(10);

/// How often, and after which pause, a chosen record is read again that is older than the own one.
const REREADS: (u32, Duration) = (4, Duration::from_millis(50));

/// The keys that one step of a scan lists.
const SCANNED_MAX: usize = 1_024;

/// The most keys for which the last complete record is remembered.
const VERIFIED_MAX: usize = 65_536;

pub(crate) struct Walker {
    deps: WalkDeps,
    walks: PendingWalks,
    /// Set with chain replication.
    chain_ring: Option<Ring>,
    routers: Routers,
    transactions: Transactions,
    /// For each key, a chosen record all of whose pages this replica has had.
    verified: RefCell<BTreeMap<Key, PageStamp>>,
    reads: Semaphore,
    sweeps: Semaphore,
    losses: LogLimiter,
}

impl Walker {
    pub(crate) fn new(
        deps: WalkDeps,
        walks: PendingWalks,
        chain_ring: Option<Ring>,
        routers: Routers,
        transactions: Transactions,
    ) -> Walker {
        let (reads, sweeps) = (Semaphore::new(READS_MAX), Semaphore::new(SWEEPS_MAX));
        let (verified, losses) = Default::default();
        Walker { deps, walks, chain_ring, routers, transactions, verified, reads, sweeps, losses }
    }

    pub(crate) async fn run(self) {
        let (mut copies, mut collections) = (FuturesUnordered::new(), FuturesUnordered::new());
        let (mut copying, mut collecting) = (BTreeSet::new(), BTreeSet::new());
        let (mut last_copied, mut last_collected) = (Key::from(""), Key::from(""));
        let (mut scans, mut maps) = (FuturesUnordered::new(), self.deps.node.ring.subscribe());
        loop {
            {
                let mut schedule = self.walks.schedule();
                if scans.is_empty() {
                    scans
                        .extend(schedule.scan_position().map(|(kind, from)| self.scan(kind, from)));
                }
                while copies.len() < COPIES_MAX
                    && let Some(key) = schedule.next_incomplete(&last_copied, &copying)
                {
                    last_copied = key.clone();
                    copying.insert(key.clone());
                    copies.push(self.copy(key));
                }
                while collections.len() < COLLECTIONS_MAX
                    && let Some(key) = schedule.take_garbage(&last_collected, &collecting)
                {
                    last_collected = key.clone();
                    collecting.insert(key.clone());
                    collections.push(self.collect(key));
                }
            }
            self.deps.node.metrics.pages.collecting.set(collecting.len());
            tokio::select! {
                biased;
                Some(key) = copies.next() => drop(copying.remove(&key)),
                Some(key) = collections.next() => drop(collecting.remove(&key)),
                // The store has failed, which stops the node.
                Some(scanned) = scans.next() => if scanned.is_none() { return },
                () = self.walks.changed() => {}
                Ok(()) = maps.changed() => if self.deps.node.ring.get().map().is_at_rest() {
                    self.walks.schedule().request_discard_scan();
                },
            }
        }
    }

    /// Adds the next keys of the store's index to the schedule.
    async fn scan(&self, kind: WalkKind, from: u64) -> Option<()> {
        self.deps.commit(WritePages::Flush).await?;
        let listed = self.deps.read(move |store| {
            let (mut keys, mut next) = (Vec::<Key>::new(), None);
            store.paged_keys(from, &mut |mut key| {
                key.cache_prefix();
                if keys.len() >= SCANNED_MAX && key.prefix() > from {
                    next = Some(key.prefix());
                    return ControlFlow::Break(());
                }
                keys.push(key);
                ControlFlow::Continue(())
            })?;
            Ok((keys, next))
        });
        let (mut keys, next) = listed.await?;
        keys.retain(|key| kind != WalkKind::Discard || self.deps.held_since(key).is_none());
        self.walks.schedule().scanned(kind, &keys, next);
        Some(())
    }

    async fn execute(&self, key: &Key, command: Command) -> Option<Reply> {
        let (reply, end) = oneshot::channel();
        self.routers
            .submit(Execute { key: key.clone(), command, keep: false, reply }, Entry::Admitted);
        match end.await {
            Ok(Completed { verdict: Verdict::Reply(reply), .. }) => Some(reply),
            _ => None,
        }
    }

    /// Reads the key's chosen record. The inner `None` means that the key has none.
    async fn chosen(&self, key: &Key) -> Option<Option<(PageStamp, Datum)>> {
        let Reply::Txn(reply) = self.execute(key, TxnStep::Inspect.into()).await? else {
            return None;
        };
        let TxnReply::Inspected { datum, stamp } = *reply else { return None };
        Some(datum.map(|datum| (stamp, datum)))
    }

    /// Reads this replica's record, after all queued writes.
    async fn own(&self, key: &Key) -> Option<Option<Record>> {
        self.deps.commit(WritePages::Flush).await?;
        let key = key.clone();
        self.deps.read(move |store| store.get(&key)).await
    }

    /// Like [`Walker::chosen`]. A chain's new tail answers no reads until it has its pages, but its
    /// own records are the chosen ones.
    async fn chosen_or_own(&self, key: &Key) -> Option<Option<(PageStamp, Datum)>> {
        let own = async {
            self.joining(key).await;
            let own = self.own(key).await?.map(|record| (record.stamp.into(), record.datum));
            self.is_joining(key).then_some(own)
        };
        if self.is_joining(key) {
            return own.await;
        }
        tokio::select! {
            biased;
            chosen = self.chosen(key) => chosen,
            own = own => own,
        }
    }

    /// Waits until this node is the new tail of the key's chain, which never happens with quorums.
    async fn joining(&self, key: &Key) {
        if self.chain_ring.is_none() {
            return std::future::pending().await;
        }
        while !self.is_joining(key) {
            sleep(JOINING_CHECK_EVERY).await;
        }
    }

    async fn copy(&self, key: Key) -> Key {
        if self.try_copy(&key).await.is_none() {
            sleep(RETRY_AFTER).await;
        }
        key
    }

    fn is_joining(&self, key: &Key) -> bool {
        self.chain_ring.as_ref().is_some_and(|ring| self.walks.is_joining(ring.range_of_key(key)))
    }

    async fn try_copy(&self, key: &Key) -> Option<()> {
        let mut absent = BTreeSet::new();
        loop {
            let began = self.walks.schedule().barrier();
            let held_since = self.deps.held_since(key);
            let chosen = if held_since.is_some() { self.chosen_or_own(key).await? } else { None };
            let Some((stamp, datum)) = chosen else {
                self.walks.schedule().completed(key, began, None);
                return Some(());
            };
            // The reads of a range wait for its new tail, which therefore uses its disk's reserve.
            let headroom_min = if self.is_joining(key) { Headroom::Low } else { Headroom::Scarce };
            let io = KeyWalk { deps: &self.deps, key, headroom_min, added: Cell::default() };
            let roots = WalkRoots::new(stamp, &datum);
            let verified = self.verified.borrow().get(key).copied();
            let report = walk::copy_missing(&io, &roots, verified).await;
            self.walks.schedule().copied(key, stamp, io.added.get(), datum.stored_bytes());
            if self.deps.held_since(key) != held_since {
                // The node may have left the range meanwhile, and discarded pages.
                self.walks.schedule().add_garbage(key);
                continue;
            }
            // The root may be outdated. A page is lost only if a later root still links to it.
            let absent_before = std::mem::replace(&mut absent, report?.absent);
            if !absent.is_subset(&absent_before) {
                continue;
            }
            if !absent.is_empty() {
                let lost = absent.len();
                self.deps.node.metrics.pages.lost.add(lost);
                self.losses.warn(|| format!("pages of key {key} lost at all its replicas: {lost}"));
            } else if roots.reservation.is_none() && !roots.links.is_empty() {
                let mut verified = self.verified.borrow_mut();
                if verified.len() >= VERIFIED_MAX {
                    verified.clear();
                }
                verified.insert(key.clone(), stamp);
            }
            let is_repeated = self.walks.schedule().completed(key, began, roots.reservation);
            let (Some(txn), Datum::Locked(locked)) = (roots.reservation, &datum) else {
                return Some(());
            };
            if self.is_joining(key) {
                self.execute(key, TxnStep::Finish { txn, committed: false }.into()).await?;
                continue;
            }
            if is_repeated {
                // The recovery waits for a live transaction, and a join must not wait for that.
                let recovery = self.transactions.recover(key, locked, txn);
                tokio::select! { biased; () = recovery => {}, () = self.joining(key) => {} }
            }
            // A key with a reservation stays due, and is walked again after a pause.
            return None;
        }
    }

    async fn collect(&self, key: Key) -> Key {
        if self.try_collect(&key).await.is_none() {
            sleep(self.deps.garbage_delay / 10).await;
            self.walks.schedule().add_garbage(&key);
        }
        key
    }

    /// Reads the chosen record, and tells whether it includes the writes that have made the key due.
    /// Those may still be in flight.
    async fn chosen_since_due(&self, key: &Key) -> Option<(Option<(PageStamp, Datum)>, bool)> {
        let _permit = self.reads.acquire().await.ok()?;
        let own = self.own(key).await?.map(|own| PageStamp::from(own.stamp));
        let (mut rereads, pause) = REREADS;
        loop {
            let chosen = self.chosen(key).await?;
            let is_current = chosen.as_ref().map(|(stamp, _)| *stamp) >= own;
            if is_current || rereads == 0 {
                return Some((chosen, is_current));
            }
            rereads -= 1;
            sleep(pause).await;
        }
    }

    /// Removes the key from the store's index. Returns `None` if its record no longer has `stamp`.
    async fn unlist(&self, key: &Key, stamp: Option<Stamp>) -> Option<()> {
        self.deps.commit(WritePages::Unlist(key.clone(), stamp)).await?;
        (stamp_of(self.own(key).await?.as_ref()) == stamp).then_some(())
    }

    /// Whether the key has pages that are younger than both `chosen` and the own record. A former
    /// chain member has such pages if the chain has dropped its last write.
    async fn has_dropped_write(&self, io: &KeyWalk<'_>, chosen: PageStamp) -> Option<bool> {
        if self.chain_ring.is_none() {
            return Some(false);
        }
        let younger = io.list(PageName { stamp: chosen, number: u64::MAX }).await?;
        let Some((youngest, _)) = younger.last() else { return Some(false) };
        Some(self.own(io.key).await?.is_none_or(|own| youngest.stamp > own.stamp.into()))
    }

    /// Removes all pages of a key whose range this node has left. Returns `None` if the range has
    /// come back.
    async fn discard(&self, io: &KeyWalk<'_>) -> Option<()> {
        // Readers with an older map may still ask this node.
        sleep(self.deps.garbage_delay).await;
        let _permit = self.sweeps.acquire().await.ok()?;
        loop {
            let (names, sizes): (Vec<_>, Vec<_>) =
                io.list(PageName::default()).await?.into_iter().unzip();
            let is_last = names.is_empty();
            let write = if is_last { PageWrite::Unlist } else { PageWrite::Remove(names) };
            self.deps.held_since(io.key).is_none().then_some(())?;
            self.verified.borrow_mut().remove(io.key);
            self.deps.commit(WritePages::Discard(io.key.clone(), write)).await?;
            self.deps.space.note_deleted(sizes.into_iter().map(u64::from).sum());
            self.deps.space.note_given_away();
            if is_last {
                return Some(());
            }
        }
    }

    /// Returns `None` if the key must be walked again.
    async fn try_collect(&self, key: &Key) -> Option<()> {
        let (headroom_min, added) = (Headroom::Exhausted, Cell::default());
        let io = KeyWalk { deps: &self.deps, key, headroom_min, added };
        if self.deps.held_since(key).is_none() {
            return self.discard(&io).await;
        }
        let (chosen, is_current) = self.chosen_since_due(key).await?;
        #[cfg(feature = "broken-rules")]
        let chosen = chosen.map(crate::broken::pages::collection_base);
        let Some((stamp, datum)) = chosen else {
            if is_current && io.list(PageName::default()).await?.is_empty() {
                return self.unlist(key, None).await;
            }
            // The key's first write may be on its way. A tombstone supersedes it, or it is chosen.
            self.execute(key, Command::Rewrite).await;
            return None;
        };
        let (roots, read_at) = (WalkRoots::new(stamp, &datum), self.deps.node.clock.mono());
        let is_paged = datum.may_have_pages();
        // The end of a reservation does not make a key without roots due again.
        let is_only_reserved = is_paged && datum.roots().is_empty();
        drop(datum);
        sleep(self.deps.garbage_delay).await;
        while self.walks.schedule().is_pinned(self.deps.node.clock.mono(), key, read_at) {
            sleep(self.deps.garbage_delay / 10).await;
        }
        let _permit = self.sweeps.acquire().await.ok()?;
        let own = self.own(key).await?;
        // A copy that is under way may still add old pages.
        let is_complete = !self.walks.schedule().is_incomplete(key);
        let report = walk::collect_garbage(&io, &roots).await?;
        self.deps.space.note_deleted(report.removed_bytes);
        self.deps.node.metrics.pages.count_garbage(&report);
        if is_complete && self.has_dropped_write(&io, stamp).await? {
            // The next record is younger than those pages, so the next walk removes them.
            self.execute(key, Command::Rewrite).await;
            return None;
        }
        let is_settled = |own: &Record| {
            own.pages.is_none()
                || (PageStamp::from(own.stamp) <= stamp && !own.datum.may_have_pages())
        };
        if is_complete && !is_paged && !report.has_pages && own.as_ref().is_none_or(is_settled) {
            self.verified.borrow_mut().remove(key);
            self.unlist(key, stamp_of(own.as_ref())).await?;
        }
        let is_final = is_complete || (is_paged && !report.is_partial);
        // A replica that is behind may skip all records with pages, so that none makes the key due.
        let is_plain = |own: &Record| own.pages.is_none() && own.datum.roots().is_empty();
        let is_unwatched = is_only_reserved || (is_paged && own.as_ref().is_none_or(is_plain));
        (is_current && is_final && !report.has_draft && !is_unwatched).then_some(())
    }
}

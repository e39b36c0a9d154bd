//! Walker: the background task that copies a replica's missing pages, and removes its garbage.
//!
//! It takes the keys that are [due](PendingWalks), reads each key's chosen record through the
//! router, and [walks](simpledynamo_protocol::pages::walk) its trees. A walk that fails is retried
//! after those of the other keys.

use super::walk_io::{KeyWalk, WalkDeps};
use crate::{
    common::{clock::Clock, log_limit::LogLimiter, shards::Shards},
    messages::{Completed, Execute, Verdict, WritePages},
    replica::PendingWalks,
    transaction::Transactions,
};
use actix::Recipient;
use futures::{StreamExt, stream::FuturesUnordered};
use simpledynamo_protocol::{
    command::{Command, Reply, TxnReply, TxnStep},
    pages::{
        PageName, PageStamp,
        walk::{self, WalkIo, WalkRoots},
    },
    record::{Datum, Key, Record, stamp_of},
    ring::Ring,
};
use std::{
    cell::RefCell,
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

/// The keys that one step of a scan lists.
const SCANNED_MAX: usize = 1_024;

/// The most keys for which the last complete record is remembered.
const VERIFIED_MAX: usize = 65_536;

pub(crate) struct Walker {
    deps: WalkDeps,
    walks: PendingWalks,
    /// Set with chain replication.
    chain_ring: Option<Ring>,
    clock: Clock,
    routers: Shards<Recipient<Execute>>,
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
        clock: Clock,
        (routers, transactions): (Shards<Recipient<Execute>>, Transactions),
    ) -> Walker {
        let (reads, sweeps) = (Semaphore::new(READS_MAX), Semaphore::new(SWEEPS_MAX));
        let (verified, losses) = Default::default();
        Walker {
            deps,
            walks,
            chain_ring,
            clock,
            routers,
            transactions,
            verified,
            reads,
            sweeps,
            losses,
        }
    }

    pub(crate) async fn run(self) {
        let (mut copies, mut collections) = (FuturesUnordered::new(), FuturesUnordered::new());
        let (mut copying, mut collecting) = (BTreeSet::new(), BTreeSet::new());
        let (mut last_copied, mut last_collected) = (Key::from(""), Key::from(""));
        let mut scans = FuturesUnordered::new();
        loop {
            {
                let mut schedule = self.walks.schedule();
                if scans.is_empty() {
                    scans.extend(schedule.scan_position().map(|from| self.scan(from)));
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
            tokio::select! {
                biased;
                Some(key) = copies.next() => drop(copying.remove(&key)),
                Some(key) = collections.next() => drop(collecting.remove(&key)),
                // The store has failed, which stops the node.
                Some(scanned) = scans.next() => if scanned.is_none() { return },
                () = self.walks.changed() => {}
            }
        }
    }

    /// Adds the next keys of the store's index to the schedule.
    async fn scan(&self, from: u64) -> Option<()> {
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
        let (keys, next) = listed.await?;
        self.walks.schedule().scanned(&keys, next);
        Some(())
    }

    async fn execute(&self, key: &Key, command: Command) -> Option<Reply> {
        let (reply, end) = oneshot::channel();
        self.routers.do_send(Execute { key: key.clone(), command, keep: false, reply });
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
        let Some(range) = self.chain_ring.as_ref().map(|ring| ring.range_of_key(key)) else {
            return self.chosen(key).await;
        };
        let own = async {
            while !self.walks.is_joining(range) {
                sleep(JOINING_CHECK_EVERY).await;
            }
            let own = self.own(key).await?.map(|record| (record.stamp.into(), record.datum));
            self.walks.is_joining(range).then_some(own)
        };
        if self.walks.is_joining(range) {
            return own.await;
        }
        tokio::select! {
            biased;
            chosen = self.chosen(key) => chosen,
            own = own => own,
        }
    }

    async fn copy(&self, key: Key) -> Key {
        if self.try_copy(&key).await.is_none() {
            sleep(RETRY_AFTER).await;
        }
        key
    }

    async fn try_copy(&self, key: &Key) -> Option<()> {
        let (io, mut absent) = (KeyWalk { deps: &self.deps, key }, BTreeSet::<PageName>::new());
        loop {
            let began = self.walks.schedule().barrier();
            let Some((stamp, datum)) = self.chosen_or_own(key).await? else {
                self.walks.schedule().completed(key, began, None);
                return Some(());
            };
            let (roots, verified) =
                (WalkRoots::new(stamp, &datum), self.verified.borrow().get(key).copied());
            let report = walk::copy_missing(&io, &roots, verified).await?;
            // The root may be outdated. A page is lost only if a later root still links to it.
            if !report.absent.is_subset(&absent) {
                absent = report.absent;
                continue;
            }
            if !report.absent.is_empty() {
                let lost = report.absent.len();
                self.losses.warn(|| {
                    format!("pages of key {key} that are lost at all its replicas: {lost}")
                });
            } else if roots.reservation.is_none() && !roots.links.is_empty() {
                let mut verified = self.verified.borrow_mut();
                if verified.len() >= VERIFIED_MAX {
                    verified.clear();
                }
                verified.insert(key.clone(), stamp);
            }
            let is_repeated = self.walks.schedule().completed(key, began, roots.reservation);
            if let (true, Some(txn), Datum::Locked(locked)) =
                (is_repeated, roots.reservation, &datum)
            {
                self.transactions.recover(key, locked, txn).await;
            }
            // A key with a reservation stays due, so it is walked again after a pause.
            return roots.reservation.is_none().then_some(());
        }
    }

    async fn collect(&self, key: Key) -> Key {
        if self.try_collect(&key).await.is_none() {
            sleep(self.deps.garbage_delay / 10).await;
            self.walks.schedule().add_garbage(&key);
        }
        key
    }

    /// Returns `None` if the key must be walked again.
    async fn try_collect(&self, key: &Key) -> Option<()> {
        let io = KeyWalk { deps: &self.deps, key };
        let permit = self.reads.acquire().await.ok()?;
        let chosen = self.chosen(key).await?;
        #[cfg(feature = "broken-rules")]
        let chosen = crate::broken::pages::collection_base(chosen, self.own(key)).await?;
        let Some((stamp, datum)) = chosen else {
            let own = self.own(key).await?;
            if io.list(PageName::default()).await?.is_empty() && own.is_none() {
                return self.deps.commit(WritePages::Unlist(key.clone(), None)).await;
            }
            // The key's first write may be on its way. A tombstone supersedes it, or it is chosen.
            self.execute(key, Command::Rewrite).await;
            return None;
        };
        let (roots, read_at) = (WalkRoots::new(stamp, &datum), self.clock.mono());
        let is_plain = |datum: &Datum| datum.roots().is_empty() && datum.reservation().is_none();
        let is_chosen_plain = is_plain(&datum);
        drop((permit, datum));
        sleep(self.deps.garbage_delay).await;
        while self.walks.schedule().is_pinned(self.clock.mono(), key, read_at) {
            sleep(self.deps.garbage_delay / 10).await;
        }
        let _permit = self.sweeps.acquire().await.ok()?;
        let own = self.own(key).await?;
        // A copy that is under way may still add old pages.
        let is_complete = !self.walks.schedule().is_incomplete(key);
        let report = walk::collect_garbage(&io, &roots).await?;
        self.deps.space.note_deleted(report.removed_bytes);
        let is_settled = |own: &Record| {
            own.pages.is_none() || (PageStamp::from(own.stamp) <= stamp && is_plain(&own.datum))
        };
        if is_complete
            && is_chosen_plain
            && !report.has_pages
            && own.as_ref().is_none_or(is_settled)
        {
            self.verified.borrow_mut().remove(key);
            self.deps.commit(WritePages::Unlist(key.clone(), stamp_of(own.as_ref()))).await?;
        }
        (is_complete && !report.has_draft).then_some(())
    }
}

//! Attempts: a batch computes its changes and has its keys vote, until it commits or gives up.

use super::{
    Aborted, AttemptInDoubt, BatchResult, CommittedTxn, Conflict, ConflictTracker, KeyReads,
    READ_AGE_MAX, Registers, TIMED_OUT, TxnResult,
    absence::AbsentKeys,
    batch::{BatchOutput, TxnBatch},
    blind,
    draft::{DraftError, DraftWriter},
    limits::BATCH_KEYS_MAX,
    page_failure, read_each, release, reserve, since,
    voting::vote,
};
use crate::outcome::{Outcome, Refusal, RefusalCause};
use crate::{pages::PageError, time::WallMillis};
use simpledynamo_data::value::{
    Datum, Key,
    intent::{TxnId, fingerprint},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The number of attempts before a transaction reserves its keys.
pub(super) const OPTIMISTIC_ATTEMPTS: u32 = 2;

const UNCONFIRMED: Refusal = Refusal::new(
    RefusalCause::NoQuorum,
    "NOQUORUM - not applied: a key did not confirm in time what the transaction has read",
);

pub(super) async fn until_committed(
    registers: &impl Registers,
    batch: &mut TxnBatch<'_>,
) -> Outcome<BatchResult> {
    let (mut tracker, mut tries, mut has_drafts) = (ConflictTracker::default(), 0, false);
    let mut blocked_itself = false;
    loop {
        tries += 1;
        let blind_requests = batch.blind_requests();
        if let Some(text) = blind_requests.and_then(|_| batch.refusal()) {
            return Err(text.into());
        }
        let read_at = registers.now().steady;
        let mut attempt =
            TxnAttempt { registers, reserved: None, read_at, drafts: BTreeSet::new() };
        let is_long = batch.long_script.is_some();
        // A long script has spent one attempt on its restart, and all its keys are costly to reserve.
        let optimistic = if is_long { 2 * OPTIMISTIC_ATTEMPTS } else { OPTIMISTIC_ATTEMPTS };
        let mut blocked = None;
        if (tries > optimistic && !blocked_itself) || has_drafts {
            // The attempt may also commit without a reservation.
            let _ = attempt.reserve(batch.keys()).await;
        } else if is_long {
            blocked = attempt.reserve(batch.hot_keys()).await.err();
        }
        let end = if let Some(aborted) = blocked.filter(|it| !it.conflicts.is_empty()) {
            // This batch has the lease, so the other attempt's router is probably dead.
            for Conflict { key, txn, primary } in &aborted.conflicts {
                registers.recover(*txn, primary, std::slice::from_ref(key)).await;
            }
            Err(Ok(aborted))
        } else if let Some(requests) = blind_requests {
            if requests.iter().any(|request| request.keys.len() > BATCH_KEYS_MAX) {
                registers.acquire_lease(&batch.keys()).await;
            }
            if registers.has_cancelled_request() {
                Ok(BatchResult { results: Vec::new(), committed: None })
            } else {
                let end = blind::attempt(registers, requests, attempt.reserved.clone()).await;
                end.map_or_else(|text| Err(Err(text)), |end| end.map_err(Ok))
            }
        } else {
            match batch.compute(registers).await {
                // The reads may have waited for a lock.
                Ok(_) if registers.has_cancelled_request() => {
                    Ok(BatchResult { results: Vec::new(), committed: None })
                }
                // A long script would lose every conflict, so it starts again with a reservation.
                Ok(_) if batch.long_script.is_some() && !is_long => Err(Ok(Aborted::default())),
                Ok(output) => {
                    registers.note_execution_end();
                    attempt.commit(batch, output).await.map_err(Ok)
                }
                Err(text) => Err(Err(text.into())),
            }
        };
        has_drafts |= !attempt.drafts.is_empty();
        if let Some((txn, keys)) = &attempt.reserved
            && !matches!(end, Ok(BatchResult { committed: Some(_), .. }))
        {
            release(registers, txn.reservation(), keys).await;
        }
        let Aborted { conflicts, mut refusals } = match end {
            Ok(result) => return Ok(result),
            Err(aborted) => aborted?,
        };
        if batch.long_script.is_some() && !is_long {
            // Other writers wait for the lease, instead of ending the reservation.
            registers.begin_long_script(&batch.hot_keys()).await;
            tries = 1;
        }
        // A peek cannot delete an expired value while the key is reserved.
        let reservation = attempt.reserved.map(|(txn, _)| txn.reservation());
        blocked_itself = conflicts.iter().any(|conflict| Some(conflict.txn) == reservation);
        let refusal = refusals.first().map(|(_, text)| text.clone());
        // An overloaded or starting node may accept the next attempt. A full disk will not. A blind
        // write has no reads that would find a key without a quorum before the others are locked.
        let is_final = |refusal: &Refusal| {
            matches!(refusal.cause, RefusalCause::DiskFull | RefusalCause::WrongType)
                || (blind_requests.is_some() && refusal.cause == RefusalCause::NoQuorum)
        };
        refusals.retain(|(_, text)| is_final(text) || tries > OPTIMISTIC_ATTEMPTS);
        batch.add_refusals(refusals);
        let has_new_lease = refusal.is_none()
            && batch.long_script.is_none()
            && registers.acquire_brief_lease(&batch.keys()).await;
        let has_time = has_new_lease || tracker.wait(registers, tries, conflicts).await;
        if registers.has_cancelled_request() {
            return Ok(BatchResult { results: Vec::new(), committed: None });
        }
        if !has_time {
            return Err(refusal.unwrap_or(TIMED_OUT).into());
        }
    }
}

struct TxnAttempt<'a, R> {
    registers: &'a R,
    /// If keys are reserved for the attempt: its id, and those keys in order.
    reserved: Option<(TxnId, Vec<Key>)>,
    /// A time before all reads.
    read_at: WallMillis,
    /// The keys whose changes need a [draft](super::draft).
    drafts: BTreeSet<Key>,
}

fn state((datum, version): &(Option<Datum>, u64)) -> u64 {
    fingerprint(datum.as_ref(), *version)
}

/// Keeps the order of the other items.
fn move_to_front<T>(items: &mut [T], at: usize) {
    if let Some(items) = items.get_mut(..=at) {
        items.rotate_right(1);
    }
}

impl<R: Registers> TxnAttempt<'_, R> {
    async fn reserve(&mut self, keys: Vec<Key>) -> Result<(), Aborted> {
        let txn = reserve(self.registers, &keys).await;
        self.reserved =
            Some((txn.map_err(|conflicts| Aborted { conflicts, ..Aborted::default() })?, keys));
        Ok(())
    }

    /// Validates the reads of a computed batch, and commits its changes.
    async fn commit(
        &mut self,
        batch: &mut TxnBatch<'_>,
        BatchOutput { results, mut reads, absent, mut changes, expirations }: BatchOutput,
    ) -> Result<BatchResult, Aborted> {
        let is_read_only = changes.is_empty() && absent.is_empty();
        let keys = absent.into_iter().map(|key| (key, 0)).collect();
        let absent = AbsentKeys { keys, read_at: self.read_at };
        if is_read_only && reads.len() < 2 {
            return Ok(BatchResult { results, committed: None });
        }
        let is_large =
            |datum: &Datum| datum.root().is_some_and(|it| batch.paging().needs_draft(it));
        let large = changes.iter().filter(|(_, datum)| is_large(datum));
        self.drafts = large.map(|(key, _)| key.clone()).collect();
        if !self.drafts.is_empty() {
            Box::pin(self.send_drafts(batch, &mut reads, &mut changes)).await?;
        }
        // The votes of a large attempt take long, and its lease keeps recovery away meanwhile.
        let mut primary = 0;
        if reads.len() + absent.keys.len() > BATCH_KEYS_MAX && !is_read_only {
            let mut keys = Vec::from_iter(reads.keys().cloned());
            // A long script must keep the lease that guards its reservation.
            if batch.long_script.is_some() {
                let leased =
                    batch.hot_keys().into_iter().find_map(|it| keys.binary_search(&it).ok());
                primary = leased.unwrap_or(0);
            }
            move_to_front(&mut keys, primary);
            self.registers.acquire_lease(&keys).await;
        }
        if since(self.registers, self.read_at) >= READ_AGE_MAX / 2 {
            self.refresh(&mut reads).await?;
        }
        if is_read_only {
            let again = self.read_again(&reads).await?;
            let is_unchanged = again.values().map(state).eq(reads.values().map(state));
            let result = BatchResult { results, committed: None };
            return (is_unchanged && self.is_recent())
                .then_some(result)
                .ok_or_else(Aborted::default);
        }
        if !self.is_recent() {
            return Err(Aborted::default());
        }
        let (txn, reserved) =
            self.reserved.clone().unwrap_or_else(|| (self.registers.new_txn_id(), Vec::new()));
        // Each key votes on whether it is unchanged since the read. A tombstone is identified by its
        // version and deletion time (`fingerprint`).
        let mut expected = Vec::from_iter(reads.into_iter().map(|(key, read)| (key, state(&read))));
        move_to_front(&mut expected, primary);
        match vote(self.registers, txn, &expected, (changes, &self.drafts), &absent).await {
            Ok(keys) => {
                let mut committed = CommittedTxn::new(txn, keys?, reserved);
                committed.is_primary_finished = !absent.keys.is_empty();
                committed.expirations = expirations;
                Ok(BatchResult { results, committed: Some(committed) })
            }
            Err(unknown) => {
                self.registers.note_doubt(AttemptInDoubt {
                    txn,
                    keys: expected.into_iter().map(|(key, _)| key).collect(),
                    began: self.read_at,
                    results: results.clone(),
                });
                // A transaction that writes nothing is certainly not applied.
                let error = |it: TxnResult| {
                    if it.written.is_empty() { UNCONFIRMED.into() } else { unknown.clone() }
                };
                let results =
                    results.into_iter().map(|result| Err(result.map_or_else(|text| text, error)));
                Ok(BatchResult { results: results.collect(), committed: None })
            }
        }
    }

    fn is_recent(&self) -> bool {
        since(self.registers, self.read_at) < READ_AGE_MAX
    }

    async fn read_again(&self, reads: &KeyReads) -> Result<KeyReads, Aborted> {
        let (again, refusals) = read_each(self.registers, reads.keys().cloned().collect()).await;
        if refusals.is_empty() {
            Ok(again)
        } else {
            Err(Aborted { refusals, ..Aborted::default() })
        }
    }

    /// Replaces old reads by new ones, if these have the same contents and so give the same results.
    async fn refresh(&mut self, reads: &mut KeyReads) -> Result<(), Aborted> {
        fn live(read: &(Option<Datum>, u64)) -> (u64, Option<&Datum>) {
            (state(read), read.0.as_ref().filter(|datum| datum.value().is_some()))
        }
        let read_at = self.registers.now().steady;
        let again = self.read_again(reads).await?;
        if !again.values().map(live).eq(reads.values().map(live)) {
            return Err(Aborted::default());
        }
        (*reads, self.read_at) = (again, read_at);
        Ok(())
    }

    /// Reserves the keys, sends the drafts, and replaces their roots in `changes`.
    async fn send_drafts(
        &mut self,
        batch: &mut TxnBatch<'_>,
        reads: &mut KeyReads,
        changes: &mut BTreeMap<Key, Datum>,
    ) -> Result<(), Aborted> {
        // Other writers wait for the lease, instead of ending the reservation.
        if self.reserved.is_none() {
            self.registers.acquire_lease(&batch.keys()).await;
            self.reserve(batch.keys()).await?;
            self.refresh(reads).await?;
        }
        let is_reserved =
            |keys: &[Key]| self.drafts.iter().all(|it| keys.binary_search(it).is_ok());
        let reserved = self.reserved.as_ref().filter(|(_, keys)| is_reserved(keys));
        let reservation = reserved.ok_or_else(Aborted::default)?.0.reservation();
        for key in self.drafts.clone() {
            let Some(Datum::Paged { root, .. }) = changes.get_mut(&key) else { continue };
            let piece_bytes = batch.paging().piece_bytes;
            let written = async {
                let draft =
                    DraftWriter::open(self.registers, key.clone(), reservation, piece_bytes);
                draft.await?.write(root).await
            };
            let refusals = match written.await {
                Ok(written) => {
                    *root = Arc::new(written);
                    continue;
                }
                Err(DraftError::Interrupted) => Vec::new(),
                Err(DraftError::Refused(text)) => vec![(key, text)],
                Err(DraftError::Page(source, error)) => {
                    // The page is lost only if its root is still the key's.
                    self.refresh(reads).await?;
                    let refusal = vec![(source.clone(), page_failure(&source, error))];
                    if error != PageError::Unavailable {
                        batch.add_refusals(refusal.clone());
                    }
                    refusal
                }
            };
            return Err(Aborted { refusals, ..Aborted::default() });
        }
        Ok(())
    }
}

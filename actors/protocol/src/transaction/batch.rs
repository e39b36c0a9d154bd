//! Batches: several transactions that share the reads and the votes of one attempt.
//!
//! The transactions are executed in order, and each sees the changes of those before it. One that
//! fails leaves no change and does not affect the others. A batch only ever shrinks from its end,
//! so the transactions that it leaves to a later batch keep their order.

use super::{
    Registers, TxnResult,
    limits::{self, BATCH_KEYS_MAX, VALUE_BYTES_MAX, VALUES_TOO_LONG},
    page_failure, read_each, since,
    work::{TxnBody, TxnOutput, TxnRequest, TxnWork},
};
use crate::outcome::{Outcome, Refusal, RefusalCause};
use crate::pages::{PageError, PageName, Paging};
use crate::time::Now;
use simpledynamo_data::value::field_expiry::Expirations;
use simpledynamo_data::{
    commands::{
        execution::{STEPS_OFFLOADED, Stop},
        key_source::{KeyReads, POSITION_BITS},
    },
    entity::UNKNOWN_AT_NODE,
    frame::Frame,
    value::{Datum, Key},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem::discriminant,
    sync::Arc,
    time::Duration,
};

/// The most transactions in a batch, which its keys usually limit first.
pub const BATCH_MAX: usize = BATCH_KEYS_MAX;
const _: () = assert!(BATCH_MAX <= 1 << POSITION_BITS, "a version has its writer's position");
/// The same for the commands of entities. A batch reads all their keys, although slow handlers may
/// end it after a few.
const ENTITY_BATCH_MAX: usize = 256;
/// A batch ends once its values and replies have this many bytes.
pub(super) const BYTES_MAX: usize = 8 * 1024 * 1024;
/// The total length of a batch's keys, all of which the primary key's intent lists.
pub(super) const KEY_BYTES_MAX: usize = 48 * 1024;
/// A batch ends once one execution of its transactions has taken this long.
const EXECUTION_TIME_MAX: Duration = Duration::from_millis(250);
/// After this many executions, a batch ends before the first transaction that still lacks a key.
const EXECUTIONS_MAX: usize = 6;
/// Scripts stop guessing once an attempt has read values of this many bytes, in total and per key.
const GUESSING_BYTES_MAX: (usize, usize) = (2 * BYTES_MAX, 2 * 1024);
/// Scripts stop guessing once an attempt has read this multiple of its key limit.
const GUESSING_READS_FACTOR: usize = 3;
/// An attempt reads at most this multiple of a transaction's key limit. A script that derives its
/// keys from the time may need other keys in each execution.
const READS_FACTOR: usize = EXECUTIONS_MAX + 4;
/// A script that unloads keys is long once it has read this many, unless it has declared them.
const LONG_SCRIPT_KEYS: usize = 8 * BATCH_KEYS_MAX;
/// The keys that have declined a run, and that its batch keeps. Each may hold a mebibyte.
const DECLINED_KEYS_MAX: usize = 32;
/// How often a batch reads its keys again because a root was outdated.
const REREADS_MAX: usize = 3;

const OUTDATED: Refusal = Refusal::new(
    RefusalCause::Busy,
    "BUSY - not applied: a large collection changed faster than this node could read it, try again",
);

const STEP_LIMIT: Refusal = Refusal::new(
    RefusalCause::Invalid,
    "ERR the script exceeded its step limit (200 million steps, or 3 s of CPU time) and had no effect",
);
const _: () = assert!(STEPS_OFFLOADED == 200_000_000, "the error text states the limit");

pub(super) struct TxnBatch<'a> {
    requests: &'a [Arc<TxnRequest>],
    /// The keys that the last attempt has used.
    used: BTreeSet<Key>,
    /// The error of each key that has refused a read or a vote.
    refusals: BTreeMap<Key, Refusal>,
    /// Set once a script has proved long: the keys that it reserves beside its declared ones.
    pub(super) long_script: Option<Vec<Key>>,
    /// The number of keys that the last execution has unloaded.
    unloaded: usize,
}

/// The outcome of a batch if its keys are still unchanged.
#[derive(Default)]
pub(super) struct BatchOutput {
    pub(super) results: Vec<Outcome<TxnResult>>,
    /// The keys on which the results depend, as they were read.
    pub(super) reads: KeyReads,
    /// Further such keys, which had no record and do not vote.
    pub(super) absent: Vec<Key>,
    pub(super) changes: BTreeMap<Key, Datum>,
    pub(super) expirations: Expirations,
}

/// One execution of all transactions of a batch.
#[derive(Default)]
struct BatchExecution {
    transactions: Vec<Provisional>,
    /// The keys that the successful transactions have used.
    used: BTreeSet<Key>,
    unloaded: Vec<Key>,
    /// Whether a script needs a renewal of its budget.
    is_long: bool,
    changes: BTreeMap<Key, Datum>,
    expirations: Expirations,
    /// The pages that no replica has.
    absent: BTreeSet<(Key, PageName)>,
}

/// A transaction's result, which holds only if no guess up to this transaction was wrong.
struct Provisional {
    /// `None` if the transaction stopped early.
    result: Option<Outcome<TxnResult>>,
    /// The keys that it guessed or lacked.
    unread: Vec<Key>,
}

impl<'a> TxnBatch<'a> {
    /// Takes the first request, and as many further ones as the limits allow.
    pub(super) fn new(requests: &'a [Arc<TxnRequest>]) -> TxnBatch<'a> {
        let (mut keys, mut name_bytes, mut value_bytes) = (BTreeSet::new(), 0, 0);
        // A handler may take a second, for which no Redis command should wait.
        let has_entities = requests.first().is_some_and(|first| first.is_for_entity());
        let length_max = if has_entities { ENTITY_BATCH_MAX } else { BATCH_MAX };
        let fitting = requests.iter().take(length_max).take_while(|request| {
            let new_keys = request.registers().filter(|key| keys.insert(key.clone()));
            name_bytes += new_keys.map(|key| key.len()).sum::<usize>();
            if let TxnBody::SetAll(values) = &request.body {
                value_bytes += values.iter().map(|value| value.len()).sum::<usize>();
            }
            // The size of other transactions is known only after their execution.
            let is_full =
                request.is_blind() && (name_bytes > KEY_BYTES_MAX || value_bytes > BYTES_MAX);
            let is_alike = match has_entities {
                true => request.is_for_entity() && request.declares_its_keys(),
                false => !request.is_for_entity(),
            };
            keys.len() <= BATCH_KEYS_MAX && !is_full && is_alike
        });
        let length = fitting.count().max(1);
        let mut batch = TxnBatch {
            requests,
            used: BTreeSet::new(),
            refusals: BTreeMap::new(),
            long_script: None,
            unloaded: 0,
        };
        batch.truncate(length);
        batch
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn paging(&self) -> &'static Paging {
        let paging = self.requests.first().and_then(|request| request.context.paging);
        paging.unwrap_or(&Paging::DEFAULT)
    }

    /// The requests, if they can vote without a read. After a refusal, several requests need an
    /// execution to tell which of them fail.
    pub(super) fn blind_requests(&self) -> Option<&'a [Arc<TxnRequest>]> {
        let first = self.requests.first().filter(|first| first.is_blind())?;
        let is_alike = |it: &Arc<TxnRequest>| {
            discriminant(&it.body) == discriminant(&first.body) && it.is_blind()
        };
        let is_uniform = self.refusals.is_empty() && self.requests.iter().all(is_alike);
        (self.len() == 1 || is_uniform).then_some(self.requests)
    }

    /// The error for a blind write that is alone in its batch, if one of its keys has refused.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        let request = self.requests.first()?;
        let stores_values = matches!(request.body, TxnBody::SetAll(_));
        let mut refusals = request.keys.iter().filter_map(|key| self.refusals.get(key));
        refusals.find(|text| stores_values || !is_disk_full(text)).cloned()
    }

    fn truncate(&mut self, length: usize) {
        self.requests = self.requests.get(..length).unwrap_or(self.requests);
    }

    /// Shortens the batch of a declined run. These keys may have large values, all of which the batch
    /// would read before it reaches its limit.
    pub(super) fn limit_declined_keys(&mut self, declined: &BTreeSet<Key>) {
        let mut seen = BTreeSet::new();
        let fitting = self.requests.iter().take_while(|request| {
            seen.extend(request.keys.iter().filter(|key| declined.contains(*key)));
            seen.len() <= DECLINED_KEYS_MAX
        });
        self.truncate(fitting.count().max(1));
    }

    fn declared(&self) -> BTreeSet<Key> {
        self.requests.iter().flat_map(|request| request.registers()).collect()
    }

    /// The available keys that the next attempt probably needs.
    pub(super) fn keys(&self) -> Vec<Key> {
        let mut keys = self.declared();
        keys.extend(self.long_script.iter().flatten().cloned());
        keys.union(&self.used).filter(|key| self.is_readable(key)).cloned().collect()
    }

    /// The keys that a long script reserves. Its further keys may be too many for that.
    pub(super) fn hot_keys(&self) -> Vec<Key> {
        let mut keys = self.declared();
        keys.extend(self.long_script.iter().flatten().cloned());
        keys.into_iter().filter(|key| self.is_readable(key)).collect()
    }

    /// Makes the transactions that need these keys fail with these errors.
    pub(super) fn add_refusals(&mut self, refusals: Vec<(Key, Refusal)>) {
        self.refusals.extend(refusals);
    }

    fn is_readable(&self, key: &Key) -> bool {
        self.refusals.get(key).is_none_or(is_disk_full)
    }

    /// Reads the keys and executes the transactions, until no guess is wrong and no key is missing.
    /// The output is empty if a script has proved long.
    pub(super) async fn compute(
        &mut self,
        registers: &impl Registers,
    ) -> Result<BatchOutput, Refusal> {
        limits::check(&self.declared())?;
        let mut reads = Arc::new(self.read(registers, self.keys(), &KeyReads::new()).await?);
        let mut now = registers.now();
        let (mut executions, mut rereads, mut absent_before) = (0, 0, BTreeSet::new());
        while reads.len() <= READS_FACTOR * limits::KEYS_MAX {
            let BatchExecution {
                transactions,
                used,
                mut unloaded,
                is_long,
                changes,
                expirations,
                absent,
            } = self.execute(registers, &reads, &mut now).await;
            let is_wide = || {
                reads.len() > LONG_SCRIPT_KEYS
                    && self.unloaded > 0
                    && self.declared().len() <= BATCH_KEYS_MAX
            };
            if self.long_script.is_none() && (is_long || is_wide()) {
                self.long_script = Some(super::group_reads::worth_reserving(&reads));
                return Ok(BatchOutput::default());
            }
            // A page is lost only if a root that was read after its absence still links to it.
            if !absent.is_subset(&absent_before) {
                if rereads == REREADS_MAX {
                    return Err(OUTDATED);
                }
                rereads += 1;
                absent_before.extend(absent);
                let keys = Arc::unwrap_or_clone(reads).into_keys();
                reads = Arc::new(self.read(registers, keys, &KeyReads::new()).await?);
                if self.long_script.is_none() {
                    now = registers.now();
                }
                continue;
            }
            executions += 1;
            let unread = transactions.iter().flat_map(|txn| txn.unread.iter().cloned());
            let mut found = self.read(registers, BTreeSet::from_iter(unread), &reads).await?;
            let exists = |key: &Key| found.get(key).is_some_and(|(datum, _)| datum.is_some());
            let was_right = |key: &Key| !exists(key) && !self.refusals.contains_key(key);
            let results: Vec<_> = transactions
                .into_iter()
                .map_while(|txn| txn.result.filter(|_| txn.unread.iter().all(was_right)))
                .collect();
            // If a key was found, the next execution gets a new time, so that a script never sees a
            // time before the writes that it reads. Otherwise the time stays, or a script that
            // derives a key's name from the time would need another key in each execution.
            // A long script keeps its start time, so that the locks that it checks do not expire.
            if self.long_script.is_none() && found.keys().any(exists) {
                now = registers.now();
            }
            // Unlike insertions, this leaves the nodes of the tree full.
            Arc::make_mut(&mut reads).append(&mut found);
            if results.len() == self.len() {
                // A read-only attempt needs no votes at all.
                let is_read_only =
                    changes.is_empty() && used.len() + unloaded.len() <= limits::KEYS_MAX;
                let reread = if is_read_only { std::mem::take(&mut unloaded) } else { Vec::new() };
                let read = |key: &Key| Some((key.clone(), reads.get(key)?.clone()));
                let reads = used.iter().chain(&reread).filter_map(read).collect();
                self.used = used;
                return Ok(BatchOutput { results, reads, absent: unloaded, changes, expirations });
            }
            if executions >= EXECUTIONS_MAX || self.guess_limit(&reads) == 0 {
                self.truncate(results.len().max(1));
            }
        }
        Err(limits::TOO_MANY_KEYS)
    }

    /// The number of keys up to which a script may guess.
    fn guess_limit(&self, reads: &KeyReads) -> usize {
        let keys_max = if self.len() == 1 { limits::KEYS_MAX } else { BATCH_KEYS_MAX };
        let (total, per_key) = GUESSING_BYTES_MAX;
        let is_affordable = reads.len() < GUESSING_READS_FACTOR * keys_max + self.unloaded
            && value_bytes(reads) < total.max(per_key * reads.len());
        if is_affordable { keys_max } else { 0 }
    }

    /// Reads keys in addition to those in `held`. One that cannot be read is returned as absent, and
    /// fails the transactions that use it.
    async fn read(
        &mut self,
        registers: &impl Registers,
        keys: impl IntoIterator<Item = Key>,
        held: &KeyReads,
    ) -> Result<KeyReads, Refusal> {
        let (readable, mut absent): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| self.is_readable(key));
        let is_large = self.len() == 1 && held.len() + readable.len() > BATCH_KEYS_MAX;
        let (mut reads, mut bytes) = (KeyReads::new(), value_bytes(held));
        for keys in readable.chunks(BATCH_KEYS_MAX) {
            if is_large && bytes > VALUE_BYTES_MAX {
                return Err(VALUES_TOO_LONG);
            }
            let (found, refusals) = read_each(registers, keys.to_vec()).await;
            // Each further round could take as long as the deadline.
            if let Some((_, text)) = refusals.first().filter(|_| readable.len() > BATCH_KEYS_MAX)
                && is_large
            {
                return Err(text.clone());
            }
            bytes += value_bytes(&found);
            reads.extend(found);
            absent.extend(refusals.iter().map(|(key, _)| key.clone()));
            self.add_refusals(refusals);
        }
        reads.extend(absent.into_iter().map(|key| (key, (None, 0))));
        Ok(reads)
    }

    /// Executes the transactions once, and ends the batch early if it reaches a limit.
    async fn execute(
        &mut self,
        registers: &impl Registers,
        reads: &Arc<KeyReads>,
        now: &mut Now,
    ) -> BatchExecution {
        let mut keys = Arc::clone(reads);
        let mut micros = now.micros;
        let (guess_limit, began) = (self.guess_limit(reads), registers.now().steady);
        let (mut done, mut size) = (BatchExecution::default(), BatchSize::default());
        while let Some(request) = self.requests.get(done.transactions.len()).cloned() {
            let (position, is_alone) = (done.transactions.len(), self.len() == 1);
            let work = TxnWork {
                request,
                is_alone,
                answers: Arc::default(),
                keys: Arc::clone(&keys),
                guess_limit,
                unload_from: if is_alone { registers.large_script_keys() } else { usize::MAX },
                may_renew: self.long_script.is_some(),
                interrupt: None,
                wall: now.wall,
                micros,
            };
            let mut output = registers.compute(work).await;
            (now.wall, micros) = (output.wall, output.micros);
            if output.exceeded_steps() && !is_alone {
                self.truncate(position.max(1));
                continue;
            }
            done.is_long = output.exceeded_steps() && output.is_renewal_due;
            self.unloaded = output.unloaded.len();
            if !is_alone {
                size.add(&output, &keys);
            }
            if size.has_too_many_keys() && position > 0 {
                self.truncate(position);
                continue;
            }
            let needs_listing = output.needs_listing();
            let failure = self.failure(&output);
            if let Some((key, PageError::Absent(name))) = &output.page_error {
                done.absent.insert((key.clone(), *name));
            }
            let (used, changes) =
                (std::mem::take(&mut output.used), std::mem::take(&mut output.changes));
            if failure.is_none() {
                done.expirations.append(&mut output.expirations);
            }
            if failure.is_none() && is_alone {
                (done.used, done.changes) =
                    (used.into_iter().collect(), changes.into_iter().collect());
                done.unloaded = std::mem::take(&mut output.unloaded);
            } else if failure.is_none() {
                done.used.extend(used);
                for (key, datum) in changes {
                    let read = reads.get(&key).map_or(0, |(_, version)| *version);
                    let version = registers.version_in_batch(read, position);
                    Arc::make_mut(&mut keys).insert(key.clone(), (Some(datum.clone()), version));
                    done.changes.insert(key, datum);
                }
            }
            done.transactions.push(Provisional::new(output, failure));
            let is_full = size.bytes >= BYTES_MAX || since(registers, began) >= EXECUTION_TIME_MAX;
            if is_full || needs_listing {
                self.truncate(position + 1);
            }
        }
        done
    }

    /// Returns the error if the transaction must fail without any effect.
    fn failure(&self, output: &TxnOutput) -> Option<Refusal> {
        let stores_value = |key: &Key| {
            let at = output.changes.binary_search_by(|(changed, _)| changed.cmp(key)).ok();
            at.and_then(|at| output.changes.get(at)?.1.value()).is_some()
        };
        let refusal = output.used.iter().chain(&output.unloaded).find_map(|key| {
            self.refusals.get(key).filter(|text| !is_disk_full(text) || stores_value(key))
        });
        let keys = output.used.iter().chain(BTreeSet::from_iter(lacking(output)));
        refusal
            .cloned()
            .or_else(|| output.page_error.as_ref().map(|(key, error)| page_failure(key, *error)))
            .or(limits::check(keys).err())
            .or(output.exceeded_steps().then_some(STEP_LIMIT))
    }
}

/// Whether a key has refused a vote for lack of space. It can still be read and deleted.
pub(super) fn is_disk_full(refusal: &Refusal) -> bool {
    refusal.cause == RefusalCause::DiskFull
}

fn value_bytes(reads: &KeyReads) -> usize {
    reads.values().filter_map(|(datum, _)| datum.as_ref()).map(Datum::size).sum()
}

/// The keys at which an execution has stopped.
fn lacking(output: &TxnOutput) -> &[Key] {
    match &output.reply {
        Err(Stop::Fetch(keys)) => keys,
        _ => &[],
    }
}

impl Provisional {
    fn new(output: TxnOutput, failure: Option<Refusal>) -> Provisional {
        let TxnOutput { reply, written, published, guessed: mut unread, .. } = output;
        if let Some(text) = failure {
            return Provisional { result: Some(Err(text.into())), unread };
        }
        let reply = match reply {
            Ok(reply) => Some(reply),
            Err(Stop::Error(text)) => Some(Frame::Error(text)),
            Err(Stop::Unsupported) => Some(Frame::Error(UNKNOWN_AT_NODE.into())),
            Err(Stop::Standalone) => None,
            Err(Stop::Pages(_)) => {
                Some(Frame::error("ERR this node cannot read large collections"))
            }
            Err(Stop::Fetch(keys)) => {
                unread.extend(keys);
                None
            }
        };
        let result = reply.map(|reply| Ok(TxnResult { reply, written, published }));
        Provisional { result, unread }
    }
}

/// The keys and the memory that a batch has needed so far.
#[derive(Default)]
struct BatchSize {
    keys: BTreeSet<Key>,
    key_bytes: usize,
    bytes: usize,
}

impl BatchSize {
    /// Adds a transaction that was executed on the contents `before`.
    fn add(&mut self, output: &TxnOutput, before: &KeyReads) {
        let length_before = |key: &Key| {
            before.get(key).and_then(|(datum, _)| datum.as_ref()).map_or(0, Datum::size)
        };
        for key in output.used.iter().chain(lacking(output)) {
            if self.keys.insert(key.clone()) {
                self.key_bytes += key.len();
                self.bytes += length_before(key);
            }
        }
        for (key, datum) in &output.changes {
            self.bytes += datum.size().saturating_sub(length_before(key));
        }
        self.bytes += output.reply.as_ref().map_or(0, Frame::size);
        let published = output.published.iter().map(|it| it.channel.len() + it.message.len());
        self.bytes += published.sum::<usize>();
    }

    fn has_too_many_keys(&self) -> bool {
        self.keys.len() > BATCH_KEYS_MAX || self.key_bytes > KEY_BYTES_MAX
    }
}

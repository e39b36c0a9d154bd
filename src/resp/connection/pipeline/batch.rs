//! Pipeline batches: consecutive commands on several keys share a snapshot or a transaction attempt,
//! which keeps their order.

use super::KeyOperation;
use crate::resp::execute::Executor;
use futures::future::LocalBoxFuture;
use simpledynamo_actors::messages::{Completed, Verdict};
use simpledynamo_data::{
    frame::Frame,
    operation::{Command, KeySummary, Reply, TxnReply, TxnStep},
    value::Key,
};
use simpledynamo_protocol::transaction::READ_AGE_MAX;
use std::rc::Rc;
use tokio::{sync::oneshot, time::Instant};

/// Fewer commands take fewer round trips one by one.
const READS_MIN: usize = 3;
const WRITES_MIN: usize = 5;

/// A batch with writes ends before this many consecutive reads, whose keys would have to vote.
const SEPARATE_READS: usize = 8;

/// A batch writes each value twice, which for a larger one costs more than a round trip.
const COMMAND_BYTES_MAX: usize = 16 * 1024;

type Member<'a> = (&'a Command, &'a KeyOperation);

/// Returns the leading commands, if they are worth a batch. A batch of writes makes the connection
/// count among the node's writing pipelines, by a clone in `counted`.
pub(super) fn select<'a>(
    executor: &Executor,
    commands: impl Iterator<Item = Member<'a>>,
    counted: &mut Option<Rc<()>>,
) -> Option<Vec<Member<'a>>> {
    let transactions = &executor.shared.transactions;
    // `NOLOOP` recognizes only the writes of single-key operations.
    if !transactions.is_upgraded() || executor.router.tracker.tracking.has_no_loop() {
        return None;
    }
    let now = Instant::now();
    let fits = |(command, op): &Member<'_>| {
        let is_for_entity = matches!(command, Command::Call(call) if call.spec().is_none_or(|it| it.group == "entity"));
        op.may_batch
            && op.size <= COMMAND_BYTES_MAX
            && !is_for_entity
            && transactions.may_batch(&op.key, now)
    };
    let mut members: Vec<_> = commands.take_while(fits).collect();
    // A batch that leaves a key group would lock all of it.
    let group = |(_, op): &Member<'_>| transactions.groups().group_of(&op.key);
    let first = group(members.first()?);
    members.truncate(members.iter().take_while(|it| group(it) == first).count());
    let reads = members.iter().take_while(|(_, op)| op.read).count();
    if reads >= READS_MIN {
        members.truncate(reads);
        return Some(members);
    }
    let only_reads = |run: &[Member<'_>]| run.iter().all(|(_, op)| op.read);
    members.truncate(members.windows(SEPARATE_READS).position(only_reads).unwrap_or(usize::MAX));
    if members.len() < WRITES_MIN {
        return None;
    }
    let pipelines = counted.get_or_insert_with(|| executor.shared.writing_pipelines.clone());
    let is_saturated =
        executor.shared.node.admission.is_saturated_by(Rc::strong_count(pipelines) - 1);
    (first.is_some() || !is_saturated).then_some(members)
}

/// Yields the replies to the first commands, or none after a conflict. The other commands had no
/// effect. If the batch locks keys, `unlocked` is replaced by the signal of their release.
pub(super) fn start(
    executor: &Executor,
    members: &[Member<'_>],
    unlocked: &mut Option<oneshot::Receiver<()>>,
) -> LocalBoxFuture<'static, Vec<Frame>> {
    let executor = executor.clone();
    if members.iter().all(|(command, op)| {
        matches!(command, Command::Get)
            && executor.shared.transactions.groups().group_of(&op.key).is_none()
    }) {
        let keys: Vec<_> = members.iter().map(|(_, op)| op.key.clone()).collect();
        return Box::pin(async move { get_in_order(&executor, &keys).await });
    }
    let (sender, receiver) = oneshot::channel();
    if members.iter().any(|(_, op)| !op.read) {
        *unlocked = Some(receiver);
    }
    let commands = members.iter().map(|(command, op)| (&op.key, *command));
    let transactions = &executor.shared.transactions;
    let topology = &executor.shared.topology;
    let has_all_peers = topology.peer_ids().all(|peer| topology.reachable(peer).is_some());
    let results = transactions.start_pipelined(
        commands,
        executor.context(),
        has_all_peers,
        sender,
        executor.waiter_callback(),
    );
    Box::pin(async move {
        let results = results.await.into_iter();
        results.map(|result| result.map_or_else(Frame::Error, |it| executor.publish(it))).collect()
    })
}

/// Executes `GET`s in two rounds: the first key in the first, and the last key in the second. The
/// keys between are read in both, and if unchanged are a snapshot of the moment between the rounds.
/// The replies end before the first key that has changed, is locked, or needs a command of its own.
async fn get_in_order(executor: &Executor, keys: &[Key]) -> Vec<Frame> {
    let [first, middle @ .., last] = keys else { return Vec::new() };
    let now = || executor.shared.clock.now().steady;
    let began = now();
    let mut found = peek(executor, [first].into_iter().chain(middle).map(|key| (key, true))).await;
    let checks = middle.iter().take(found.len().saturating_sub(1)).map(|key| (key, false));
    let last = (found.len() > middle.len()).then_some((last, true));
    let again = peek(executor, checks.chain(last)).await;
    let pairs = found.iter().skip(1).zip(&again);
    let unchanged = pairs.take_while(|(old, new)| old.fingerprint == new.fingerprint).count();
    found.truncate(1 + unchanged);
    if unchanged == middle.len() {
        found.extend(again.into_iter().nth(unchanged));
    }
    // After a longer time, a key may have the same version again.
    if u128::from(now().saturating_sub(began)) >= READ_AGE_MAX.as_millis() {
        return Vec::new();
    }
    let reply = |KeySummary { exists, value, .. }| {
        value.map(Frame::Bulk).or((!exists).then_some(Frame::Nil))
    };
    let replies: Vec<_> = found.into_iter().map_while(reply).collect();
    if let Some(rest @ [_, ..]) = keys.get(replies.len()..) {
        executor.shared.transactions.note_conflict(rest);
    }
    replies
}

/// Reads keys concurrently, each with or without its value. The result ends at the first failure.
async fn peek(executor: &Executor, keys: impl Iterator<Item = (&Key, bool)>) -> Vec<KeySummary> {
    let start = |(key, value): (&Key, bool)| {
        executor.router.start(key.clone(), TxnStep::Peek { value }.into())
    };
    let requests: Vec<_> = keys.map(start).collect();
    let mut found = Vec::with_capacity(requests.len() + 1);
    for request in requests {
        let Ok(Completed { verdict: Verdict::Reply(Reply::Txn(reply)), .. }) = request.await else {
            break;
        };
        let TxnReply::Peeked(summary) = *reply else { break };
        found.push(summary);
    }
    found
}

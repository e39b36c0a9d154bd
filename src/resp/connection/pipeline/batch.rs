//! Pipeline batches: consecutive commands on several keys take effect at one moment, which keeps
//! their order. Reads share a snapshot, and other commands share a transaction attempt.

use super::KeyOperation;
use crate::resp::execute::Executor;
use futures::future::LocalBoxFuture;
use simpledynamo_data::{
    frame::Frame,
    operation::{Command, KeySummary},
};
use tokio::{sync::oneshot, time::Instant};

/// Fewer commands take fewer round trips one by one.
const READS_MIN: usize = 3;
const WRITES_MIN: usize = 5;

/// A batch with writes ends before this many consecutive reads, whose keys would have to vote.
const SEPARATE_READS: usize = 8;

/// A batch writes each value twice, which for a larger one costs more than a round trip.
const COMMAND_BYTES_MAX: usize = 16 * 1024;

const SNAPSHOT_BYTES_MAX: usize = 8 << 20;

type Member<'a> = (&'a Command, &'a KeyOperation);

/// Returns the leading commands, if they are worth a batch.
pub(super) fn select<'a>(
    executor: &Executor,
    commands: impl Iterator<Item = Member<'a>>,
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
    let reads = members.iter().take_while(|(_, op)| op.read).count();
    if reads >= READS_MIN {
        members.truncate(reads);
        return Some(members);
    }
    let only_reads = |run: &[Member<'_>]| run.iter().all(|(_, op)| op.read);
    members.truncate(members.windows(SEPARATE_READS).position(only_reads).unwrap_or(usize::MAX));
    (members.len() >= WRITES_MIN).then_some(members)
}

/// Yields the replies to the first commands, or none after a conflict. The other commands had no
/// effect. If the batch locks keys, `unlocked` is replaced by the signal of their release.
pub(super) fn start(
    executor: &Executor,
    members: &[Member<'_>],
    unlocked: &mut Option<oneshot::Receiver<()>>,
) -> LocalBoxFuture<'static, Vec<Frame>> {
    let executor = executor.clone();
    if members.iter().all(|(command, _)| matches!(command, Command::Get)) {
        let keys: Vec<_> = members.iter().map(|(_, op)| op.key.clone()).collect();
        return Box::pin(async move {
            let found =
                executor.shared.transactions.snapshot(&keys, Some(SNAPSHOT_BYTES_MAX), false);
            // The command on a key of another type gets its error alone.
            let reply = |KeySummary { exists, value, .. }| {
                value.map(Frame::Bulk).or((!exists).then_some(Frame::Nil))
            };
            found.await.into_iter().flatten().map_while(reply).collect()
        });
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

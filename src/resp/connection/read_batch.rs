//! Read batching: pipelined reads of one key share one operation.
//!
//! All reads of a batch were received before the operation starts, so its result is a linearizable
//! answer to each of them. Equal commands share the reply. Different commands are evaluated
//! locally, on one copy of the key's value.

use crate::resp::execute::Executor;
use futures::{FutureExt, future::LocalBoxFuture};
use simpledynamo_actors::messages::errors::STOPPING;
use simpledynamo_data::{
    commands::spec::ReplyShape,
    dispatch::apply,
    frame::Frame,
    operation::{Applied, Command, Context, Reply},
    value::Key,
};
use simpledynamo_protocol::message::DataFormat;
use tokio::sync::oneshot;

/// Returns one future per read. The first future does the work for all.
pub(super) fn batch(
    executor: &Executor,
    key: &Key,
    reads: Vec<(Command, ReplyShape)>,
) -> impl Iterator<Item = LocalBoxFuture<'static, Frame>> + use<> {
    let (senders, receivers): (Vec<_>, Vec<_>) = reads.iter().map(|_| oneshot::channel()).unzip();
    let (executor, key) = (executor.clone(), key.clone());
    let mut work = Some(Box::pin(async move {
        for (sender, reply) in senders.into_iter().zip(replies(&executor, &key, &reads).await) {
            // Sending fails only if the connection has closed.
            let _ = sender.send(reply);
        }
    }));
    receivers.into_iter().map(move |reply| {
        let work = work.take();
        let reply = async move {
            if let Some(work) = work {
                work.await;
            }
            reply.await.unwrap_or(Frame::Error(STOPPING))
        };
        reply.boxed_local()
    })
}

async fn replies(executor: &Executor, key: &Key, reads: &[(Command, ReplyShape)]) -> Vec<Frame> {
    let all_equal = reads.windows(2).all(|pair| pair.first() == pair.last());
    let mut replies = Vec::with_capacity(reads.len());
    if !all_equal && executor.shared.node.peers.all_support(DataFormat::Collections) {
        replies = from_one_copy(executor, key, reads).await;
    }
    // The remaining reads go to the key's coordinator, in order.
    for equal in reads.get(replies.len()..).unwrap_or_default().chunk_by(PartialEq::eq) {
        let [(command, shape), copies @ ..] = equal else { continue };
        let reply = executor.execute_on_key(key.clone(), command.clone(), *shape).await;
        for _ in copies {
            executor.shared.stats.record_lookup(command, &reply);
            replies.push(reply.clone());
        }
        replies.push(reply);
    }
    replies
}

/// Answers the leading reads from one copy of the value. Stops at the first read that needs the
/// coordinator: a script, an entity message, or a read that finds the value expired.
async fn from_one_copy(
    executor: &Executor,
    key: &Key,
    reads: &[(Command, ReplyShape)],
) -> Vec<Frame> {
    let keep = executor.router.tracker.keep.get();
    let (datum, version) = match executor.shared.transactions.read(vec![key.clone()], keep).await {
        Ok(mut read) => read.remove(key).unwrap_or_default(),
        Err(text) => return vec![Frame::Error(text); reads.len()],
    };
    let context = Context { version, ..executor.context() };
    let reply = |(command, shape): &(Command, ReplyShape)| {
        if let Command::Call(call) = command
            && matches!(call.spec()?.group, "scripting" | "entity")
        {
            return None;
        }
        match apply(command, datum.as_ref(), context) {
            Applied { next: Some(_), .. } | Applied { reply: Reply::Txn(_), .. } => None,
            Applied { next: None, reply } => {
                let reply = shape.of(reply.into());
                executor.shared.stats.record_lookup(command, &reply);
                Some(reply)
            }
        }
    };
    reads.iter().map_while(reply).collect()
}

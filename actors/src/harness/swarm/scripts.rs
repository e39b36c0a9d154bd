//! Hostile scripts: each overwrites a key that the clients use, and then exceeds a resource limit.
//!
//! A coordinator runs a script with only a small budget, so it must stop these scripts and reply
//! that they are over budget. Which limit it hits first does not change that reply, so the run
//! stays deterministic. The second execution, with the full budget, belongs to the front end and is
//! covered by `dynamo torture`.
//!
//! The scripts are not in the history, so the checker rejects a read that sees one of their writes.

use super::{availability, case::Case, inject::InjectorState};
use crate::{
    harness::{Command, World, message_faults::micros, wire::is_over_budget},
    messages::{Completed, Execute, Verdict},
};
use simpledynamo_protocol::{command::TypedCommand, ring::NodeId};
use tokio::sync::oneshot;

/// Scripts that exceed a limit. Each runs for a few milliseconds at most.
pub(super) const HOSTILE: [&str; 4] = [
    "while true do end",
    "pcall(string.rep, 'x', 1e9)",
    "local s = 'x' while true do s = s .. s end",
    "local s, t = ('x'):rep(1e5), {} for i = 1, 1e4 do t[i] = s end return t",
];

pub(super) struct SentScript {
    sent_at: u64,
    result: oneshot::Receiver<Completed>,
}

/// Sends a script for the key of the latest operation. Returns `None` if the node is not up.
pub(super) fn send(world: &World, node: NodeId, body: &str) -> Option<SentScript> {
    let key = world.clients.operations.last()?.key.clone();
    let script = format!("redis.call('SET', KEYS[1], 'hostile') {body}");
    let command =
        Command::Call(TypedCommand::new(&[&b"EVAL"[..], script.as_bytes(), b"1", &key], 0));
    let (reply, result) = oneshot::channel();
    let handle = world.nodes.get(&node)?.handle()?;
    handle.execute.do_send(Execute { key, command, keep: false, reply });
    Some(SentScript { sent_at: world.now(), result })
}

/// Checks the results of all scripts, and returns how many were stopped.
pub(super) fn check(case: &Case, world: &World, state: &mut InjectorState) -> Result<u64, String> {
    let mut stopped = 0;
    for SentScript { sent_at, mut result } in std::mem::take(&mut state.scripts) {
        let Ok(Completed { op, verdict, took }) = result.try_recv() else { continue };
        let end = sent_at + micros(took);
        let healthy = availability::guarantees_replies(case)
            && !case.config.uneven_limits
            && !world.nodes.keys().any(|node| state.disturbed.within(*node, 0, end));
        match verdict {
            Verdict::Reply(reply) if is_over_budget(&reply) => stopped += 1,
            Verdict::NotApplied(_) | Verdict::DiskFull(_) | Verdict::Unknown if !healthy => {}
            other => return Err(format!("the hostile script {op} ended with {other:?}")),
        }
        // A hedge or a fault is a legitimate reason for a second attempt.
        let hedge_at = sent_at + micros(case.config.hedge_after);
        let wire = world.wire.borrow();
        let attempts = wire.over_budget.range((op, 0)..=(op, u32::MAX));
        if healthy && attempts.filter(|(_, at)| **at < hedge_at).count() > 1 {
            return Err(format!("the hostile script {op} was retried after it was stopped"));
        }
    }
    Ok(stopped)
}

//! Key batches: pipelined writes and reads of one key go to its coordinator as one request.
//!
//! The request is one operation, so it is applied atomically and exactly once. If it was certainly
//! not applied, its commands are sent separately, and each gets its own result. That covers a write
//! that fails, a full disk, large replies, and a coordinator of an older version.

use crate::resp::execute::Executor;
use crate::resp::execute::UNREADABLE;
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use simpledynamo_actors::messages::errors;
use simpledynamo_data::common::error_code::may_have_applied;
use simpledynamo_data::{
    commands::spec::ReplyShape,
    common::args::Failure,
    frame::Frame,
    group_arguments,
    operation::{Command, Condition, ExpireIf, Expiry, TtlUnit, TypedCommand},
    value::{Key, database::Database},
};
use simpledynamo_protocol::message::{DataFormat, Reason};
use std::task::{Context, Poll};
use tokio::time::Instant;

/// The limit on the keys and values of a group. A message between nodes always has space for them.
const GROUP_BYTES_MAX: usize = 128 * 1024;
/// A group in flight.
pub(super) struct KeyBatch {
    pub(super) key: Key,
    /// The number of commands.
    pub(super) count: usize,
    pub(super) since: Instant,
    work: LocalBoxFuture<'static, Frame>,
}

pub(super) enum GroupOutcome {
    /// One reply for each command.
    Applied(Vec<Frame>),
    NotApplied,
    /// The error for the group's writes.
    Unknown(Failure),
}

impl KeyBatch {
    /// Groups the leading `commands`. Returns `None` unless at least two can be grouped, of which
    /// one is a write. The request is sent at the first poll.
    pub(super) fn of<'a>(
        executor: &Executor,
        key: &Key,
        commands: impl Iterator<Item = &'a Command> + Clone,
    ) -> Option<KeyBatch> {
        let shared = &executor.shared;
        // The coordinator refuses a group that could come close to the value size limit.
        let bytes_max = GROUP_BYTES_MAX.min(shared.settings.limits.inline_bytes() / 8);
        let members = commands.scan(0, move |bytes, command| {
            *bytes += key.len() + command.size();
            (*bytes <= bytes_max && may_group(command)).then_some(command)
        });
        if members.clone().nth(1).is_none()
            || members.clone().all(Command::is_read)
            || !shared.node.peers.all_support(DataFormat::Collections)
        {
            return None;
        }
        let name = Bytes::copy_from_slice(Database::of(key).1);
        let members: Vec<_> = members.map(|it| arguments(it, &name)).collect::<Option<_>>()?;
        let command = Command::Call(TypedCommand::new(&group_arguments(&members), shared.random()));
        let (executor, stored) = (executor.clone(), key.clone());
        let work =
            Box::pin(
                async move { executor.execute_on_key(stored, command, ReplyShape::Plain).await },
            );
        Some(KeyBatch { key: key.clone(), count: members.len(), since: Instant::now(), work })
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<GroupOutcome> {
        self.work.as_mut().poll(cx).map(|reply| match reply {
            Frame::Error(text) if may_have_applied(&text) => GroupOutcome::Unknown(text),
            Frame::Error(_) => GroupOutcome::NotApplied,
            reply => match reply.into_parts() {
                Some(replies) if replies.len() == self.count => GroupOutcome::Applied(replies),
                _ => GroupOutcome::Unknown(UNREADABLE),
            },
        })
    }
}

impl GroupOutcome {
    /// Takes the reply to the command at position `at`. `None` if the command must be sent again.
    pub(super) fn take_reply(&mut self, at: usize, is_read: bool) -> Option<Frame> {
        match self {
            GroupOutcome::Applied(replies) => {
                replies.get_mut(at).map(|reply| std::mem::replace(reply, Frame::Nil))
            }
            GroupOutcome::NotApplied => None,
            // A repeated read could see the writes that follow it in the group.
            GroupOutcome::Unknown(_) if is_read => {
                Some(Frame::Error(errors::not_applied(None, Reason::NoQuorum)))
            }
            GroupOutcome::Unknown(text) => Some(Frame::Error(text.clone())),
        }
    }
}

/// Whether a command is a plain data command that uses no key but its own.
fn may_group(command: &Command) -> bool {
    match command {
        Command::Call(call) => call.spec().is_some_and(|spec| {
            !matches!(spec.group, "scripting" | "entity" | "transactions")
                && !matches!(spec.name, "move" | "copy" | "restore")
                && !spec.has("movablekeys")
        }),
        Command::Rewrite | Command::Step(_) => false,
        _ => true,
    }
}

/// Returns arguments that parse to `command` on the key `name`.
fn arguments(command: &Command, name: &Bytes) -> Option<Vec<Bytes>> {
    let number = |number: &dyn ToString| Bytes::from(number.to_string());
    let bytes = |value: &[u8]| Bytes::copy_from_slice(value);
    let words = |words: &[&'static str]| words.iter().copied().map(Bytes::from).collect::<Vec<_>>();
    let (verb, rest) = match command {
        Command::Call(call) => return call.args(),
        Command::Rewrite | Command::Step(_) => return None,
        Command::Set { value, condition, expiry, get } => {
            let mut rest = vec![bytes(value)];
            match condition {
                Condition::Always => {}
                Condition::IfAbsent => rest.push("NX".into()),
                Condition::IfPresent => rest.push("XX".into()),
                Condition::IfEquals(old) => rest.extend(["IFEQ".into(), bytes(old)]),
            }
            match expiry {
                Expiry::Clear => {}
                Expiry::Keep => rest.push("KEEPTTL".into()),
                Expiry::At(at) => rest.extend(["PXAT".into(), number(at)]),
            }
            rest.extend(get.then(|| "GET".into()));
            ("set", rest)
        }
        Command::ExpireAt { at, only } => {
            let options = words(match only {
                ExpireIf::Always => &[],
                ExpireIf::None => &["NX"],
                ExpireIf::Some => &["XX"],
                ExpireIf::Later => &["GT"],
                ExpireIf::Earlier => &["LT"],
                ExpireIf::SomeEarlier => &["XX", "LT"],
            });
            ("pexpireat", [vec![number(at)], options].concat())
        }
        Command::Get => ("get", vec![]),
        Command::GetDel => ("getdel", vec![]),
        Command::GetEx(Expiry::Keep) => ("getex", vec![]),
        Command::GetEx(Expiry::Clear) => ("getex", words(&["PERSIST"])),
        Command::GetEx(Expiry::At(at)) => ("getex", vec!["PXAT".into(), number(at)]),
        Command::Del => ("del", vec![]),
        Command::DelIfEq(value) => ("delifeq", vec![bytes(value)]),
        Command::Exists => ("exists", vec![]),
        Command::IncrBy(by) => ("incrby", vec![number(by)]),
        Command::IncrByFloat(by) => ("incrbyfloat", vec![bytes(by)]),
        Command::Append(tail) => ("append", vec![bytes(tail)]),
        Command::StrLen => ("strlen", vec![]),
        Command::GetRange { start, end } => ("getrange", vec![number(start), number(end)]),
        Command::SetRange { offset, value } => ("setrange", vec![number(offset), bytes(value)]),
        Command::Persist => ("persist", vec![]),
        Command::Ttl(TtlUnit::Seconds) => ("ttl", vec![]),
        Command::Ttl(TtlUnit::Millis) => ("pttl", vec![]),
        Command::Ttl(TtlUnit::AtSeconds) => ("expiretime", vec![]),
        Command::Ttl(TtlUnit::AtMillis) => ("pexpiretime", vec![]),
        Command::Type => ("type", vec![]),
    };
    Some([verb.into(), name.clone()].into_iter().chain(rest).collect())
}

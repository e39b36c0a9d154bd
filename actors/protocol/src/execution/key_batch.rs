//! Key batches: pipelined writes and reads of one key go to its coordinator as one request.
//!
//! The request is one operation, so it is applied atomically and exactly once. If it was certainly
//! not applied, its commands take another route, and each gets its own result. That covers a write
//! that fails, a full disk, and large replies.

use super::{Body, DataCommand};
use crate::outcome::{Outcome, UNREADABLE};
use bytes::Bytes;
use simpledynamo_data::{
    frame::Frame,
    group_arguments,
    operation::{Command, Condition, ExpireIf, Expiry, TtlUnit, TypedCommand},
    value::database::Database,
};

/// Combines commands on one key. `None` if one of them has no arguments.
#[must_use]
pub fn combine(commands: &[DataCommand], seed: u64) -> Option<Command> {
    let member = |it: &DataCommand| {
        let Body::OnKey(key, command) = &it.body else { return None };
        arguments(command, &Bytes::copy_from_slice(Database::of(key).1))
    };
    let members: Vec<_> = commands.iter().map(member).collect::<Option<_>>()?;
    Some(Command::Call(TypedCommand::new(&group_arguments(&members), seed)))
}

/// Returns the outcomes of `count` combined commands, or none if they were not applied.
#[must_use]
pub fn split(outcome: Outcome, count: usize) -> Vec<Outcome> {
    match outcome {
        Err(error) if error.is_unknown() => vec![Err(error); count],
        Err(_) | Ok(Frame::Error(_)) => Vec::new(),
        Ok(reply) => match reply.into_parts() {
            Some(replies) if replies.len() == count => replies.into_iter().map(Ok).collect(),
            _ => vec![Err(UNREADABLE); count],
        },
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

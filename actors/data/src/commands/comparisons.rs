//! Commands that compare a string or its digest: `DELEX`, `DIGEST`, and `SET` with `IFNE`, `IFDEQ`
//! or `IFDNE`.

use super::{
    arity_error,
    execution::{CommandResult, Execution, Stop},
};
use crate::{common::args, frame::Frame, operation::Command};
use bytes::Bytes;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Comparison<'a> {
    pub(super) operand: &'a Bytes,
    pub(super) is_negated: bool,
    pub(super) is_digest: bool,
}

impl<'a> Comparison<'a> {
    pub(super) fn parse(option: &Bytes, operand: &'a Bytes) -> Option<Comparison<'a>> {
        let name =
            ["IFEQ", "IFNE", "IFDEQ", "IFDNE"].into_iter().find(|it| args::is(option, it))?;
        Some(Comparison {
            operand,
            is_negated: name.ends_with("NE"),
            is_digest: name.starts_with("IFD"),
        })
    }

    /// A missing key equals nothing.
    pub(super) fn holds(self, value: Option<&[u8]>) -> Result<bool, Stop> {
        let is_equal = match value {
            None => false,
            Some(value) if !self.is_digest => self.operand == value,
            Some(_) if self.operand.len() != 16 => {
                return Err("ERR must be exactly 16 hexadecimal characters".into());
            }
            Some(value) => args::is(self.operand, &digest_of(value)),
        };
        Ok(is_equal != self.is_negated)
    }
}

fn digest_of(value: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(value))
}

pub(super) fn digest(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(exec.text(key)?.map_or(Frame::Nil, |value| Frame::text(digest_of(&value))))
}

pub(super) fn delex(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let (key, option, operand) = match args {
        [_, key] => return exec.apply(key, &Command::Del),
        [_, key, option, operand] => (key, option, operand),
        _ => return Err(arity_error(args).into()),
    };
    let Some(live) = exec.get(key)? else { return Ok(Frame::Int(0)) };
    if live.content.kind().is_some() {
        return Err("ERR Key should be of string type if conditions are specified".into());
    }
    let comparison = Comparison::parse(option, operand);
    let comparison = comparison.ok_or("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")?;
    if comparison.holds(exec.text(key)?.as_deref())? {
        exec.apply(key, &Command::Del)
    } else {
        Ok(Frame::Int(0))
    }
}

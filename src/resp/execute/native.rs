//! Native commands: the string and expiry commands, which have an encoding of their own between nodes.

use crate::resp::state::Shared;
use bytes::Bytes;
use simpledynamo_data::{
    common::args::Failure,
    operation::{Command, Context, TypedCommand},
};
use simpledynamo_protocol::message::DataFormat;

impl Shared {
    /// Parses a native command. That encoding has only timestamps, so a command with a relative expiry
    /// keeps its arguments instead. Its time then counts from its execution, however long it waits.
    pub(crate) fn native_command(
        &self,
        name: &str,
        parse: fn(&[Bytes], Context) -> Result<Command, Failure>,
        args: &[Bytes],
    ) -> Result<Command, Failure> {
        let command = parse(args, self.context())?;
        if command.expiry().is_some()
            && !has_absolute_expiry(name, args)
            && self.node.peers.all_support(DataFormat::Collections)
        {
            return Ok(Command::Call(TypedCommand::new(args, 0)));
        }
        Ok(command)
    }
}

fn has_absolute_expiry(name: &str, args: &[Bytes]) -> bool {
    let is_option =
        |arg: &Bytes| arg.eq_ignore_ascii_case(b"EXAT") || arg.eq_ignore_ascii_case(b"PXAT");
    match name {
        "set" => args.iter().skip(3).any(is_option),
        "getex" => args.iter().skip(2).any(is_option),
        _ => name.ends_with("expireat"),
    }
}

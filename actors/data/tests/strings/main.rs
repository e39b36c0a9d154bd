//! String commands: replies, error texts and stored results, as Redis defines them.

mod expiry;
mod numbers;
mod values;

use simpledynamo_data::{
    dispatch::apply,
    operation::{Applied, Command, Context, Reply},
    value::Datum,
};

const NOW: u64 = 1_000_000;
const DELETED: Option<Datum> = Some(Datum::Tombstone { at: NOW });
const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

fn live(value: &str) -> Datum {
    Datum::Live { value: value.into(), expires_at: None }
}

fn until(value: &str, expires_at: u64) -> Datum {
    Datum::Live { value: value.into(), expires_at: Some(expires_at) }
}

/// Returns the reply and the new contents, if any, with values limited to 64 bytes.
fn run(command: Command, current: Option<&Datum>) -> (Reply, Option<Datum>) {
    run_within(64, command, current)
}

fn run_within(
    bytes_max: usize,
    command: Command,
    current: Option<&Datum>,
) -> (Reply, Option<Datum>) {
    let Applied { next, reply } = apply(&command, current, Context::new(NOW, bytes_max));
    (reply, next)
}

fn error(text: &str) -> (Reply, Option<Datum>) {
    (Reply::Error(text.to_owned()), None)
}

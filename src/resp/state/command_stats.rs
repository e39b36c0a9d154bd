//! Command statistics: calls, durations and errors per command, for `INFO` and `LATENCY`.
//!
//! The router measures the duration of a single-key command, so queueing in a pipeline does not
//! count. Other commands are timed from their start. Time spent blocked does not count.

use super::{Shared, Spec, increment};
use bytes::Bytes;
use simpledynamo_actors::common::metrics::{Histogram, HistogramSnapshot};
use simpledynamo_data::{frame::Frame, operation::Command};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

/// The limit on distinct error codes, because scripts can invent any number of them.
const ERROR_KINDS_MAX: usize = 128;
/// The error code under which all codes beyond [`ERROR_KINDS_MAX`] are counted.
const OTHER_ERRORS: &str = "OTHER";
/// The limit on logged arguments. If there are more, the last entry says how many were omitted.
const ARGUMENTS_MAX: usize = 32;
/// The limit on the logged length of one argument.
const ARGUMENT_BYTES_MAX: usize = 128;
/// A running command up to this size keeps its arguments without copying them.
const SMALL_BYTES: usize = 16 * 1024;
const REDACTED: Bytes = Bytes::from_static(b"(redacted)");

/// The data kept about a running command until its statistics are recorded.
pub(crate) struct CallRecord {
    pub(crate) spec: &'static Spec,
    /// The connection id.
    pub(crate) client: u64,
    /// The command name and arguments. Empty if the slow log is off.
    pub(crate) args: Vec<Bytes>,
}

impl CallRecord {
    pub(crate) fn new(
        spec: &'static Spec,
        client: u64,
        args: Option<Vec<Bytes>>,
        may_block: bool,
    ) -> CallRecord {
        let args = args.unwrap_or_default();
        // Arguments are slices of the input buffer. A large or blocking command would pin too much
        // of it, or for too long.
        let is_small = || args.iter().map(Bytes::len).sum::<usize>() <= SMALL_BYTES;
        let as_is = !may_block && args.len() <= ARGUMENTS_MAX && is_small();
        CallRecord { spec, client, args: if as_is { args } else { truncated(&args) } }
    }
}

/// Copies arguments for a log, truncating their number and their lengths as Redis does.
pub(crate) fn truncated(args: &[Bytes]) -> Vec<Bytes> {
    let shown = if args.len() > ARGUMENTS_MAX { ARGUMENTS_MAX - 1 } else { args.len() };
    let truncate = |arg: &Bytes| match arg.split_at_checked(ARGUMENT_BYTES_MAX) {
        Some((start, rest)) if !rest.is_empty() => {
            let more = format!("... ({} more bytes)", rest.len());
            Bytes::from([start, more.as_bytes()].concat())
        }
        _ => Bytes::copy_from_slice(arg),
    };
    let mut copies: Vec<Bytes> = args.iter().take(shown).map(truncate).collect();
    if shown < args.len() {
        copies.push(format!("... ({} more arguments)", args.len() - shown).into());
    }
    copies
}

/// Replaces the passwords among the arguments.
pub(crate) fn redacted(spec: &Spec, args: &[Bytes]) -> Vec<Bytes> {
    let is_auth = |arg: &Bytes| arg.eq_ignore_ascii_case(b"auth");
    let secret = match spec.name {
        "auth" => 1..args.len(),
        "acl|setuser" | "dynamo|catalog" => 3..args.len(),
        "hello" => args.iter().position(is_auth).map_or(0..0, |at| at + 1..at + 3),
        _ => 0..0,
    };
    let shown =
        |(at, arg): (usize, &Bytes)| if secret.contains(&at) { REDACTED } else { arg.clone() };
    args.iter().enumerate().map(shown).collect()
}

#[derive(Default)]
pub(crate) struct CommandCounters {
    pub(crate) calls: Cell<u64>,
    /// Calls that were refused before execution.
    pub(crate) rejected: Cell<u64>,
    /// Calls that were executed and returned an error.
    pub(crate) failed: Cell<u64>,
    times: Histogram,
}

impl CommandCounters {
    /// Returns the histogram of durations, in microseconds.
    pub(crate) fn times(&self) -> HistogramSnapshot {
        self.times.read()
    }
}

/// Counters by the address of the command's spec; comparing names would slow down every request.
type ByCommand = BTreeMap<*const Spec, (&'static str, Rc<CommandCounters>)>;

#[derive(Default)]
pub(crate) struct CommandStats {
    commands: RefCell<ByCommand>,
    errors: RefCell<BTreeMap<String, u64>>,
    pub(crate) hits: Cell<u64>,
    pub(crate) misses: Cell<u64>,
    pub(crate) expired: Cell<u64>,
}

impl CommandStats {
    fn of(&self, spec: &'static Spec) -> Rc<CommandCounters> {
        let mut commands = self.commands.borrow_mut();
        let (_, counters) =
            commands.entry(std::ptr::from_ref(spec)).or_insert_with(|| (spec.name, Rc::default()));
        Rc::clone(counters)
    }

    pub(crate) fn commands(&self) -> BTreeMap<&'static str, Rc<CommandCounters>> {
        self.commands.borrow().values().cloned().collect()
    }

    /// Returns the number of error replies per error code.
    pub(crate) fn errors(&self) -> BTreeMap<String, u64> {
        self.errors.borrow().clone()
    }

    pub(crate) fn reset(&self) {
        self.commands.take();
        self.errors.take();
        self.hits.set(0);
        self.misses.set(0);
        self.expired.set(0);
    }

    pub(crate) fn record_rejection(&self, spec: &'static Spec) {
        increment(&self.of(spec).rejected);
    }

    pub(crate) fn record_error(&self, text: &str) {
        let code = text.split(' ').next().unwrap_or_default();
        let mut errors = self.errors.borrow_mut();
        let known = errors.len() < ERROR_KINDS_MAX || errors.contains_key(code);
        let code = if known { code } else { OTHER_ERRORS };
        *errors.entry(code.to_owned()).or_default() += 1;
    }

    /// Counts a keyspace hit or miss, for those commands whose reply shows whether the key exists.
    pub(crate) fn record_lookup(&self, command: &Command, reply: &Frame) {
        let found = match (command, reply) {
            (Command::Get | Command::GetDel | Command::GetEx(_), Frame::Bulk(_)) => true,
            (Command::Get | Command::GetDel | Command::GetEx(_), Frame::Nil) => false,
            (Command::Call(call), Frame::Bulk(_) | Frame::Nil) if call.label() == "GETEX" => {
                *reply != Frame::Nil
            }
            (Command::Exists, Frame::Int(count)) => *count > 0,
            (Command::Ttl(_), Frame::Int(time)) => *time != -2,
            (Command::Type, Frame::Status(name)) => name != "none",
            _ => return,
        };
        increment(if found { &self.hits } else { &self.misses });
    }
}

impl Shared {
    /// Adds a finished command to the statistics, the latency monitor and the slow log.
    pub(crate) fn record_call(&self, record: CallRecord, took: Duration, reply: &Frame) {
        let counters = self.stats.of(record.spec);
        increment(&counters.calls);
        if matches!(reply, Frame::Error(_)) {
            increment(&counters.failed);
            if record.spec.group == "scripting" {
                self.record_script_denial(record.client, reply);
            }
        }
        counters.times.record_time(took);
        self.latency.record_call(&self.clock, record.spec, took);
        self.slow_log.record_call(self, record, took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::TABLE;

    fn args(line: &str) -> Vec<Bytes> {
        line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    }

    #[test]
    fn long_arguments_are_truncated() {
        assert_eq!(truncated(&args("SET a 1")), args("SET a 1"));
        let long = "v".repeat(200);
        let [_, _, value] = &truncated(&args(&format!("SET a {long}")))[..] else { panic!() };
        assert_eq!(value, &format!("{}... (72 more bytes)", "v".repeat(128)));
        let keys: Vec<_> = (0..32).map(|key| key.to_string()).collect();
        let many = args(&format!("MGET {}", keys.join(" ")));
        let short = truncated(&many);
        assert_eq!(
            (short.len(), &short[30], &short[31][..]),
            (32, &many[30], &b"... (2 more arguments)"[..])
        );
        assert_eq!(truncated(&many[..32]), many[..32]);
    }

    #[test]
    fn passwords_are_redacted() {
        for (raw, shown) in [
            ("AUTH secret", "AUTH (redacted)"),
            ("auth me secret", "auth (redacted) (redacted)"),
            ("HELLO 3 AUTH me secret SETNAME x", "HELLO 3 AUTH (redacted) (redacted) SETNAME x"),
            ("HELLO 3", "HELLO 3"),
            ("ACL SETUSER me on >secret", "ACL SETUSER me (redacted) (redacted)"),
            ("GET auth", "GET auth"),
        ] {
            let raw = args(raw);
            let spec = TABLE.look_up(&raw[0], &raw).unwrap();
            assert_eq!(redacted(spec, &raw), args(shown));
        }
    }

    #[test]
    fn distinct_error_codes_are_limited() {
        let stats = CommandStats::default();
        for kind in 0..1_000 {
            stats.record_error(&format!("KIND{kind} text"));
        }
        stats.record_error("KIND1 again");
        let errors = stats.errors();
        assert_eq!(errors.len(), ERROR_KINDS_MAX + 1);
        assert_eq!((errors["KIND1"], errors[OTHER_ERRORS]), (2, 1_000 - ERROR_KINDS_MAX as u64));
    }
}

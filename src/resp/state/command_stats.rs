//! Command statistics: calls, durations and errors per command, for `INFO` and `LATENCY`.
//!
//! The router measures the duration of a single-key command, so queueing in a pipeline does not
//! count. Other commands are timed from their start. Time spent blocked does not count.

use super::{Shared, dispatch::Spec, frame::Frame};
use bytes::Bytes;
use simpledynamo_actors::common::metrics::{Histogram, Reading};
use simpledynamo_data::operation::Command;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

/// The limit on distinct error codes, because scripts can invent any number of them.
const ERROR_KINDS_MAX: usize = 128;
/// The code that counts all errors beyond [`ERROR_KINDS_MAX`].
const OTHER_ERRORS: &str = "OTHER";
/// The limit on logged arguments. The last one states how many were omitted.
const ARGUMENTS_MAX: usize = 32;
/// The limit on the logged length of one argument.
const ARGUMENT_BYTES_MAX: usize = 128;
/// A running command up to this size keeps its arguments without copying them.
const SMALL_BYTES: usize = 16 * 1024;
const REDACTED: Bytes = Bytes::from_static(b"(redacted)");

/// The data kept about a running command until its statistics are recorded.
pub(super) struct Ticket {
    pub(super) spec: &'static Spec,
    /// The connection id.
    pub(super) client: u64,
    /// The command name and arguments. Empty if the slow log is off.
    pub(super) args: Vec<Bytes>,
}

impl Ticket {
    /// `args` is `None` if the slow log is off.
    pub(super) fn new(
        spec: &'static Spec,
        client: u64,
        args: Option<Vec<Bytes>>,
        lasts: bool,
    ) -> Ticket {
        let args = args.unwrap_or_default();
        // Arguments are slices of the input buffer. A large or blocking command would pin too much
        // of it, or for too long.
        let is_small = || args.iter().map(Bytes::len).sum::<usize>() <= SMALL_BYTES;
        let as_is = !lasts && args.len() <= ARGUMENTS_MAX && is_small();
        Ticket { spec, client, args: if as_is { args } else { shortened(&args) } }
    }
}

/// Copies arguments for a log, truncating their number and their lengths as Redis does.
pub(super) fn shortened(args: &[Bytes]) -> Vec<Bytes> {
    let shown = if args.len() > ARGUMENTS_MAX { ARGUMENTS_MAX - 1 } else { args.len() };
    let cut = |arg: &Bytes| match arg.split_at_checked(ARGUMENT_BYTES_MAX) {
        Some((start, rest)) if !rest.is_empty() => {
            let more = format!("... ({} more bytes)", rest.len());
            Bytes::from([start, more.as_bytes()].concat())
        }
        _ => Bytes::copy_from_slice(arg),
    };
    let mut kept: Vec<Bytes> = args.iter().take(shown).map(cut).collect();
    if shown < args.len() {
        kept.push(format!("... ({} more arguments)", args.len() - shown).into());
    }
    kept
}

/// Replaces the passwords among the arguments.
pub(super) fn without_secrets(spec: &Spec, args: &[Bytes]) -> Vec<Bytes> {
    let is_auth = |arg: &Bytes| arg.eq_ignore_ascii_case(b"auth");
    let secret = match spec.name {
        "auth" => 1..args.len(),
        "acl|setuser" => 3..args.len(),
        "hello" => args.iter().position(is_auth).map_or(0..0, |at| at + 1..at + 3),
        _ => 0..0,
    };
    let shown =
        |(at, arg): (usize, &Bytes)| if secret.contains(&at) { REDACTED } else { arg.clone() };
    args.iter().enumerate().map(shown).collect()
}

/// The counters of one command.
#[derive(Default)]
pub(super) struct CommandFigures {
    pub(super) calls: Cell<u64>,
    /// Calls that were refused before execution.
    pub(super) rejected: Cell<u64>,
    /// Calls that were executed and returned an error.
    pub(super) failed: Cell<u64>,
    times: Histogram,
}

impl CommandFigures {
    /// Returns the histogram of durations, in microseconds.
    pub(super) fn times(&self) -> Reading {
        self.times.read()
    }
}

/// Keyed by the address of the spec, because comparing names would slow down every request.
type ByCommand = BTreeMap<*const Spec, (&'static str, Rc<CommandFigures>)>;

/// The counters of all commands that have been called, and of all error codes.
#[derive(Default)]
pub(super) struct Account {
    commands: RefCell<ByCommand>,
    errors: RefCell<BTreeMap<String, u64>>,
    /// Keyspace hits and misses.
    pub(super) hits: Cell<u64>,
    pub(super) misses: Cell<u64>,
}

impl Account {
    fn of(&self, spec: &'static Spec) -> Rc<CommandFigures> {
        let mut commands = self.commands.borrow_mut();
        let (_, figures) =
            commands.entry(std::ptr::from_ref(spec)).or_insert_with(|| (spec.name, Rc::default()));
        Rc::clone(figures)
    }

    pub(super) fn commands(&self) -> BTreeMap<&'static str, Rc<CommandFigures>> {
        self.commands.borrow().values().cloned().collect()
    }

    /// Returns the number of error replies per error code.
    pub(super) fn errors(&self) -> BTreeMap<String, u64> {
        self.errors.borrow().clone()
    }

    pub(super) fn reset(&self) {
        self.commands.take();
        self.errors.take();
        self.hits.set(0);
        self.misses.set(0);
    }

    pub(super) fn rejected(&self, spec: &'static Spec) {
        super::count(&self.of(spec).rejected);
    }

    pub(super) fn error(&self, text: &str) {
        let code = text.split(' ').next().unwrap_or_default();
        let mut errors = self.errors.borrow_mut();
        let known = errors.len() < ERROR_KINDS_MAX || errors.contains_key(code);
        let code = if known { code } else { OTHER_ERRORS };
        *errors.entry(code.to_owned()).or_default() += 1;
    }

    /// Counts a keyspace hit or miss, for those commands whose reply shows whether the key exists.
    pub(super) fn looked_up(&self, command: &Command, reply: &Frame) {
        let found = match (command, reply) {
            (Command::Get | Command::GetDel | Command::GetEx(_), Frame::Bulk(_)) => true,
            (Command::Get | Command::GetDel | Command::GetEx(_), Frame::Nil) => false,
            (Command::Exists, Frame::Int(count)) => *count > 0,
            (Command::Ttl(_), Frame::Int(time)) => *time != -2,
            (Command::Type, Frame::Status(name)) => name != "none",
            _ => return,
        };
        super::count(if found { &self.hits } else { &self.misses });
    }
}

impl Shared {
    /// Records a finished command in the statistics, the latency monitor and the slow log.
    pub(super) fn ended(&self, ticket: Ticket, took: Duration, reply: &Frame) {
        let figures = self.account.of(ticket.spec);
        super::count(&figures.calls);
        if matches!(reply, Frame::Error(_)) {
            super::count(&figures.failed);
            if ticket.spec.group == "scripting" {
                self.script_ended(ticket.client, reply);
            }
        }
        figures.times.record_time(took);
        self.latency.ended(ticket.spec, took);
        self.slow_log.ended(self, ticket, took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::dispatch::look_up;

    fn args(line: &str) -> Vec<Bytes> {
        line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    }

    #[test]
    fn what_is_long_is_cut_and_says_so() {
        assert_eq!(shortened(&args("SET a 1")), args("SET a 1"));
        let long = "v".repeat(200);
        let [_, _, value] = &shortened(&args(&format!("SET a {long}")))[..] else { panic!() };
        assert_eq!(value, &format!("{}... (72 more bytes)", "v".repeat(128)));
        let keys: Vec<_> = (0..32).map(|key| key.to_string()).collect();
        let many = args(&format!("MGET {}", keys.join(" ")));
        let short = shortened(&many);
        assert_eq!(
            (short.len(), &short[30], &short[31][..]),
            (32, &many[30], &b"... (2 more arguments)"[..])
        );
        assert_eq!(shortened(&many[..32]), many[..32]);
    }

    #[test]
    fn passwords_are_left_out() {
        for (typed, shown) in [
            ("AUTH secret", "AUTH (redacted)"),
            ("auth me secret", "auth (redacted) (redacted)"),
            ("HELLO 3 AUTH me secret SETNAME x", "HELLO 3 AUTH (redacted) (redacted) SETNAME x"),
            ("HELLO 3", "HELLO 3"),
            ("ACL SETUSER me on >secret", "ACL SETUSER me (redacted) (redacted)"),
            ("GET auth", "GET auth"),
        ] {
            let typed = args(typed);
            let spec = look_up(&typed[0], &typed).unwrap();
            assert_eq!(without_secrets(spec, &typed), args(shown));
        }
    }

    #[test]
    fn invented_errors_take_no_endless_memory() {
        let account = Account::default();
        for kind in 0..1_000 {
            account.error(&format!("KIND{kind} text"));
        }
        account.error("KIND1 again");
        let errors = account.errors();
        assert_eq!(errors.len(), ERROR_KINDS_MAX + 1);
        assert_eq!((errors["KIND1"], errors[OTHER_ERRORS]), (2, 1_000 - ERROR_KINDS_MAX as u64));
    }
}

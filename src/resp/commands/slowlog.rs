//! `SLOWLOG`: reads and resets the slow log.

use super::{Action, Call, Failure, Frame, Spec, args, help_reply, spec};

const GROUP: &str = "server";
const FLAGS: &[&str] = &["admin", "loading", "stale"];
const DEFAULT_COUNT: usize = 10;

pub(super) const COMMANDS: &[Spec] =
    &[spec::container("slowlog", SUBCOMMANDS).about(GROUP, "2.2.12", "Manages the slow log.")];

const SUBCOMMANDS: &[Spec] = &[
    spec::admin("slowlog|get", -2, get).flags(FLAGS).about(
        GROUP,
        "2.2.12",
        "Returns the newest entries.",
    ),
    spec::admin("slowlog|len", 2, |call| {
        Ok(Action::Reply(Frame::length(call.shared.slow_log.entries.borrow().len())))
    })
    .flags(FLAGS)
    .about(GROUP, "2.2.12", "Returns the number of entries."),
    spec::admin("slowlog|reset", 2, |call| {
        call.shared.slow_log.entries.take();
        Ok(Action::Reply(Frame::Ok))
    })
    .flags(FLAGS)
    .about(GROUP, "2.2.12", "Clears the log."),
    spec::query("slowlog|help", 2, help).about(GROUP, "6.2.0", "Lists the subcommands."),
];

fn get(call: &mut Call<'_>) -> Result<Action, Failure> {
    let count = match call.args {
        [_, _] => Some(DEFAULT_COUNT),
        [_, _, count] => match args::integer(count) {
            Some(-1) => None,
            Some(count @ 0..) => usize::try_from(count).ok(),
            _ => return Err("ERR count should be greater than or equal to -1".into()),
        },
        _ => return Err(args::SYNTAX),
    };
    let entries = call.shared.slow_log.entries.borrow();
    let shown = entries.iter().take(count.unwrap_or(usize::MAX)).map(|entry| {
        Frame::Array(vec![
            Frame::count(entry.id),
            Frame::count(entry.at),
            Frame::count(u64::try_from(entry.took.as_micros()).unwrap_or(u64::MAX)),
            Frame::Array(entry.args.iter().map(|arg| Frame::bulk(arg)).collect()),
            Frame::text(entry.peer.clone()),
            Frame::bulk(&entry.name),
        ])
    });
    Ok(Action::Reply(Frame::Array(shown.collect())))
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = [
        "GET [<count>]: the newest entries, 10 by default, -1 for all",
        "LEN | RESET",
        "each entry has an id, Unix time, microseconds, arguments, the client's address and name",
    ];
    help_reply("SLOWLOG", &lines)
}

//! `COMMAND`: describes the command table to clients.

use super::{Action, Call, Failure, Frame, Spec, args, help_reply, spec};
use crate::execute::acl;
use simpledynamo_data::{
    acl::{Categories, CommandAccess},
    common::glob,
    dispatch::table,
};

const GROUP: &str = "server";

pub(super) const COMMANDS: &[Spec] = &[Spec {
    subcommands: SUBCOMMANDS,
    ..spec::keyless("command", -1, |call| {
        Ok(Action::Reply(Frame::Array(
            call.shared.table.commands().iter().map(|spec| info(spec)).collect(),
        )))
    })
    .flags(&["loading", "stale"])
    .about(GROUP, "2.8.13", "Describes the commands.")
}];

const SUBCOMMANDS: &[Spec] = &[
    spec::query("command|count", 2, |call| {
        Ok(Action::Reply(Frame::count(call.shared.table.commands().len() as u64)))
    })
    .about(GROUP, "2.8.13", "Returns the number of commands."),
    spec::query("command|info", -2, infos).about(GROUP, "2.8.13", "Describes commands."),
    spec::query("command|docs", -2, all_docs).about(GROUP, "7.0.0", "Documents commands."),
    spec::query("command|list", -2, names).about(GROUP, "7.0.0", "Returns the commands' names."),
    spec::query("command|getkeys", -4, getkeys).about(GROUP, "2.8.13", "Returns a command's keys."),
    spec::query("command|help", 2, command_help).about(GROUP, "5.0.0", "Lists the subcommands."),
];

fn infos(call: &mut Call<'_>) -> Result<Action, Failure> {
    let specs = selected_specs(call)?.map(|found| found.map_or(Frame::Nil, info));
    Ok(Action::Reply(Frame::Array(specs.collect())))
}

fn all_docs(call: &mut Call<'_>) -> Result<Action, Failure> {
    Ok(Action::Reply(Frame::Map(selected_specs(call)?.flatten().map(docs).collect())))
}

fn command_help(_: &mut Call<'_>) -> Result<Action, Failure> {
    help_reply(
        "COMMAND",
        &[
            "(no subcommand) | COUNT | INFO [<name> ...] | DOCS [<name> ...]",
            "LIST [FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]",
            "GETKEYS <command> [<arg> ...]",
        ],
    )
}

/// Returns the specs of the named commands, or all specs if no name is given.
fn selected_specs(call: &Call<'_>) -> Result<impl Iterator<Item = Option<&'static Spec>>, Failure> {
    /// Limits the size of the reply. The command table has fewer entries than this.
    const NAMES_MAX: usize = 1_024;
    let specs: Vec<_> = match call.args.get(2..).unwrap_or_default() {
        [] => call.shared.table.commands().iter().copied().map(Some).collect(),
        names if names.len() <= NAMES_MAX => {
            names.iter().map(|name| call.shared.table.find(name)).collect()
        }
        _ => return Err(format!("ERR more than {NAMES_MAX} command names: ask for fewer").into()),
    };
    Ok(specs.into_iter())
}

fn names(call: &mut Call<'_>) -> Result<Action, Failure> {
    let list = |fits: &dyn Fn(&Spec) -> bool| {
        let all = call.shared.table.with_subcommands();
        let names = all.filter(|spec| fits(spec)).map(|spec| Frame::text(spec.name));
        Ok(Action::Reply(Frame::Array(names.collect())))
    };
    match call.args {
        [_, _] => list(&|_| true),
        [_, _, by, kind, wanted] if args::is(by, "FILTERBY") => {
            if args::is(kind, "PATTERN") {
                glob::check_length(wanted.len())?;
                list(&|spec| glob::matches(wanted, spec.name.as_bytes(), true))
            } else if args::is(kind, "ACLCAT") {
                let category = Categories::named(wanted).unwrap_or_default();
                list(&|spec| acl::categories(spec).intersects(category))
            } else if args::is(kind, "MODULE") {
                list(&|_| false)
            } else {
                Err(args::SYNTAX)
            }
        }
        _ => Err(args::SYNTAX),
    }
}

/// Builds the `COMMAND INFO` entry: name, arity, flags, first key, last key, step, ACL categories,
/// tips, key specifications, subcommands.
fn info(spec: &Spec) -> Frame {
    let (first, last, step) = spec.keys;
    let status = |text: &&'static str| Frame::Status((*text).into());
    let category = |name: &'static str| Frame::Status(format!("@{name}").into());
    Frame::Array(vec![
        Frame::text(spec.name),
        Frame::Int(spec.arity),
        Frame::Set(spec.flags.iter().map(status).collect()),
        Frame::Int(first),
        Frame::Int(last),
        Frame::Int(step),
        Frame::Set(acl::categories(spec).names().map(category).collect()),
        Frame::Array(Vec::new()),
        Frame::Array(Vec::new()),
        Frame::Array(spec.subcommands.iter().map(info).collect()),
    ])
}

fn docs(spec: &'static Spec) -> (Frame, Frame) {
    let mut entries = vec![
        (Frame::text("summary"), Frame::text(spec.summary)),
        (Frame::text("since"), Frame::text(spec.since)),
        (Frame::text("group"), Frame::text(spec.group)),
    ];
    if !spec.subcommands.is_empty() {
        let subcommands = spec.subcommands.iter().map(docs).collect();
        entries.push((Frame::text("subcommands"), Frame::Map(subcommands)));
    }
    (Frame::text(spec.name), Frame::Map(entries))
}

fn getkeys(call: &mut Call<'_>) -> Result<Action, Failure> {
    let raw = call.args.get(2..).unwrap_or_default();
    let spec = raw.first().and_then(|name| call.shared.table.find(name));
    let spec = spec.ok_or("ERR Invalid command specified")?;
    // `EVALSHA` and `FCALL` have the same key positions as `EVAL`.
    let data =
        table::find(spec.name.replace("evalsha", "eval").replace("fcall", "eval").as_bytes());
    let (first, last, step) = spec.keys;
    if first == 0 && !data.is_some_and(|data| data.has("movablekeys")) {
        return Err("ERR The command has no key arguments".into());
    }
    if !spec.takes(raw.len()) {
        return Err("ERR Invalid number of arguments specified for command".into());
    }
    if let Some(data) = data {
        let keys = CommandAccess::of(data, raw).keys;
        if keys.is_empty() && !data.has("no_mandatory_keys") {
            return Err("ERR Invalid arguments specified for command".into());
        }
        return Ok(Action::Reply(Frame::Array(
            keys.iter().map(|(key, _)| Frame::bulk(key)).collect(),
        )));
    }
    let index = |at: i64| usize::try_from(at).unwrap_or(0);
    let end = if last < 0 { raw.len() } else { index(last) + 1 };
    let range = raw.get(index(first)..end).unwrap_or_default();
    let keys = range.iter().step_by(index(step).max(1));
    Ok(Action::Reply(Frame::Array(keys.map(|key| Frame::Bulk((&key[..]).into())).collect())))
}

//! Command dispatch: looks a command up, checks whether the connection may run it, and then calls
//! its handler or queues it for `EXEC`.

pub(super) use super::call::Call;
use super::{
    Shared, acl,
    args::{self, Failure},
    channels, clients, config, connection, count, data, dynamo,
    frame::{Frame, Protocol},
    info, introspect, keys, latency, monitor, scripts, server,
    session::Session,
    several, slowlog, transactions,
};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use simpledynamo_data::{
    dispatch::table::{self, CommandSpec, How, Shape},
    operation::Command,
    value::Key,
};
use std::{fmt, rc::Rc, sync::LazyLock};

/// The result of a command handler, which the connection's pipeline carries out.
pub(super) enum Action {
    /// An immediate reply.
    Reply(Frame),
    /// An immediate reply, after which the connection closes.
    Close(Frame),
    /// Closes the connection without a reply.
    Hang,
    /// A single-key command for the key's coordinator.
    Single { key: Key, command: Command, shape: Shape },
    /// A task that starts after all earlier commands of the connection have finished.
    Task(LocalBoxFuture<'static, Frame>),
    /// Like `Task`, but it may block until the connection closes.
    Wait(LocalBoxFuture<'static, Frame>),
}

pub(super) type Run = fn(&mut Call<'_>) -> Result<Action, Failure>;

pub(super) struct Spec {
    pub(super) name: &'static str,
    pub(super) arity: i64,
    pub(super) flags: &'static [&'static str],
    pub(super) keys: (i64, i64, i64),
    pub(super) group: &'static str,
    pub(super) since: &'static str,
    pub(super) summary: &'static str,
    pub(super) run: Run,
    pub(super) subcommands: &'static [Spec],
    pub(super) data: Option<&'static CommandSpec<How>>,
}

impl fmt::Debug for Spec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

const OWN: &[&str] = &["noscript", "loading", "stale"];
const ADMIN: &[&str] = &["admin", "noscript", "loading", "stale"];
const TELLS: &[&str] = &["loading", "stale"];

impl Spec {
    pub(super) const fn read(name: &'static str, arity: i64, run: Run) -> Spec {
        let flags = &["readonly", "fast"];
        Spec {
            name,
            arity,
            flags,
            keys: (1, 1, 1),
            group: "string",
            since: "",
            summary: "",
            run,
            subcommands: &[],
            data: None,
        }
    }

    fn of(data: &'static CommandSpec<How>) -> Spec {
        let CommandSpec { name, arity, flags, keys, group, since, summary, .. } = *data;
        let data = Some(data);
        let run = data::call;
        Spec { name, arity, flags, keys, group, since, summary, run, subcommands: &[], data }
    }

    pub(super) const fn write(name: &'static str, arity: i64, run: Run) -> Spec {
        Spec { flags: &["write", "fast"], ..Spec::read(name, arity, run) }
    }

    pub(super) const fn plain(name: &'static str, arity: i64, run: Run) -> Spec {
        let flags = &["loading", "stale", "fast"];
        Spec { flags, keys: (0, 0, 0), ..Spec::read(name, arity, run) }
    }

    pub(super) const fn own(name: &'static str, arity: i64, run: Run) -> Spec {
        Spec { flags: OWN, ..Spec::plain(name, arity, run) }
    }

    pub(super) const fn admin(name: &'static str, arity: i64, run: Run) -> Spec {
        Spec { flags: ADMIN, ..Spec::plain(name, arity, run) }
    }

    pub(super) const fn tells(name: &'static str, arity: i64, run: Run) -> Spec {
        Spec { flags: TELLS, ..Spec::plain(name, arity, run) }
    }

    pub(super) const fn container(name: &'static str, subcommands: &'static [Spec]) -> Spec {
        let run: Run = |call| Err(call.wrong_arguments());
        Spec { flags: &[], subcommands, ..Spec::plain(name, -2, run) }
    }

    pub(super) const fn keys(self, first: i64, last: i64, step: i64) -> Spec {
        Spec { keys: (first, last, step), ..self }
    }

    pub(super) const fn flags(self, flags: &'static [&'static str]) -> Spec {
        Spec { flags, ..self }
    }

    pub(super) const fn about(
        self,
        group: &'static str,
        since: &'static str,
        summary: &'static str,
    ) -> Spec {
        Spec { group, since, summary, ..self }
    }

    pub(super) fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    fn subcommand(&self, typed: &[u8]) -> Option<&'static Spec> {
        let own = self.name.len() + "|".len();
        self.subcommands.iter().find(|subcommand| {
            let name = subcommand.name.as_bytes().get(own..);
            name.is_some_and(|name| name.eq_ignore_ascii_case(typed))
        })
    }

    pub(super) fn takes(&self, arguments: usize) -> bool {
        let arguments = i64::try_from(arguments).unwrap_or(i64::MAX);
        if self.arity < 0 { arguments >= -self.arity } else { arguments == self.arity }
    }
}

static DATA: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    table::TABLE.iter().filter(|spec| !spec.name.contains('|')).map(Spec::of).collect()
});

pub(super) static TABLE: LazyLock<Vec<&'static Spec>> = LazyLock::new(|| {
    let families = [
        several::COMMANDS,
        keys::COMMANDS,
        connection::COMMANDS,
        clients::COMMANDS,
        transactions::COMMANDS,
        scripts::COMMANDS,
        channels::COMMANDS,
        introspect::COMMANDS,
        acl::COMMANDS,
        config::COMMANDS,
        info::COMMANDS,
        server::COMMANDS,
        slowlog::COMMANDS,
        latency::COMMANDS,
        monitor::COMMANDS,
        dynamo::COMMANDS,
    ];
    let mut table: Vec<_> = families.into_iter().flatten().chain(DATA.iter()).collect();
    table.sort_by_key(|spec| spec.name);
    table.dedup_by_key(|spec| spec.name);
    table
});

pub(super) fn find(name: &[u8]) -> Option<&'static Spec> {
    if let Some(bar) = name.iter().position(|byte| *byte == b'|') {
        let (command, subcommand) = name.split_at(bar);
        return find(command)?.subcommand(subcommand.get(1..)?);
    }
    let folded = name.iter().map(u8::to_ascii_lowercase);
    let at = TABLE.binary_search_by(|spec| spec.name.bytes().cmp(folded.clone())).ok()?;
    TABLE.get(at).copied()
}

/// Returns the action for a command, and its spec if the handler was called. The spec is `None` if
/// the command was refused or queued for `EXEC`.
pub(super) fn dispatch(
    shared: &Rc<Shared>,
    session: &mut Session,
    args: &[Bytes],
) -> (Action, Option<&'static Spec>) {
    count(&shared.commands);
    shared.node.metrics.client_commands.increment();
    let Some(name) = args.first() else { return (Action::Reply(Frame::error(args::SYNTAX)), None) };
    // Cross-protocol attack: a web page can make a browser send an HTTP request to this port, and
    // its body would be parsed as commands.
    if args::is(name, "post") || args::is(name, "host:") {
        let peer = session.ends.peer;
        let line = || format!("client {peer} closed: it sent an HTTP request to the client port");
        shared.lines.http.warn(line);
        return (Action::Hang, None);
    }
    let latest = session.activity.latest.get();
    let found = match latest.filter(|spec| args::is(name, spec.name)) {
        Some(spec) => Ok(spec),
        None => look_up(name, args),
    };
    let spec = match found {
        Ok(spec) => {
            let is_whole = spec.subcommands.is_empty() && spec.name.len() == name.len();
            session.activity.latest.set(is_whole.then_some(spec));
            spec
        }
        Err(failure) => {
            session.refuse_command();
            return (Action::Reply(Frame::Error(failure)), None);
        }
    };
    if let Err(failure) = admit(shared, session, spec, args) {
        shared.account.rejected(spec);
        let failure = transactions::refused(session, spec, args, failure);
        return (Action::Reply(Frame::Error(failure)), None);
    }
    let mut call = Call { shared, session, spec, args };
    if let Some(queued) = call.session.activity.queued.get()
        && !transactions::acts_at_once(spec.name)
    {
        let reply = match transactions::queue(&call) {
            Ok(reply) => {
                call.session.activity.queued.set(Some(queued + 1));
                reply
            }
            Err(failure) => {
                call.session.refuse_command();
                Frame::Error(failure)
            }
        };
        return (Action::Reply(reply), None);
    }
    if shared.monitors.is_on() {
        shared.monitors.show(call.session, spec, args);
    }
    let action = (spec.run)(&mut call);
    (action.unwrap_or_else(|failure| Action::Reply(Frame::Error(failure))), Some(spec))
}

/// Checks arity, authentication, permissions, and the state of the node and the connection.
fn admit(
    shared: &Shared,
    session: &Session,
    spec: &'static Spec,
    args: &[Bytes],
) -> Result<(), Failure> {
    if !spec.takes(args.len()) {
        return Err(args::wrong_arguments(spec.name));
    }
    session.activity.command.set(spec.name);
    if !session.authenticated && !spec.has("no_auth") && !session.user.rules().is_open() {
        return Err("NOAUTH Authentication required.".into());
    }
    if !session.user.may_all() && !spec.has("no_auth") {
        shared.permit(session, spec, args)?;
    }
    if shared.loading.get() && !spec.has("loading") {
        return Err(
            "LOADING this node is starting and is checking its identity with its peers; retry, or use another node"
                .into(),
        );
    }
    if session.protocol == Protocol::Resp2
        && session.inbox.is_listening()
        && !channels::may_send(spec.name)
    {
        return Err(channels::refused(spec.name));
    }
    if session.inbox.monitors.get() && (spec.has("write") || spec.has("readonly")) {
        return Err(monitor::NO_KEYS);
    }
    Ok(())
}

pub(super) fn look_up(name: &Bytes, args: &[Bytes]) -> Result<&'static Spec, Failure> {
    let spec = find(name).filter(|_| !name.contains(&b'|')).ok_or_else(|| unknown(name, args))?;
    match args.get(1) {
        Some(typed) if !spec.subcommands.is_empty() => spec.subcommand(typed).ok_or_else(|| {
            let (typed, command) = (args::text(typed), spec.name.to_ascii_uppercase());
            format!("ERR unknown subcommand '{typed}'. Try {command} HELP.").into()
        }),
        _ => Ok(spec),
    }
}

/// Builds the reply to a `HELP` subcommand.
pub(super) fn help(command: &str, lines: &[&'static str]) -> Result<Action, Failure> {
    let head = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines = lines.iter().map(|line| Frame::Status((*line).into()));
    let lines = std::iter::once(Frame::Status(head.into())).chain(lines).collect();
    Ok(Action::Reply(Frame::Array(lines)))
}

/// Redis's error for an unknown command, with the truncated name and arguments.
fn unknown(name: &[u8], args: &[Bytes]) -> Failure {
    const SHOWN: usize = 128;
    let cut = |bytes: &[u8], most: usize| args::text(bytes.get(..most).unwrap_or(bytes));
    let mut shown = String::new();
    for arg in args.iter().skip(1) {
        if shown.len() >= SHOWN {
            break;
        }
        shown.push_str(&format!("'{}' ", cut(arg, SHOWN - shown.len())));
    }
    format!("ERR unknown command '{}', with args beginning with: {shown}", cut(name, SHOWN)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_there_once_and_can_be_found() {
        for pair in TABLE.windows(2) {
            assert!(pair[0].name < pair[1].name, "{}", pair[0].name);
        }
        for spec in TABLE.iter() {
            assert!(std::ptr::eq(find(spec.name.to_uppercase().as_bytes()).unwrap(), *spec));
            assert!(!spec.summary.is_empty() && !spec.since.is_empty(), "{}", spec.name);
            for subcommand in spec.subcommands {
                assert!(std::ptr::eq(find(subcommand.name.as_bytes()).unwrap(), subcommand));
                assert!(!subcommand.summary.is_empty() && !subcommand.since.is_empty());
                assert!(subcommand.subcommands.is_empty(), "{}", subcommand.name);
            }
        }
        for none in ["nosuch", "get|x", "client|nosuch", "client|", "|", "client|list|x"] {
            assert!(find(none.as_bytes()).is_none(), "{none}");
        }
    }
}

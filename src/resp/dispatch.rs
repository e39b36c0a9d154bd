//! The table of commands, and the way from a command's arguments to an [`Action`].
//!
//! Each family of commands has its own file here or in `actors/data/src/families/`, and lists its
//! commands there with name, arity, flags and key positions. The checks here, `COMMAND` and its
//! help all use that one list.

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

/// What a command leads to.
pub(super) enum Action {
    /// An answer at once.
    Reply(Frame),
    /// An answer at once, the connection's last.
    Close(Frame),
    /// The connection is closed without a reply.
    Hang,
    /// A command on one key, for its coordinator.
    Single { key: Key, command: Command, shape: Shape },
    /// A task that begins once all earlier commands of the connection have ended.
    Task(LocalBoxFuture<'static, Frame>),
    /// A task that may never end by itself: it ends with the connection.
    Wait(LocalBoxFuture<'static, Frame>),
}

/// A family's function for one command.
pub(super) type Run = fn(&mut Call<'_>) -> Result<Action, Failure>;

/// One command of the table. Arity, flags and key positions mean what they mean in `COMMAND INFO`.
pub(super) struct Spec {
    /// In lower case; a subcommand's with its command's before it: `client|list`.
    pub(super) name: &'static str,
    /// Number of arguments, including the name. If negative: at least so many.
    pub(super) arity: i64,
    pub(super) flags: &'static [&'static str],
    /// First key, last key (negative: from the end), step; zeros for none.
    pub(super) keys: (i64, i64, i64),
    pub(super) group: &'static str,
    pub(super) since: &'static str,
    pub(super) summary: &'static str,
    pub(super) run: Run,
    /// Its subcommands, which its first argument chooses from. Empty for most commands.
    pub(super) subcommands: &'static [Spec],
    /// Its entry in the table of commands on keys, if it is one of them.
    pub(super) data: Option<&'static CommandSpec<How>>,
}

impl fmt::Debug for Spec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Flags of subcommands that only look at a connection, or change it.
const OWN: &[&str] = &["noscript", "loading", "stale"];
/// Flags of subcommands that concern the node or other connections.
const ADMIN: &[&str] = &["admin", "noscript", "loading", "stale"];
/// Flags of subcommands that only explain.
const TELLS: &[&str] = &["loading", "stale"];

impl Spec {
    /// A command that reads its first argument's key.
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

    /// A command on keys.
    fn of(data: &'static CommandSpec<How>) -> Spec {
        let CommandSpec { name, arity, flags, keys, group, since, summary, .. } = *data;
        let data = Some(data);
        let run = data::call;
        Spec { name, arity, flags, keys, group, since, summary, run, subcommands: &[], data }
    }

    /// A command that writes its first argument's key.
    pub(super) const fn write(name: &'static str, arity: i64, run: Run) -> Spec {
        Spec { flags: &["write", "fast"], ..Spec::read(name, arity, run) }
    }

    /// A command without keys, allowed while the node is starting.
    pub(super) const fn plain(name: &'static str, arity: i64, run: Run) -> Spec {
        let flags = &["loading", "stale", "fast"];
        Spec { flags, keys: (0, 0, 0), ..Spec::read(name, arity, run) }
    }

    /// A subcommand that only looks at its own connection, or changes it.
    pub(super) const fn own(name: &'static str, arity: i64, run: Run) -> Spec {
        Spec { flags: OWN, ..Spec::plain(name, arity, run) }
    }

    /// A subcommand that concerns the node or other connections.
    pub(super) const fn admin(name: &'static str, arity: i64, run: Run) -> Spec {
        Spec { flags: ADMIN, ..Spec::plain(name, arity, run) }
    }

    /// A subcommand that only explains.
    pub(super) const fn tells(name: &'static str, arity: i64, run: Run) -> Spec {
        Spec { flags: TELLS, ..Spec::plain(name, arity, run) }
    }

    /// A command that only chooses one of its subcommands.
    pub(super) const fn container(name: &'static str, subcommands: &'static [Spec]) -> Spec {
        // Its arity demands a subcommand, and then the function of the subcommand is called
        // instead.
        let run: Run = |call| Err(call.wrong_arguments());
        Spec { flags: &[], subcommands, ..Spec::plain(name, -2, run) }
    }

    /// Where its keys are.
    pub(super) const fn keys(self, first: i64, last: i64, step: i64) -> Spec {
        Spec { keys: (first, last, step), ..self }
    }

    /// Its flags.
    pub(super) const fn flags(self, flags: &'static [&'static str]) -> Spec {
        Spec { flags, ..self }
    }

    /// Its group, the version it came with and what it does.
    pub(super) const fn about(
        self,
        group: &'static str,
        since: &'static str,
        summary: &'static str,
    ) -> Spec {
        Spec { group, since, summary, ..self }
    }

    /// Whether it has this flag.
    pub(super) fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    /// Its subcommand of this name, in upper or lower case.
    fn subcommand(&self, typed: &[u8]) -> Option<&'static Spec> {
        let own = self.name.len() + "|".len();
        self.subcommands.iter().find(|subcommand| {
            let name = subcommand.name.as_bytes().get(own..);
            name.is_some_and(|name| name.eq_ignore_ascii_case(typed))
        })
    }

    /// Whether it takes so many arguments, the name included.
    pub(super) fn takes(&self, arguments: usize) -> bool {
        let arguments = i64::try_from(arguments).unwrap_or(i64::MAX);
        if self.arity < 0 { arguments >= -self.arity } else { arguments == self.arity }
    }
}

/// The commands on keys. Names with a bar are for this program's own use.
static DATA: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    table::TABLE.iter().filter(|spec| !spec.name.contains('|')).map(Spec::of).collect()
});

/// All commands, sorted by name. If a command is in a family here and in `DATA`, the family here
/// has a way of its own for it and wins.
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
    // The first of two with one name stays.
    table.sort_by_key(|spec| spec.name);
    table.dedup_by_key(|spec| spec.name);
    table
});

/// The command of this name, in upper or lower case; `client|list` is a subcommand's.
pub(super) fn find(name: &[u8]) -> Option<&'static Spec> {
    if let Some(bar) = name.iter().position(|byte| *byte == b'|') {
        let (command, subcommand) = name.split_at(bar);
        return find(command)?.subcommand(subcommand.get(1..)?);
    }
    let folded = name.iter().map(u8::to_ascii_lowercase);
    let at = TABLE.binary_search_by(|spec| spec.name.bytes().cmp(folded.clone())).ok()?;
    TABLE.get(at).copied()
}

/// From a command's arguments to what is to be done, and the command where it was begun: it was not where it was refused, or
/// waits for EXEC.
pub(super) fn dispatch(
    shared: &Rc<Shared>,
    session: &mut Session,
    args: &[Bytes],
) -> (Action, Option<&'static Spec>) {
    count(&shared.commands);
    shared.node.metrics.client_commands.increment();
    let Some(name) = args.first() else { return (Action::Reply(Frame::error(args::SYNTAX)), None) };
    // A web page can make a browser send these lines. What follows them would be taken for
    // commands.
    if args::is(name, "post") || args::is(name, "host:") {
        let peer = session.ends.peer;
        let line = || format!("client {peer} speaks HTTP to the client port; closed");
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

/// Whether a command may be begun now, on this connection and with so many arguments.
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
            "LOADING this node is starting and asks its peers who it was; try again or ask another"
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

/// The command, or the subcommand that its first argument names.
pub(super) fn look_up(name: &Bytes, args: &[Bytes]) -> Result<&'static Spec, Failure> {
    // A subcommand is not called by its full name.
    let spec = find(name).filter(|_| !name.contains(&b'|')).ok_or_else(|| unknown(name, args))?;
    match args.get(1) {
        Some(typed) if !spec.subcommands.is_empty() => spec.subcommand(typed).ok_or_else(|| {
            let (typed, command) = (args::text(typed), spec.name.to_ascii_uppercase());
            format!("ERR unknown subcommand '{typed}'. Try {command} HELP.").into()
        }),
        _ => Ok(spec),
    }
}

/// The usual answer to HELP.
pub(super) fn help(command: &str, lines: &[&'static str]) -> Result<Action, Failure> {
    let head = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines = lines.iter().map(|line| Frame::Status((*line).into()));
    let lines = std::iter::once(Frame::Status(head.into())).chain(lines).collect();
    Ok(Action::Reply(Frame::Array(lines)))
}

/// The usual text: the name and the first arguments, cut.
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

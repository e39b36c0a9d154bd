//! Whether a user may do what a command asks for, and the end of what he may do no longer.
//!
//! A user who may do everything costs a command one look at a flag. Any other user's command is checked with its keys and
//! channels: before it begins, when it is queued, again at EXEC, and between two tries of a command that waits. What his
//! scripts call is checked where it is executed, by rules that travel with the script.

use super::{
    Shared,
    args::Failure,
    channels::Subscription,
    denials::{DenialContext, DenialReason},
    dispatch::{self, Call, Spec},
    session::Session,
    transactions::QueuedCommand,
};
use crate::users::User;
use bytes::Bytes;
use simpledynamo_data::{
    acl::{AnyKey, Categories, Denial, KeyUse, Touched},
    dispatch::{script, table},
    refused_in_exec,
};
use std::sync::Arc;

/// The categories of a command.
pub(super) fn categories(spec: &Spec) -> Categories {
    // As in Redis, a command that only chooses a subcommand is in no group.
    let group = if spec.subcommands.is_empty() { spec.group } else { "" };
    Categories::of(spec.name, spec.flags, group)
}

/// What a call touches, its name first among the arguments.
pub(super) fn touched(spec: &'static Spec, args: &[Bytes]) -> Touched {
    // EVALSHA has its keys where EVAL has them.
    let name = match spec.name {
        "evalsha" => "eval",
        "evalsha_ro" => "eval_ro",
        name => name,
    };
    let on_keys = spec.data.or_else(|| table::find(name.as_bytes()));
    let mut touched = on_keys.map(|data| Touched::of(data, args)).unwrap_or_default();
    touched.categories = categories(spec);
    if on_keys.is_none_or(|data| data.name != spec.name) {
        touched.name = spec.name.into();
    }
    let rest = args.get(1..).unwrap_or_default();
    let keys = |names: &[Bytes], does| names.iter().map(|name| (name.clone(), does)).collect();
    let channels =
        |names: &[Bytes], is_pattern| names.iter().map(|name| (name.clone(), is_pattern)).collect();
    // Behind the subcommand's name.
    let key = args.get(2..3).unwrap_or_default();
    match spec.name {
        "watch" => touched.keys = keys(rest, KeyUse::ASKS),
        "subscribe" | "ssubscribe" => touched.channels = channels(rest, false),
        "psubscribe" => touched.channels = channels(rest, true),
        "spublish" => touched.channels = channels(args.get(1..2).unwrap_or_default(), false),
        "dynamo|all" | "dynamo|dump" => touched.reads_any = Some(AnyKey::Command),
        "dynamo|local" if key.is_empty() => touched.reads_any = Some(AnyKey::Command),
        "dynamo|local" | "dynamo|look" | "dynamo|watch" => touched.keys = keys(key, KeyUse::READS),
        "dynamo|call" | "dynamo|ask" => touched.keys = keys(key, KeyUse::CHANGES),
        "dynamo|where" => touched.keys = keys(key, KeyUse::ASKS),
        _ => {}
    }
    touched.first = rest.first().cloned();
    touched
}

/// Whether a user may make a call.
///
/// # Errors
/// The client's error.
fn check(user: &User, touched: &Touched) -> Result<(), (Denial, Failure)> {
    let Err(denial) = user.check(touched) else { return Ok(()) };
    let name = String::from_utf8_lossy(user.name());
    let text = denial.text(&name, &touched.name, false);
    let code = if matches!(denial, Denial::SortOption(_)) { "ERR" } else { "NOPERM" };
    Err((denial, format!("{code} {text}").into()))
}

impl Shared {
    /// Whether a connection may make a call; if not, that is noted.
    ///
    /// # Errors
    /// The client's error.
    pub(super) fn permit(
        &self,
        session: &Session,
        spec: &'static Spec,
        args: &[Bytes],
    ) -> Result<(), Failure> {
        let touched = touched(spec, args);
        check(&session.user, &touched).map_err(|(denial, text)| {
            let context = if session.in_transaction() {
                session.transaction.fail();
                DenialContext::Transaction
            } else {
                DenialContext::Command
            };
            self.denials.note(session, context, DenialReason::of(&denial, &touched.name));
            text
        })
    }

    /// Ends connections whose users are gone or off, and those that listen to what their users may not hear any more.
    /// Returns whether the asking one, if any, is to end, too.
    pub(super) fn enforce(&self, me: Option<u64>) -> bool {
        let (_, with_me) = self.end_connections(me, |session| {
            if !session.authenticated {
                return false;
            }
            let rules = session.user.rules();
            let may_hear = |(kind, name): &(Subscription, Bytes)| {
                rules.rights.allow_channel(name, *kind == Subscription::Pattern)
            };
            let hears = || session.inbox.listens.borrow().iter().all(may_hear);
            let monitors = || {
                let call = dispatch::find(b"monitor").map(|spec| touched(spec, &[]));
                !session.inbox.monitors.get()
                    || call.is_some_and(|call| rules.rights.check(&call).is_ok())
            };
            !rules.is_on || !hears() || !monitors()
        });
        with_me
    }

    /// Ends the connections that `ends` names. Returns how many they are, and whether the asking one is among them: that one
    /// is to end with its reply. It stays in the list until its client has that: the node finds it there when it stops.
    pub(super) fn end_connections(
        &self,
        me: Option<u64>,
        ends: impl Fn(&Session) -> bool,
    ) -> (usize, bool) {
        let mut clients = self.clients.borrow_mut();
        let before = clients.len();
        clients.retain(|id, session| {
            let ends = Some(*id) != me && ends(session);
            if ends {
                session.inbox.end();
            }
            !ends
        });
        let with_me = me.and_then(|me| clients.get(&me)).is_some_and(ends);
        (before - clients.len() + usize::from(with_me), with_me)
    }
}

/// Whether the user may still make a call that has begun before, with its arguments.
pub(super) fn later(call: &Call<'_>, args: Vec<Bytes>) -> impl Fn() -> Result<(), Failure> + use<> {
    let (user, spec) = (Arc::clone(&call.session.user), call.spec);
    move || {
        if user.may_all() {
            return Ok(());
        }
        check(&user, &touched(spec, &args)).map_err(|(_, text)| text)
    }
}

/// EVAL or EVAL_RO with its arguments, as this user may have it executed.
pub(super) fn script_of(user: &User, args: Vec<Bytes>) -> Vec<Bytes> {
    if user.may_all() { args } else { script::for_user(&args, user.name(), &user.rules().rights) }
}

/// The commands of a transaction as its user may have them executed now: his rights may have changed since he sent them.
pub(super) fn at_exec(call: &Call<'_>, queued: Vec<QueuedCommand>) -> Vec<Vec<Bytes>> {
    let user = &call.session.user;
    if user.may_all() {
        return queued.into_iter().map(|queued| queued.args).collect();
    }
    let allowed = |QueuedCommand { spec, args }: QueuedCommand| {
        let touched = touched(spec, &args);
        let Err((denial, _)) = check(user, &touched) else {
            return if spec.name.starts_with("eval") { script_of(user, args) } else { args };
        };
        let why = match &denial {
            Denial::Command => "no permission to execute the command or subcommand",
            Denial::Key(_) | Denial::SortOption(_) => "no permission to touch the specified keys",
            Denial::Channel(_) => "no permission to access one of the channels used as arguments",
        };
        let reason = DenialReason::of(&denial, &touched.name);
        call.shared.denials.note(call.session, DenialContext::Transaction, reason);
        refused_in_exec(format!("{CHANGED}{why}"))
    };
    queued.into_iter().map(allowed).collect()
}

/// What begins the reply to a command of a transaction that is not allowed any more.
const CHANGED: &str = "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
     This command is no longer allowed for the following reason: ";

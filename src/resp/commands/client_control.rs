//! `CLIENT KILL`, `PAUSE`, `UNPAUSE` and `UNBLOCK`. They affect only this node's connections.

use super::{
    Action, Call, Failure, Frame,
    args::{self, SYNTAX},
    client::ClientKind,
};
use crate::{
    resp::state::{Session, pause::PauseScope, unblock::UnblockReason},
    users::User,
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};

pub(super) fn pause(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (millis, scope) = match call.args {
        [_, _, millis] => (millis, PauseScope::All),
        [_, _, millis, scope] if args::is(scope, "WRITE") => (millis, PauseScope::Writes),
        [_, _, millis, scope] if args::is(scope, "ALL") => (millis, PauseScope::All),
        [_, _, _, _] => return Err("ERR CLIENT PAUSE mode must be WRITE or ALL".into()),
        _ => return Err(unknown_subcommand("PAUSE")),
    };
    let millis = args::integer(millis).ok_or("ERR timeout is not an integer or out of range")?;
    let millis = u64::try_from(millis).map_err(|_| "ERR timeout is negative")?;
    call.shared.pause.begin(scope, Duration::from_millis(millis));
    Ok(Action::Reply(Frame::Ok))
}

pub(super) fn unpause(call: &mut Call<'_>) -> Result<Action, Failure> {
    call.shared.pause.end();
    Ok(Action::Reply(Frame::Ok))
}

pub(super) fn unblock(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (id, how) = match call.args {
        [_, _, id] => (id, UnblockReason::Timeout),
        [_, _, id, how] if args::is(how, "TIMEOUT") => (id, UnblockReason::Timeout),
        [_, _, id, how] if args::is(how, "ERROR") => (id, UnblockReason::Error),
        [_, _, _, _] => {
            return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into());
        }
        _ => return Err(unknown_subcommand("UNBLOCK")),
    };
    let id = u64::try_from(args::need_integer(id)?).unwrap_or(0);
    let clients = call.shared.clients.borrow();
    let ended = clients.get(&id).is_some_and(|session| session.unblocker.unblock(how));
    Ok(Action::Reply(Frame::flag(ended)))
}

fn unknown_subcommand(subcommand: &str) -> Failure {
    format!(
        "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try CLIENT HELP."
    )
    .into()
}

/// The filters of `CLIENT KILL`. A connection must match all of them.
#[derive(Default)]
struct KillFilter {
    id: Option<u64>,
    peer: Option<String>,
    local: Option<String>,
    user: Option<Arc<User>>,
    kind: Option<ClientKind>,
    /// The minimum age, in seconds.
    age: Option<u64>,
    skip_me: bool,
}

impl KillFilter {
    fn parse(call: &Call<'_>, options: &[Bytes]) -> Result<KillFilter, Failure> {
        let mut filter = KillFilter { skip_me: true, ..KillFilter::default() };
        let (pairs, odd) = options.as_chunks::<2>();
        for [option, given] in pairs {
            if args::is(option, "ID") {
                let id = args::integer(given).and_then(|id| u64::try_from(id).ok());
                let id = id.filter(|id| *id > 0);
                filter.id = Some(id.ok_or("ERR client-id should be greater than 0")?);
            } else if args::is(option, "ADDR") {
                filter.peer = Some(args::text(given));
            } else if args::is(option, "LADDR") {
                filter.local = Some(args::text(given));
            } else if args::is(option, "USER") {
                let user = call.shared.settings.users.get(given);
                filter.user = Some(user.ok_or_else(|| {
                    Failure::from(format!("ERR No such user '{}'", args::text(given)))
                })?);
            } else if args::is(option, "TYPE") {
                filter.kind = Some(ClientKind::parse(given)?);
            } else if args::is(option, "MAXAGE") {
                let age = args::integer(given);
                let age = age.ok_or("ERR maxage is not an integer or out of range")?;
                let age = u64::try_from(age).ok().filter(|age| *age > 0);
                filter.age = Some(age.ok_or("ERR maxage should be greater than 0")?);
            } else if args::is(option, "SKIPME") {
                filter.skip_me = match () {
                    () if args::is(given, "YES") => true,
                    () if args::is(given, "NO") => false,
                    () => return Err(SYNTAX),
                };
            } else {
                return Err(SYNTAX);
            }
        }
        if odd.is_empty() { Ok(filter) } else { Err(SYNTAX) }
    }

    fn matches(&self, session: &Session, me: u64) -> bool {
        let KillFilter { id, peer, local, user, kind, age, skip_me } = self;
        id.is_none_or(|id| id == session.id)
            && peer.as_ref().is_none_or(|peer| *peer == session.endpoints.peer.to_string())
            && local.as_ref().is_none_or(|local| *local == session.endpoints.local.to_string())
            && user.as_ref().is_none_or(|user| Arc::ptr_eq(user, &session.user))
            && kind.is_none_or(|kind| kind == ClientKind::of(session))
            && age.is_none_or(|age| session.opened.elapsed().as_secs() >= age)
            && !(*skip_me && session.id == me)
    }
}

fn close_matching(call: &Call<'_>, filter: &KillFilter) -> (usize, bool) {
    let me = call.session.id;
    call.shared.close_connections(Some(me), |session| filter.matches(session, me))
}

pub(super) fn kill(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (reply, includes_me) = match call.args {
        [_, _, address] => {
            let peer = Some(args::text(address));
            let filter = KillFilter { peer, skip_me: false, ..KillFilter::parse(call, &[])? };
            match close_matching(call, &filter) {
                (0, _) => return Err("ERR No such client".into()),
                (_, includes_me) => (Frame::Ok, includes_me),
            }
        }
        [_, _, options @ ..] => {
            let (killed, includes_me) = close_matching(call, &KillFilter::parse(call, options)?);
            (Frame::length(killed), includes_me)
        }
        _ => return Err(call.wrong_arguments()),
    };
    Ok(if includes_me { Action::Close(reply) } else { Action::Reply(reply) })
}

//! `CLIENT KILL`, `PAUSE`, `UNPAUSE` and `UNBLOCK`. They affect only this node's connections.

use super::{
    args::{self, Failure, SYNTAX},
    clients::ClientKind,
    dispatch::{self, Action, Call, Spec},
    frame::Frame,
    parser::Request,
    session::Session,
};
use crate::users::User;
use bytes::Bytes;
use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

/// Longer pauses are capped at 100 years, because they would overflow `Instant`.
const PAUSE_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Why a blocked command ends early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unblocking {
    /// `CLIENT UNBLOCK … TIMEOUT`.
    Timeout,
    /// `CLIENT UNBLOCK … ERROR`.
    Error,
    /// The client has closed the connection, or the node is stopping.
    Closed,
    /// The input behind the command is too large to buffer, so a close could go unnoticed.
    Overrun,
}

/// A handle that interrupts a connection's blocking command.
#[derive(Debug, Default)]
pub(super) struct Unblocker {
    sender: RefCell<Option<oneshot::Sender<Unblocking>>>,
    /// Why the current command must not block.
    interruption: Cell<Option<Unblocking>>,
    /// Whether a command has ended without a reply. No later command may run then.
    pub(super) abandoned: Cell<bool>,
}

impl Unblocker {
    /// Marks the connection as blocked. The receiver completes when the command is interrupted.
    pub(super) fn wait(&self) -> oneshot::Receiver<Unblocking> {
        let (sender, receiver) = oneshot::channel();
        self.sender.replace(Some(sender));
        if let Some(how) = self.interruption.get() {
            self.unblock(how);
        }
        receiver
    }

    /// Ends the current command if it is blocked, or as soon as it blocks.
    pub(super) fn interrupt(&self, how: Unblocking) {
        self.interruption.set(Some(how));
        self.unblock(how);
    }

    /// Whether the client has closed the connection, or the node is stopping.
    pub(super) fn is_closed(&self) -> bool {
        self.interruption.get() == Some(Unblocking::Closed)
    }

    /// Lets the next command block again.
    pub(super) fn reset(&self) {
        self.interruption.set(None);
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.sender.borrow().as_ref().is_some_and(|sender| !sender.is_closed())
    }

    fn unblock(&self, how: Unblocking) -> bool {
        self.sender.take().is_some_and(|sender| sender.send(how).is_ok())
    }
}

/// The commands that a pause holds back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PauseScope {
    Writes,
    All,
}

#[derive(Default)]
pub(super) struct Pause {
    until: Cell<Option<(PauseScope, Instant)>>,
    changed: Notify,
}

impl Pause {
    fn current(&self) -> Option<(PauseScope, Instant)> {
        let pause = self.until.get()?;
        if pause.1 <= Instant::now() {
            self.until.set(None);
            return None;
        }
        Some(pause)
    }

    pub(super) fn is_on(&self) -> bool {
        self.current().is_some()
    }

    /// Waits until the pause ends or changes.
    pub(super) async fn changed(&self) {
        let Some((_, until)) = self.current() else { return };
        tokio::select! {
            () = self.changed.notified() => {}
            () = tokio::time::sleep_until(until) => {}
        }
    }

    /// Starts a pause. An active pause can only be extended or widened.
    fn begin(&self, scope: PauseScope, time: Duration) {
        let until = Instant::now() + time.min(PAUSE_MAX);
        let (scope, until) = match self.current() {
            Some((before, end)) => (scope.max(before), until.max(end)),
            None => (scope, until),
        };
        self.until.set(Some((scope, until)));
        self.changed.notify_waiters();
    }

    fn end(&self) {
        self.until.set(None);
        self.changed.notify_waiters();
    }

    /// Whether `CLIENT PAUSE` holds this command back.
    pub(super) fn holds(&self, session: &Session, request: &Request) -> bool {
        let (Some((scope, _)), Request::Command(args)) = (self.current(), request) else {
            return false;
        };
        let Some(Ok(spec)) = args.first().map(|name| dispatch::look_up(name, args)) else {
            return false;
        };
        spec.takes(args.len()) && (scope == PauseScope::All || may_write(session, spec))
    }
}

/// Whether a command may change a key or publish a message.
fn may_write(session: &Session, spec: &Spec) -> bool {
    let writes = |name: &[u8]| dispatch::find(name).is_some_and(is_write);
    is_write(spec) || (spec.name == "exec" && session.transaction.has(writes))
}

fn is_write(spec: &Spec) -> bool {
    let others = ["eval", "evalsha", "pfcount", "publish", "spublish"];
    spec.has("write") || others.contains(&spec.name)
}

pub(super) fn pause(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (millis, scope) = match call.args {
        [_, _, millis] => (millis, PauseScope::All),
        [_, _, millis, scope] if args::is(scope, "WRITE") => (millis, PauseScope::Writes),
        [_, _, millis, scope] if args::is(scope, "ALL") => (millis, PauseScope::All),
        [_, _, _, _] => return Err("ERR CLIENT PAUSE mode must be WRITE or ALL".into()),
        _ => return Err(unknown_form("PAUSE")),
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
        [_, _, id] => (id, Unblocking::Timeout),
        [_, _, id, how] if args::is(how, "TIMEOUT") => (id, Unblocking::Timeout),
        [_, _, id, how] if args::is(how, "ERROR") => (id, Unblocking::Error),
        [_, _, _, _] => {
            return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into());
        }
        _ => return Err(unknown_form("UNBLOCK")),
    };
    let id = u64::try_from(args::need_integer(id)?).unwrap_or(0);
    let clients = call.shared.clients.borrow();
    let ended = clients.get(&id).is_some_and(|session| session.unblocker.unblock(how));
    Ok(Action::Reply(Frame::flag(ended)))
}

fn unknown_form(subcommand: &str) -> Failure {
    format!(
        "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try CLIENT HELP."
    )
    .into()
}

/// The filters of `CLIENT KILL`. A connection must match all of them.
#[derive(Default)]
struct Victims {
    id: Option<u64>,
    peer: Option<String>,
    local: Option<String>,
    user: Option<Arc<User>>,
    kind: Option<ClientKind>,
    /// The minimum age, in seconds.
    age: Option<u64>,
    /// Whether to spare the calling connection.
    skip_me: bool,
}

impl Victims {
    fn parse(call: &Call<'_>, options: &[Bytes]) -> Result<Victims, Failure> {
        let mut victims = Victims { skip_me: true, ..Victims::default() };
        let (pairs, odd) = options.as_chunks::<2>();
        for [option, given] in pairs {
            if args::is(option, "ID") {
                let id = args::integer(given).and_then(|id| u64::try_from(id).ok());
                let id = id.filter(|id| *id > 0);
                victims.id = Some(id.ok_or("ERR client-id should be greater than 0")?);
            } else if args::is(option, "ADDR") {
                victims.peer = Some(args::text(given));
            } else if args::is(option, "LADDR") {
                victims.local = Some(args::text(given));
            } else if args::is(option, "USER") {
                let user = call.shared.settings.users.get(given);
                victims.user = Some(user.ok_or_else(|| {
                    Failure::from(format!("ERR No such user '{}'", args::text(given)))
                })?);
            } else if args::is(option, "TYPE") {
                victims.kind = Some(ClientKind::parse(given)?);
            } else if args::is(option, "MAXAGE") {
                let age = args::integer(given);
                let age = age.ok_or("ERR maxage is not an integer or out of range")?;
                let age = u64::try_from(age).ok().filter(|age| *age > 0);
                victims.age = Some(age.ok_or("ERR maxage should be greater than 0")?);
            } else if args::is(option, "SKIPME") {
                victims.skip_me = match () {
                    () if args::is(given, "YES") => true,
                    () if args::is(given, "NO") => false,
                    () => return Err(SYNTAX),
                };
            } else {
                return Err(SYNTAX);
            }
        }
        if odd.is_empty() { Ok(victims) } else { Err(SYNTAX) }
    }

    fn has(&self, session: &Session, me: u64) -> bool {
        let Victims { id, peer, local, user, kind, age, skip_me } = self;
        id.is_none_or(|id| id == session.id)
            && peer.as_ref().is_none_or(|peer| *peer == session.ends.peer.to_string())
            && local.as_ref().is_none_or(|local| *local == session.ends.local.to_string())
            && user.as_ref().is_none_or(|user| Arc::ptr_eq(user, &session.user))
            && kind.is_none_or(|kind| kind == ClientKind::of(session))
            && age.is_none_or(|age| session.opened.elapsed().as_secs() >= age)
            && !(*skip_me && session.id == me)
    }
}

fn end(call: &Call<'_>, victims: &Victims) -> (usize, bool) {
    let me = call.session.id;
    call.shared.end_connections(Some(me), |session| victims.has(session, me))
}

pub(super) fn kill(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (reply, with_me) = match call.args {
        [_, _, address] => {
            let peer = Some(args::text(address));
            let victims = Victims { peer, skip_me: false, ..Victims::parse(call, &[])? };
            match end(call, &victims) {
                (0, _) => return Err("ERR No such client".into()),
                (_, with_me) => (Frame::Ok, with_me),
            }
        }
        [_, _, options @ ..] => {
            let (killed, with_me) = end(call, &Victims::parse(call, options)?);
            (Frame::length(killed), with_me)
        }
        _ => return Err(call.wrong_arguments()),
    };
    Ok(if with_me { Action::Close(reply) } else { Action::Reply(reply) })
}

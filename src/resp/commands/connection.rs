//! Connection commands: `HELLO`, `AUTH`, `SELECT`, `PING`, `ECHO`, `RESET` and `QUIT`.

use super::{Action, Call, Failure, Frame, REDIS_VERSION, Spec, args, client, pubsub, reply, spec};
use crate::state::{
    acl_log::{DenialContext, DenialReason},
    session::Endpoints,
};
use simpledynamo_config::users::{DEFAULT, SocketEnds};
use simpledynamo_data::{frame::Protocol, value::database::Database};

const GROUP: &str = "connection";
const OPEN: &[&str] = &["noscript", "loading", "stale", "fast", "no_auth"];
const WRONG_PASSWORD: Failure =
    Failure::Borrowed("WRONGPASS invalid username-password pair or user is disabled.");
const NO_PASSWORD: Failure = Failure::Borrowed(
    "ERR AUTH <password> called without any password configured for the default user. \
     Are you sure your configuration is correct?",
);

pub(super) const COMMANDS: &[Spec] = &[
    // Refused during startup, because health checks take a PONG to mean that the node is serving.
    spec::keyless("ping", -1, ping).flags(&["fast"]).about(GROUP, "1.0.0", "Returns PONG."),
    spec::keyless("echo", 2, echo).about(GROUP, "1.0.0", "Returns the message."),
    spec::keyless("hello", -1, hello).flags(OPEN).about(GROUP, "6.0.0", "Selects the protocol."),
    spec::keyless("auth", -2, auth).flags(OPEN).about(GROUP, "1.0.0", "Authenticates a user."),
    spec::keyless("select", 2, select).about(GROUP, "1.0.0", "Selects one of 16 databases."),
    spec::keyless("quit", -1, |_| Ok(Action::Close(Frame::Ok))).flags(OPEN).about(
        GROUP,
        "1.0.0",
        "Closes the connection.",
    ),
    spec::keyless("reset", 1, reset).flags(OPEN).about(GROUP, "6.2.0", "Resets the connection."),
];

fn ping(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.session.inbox.is_subscribed() && call.session.protocol == Protocol::Resp2 {
        return reply(pubsub::pong(call.args));
    }
    match call.args {
        [_] => reply(Frame::Status("PONG".into())),
        [_, message] => reply(Frame::Bulk((&message[..]).into())),
        _ => Err(call.wrong_arguments()),
    }
}

fn echo(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, message] = call.args else { return Err(call.wrong_arguments()) };
    reply(Frame::Bulk((&message[..]).into()))
}

fn auth(call: &mut Call<'_>) -> Result<Action, Failure> {
    match call.args {
        [_, _] if call.shared.settings.users.default_user().rules().any_password => {
            Err(NO_PASSWORD)
        }
        [_, password] => log_in(call, &DEFAULT, password),
        [_, user, password] => log_in(call, user, password),
        _ => Err(args::SYNTAX),
    }?;
    reply(Frame::Ok)
}

fn log_in(call: &mut Call<'_>, name: &[u8], password: &[u8]) -> Result<(), Failure> {
    let Endpoints { local, peer, .. } = call.session.endpoints;
    let ends = SocketEnds { local, peer };
    let Some(user) = call.shared.settings.users.log_in_over(ends, name, password) else {
        call.shared.log_limits.password.warn(|| format!("client {peer} gave a wrong password"));
        let context = DenialContext::of(call.session);
        call.shared.denials.record(
            &call.shared.clock,
            call.session,
            context,
            DenialReason::Password(args::text(name)),
        );
        return Err(WRONG_PASSWORD);
    };
    call.session.user = user;
    // The client may cache keys as this user, whose names a later user must not see.
    call.session.tracking.rules.take();
    call.session.authenticated = true;
    // `CLIENT KILL USER` and ACL changes must see the new user.
    call.shared.update_session(call.session);
    Ok(())
}

/// Handles `HELLO`, applying all its options or none.
fn hello(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (mut protocol, mut login, mut name) = (call.session.protocol, None, None);
    if let [_, version, options @ ..] = call.args {
        let number = args::integer(version);
        let number = number.ok_or("ERR Protocol version is not an integer or out of range")?;
        protocol = match number {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return Err("NOPROTO unsupported protocol version".into()),
        };
        let mut rest = options;
        while let [option, after @ ..] = rest {
            rest = match after {
                [user, password, after @ ..] if args::is(option, "AUTH") => {
                    login = Some((user, password));
                    after
                }
                [given, after @ ..] if args::is(option, "SETNAME") => {
                    name = Some(client::name_of(given)?);
                    after
                }
                _ => {
                    let option = args::text(option);
                    return Err(format!("ERR Syntax error in HELLO option '{option}'").into());
                }
            };
        }
    }
    if let Some((user, password)) = login {
        log_in(call, user, password)?;
    }
    if !call.session.authenticated {
        return Err(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise \
                    the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the \
                    client and select the RESP protocol version at the same time"
                .into(),
        );
    }
    call.session.protocol = protocol;
    if let Some(name) = name {
        call.session.name = name;
    }
    call.shared.update_session(call.session);
    let (server, version) = match call.shared.settings.hello_as_redis {
        true => ("redis", "7.4.0"),
        false => ("simpledynamo", REDIS_VERSION),
    };
    reply(Frame::map([
        ("server", Frame::text(server)),
        ("version", Frame::text(version)),
        ("proto", Frame::Int(protocol.number())),
        ("id", Frame::count(call.session.id)),
        ("mode", Frame::text(call.session.endpoints.mode())),
        ("role", Frame::text("master")),
        ("modules", Frame::Array(Vec::new())),
    ]))
}

fn select(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, index] = call.args else { return Err(call.wrong_arguments()) };
    let database = Database::parse(index)?;
    call.session.activity.database.set(database);
    reply(Frame::Ok)
}

fn reset(call: &mut Call<'_>) -> Result<Action, Failure> {
    call.shared.pubsub.leave(call.session.id, &call.session.inbox);
    call.shared.monitors.leave(call.session.id);
    call.shared.stop_tracking(call.session);
    call.session.inbox.is_monitor.set(false);
    // Discard the undelivered messages.
    call.session.inbox.take();
    call.session.reset(call.shared.settings.users.default_user());
    call.shared.update_session(call.session);
    reply(Frame::Status("RESET".into()))
}

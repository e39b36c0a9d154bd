//! `CLIENT`: names, describes and lists connections. The subcommands that act on other connections
//! are in `client_control`, and those of client-side caching in `tracking`.

use super::{
    Action, Call, Failure, Frame, Spec, args, client_control, cluster, dynamo::task, help_reply,
    reply, spec, tracking,
};
use crate::state::session::Replies;
use bytes::Bytes;
use simpledynamo_data::value::Value;
use simpledynamo_protocol::message::{ClientFilter, ClientQuery};
use std::rc::Rc;

const NAME_BYTES_MAX: usize = 1024;

const GROUP: &str = "connection";

pub(super) const COMMANDS: &[Spec] =
    &[spec::container("client", SUBCOMMANDS).about(GROUP, "2.4.0", "Manages connections.")];

const SUBCOMMANDS: &[Spec] = &[
    spec::noscript("client|id", 2, id).about(GROUP, "5.0.0", "Returns the connection's id."),
    spec::noscript("client|info", 2, info).about(GROUP, "6.2.0", "Describes the connection."),
    spec::admin("client|list", -2, list).about(GROUP, "2.4.0", "Describes all connections."),
    spec::noscript("client|getname", 2, get_name).about(GROUP, "2.6.9", "Returns the name."),
    spec::noscript("client|setname", 3, set_name).about(GROUP, "2.6.9", "Names the connection."),
    spec::noscript("client|setinfo", 4, set_info).about(GROUP, "7.2.0", "Names the library."),
    spec::noscript("client|reply", 3, set_replies).about(GROUP, "3.2.0", "Sets the reply mode."),
    spec::admin("client|no-evict", 3, no_evict).about(GROUP, "7.0.0", "Has no effect."),
    spec::noscript("client|no-touch", 3, no_touch).about(GROUP, "7.2.0", "Has no effect."),
    spec::admin("client|kill", -3, client_control::kill).about(GROUP, "2.4.0", "Closes clients."),
    spec::admin("client|pause", -3, client_control::pause).about(
        GROUP,
        "3.0.0",
        "Pauses this node's clients.",
    ),
    spec::admin("client|unpause", 2, client_control::unpause).about(
        GROUP,
        "6.2.0",
        "Ends a pause.",
    ),
    spec::admin("client|unblock", -3, client_control::unblock).about(
        GROUP,
        "5.0.0",
        "Unblocks a client.",
    ),
    spec::noscript("client|tracking", -3, tracking::tracking).about(
        GROUP,
        "6.0.0",
        "Controls invalidations for a client-side cache.",
    ),
    spec::noscript("client|trackinginfo", 2, tracking::info).about(
        GROUP,
        "6.2.0",
        "Returns the tracking options.",
    ),
    spec::noscript("client|getredir", 2, tracking::get_redirect).about(
        GROUP,
        "6.0.0",
        "Returns the id of the connection that gets the invalidations.",
    ),
    spec::noscript("client|caching", 3, tracking::caching).about(
        GROUP,
        "6.0.0",
        "Decides whether the next command is tracked.",
    ),
    spec::noscript("client|maint_notifications", -3, cluster::maintenance_notifications).about(
        GROUP,
        "7.2.0",
        "Subscribes to slot moves, on the cluster port.",
    ),
    spec::query("client|help", 2, help).about(GROUP, "5.0.0", "Lists the subcommands."),
];

/// Validates a client name. Spaces and control characters would make `CLIENT LIST` unparsable.
pub(super) fn name_of(given: &[u8]) -> Result<Bytes, Failure> {
    printable(given).ok_or_else(|| {
        "ERR Client names cannot contain spaces, newlines or special characters.".into()
    })
}

fn printable(given: &[u8]) -> Option<Bytes> {
    let fits = given.len() <= NAME_BYTES_MAX && given.iter().all(u8::is_ascii_graphic);
    fits.then(|| Bytes::copy_from_slice(given))
}

fn id(call: &mut Call<'_>) -> Result<Action, Failure> {
    reply(Frame::count(call.session.id))
}

fn info(call: &mut Call<'_>) -> Result<Action, Failure> {
    reply(Frame::Verbatim(call.session.describe() + "\n"))
}

fn get_name(call: &mut Call<'_>) -> Result<Action, Failure> {
    let name = &call.session.name;
    reply(if name.is_empty() { Frame::Nil } else { Frame::Bulk((&name[..]).into()) })
}

fn set_name(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name] = call.args else { return Err(call.wrong_arguments()) };
    call.session.name = name_of(name)?;
    call.shared.update_session(call.session);
    reply(Frame::Ok)
}

fn set_info(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, which, given] = call.args else { return Err(call.wrong_arguments()) };
    let which_text = args::text(which);
    let Some(given) = printable(given) else {
        let text = "cannot contain spaces, newlines or special characters.";
        return Err(format!("ERR {which_text} {text}").into());
    };
    if args::is(which, "LIB-NAME") {
        call.session.lib_name = given;
    } else if args::is(which, "LIB-VER") {
        call.session.lib_version = given;
    } else {
        return Err(format!("ERR Unrecognized option '{which_text}'").into());
    }
    call.shared.update_session(call.session);
    reply(Frame::Ok)
}

fn set_replies(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, switch] = call.args else { return Err(call.wrong_arguments()) };
    let replies = &mut call.session.replies;
    if args::is(switch, "ON") {
        *replies = Replies::On;
    } else if args::is(switch, "OFF") {
        *replies = Replies::Off;
    } else if args::is(switch, "SKIP") {
        // `SKIP` must not turn replies back on after `OFF`.
        if *replies != Replies::Off {
            *replies = Replies::SkipNext;
        }
    } else {
        return Err(args::SYNTAX);
    }
    reply(Frame::Ok)
}

fn switch(call: &Call<'_>) -> Result<bool, Failure> {
    match call.args {
        [_, _, switch] if args::is(switch, "ON") => Ok(true),
        [_, _, switch] if args::is(switch, "OFF") => Ok(false),
        _ => Err(args::SYNTAX),
    }
}

fn no_evict(call: &mut Call<'_>) -> Result<Action, Failure> {
    call.session.no_evict = switch(call)?;
    call.shared.update_session(call.session);
    reply(Frame::Ok)
}

fn no_touch(call: &mut Call<'_>) -> Result<Action, Failure> {
    call.session.no_touch = switch(call)?;
    call.shared.update_session(call.session);
    reply(Frame::Ok)
}

fn list(call: &mut Call<'_>) -> Result<Action, Failure> {
    let mut filter = ClientFilter::default();
    match call.args {
        [_, _] => {}
        [_, _, option, kind] if args::is(option, "TYPE") => {
            client_control::filter_by_type(&mut filter, kind)?;
        }
        [_, _, option, ids @ ..] if args::is(option, "ID") && !ids.is_empty() => {
            let ids = ids.iter().map(|id| args::integer(id).and_then(|id| u64::try_from(id).ok()));
            let ids: Option<Vec<u64>> = ids.collect();
            filter.ids.insert(ids.ok_or("ERR Invalid client ID")?).sort_unstable();
        }
        _ => return Err(args::SYNTAX),
    }
    let shared = Rc::clone(call.shared);
    let mut rows = shared.list_clients(&filter, 0, usize::MAX).rows;
    let lines = |mut rows: Vec<(Value, u64)>| {
        rows.sort_unstable_by_key(|(_, id)| *id);
        Frame::Verbatim(rows.iter().map(|(line, _)| String::from_utf8_lossy(line) + "\n").collect())
    };
    let peers = client_control::peers_for(
        &shared,
        &filter,
        shared.split_by_response(shared.topology.peers_to_list(call.session)).0,
    );
    if peers.is_empty() {
        return reply(lines(rows));
    }
    Ok(task(async move {
        let query = |last: Option<(Value, u64)>| ClientQuery::List {
            filter: filter.clone(),
            after: last.map_or(0, |(_, id)| id),
        };
        let (max, mut bytes) = (shared.settings.limits.client_output_bytes, 0);
        let add = |row: (Value, u64)| {
            bytes += row.0.len();
            rows.push(row);
            if bytes > max {
                return Err(format!(
                    "ERR the reply would be larger than {max} bytes: use TYPE or ID"
                ));
            }
            Ok(())
        };
        shared.list_at_peers(peers, query, add).await?;
        Ok(lines(rows))
    }))
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    help_reply(
        "CLIENT",
        &[
            "GETNAME | SETNAME <name> | ID | INFO",
            "LIST [TYPE (NORMAL|MASTER|REPLICA|PUBSUB) | ID <id> [<id> ...]]",
            "REPLY (ON|OFF|SKIP)",
            "SETINFO (LIB-NAME|LIB-VER) <value>",
            "KILL <ip:port> | KILL (ID <id>|ADDR <ip:port>|LADDR <ip:port>|USER <name>|TYPE <type>|MAXAGE <seconds>|SKIPME (YES|NO)) ...",
            "PAUSE <milliseconds> [WRITE|ALL] | UNPAUSE, at this node",
            "UNBLOCK <id> [TIMEOUT|ERROR]",
            "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> ...] [OPTIN|OPTOUT] [NOLOOP]",
            "CACHING (YES|NO) | TRACKINGINFO | GETREDIR",
            "NO-EVICT (ON|OFF) | NO-TOUCH (ON|OFF), without effect",
        ],
    )
}

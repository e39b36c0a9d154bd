//! `CLIENT KILL` and `UNBLOCK`, which reach the connections of all nodes, and `CLIENT PAUSE` and
//! `UNPAUSE`, which affect only this node.

use super::{
    Action, Call, Failure, Frame,
    args::{self, SYNTAX},
    dynamo::task,
};
use crate::state::{Shared, pause::PauseScope};
use bytes::Bytes;
use simpledynamo_protocol::{
    message::{ClientFilter, ClientQuery},
    ring::NodeId,
};
use std::time::Duration;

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
    let (id, with_error) = match call.args {
        [_, _, id] => (id, false),
        [_, _, id, how] if args::is(how, "TIMEOUT") => (id, false),
        [_, _, id, how] if args::is(how, "ERROR") => (id, true),
        [_, _, _, _] => {
            return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into());
        }
        _ => return Err(unknown_subcommand("UNBLOCK")),
    };
    let id = u64::try_from(args::need_integer(id)?).unwrap_or(0);
    let Some(peer) = call.shared.peer_of_client(id) else {
        return Ok(Action::Reply(Frame::flag(call.shared.unblock_client(id, with_error))));
    };
    let count = call.shared.count_at_peers(vec![peer], ClientQuery::Unblock { id, with_error });
    Ok(task(async { Ok(Frame::count(count.await)) }))
}

fn unknown_subcommand(subcommand: &str) -> Failure {
    format!(
        "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try CLIENT HELP."
    )
    .into()
}

/// Applies the option `TYPE` of `CLIENT LIST` and `CLIENT KILL`.
pub(super) fn filter_by_type(filter: &mut ClientFilter, raw: &Bytes) -> Result<(), Failure> {
    let is = |names: &[&str]| names.iter().any(|name| args::is(raw, name));
    match () {
        () if is(&["normal"]) => filter.is_subscribed = Some(false),
        () if is(&["pubsub"]) => filter.is_subscribed = Some(true),
        // No client has these types here.
        () if is(&["master", "replica", "slave"]) => filter.ids = Some(Vec::new()),
        () => return Err(format!("ERR Unknown client type '{}'", args::text(raw)).into()),
    }
    Ok(())
}

/// Returns those of `peers` that can have a connection which matches.
pub(super) fn peers_for(
    shared: &Shared,
    filter: &ClientFilter,
    mut peers: Vec<NodeId>,
) -> Vec<NodeId> {
    if let Some(ids) = &filter.ids {
        peers.retain(|peer| ids.iter().any(|id| shared.peer_of_client(*id) == Some(*peer)));
    }
    peers
}

/// Parses the options of `CLIENT KILL`. Also returns whether the calling connection is spared.
fn kill_filter(call: &Call<'_>, options: &[Bytes]) -> Result<(ClientFilter, bool), Failure> {
    let (mut filter, mut skip_me) = (ClientFilter::default(), true);
    let (pairs, odd) = options.as_chunks::<2>();
    for [option, given] in pairs {
        if args::is(option, "ID") {
            let id = args::integer(given).and_then(|id| u64::try_from(id).ok());
            let id = id.filter(|id| *id > 0).ok_or("ERR client-id should be greater than 0")?;
            if filter.ids.as_ref().is_none_or(|ids| !ids.is_empty()) {
                filter.ids = Some(vec![id]);
            }
        } else if args::is(option, "ADDR") {
            filter.peer = Some(args::text(given));
        } else if args::is(option, "LADDR") {
            filter.local = Some(args::text(given));
        } else if args::is(option, "USER") {
            if call.shared.settings.users.get(given).is_none() {
                return Err(format!("ERR No such user '{}'", args::text(given)).into());
            }
            filter.user = Some(given[..].into());
        } else if args::is(option, "TYPE") {
            filter_by_type(&mut filter, given)?;
        } else if args::is(option, "MAXAGE") {
            let age = args::integer(given);
            let age = age.ok_or("ERR maxage is not an integer or out of range")?;
            let age = u64::try_from(age).ok().filter(|age| *age > 0);
            filter.age = Some(age.ok_or("ERR maxage should be greater than 0")?);
        } else if args::is(option, "SKIPME") {
            skip_me = match () {
                () if args::is(given, "YES") => true,
                () if args::is(given, "NO") => false,
                () => return Err(SYNTAX),
            };
        } else {
            return Err(SYNTAX);
        }
    }
    if odd.is_empty() { Ok((filter, skip_me)) } else { Err(SYNTAX) }
}

pub(super) fn kill(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (filter, skip_me) = match call.args {
        [_, _, address] => {
            (ClientFilter { peer: Some(args::text(address)), ..ClientFilter::default() }, false)
        }
        [_, _, options @ ..] => kill_filter(call, options)?,
        _ => return Err(call.wrong_arguments()),
    };
    let (shared, me, has_options) = (call.shared, call.session.id, call.args.len() > 3);
    let (local, includes_me) = shared.close_connections(Some(me), |session| {
        session.matches(&filter) && !(skip_me && session.id == me)
    });
    call.session.activity.is_killed.set(includes_me);
    let reply = move |remote: u64| match remote.saturating_add(local as u64) {
        count if has_options => Frame::count(count),
        0 => Frame::error("ERR No such client"),
        _ => Frame::Ok,
    };
    // One address names one client, but other hosts have loopback addresses too.
    if !has_options && local > 0 {
        return Ok(Action::Reply(Frame::Ok));
    }
    let (responsive, others) = shared.split_by_response(shared.topology.peer_ids().collect());
    // A paused node closes its connections when it resumes.
    shared.tell_peers(peers_for(shared, &filter, others), ClientQuery::Kill(filter.clone()));
    let peers = peers_for(shared, &filter, responsive);
    if peers.is_empty() {
        return Ok(Action::Reply(reply(0)));
    }
    let remote = shared.count_at_peers(peers, ClientQuery::Kill(filter));
    Ok(task(async move { Ok(reply(remote.await)) }))
}

//! Client-side caching commands: `CLIENT TRACKING`, `CACHING`, `GETREDIR` and `TRACKINGINFO`. Also
//! finds the keys that a tracking client's commands read.

use super::{Action, Call, Failure, Frame, Spec, args, dynamo::task, reply, transactions};
use crate::{
    execute::acl,
    state::{
        Session,
        tracking::{
            client::{TrackingMode, TrackingOptions},
            table::ENTRY_OVERHEAD,
        },
    },
};
use bytes::Bytes;
use simpledynamo_actors::settings::KEY_BYTES_MAX;
use simpledynamo_data::value::{Value, database::Database};
use simpledynamo_protocol::execution::{Body, DataCommand};
use simpledynamo_protocol::message::ClientQuery;
use std::rc::Rc;

/// The most prefixes of one connection. Each is compared with all others.
const PREFIXES_MAX: usize = 1_024;

const NO_TARGET: Failure =
    Failure::Borrowed("ERR The client ID you want redirect to does not exist");
const NO_CACHING: Failure = Failure::Borrowed(
    "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
);

/// The options of `CLIENT TRACKING`, before they are checked against each other.
#[derive(Debug, Default)]
struct TrackingRequest {
    is_broadcast: bool,
    opt_in: bool,
    opt_out: bool,
    no_loop: bool,
    redirect: Option<u64>,
    prefixes: Vec<Value>,
}

impl TrackingRequest {
    fn parse(options: &[Bytes]) -> Result<TrackingRequest, Failure> {
        let (mut request, mut options) = (TrackingRequest::default(), options.iter());
        while let Some(option) = options.next() {
            match () {
                () if args::is(option, "BCAST") => request.is_broadcast = true,
                () if args::is(option, "OPTIN") => request.opt_in = true,
                () if args::is(option, "OPTOUT") => request.opt_out = true,
                () if args::is(option, "NOLOOP") => request.no_loop = true,
                () if args::is(option, "PREFIX") => {
                    let prefix = options.next().ok_or(args::SYNTAX)?;
                    if request.prefixes.len() >= PREFIXES_MAX {
                        return Err(too_many_prefixes());
                    }
                    request.prefixes.push(prefix[..].into());
                }
                () if args::is(option, "REDIRECT") => {
                    let id = options.next().ok_or(args::SYNTAX)?;
                    if request.redirect.is_some() {
                        return Err(
                            "ERR A client can only redirect to a single other client".into()
                        );
                    }
                    let id = u64::try_from(args::need_integer(id)?);
                    request.redirect = Some(id.map_err(|_| NO_TARGET)?);
                }
                () => return Err(args::SYNTAX),
            }
        }
        Ok(request)
    }

    /// Returns the new mode. `current` is the connection's mode, if it is tracking.
    fn mode(&self, current: Option<TrackingMode>) -> Result<TrackingMode, Failure> {
        let switch = |what| {
            let advice = "before disabling tracking for this client, and then re-enabling it with a different mode.";
            Err(format!("ERR You can't switch {what} {advice}").into())
        };
        if !self.is_broadcast && !self.prefixes.is_empty() {
            return Err("ERR PREFIX option requires BCAST mode to be enabled".into());
        }
        if current.is_some_and(|mode| (mode == TrackingMode::Broadcast) != self.is_broadcast) {
            return switch("BCAST mode on/off");
        }
        match (self.is_broadcast, self.opt_in, self.opt_out, current) {
            (true, false, false, _) => Ok(TrackingMode::Broadcast),
            (true, ..) => Err("ERR OPTIN and OPTOUT are not compatible with BCAST".into()),
            (_, true, true, _) => Err("ERR You can't use both OPTIN and OPTOUT".into()),
            (_, true, _, Some(TrackingMode::OptOut)) | (_, _, true, Some(TrackingMode::OptIn)) => {
                switch("OPTIN/OPTOUT mode")
            }
            (_, true, ..) => Ok(TrackingMode::OptIn),
            (_, _, true, _) => Ok(TrackingMode::OptOut),
            _ => Ok(TrackingMode::Reads),
        }
    }

    fn check_prefixes(&self, existing: &[Value]) -> Result<(), Failure> {
        if existing.len() + self.prefixes.len() > PREFIXES_MAX {
            return Err(too_many_prefixes());
        }
        for (at, prefix) in self.prefixes.iter().enumerate() {
            let existing = existing.iter().map(|other| ("an existing", other));
            let later = self.prefixes.iter().skip(at + 1).map(|other| ("another provided", other));
            let mut others = existing.chain(later);
            if let Some((which, other)) =
                others.find(|(_, other)| other.starts_with(prefix) || prefix.starts_with(other))
            {
                let (prefix, other) = (args::text(prefix), args::text(other));
                return Err(format!(
                    "ERR Prefix '{prefix}' overlaps with {which} prefix '{other}'. Prefixes for a single client must not overlap."
                )
                .into());
            }
        }
        Ok(())
    }
}

fn too_many_prefixes() -> Failure {
    format!("ERR a connection can track at most {PREFIXES_MAX} prefixes: use shorter ones").into()
}

pub(super) fn tracking(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, switch, options @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let request = TrackingRequest::parse(options)?;
    if args::is(switch, "ON") {
        turn_on(call, request)
    } else if args::is(switch, "OFF") {
        call.shared.stop_tracking(call.session);
        reply(Frame::Ok)
    } else {
        Err(args::SYNTAX)
    }
}

/// The connection starts no further command until the reply.
fn turn_on(call: &Call<'_>, mut request: TrackingRequest) -> Result<Action, Failure> {
    let (shared, session) = (Rc::clone(call.shared), call.session.clone());
    let mode = request.mode(session.tracking.options.get().map(|options| options.mode))?;
    request.check_prefixes(&session.tracking.prefixes.borrow())?;
    if request.is_broadcast && request.prefixes.is_empty() {
        request.prefixes.push("".into());
    }
    let TrackingRequest { no_loop, redirect, prefixes, .. } = request;
    Ok(task(async move {
        if let Some(id) = redirect {
            let user = session.redirect_user();
            let exists = match shared.peer_of_client(id) {
                Some(peer) => {
                    let query = ClientQuery::Invalidate { id, user, messages: Vec::new() };
                    shared.count_at_peers(vec![peer], query).await > 0
                }
                None => shared.deliver_redirected(id, user.as_deref(), &[]),
            };
            if !exists {
                return Err(NO_TARGET);
            }
        }
        let bytes: usize = prefixes.iter().map(|prefix| ENTRY_OVERHEAD + prefix.len()).sum();
        let max = shared.settings.registry_bytes();
        if shared.tracking.table.borrow().prefix_bytes + bytes > max {
            return Err(format!(
                "ERR the tracked prefixes of this node would exceed {max} bytes: use another node, or raise limits.client_output_bytes"
            )
            .into());
        }
        shared.start_tracking(&session, TrackingOptions { mode, no_loop, redirect }, &prefixes);
        shared.feeds_started().await;
        session.tracking.is_confirmed.set(true);
        Ok(Frame::Ok)
    }))
}

pub(super) fn caching(call: &mut Call<'_>) -> Result<Action, Failure> {
    let mode = call.session.tracking.options.get().ok_or(NO_CACHING)?.mode;
    let (word, needed, name) = match call.args {
        [_, _, word] if args::is(word, "YES") => ("YES", TrackingMode::OptIn, "OPTIN"),
        [_, _, word] if args::is(word, "NO") => ("NO", TrackingMode::OptOut, "OPTOUT"),
        _ => return Err(args::SYNTAX),
    };
    if mode != needed {
        let text = format!("is only valid when tracking is enabled in {name} mode.");
        return Err(format!("ERR CLIENT CACHING {word} {text}").into());
    }
    call.session.tracking.caching.set(true);
    reply(Frame::Ok)
}

pub(super) fn get_redirect(call: &mut Call<'_>) -> Result<Action, Failure> {
    reply(Frame::Int(call.session.redirect()))
}

pub(super) fn info(call: &mut Call<'_>) -> Result<Action, Failure> {
    let tracking = &call.session.tracking;
    let TrackingOptions { mode, no_loop, .. } = tracking.options.get().unwrap_or_default();
    let flags = [
        (!tracking.is_on(), "off"),
        (tracking.is_on(), "on"),
        (mode == TrackingMode::Broadcast, "bcast"),
        (mode == TrackingMode::OptIn, "optin"),
        (mode == TrackingMode::OptIn && tracking.caching.get(), "caching-yes"),
        (mode == TrackingMode::OptOut, "optout"),
        (mode == TrackingMode::OptOut && tracking.caching.get(), "caching-no"),
        (no_loop, "noloop"),
        (tracking.is_redirect_broken.get(), "broken_redirect"),
    ];
    let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| Frame::text(flag));
    let mut prefixes = tracking.prefixes.borrow().clone();
    prefixes.sort();
    reply(Frame::map([
        ("flags", Frame::Set(flags.collect())),
        ("redirect", Frame::Int(call.session.redirect())),
        ("prefixes", Frame::Array(prefixes.into_iter().map(Frame::Bulk).collect())),
    ]))
}

/// The keys that a client may cache after this command. A script counts as reading all keys that
/// it declares.
fn cacheable_keys(spec: &'static Spec, args: &[Bytes]) -> impl Iterator<Item = Bytes> + use<> {
    let reads = spec.has("readonly") || spec.group == "scripting";
    let keys = if reads { acl::touched(spec, args).keys } else { Vec::new() };
    // The command fails on any other name.
    let is_key = |name: &Bytes| name.len() <= KEY_BYTES_MAX;
    keys.into_iter().map(|(name, _)| name).filter(is_key)
}

/// Runs the handler of a tracking client's command, after its keys have entered the table.
pub(crate) fn with_tracking(
    call: &mut Call<'_>,
    handler: impl FnOnce(&mut Call<'_>) -> Result<Action, Failure>,
) -> Result<Action, Failure> {
    let (shared, tracking) = (Rc::clone(call.shared), Rc::clone(&call.session.tracking));
    let mode = tracking.options.get().unwrap_or_default().mode;
    let is_tracked = match mode {
        TrackingMode::Reads | TrackingMode::Broadcast => true,
        TrackingMode::OptIn => tracking.caching.get(),
        TrackingMode::OptOut => !tracking.caching.get(),
    };
    let handler = |call: &mut Call<'_>| handler(call).inspect(|it| note_own_expiry(call, it));
    if !is_tracked {
        return handler(call);
    }
    let (id, mut database) = (call.session.id, call.database());
    let names: Vec<_> = cacheable_keys(call.spec, call.args).collect();
    names.iter().for_each(|name| shared.track_read(call.session, database, name));
    if call.spec.name == "exec" {
        for queued in call.session.transaction.commands.borrow().iter() {
            database = transactions::selects(&queued.args).unwrap_or(database);
            let names = cacheable_keys(queued.spec, &queued.args);
            names.for_each(|name| shared.track_read(call.session, database, &name));
        }
    }
    match handler(call)? {
        // A blocked command reads again after the invalidations that it has let pass.
        Action::Wait(work) if mode != TrackingMode::Broadcast => {
            Ok(Action::Wait(Box::pin(async move {
                let reply = work.await;
                names.iter().for_each(|name| shared.invalidate_if_untracked(id, &tracking, name));
                reply
            })))
        }
        action => Ok(action),
    }
}

fn note_own_expiry(call: &Call<'_>, action: &Action) {
    if call.session.tracking.has_no_loop()
        && let Action::Data(DataCommand { body: Body::OnKey(key, command), .. }) = action
        && let Some(at) = command.expiry()
    {
        call.shared.expect_own_expiry(call.session, Database::of(key).1, at);
    }
}

/// Ends the effect of `CLIENT CACHING` after a command, except within a transaction. As in Redis,
/// `CLIENT` does not count as a command.
pub(crate) fn end_caching(session: &Session, spec: Option<&Spec>) {
    if session.tracking.caching.get()
        && !session.in_transaction()
        && !spec.is_some_and(|spec| spec.name.starts_with("client|"))
    {
        session.tracking.caching.set(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn accepted_options_are_consistent(words in prop::collection::vec(
            "BCAST|PREFIX|PREFIX|optin|OPTOUT|NOLOOP|REDIRECT|-?[0-9]{1,20}|[ab]{0,3}|.{0,4}", 0..9
        )) {
            let words: Vec<_> = words.into_iter().map(Bytes::from).collect();
            if let Ok(request) = TrackingRequest::parse(&words)
                && let Ok(mode) = request.mode(None)
                && request.check_prefixes(&[]).is_ok()
            {
                prop_assert!(request.prefixes.is_empty() || mode == TrackingMode::Broadcast);
                prop_assert_eq!(request.opt_in, mode == TrackingMode::OptIn);
                prop_assert_eq!(request.opt_out, mode == TrackingMode::OptOut);
                for key in &words {
                    prop_assert!(request.prefixes.iter().filter(|it| key.starts_with(it)).count() < 2);
                }
            }
        }
    }
}

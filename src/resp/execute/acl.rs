//! ACL checks. Also closes connections whose user has lost a permission.
//!
//! For an unrestricted user, the check is one flag. For other users, a command and its keys and
//! channels are checked when it arrives, again at `EXEC`, and by its [guard](super::guard) after
//! each wait. The commands of a script are checked where the script runs, against rules that
//! are sent with it.

use crate::state::{
    Call, Session, Shared, Spec,
    acl_log::{DenialContext, DenialReason},
    inbox::Subscription,
    spec::Handler,
    transaction::QueuedCommand,
};
use bytes::Bytes;
use simpledynamo_config::users::User;
use simpledynamo_data::{
    acl::{Categories, CommandAccess, Denial, KeyAccess, WildcardRead},
    common::args::{self, Failure},
    dispatch::{script, table},
    entity::DEAD_LETTERS,
    refused_in_exec,
};

/// The requests of `DYNAMO RING` that change nothing.
const RING_READS: [&str; 3] = ["map", "founding", "status"];

pub(crate) fn categories(spec: &Spec) -> Categories {
    // As in Redis, a command with subcommands gets no ACL category from its command group.
    let group = if spec.subcommands.is_empty() { spec.group } else { "" };
    Categories::of(spec.name, spec.flags, group)
}

/// Returns the command, keys and channels that a call needs permission for.
pub(crate) fn touched(spec: &'static Spec, args: &[Bytes]) -> CommandAccess {
    // `EVALSHA` and `FCALL` have the same key positions as `EVAL`.
    let name = match spec.name {
        "evalsha" | "fcall" => "eval",
        "evalsha_ro" | "fcall_ro" => "eval_ro",
        name => name,
    };
    let data_spec = match spec.run {
        Handler::Data(data) => Some(data),
        Handler::Function(_) => table::find(name.as_bytes()),
    };
    let mut touched = data_spec.map(|data| CommandAccess::of(data, args)).unwrap_or_default();
    touched.categories = categories(spec);
    if data_spec.is_none_or(|data| data.name != spec.name) {
        touched.name = spec.name.into();
    }
    let rest = args.get(1..).unwrap_or_default();
    let keys =
        |names: &[Bytes], key_use| names.iter().map(|name| (name.clone(), key_use)).collect();
    let channels =
        |names: &[Bytes], is_pattern| names.iter().map(|name| (name.clone(), is_pattern)).collect();
    // A `DYNAMO` subcommand has its key at index 2.
    let key = args.get(2..3).unwrap_or_default();
    match spec.name {
        "watch" => touched.keys = keys(rest, KeyAccess::METADATA),
        "subscribe" | "ssubscribe" => touched.channels = channels(rest, false),
        "psubscribe" => touched.channels = channels(rest, true),
        "spublish" => touched.channels = channels(args.get(1..2).unwrap_or_default(), false),
        "dynamo|all" | "dynamo|dump" => touched.reads_any = Some(WildcardRead::Command),
        "dynamo|snapshot" => touched.reads_any = Some(WildcardRead::Command),
        "dynamo|local" if key.is_empty() => touched.reads_any = Some(WildcardRead::Command),
        "dynamo|local" | "dynamo|look" | "dynamo|messages" | "dynamo|watch" | "dynamo|root"
        | "dynamo|pages" | "dynamo|rows" | "dynamo|inspect" => {
            touched.keys = keys(key, KeyAccess::READ)
        }
        "dynamo|atomic" => {
            let messages = args.get(2..).unwrap_or_default().as_chunks::<3>().0.iter();
            touched.keys = messages.map(|[key, ..]| (key.clone(), KeyAccess::READ_WRITE)).collect();
        }
        "dynamo|retry" => touched.keys = keys(&[DEAD_LETTERS.into()], KeyAccess::READ_WRITE),
        "dynamo|call" | "dynamo|ask" | "dynamo|publish" | "dynamo|delete" | "dynamo|load"
        | "dynamo|resume" => touched.keys = keys(key, KeyAccess::READ_WRITE),
        // A change has a name of its own, so that `+dynamo|ring` allows only reading.
        "dynamo|ring" if key.iter().any(|it| !RING_READS.iter().any(|read| args::is(it, read))) => {
            touched.name = "dynamo|ring change".into();
            touched.categories = Categories::of(spec.name, &["admin"], spec.group);
        }
        "dynamo|where" | "dynamo|exists" => touched.keys = keys(key, KeyAccess::METADATA),
        _ => {}
    }
    touched.first = rest.first().cloned();
    touched
}

/// Checks a call against a user's permissions. Returns the denial and the error for the client.
fn check(user: &User, touched: &CommandAccess) -> Result<(), (Denial, Failure)> {
    let Err(denial) = user.check(touched) else { return Ok(()) };
    let name = String::from_utf8_lossy(user.name());
    let text = denial.text(&name, &touched.name, false);
    let code = if matches!(denial, Denial::SortOption(_)) { "ERR" } else { "NOPERM" };
    Err((denial, format!("{code} {text}").into()))
}

impl Shared {
    /// Checks a call against the permissions of the session's user. A denial goes to the ACL log.
    pub(crate) fn authorize(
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
            self.denials.record(
                &self.clock,
                session,
                context,
                DenialReason::of(&denial, &touched.name),
            );
            text
        })
    }

    /// Closes the connections of deleted or disabled users, and subscribers and monitors that have
    /// lost their permission. Returns whether the calling connection `me` must close too.
    pub(crate) fn enforce_acl(&self, me: Option<u64>) -> bool {
        let (_, includes_me) = self.close_connections(me, |session| {
            if !session.authenticated {
                return false;
            }
            let rules = session.user.rules();
            let may_subscribe = |(kind, name): &(Subscription, Bytes)| {
                rules.permissions.allow_channel(name, *kind == Subscription::Pattern)
            };
            let keeps_subscriptions =
                || session.inbox.subscriptions.borrow().iter().all(may_subscribe);
            let keeps_monitor = || {
                let call = self.table.find(b"monitor").map(|spec| touched(spec, &[]));
                !session.inbox.is_monitor.get()
                    || call.is_some_and(|call| rules.permissions.check(&call).is_ok())
            };
            !rules.is_on || !keeps_subscriptions() || !keeps_monitor()
        });
        includes_me
    }
}

/// Checks a call against the user's current permissions, without an entry in the ACL log.
pub(super) fn check_call(user: &User, spec: &'static Spec, args: &[Bytes]) -> Result<(), Failure> {
    check(user, &touched(spec, args)).map_err(|(_, text)| text)
}

/// Attaches a restricted user's rules to an `EVAL` or `EVAL_RO`.
pub(crate) fn with_user_rules(user: &User, args: Vec<Bytes>) -> Vec<Bytes> {
    if user.is_unrestricted() {
        args
    } else {
        script::for_user(&args, user.name(), &user.rules().permissions)
    }
}

/// Rechecks the queued commands at `EXEC`, because permissions may have changed. A denied command
/// is replaced by one that returns the error.
pub(crate) fn recheck_at_exec(call: &Call<'_>, queued: Vec<QueuedCommand>) -> Vec<Vec<Bytes>> {
    let user = &call.session.user;
    if user.is_unrestricted() {
        return queued.into_iter().map(|queued| queued.args).collect();
    }
    let allowed = |QueuedCommand { spec, args }: QueuedCommand| {
        let touched = touched(spec, &args);
        let Err((denial, _)) = check(user, &touched) else {
            let is_script =
                |name: &Bytes| table::find(name).is_some_and(|it| it.group == "scripting");
            return if args.first().is_some_and(is_script) {
                with_user_rules(user, args)
            } else {
                args
            };
        };
        let detail = match &denial {
            Denial::Command => "no permission to execute the command or subcommand",
            Denial::Key(_) | Denial::SortOption(_) => "no permission to touch the specified keys",
            Denial::Channel(_) => "no permission to access one of the channels used as arguments",
        };
        let reason = DenialReason::of(&denial, &touched.name);
        call.shared.denials.record(
            &call.shared.clock,
            call.session,
            DenialContext::Transaction,
            reason,
        );
        refused_in_exec(format!("{CHANGED}{detail}"))
    };
    queued.into_iter().map(allowed).collect()
}

/// Redis's error prefix for a queued command that is no longer permitted.
const CHANGED: &str = "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
     This command is no longer allowed for the following reason: ";

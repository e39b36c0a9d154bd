//! `ACL`: inspects and changes users and their permissions.
//!
//! Changes go to the catalog, and so apply to all nodes.

use super::{
    Action, Call, Failure, Frame, Spec, args,
    catalog::{self, change::detached},
    help_reply, owned, reply, spec,
};
use crate::{execute::acl, state::Shared};
use simpledynamo_config::users::{MergeTime, User, UserRules, Users};
use simpledynamo_data::acl::{Categories, Selector};
use std::{io::ErrorKind, rc::Rc, sync::Arc, time::Duration};
use tokio::time::{MissedTickBehavior, interval};

const GROUP: &str = "server";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_COUNT: usize = 10;
/// The default and the maximum password size of `ACL GENPASS`.
const PASSWORD_BITS: (i64, i64) = (256, 4096);

pub(super) const COMMANDS: &[Spec] =
    &[spec::container("acl", SUBCOMMANDS).about(GROUP, "6.0.0", "Manages users.")];

const SUBCOMMANDS: &[Spec] = &[
    spec::noscript("acl|cat", -2, categories).about(
        GROUP,
        "6.0.0",
        "Lists the ACL categories, or the commands in one.",
    ),
    spec::admin("acl|deluser", -3, delete).about(GROUP, "6.0.0", "Deletes users."),
    spec::admin("acl|dryrun", -4, dry_run).about(GROUP, "7.0.0", "Checks a user's permission."),
    spec::noscript("acl|genpass", -2, generate_password).about(
        GROUP,
        "6.0.0",
        "Generates a password.",
    ),
    spec::admin("acl|getuser", 3, show).about(GROUP, "6.0.0", "Returns the rules of a user."),
    spec::admin("acl|list", 2, list).about(GROUP, "6.0.0", "Returns all users and their rules."),
    spec::admin("acl|load", 2, load).about(GROUP, "6.0.0", "Reloads the users file."),
    spec::admin("acl|log", -2, log).about(GROUP, "6.0.0", "Lists recent denials."),
    spec::admin("acl|save", 2, save).about(GROUP, "6.0.0", "Writes the users file."),
    spec::admin("acl|setuser", -3, set).about(GROUP, "6.0.0", "Creates or changes a user."),
    spec::admin("acl|users", 2, names).about(GROUP, "6.0.0", "Returns the names of all users."),
    spec::noscript("acl|whoami", 2, whoami).about(GROUP, "6.0.0", "Returns the connection's user."),
    spec::query("acl|help", 2, help).about(GROUP, "6.0.0", "Lists the subcommands."),
];

const NO_FILE: Failure = Failure::Borrowed(
    "ERR This Redis instance is not configured to use an ACL file. Set `users` in cluster.toml and restart \
     the node.",
);
const NOT_SAVED: Failure = Failure::Borrowed(
    "ERR There was an error trying to save the ACLs. Please check the server logs for more information",
);

fn unknown_subcommand(call: &Call<'_>) -> Failure {
    let raw = call.args.get(1).map(|raw| args::text(raw)).unwrap_or_default();
    format!("ERR unknown subcommand or wrong number of arguments for '{raw}'. Try ACL HELP.").into()
}

/// Applies `edit` to the cluster's users. Closes the calling connection after the reply if it has
/// lost its access, unless `spares_disabled` is set and its user is merely disabled.
fn edit_users(
    call: &Call<'_>,
    spares_disabled: bool,
    edit: impl Fn(&Users) -> Result<Frame, Failure> + 'static,
) -> Action {
    let (shared, session) = (Rc::clone(call.shared), call.session.clone());
    detached(async move {
        let reply = catalog::users::edit(&shared, session.id, edit).await;
        if shared.enforce_acl(Some(session.id)) && (!spares_disabled || session.user.rules().is_on)
        {
            session.inbox.close_gracefully();
        }
        reply
    })
}

fn set(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name, rules @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let (name, rules) = (name.to_vec(), owned(rules));
    // A user that has disabled itself keeps this connection, so that it can undo the mistake.
    Ok(edit_users(call, true, move |users| {
        users.set(&name, &rules).map_err(|reason| format!("ERR {reason}"))?;
        Ok(Frame::Ok)
    }))
}

fn delete(call: &mut Call<'_>) -> Result<Action, Failure> {
    let names = owned(call.args.get(2..).unwrap_or_default());
    if names.contains(&simpledynamo_config::users::DEFAULT) {
        return Err("ERR The 'default' user cannot be removed".into());
    }
    Ok(edit_users(call, false, move |users| {
        Ok(Frame::length(names.iter().filter(|name| users.delete(name)).count()))
    }))
}

fn show(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name] = call.args else { return Err(call.wrong_arguments()) };
    let Some(user) = call.shared.settings.users.get(name) else { return reply(Frame::Nil) };
    let rules = user.rules();
    let UserRules { passwords, permissions, .. } = &*rules;
    let (own, others) = permissions.selectors();
    let passwords = passwords.iter().map(|password| Frame::text(password.hex())).collect();
    let mut fields = vec![
        ("flags", Frame::Set(rules.flags().into_iter().map(Frame::text).collect())),
        ("passwords", Frame::Array(passwords)),
    ];
    fields.extend(fields_of(own));
    let others = others.iter().map(|other| Frame::map(fields_of(other))).collect();
    fields.push(("selectors", Frame::Array(others)));
    reply(Frame::Map(fields.into_iter().map(|(name, frame)| (Frame::text(name), frame)).collect()))
}

fn fields_of(selector: &Selector) -> [(&'static str, Frame); 3] {
    [
        ("commands", Frame::text(selector.commands())),
        ("keys", Frame::bulk(&selector.keys())),
        ("channels", Frame::bulk(&selector.channels())),
    ]
}

fn list(call: &mut Call<'_>) -> Result<Action, Failure> {
    let line = |user: &Arc<User>| {
        let rules = user.rules().describe(|_| true);
        Frame::bulk(&[b"user ", &user.name()[..], b" ", &rules].concat())
    };
    reply(Frame::Array(call.shared.settings.users.all().iter().map(line).collect()))
}

fn names(call: &mut Call<'_>) -> Result<Action, Failure> {
    let users = call.shared.settings.users.all();
    reply(Frame::Array(users.iter().map(|user| Frame::bulk(user.name())).collect()))
}

fn whoami(call: &mut Call<'_>) -> Result<Action, Failure> {
    reply(Frame::bulk(call.session.user.name()))
}

fn categories(call: &mut Call<'_>) -> Result<Action, Failure> {
    match call.args {
        [_, _] => reply(Frame::Array(Categories::ALL.names().map(Frame::text).collect())),
        [_, _, raw] => {
            let category = Categories::named(raw).ok_or_else(|| {
                let raw: String = args::text(raw).chars().take(128).collect();
                format!("ERR Unknown category '{raw}'")
            })?;
            let all = call.shared.table.with_subcommands();
            let has = |spec: &&Spec| acl::categories(spec).intersects(category);
            reply(Frame::Array(all.filter(has).map(|spec| Frame::text(spec.name)).collect()))
        }
        _ => Err(unknown_subcommand(call)),
    }
}

fn dry_run(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name, raw @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let user = call.shared.settings.users.get(name);
    let user = user.ok_or_else(|| format!("ERR User '{}' not found", args::text(name)))?;
    let command = raw.first().ok_or_else(|| call.wrong_arguments())?;
    let spec = call.shared.table.look_up(command, raw);
    let spec = spec.map_err(|_| format!("ERR Command '{}' not found", args::text(command)))?;
    if !spec.takes(raw.len()) {
        return Err(args::wrong_arguments(spec.name));
    }
    let touched = acl::touched(spec, raw);
    if spec.has("no_auth") {
        return reply(Frame::Ok);
    }
    reply(match user.check(&touched) {
        Ok(()) if !user.is_unrestricted() && needs_all_permissions(spec, raw) => Frame::text(
            format!("Only a user with all permissions may run this '{}' command", spec.name),
        ),
        Ok(()) => Frame::Ok,
        Err(denial) => Frame::text(denial.text(&args::text(name), &touched.name, true)),
    })
}

/// Whether a call's handler refuses every restricted user, whatever that user's rules allow.
fn needs_all_permissions(spec: &Spec, args: &[bytes::Bytes]) -> bool {
    match (spec.name, args) {
        ("sync" | "dynamo|catalog" | "dynamo|delgroup" | "dynamo|snapshot", _) => true,
        ("dynamo|root" | "dynamo|pages", [_, _, name, database, ..]) => {
            super::key_groups::names_whole_group(name, database)
        }
        _ => false,
    }
}

fn generate_password(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (default_bits, max) = PASSWORD_BITS;
    let bits = match call.args {
        [_, _] => default_bits,
        [_, _, bits] => args::need_integer(bits)?,
        _ => return Err(unknown_subcommand(call)),
    };
    let digits = usize::try_from((bits.min(max + 1) + 3) / 4).unwrap_or(0);
    if bits <= 0 || bits > max {
        return Err(format!(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to {max}"
        )
        .into());
    }
    let mut bytes = vec![0; digits.div_ceil(2)];
    getrandom::fill(&mut bytes).map_err(|error| format!("ERR cannot get random bytes: {error}"))?;
    let mut password: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    password.truncate(digits);
    reply(Frame::text(password))
}

fn log(call: &mut Call<'_>) -> Result<Action, Failure> {
    let max = match call.args {
        [_, _] => DEFAULT_COUNT,
        [_, _, word] if args::is(word, "RESET") => {
            call.shared.denials.clear();
            return reply(Frame::Ok);
        }
        [_, _, count] => usize::try_from(args::need_integer(count)?).unwrap_or(0),
        _ => return Err(unknown_subcommand(call)),
    };
    reply(call.shared.denials.show(&call.shared.clock, max))
}

fn load(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.shared.settings.users.file().is_none() {
        return Err(NO_FILE);
    }
    let (shared, session) = (Rc::clone(call.shared), call.session.clone());
    Ok(detached(async move {
        shared.read_users_file().await.map_err(|reason| {
            format!("ERR {reason}. WARNING: ACL errors detected, no change to the previously active ACL rules was performed")
        })?;
        let stored = catalog::users::load_file(&shared, session.id).await;
        if shared.enforce_acl(Some(session.id)) {
            session.inbox.close_gracefully();
        }
        stored.map(|()| Frame::Ok)
    }))
}

/// Writes the users file. The catalog's users are durable without it, so the command also succeeds
/// if there is no file, or if the node may not write it.
fn save(call: &mut Call<'_>) -> Result<Action, Failure> {
    let shared = Rc::clone(call.shared);
    let users = shared.settings.users.clone();
    let Some(file) = users.file().map(|file| file.display().to_string()) else {
        return reply(Frame::Ok);
    };
    Ok(detached(async move {
        let source = catalog::users::announce_save(&shared).await?;
        let saved = tokio::task::spawn_blocking(move || users.save(&source)).await;
        if let Err(error) = saved.map_err(|_| NOT_SAVED)? {
            log::warn!("cannot write the users file {file}: {error}");
            let is_read_only =
                matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem);
            return if is_read_only { Ok(Frame::Ok) } else { Err(NOT_SAVED.into()) };
        }
        shared.read_users_file().await.map_err(|reason| format!("ERR {reason}"))?;
        // After a failure, the repair task records the file.
        let _ = catalog::users::store_local(&shared, MergeTime::Late).await;
        Ok(Frame::Ok)
    }))
}

impl Shared {
    async fn read_users_file(&self) -> Result<(), String> {
        let users = self.settings.users.clone();
        let read = tokio::task::spawn_blocking(move || users.read_file());
        read.await.unwrap_or_else(|_| Err("the node is stopping".to_owned()))
    }

    /// Reloads the users file whenever it changes. Runs until the node stops.
    pub(crate) async fn watch_users_file(&self) {
        let Some(file) = self.settings.users.file() else { return };
        let mut ticker = interval(CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut before = None;
        loop {
            ticker.tick().await;
            let state = self.settings.users.file_state();
            // A file that is still being written is incomplete, so wait until two checks see the
            // same state.
            let is_stable = std::mem::replace(&mut before, state) == state;
            if is_stable && self.settings.users.file_has_changed() {
                match self.read_users_file().await {
                    Ok(()) => {
                        self.enforce_acl(None);
                        let users = self.settings.users.file_rules().map_or(0, |it| it.len());
                        log::info!(
                            "reloaded the users file {}; users in it: {users}",
                            file.display()
                        );
                    }
                    Err(reason) => {
                        log::warn!(
                            "cannot reload the users file, keeping the current users: {reason}"
                        )
                    }
                }
            }
        }
    }
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    help_reply(
        "ACL",
        &[
            "CAT [<category>]: lists the ACL categories, or the commands in one",
            "SETUSER <username> [<rule> ...] | DELUSER <username> [<username> ...]",
            "GETUSER <username> | LIST | USERS | WHOAMI",
            "DRYRUN <username> <command> [<arg> ...]: whether the user may execute the command",
            "SAVE | LOAD: writes or reloads the users file",
            "LOG [<count> | RESET]: lists or clears recent denials",
            "GENPASS [<bits>]",
        ],
    )
}

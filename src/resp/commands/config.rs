//! `CONFIG`: the Redis settings that clients and tools query or change.
//!
//! `CONFIG SET` stores its values in the catalog, except for `maxclients`, which lasts at this node
//! until it restarts. The settings that size memory or disk are in `cluster.toml`.

use super::{
    Action, Call, Failure, Frame, Spec, args,
    catalog::change::{self, ChangeKind, detached},
    help_reply, spec,
};
use crate::state::session::PipelineMode;
use crate::state::{Shared, acl_log, idle_timeout, notifications::EventMask, slowlog};
use bytes::Bytes;
use simpledynamo_actors::bridge::net::KEEPALIVE;
use simpledynamo_config::catalog::Catalog;
use simpledynamo_data::{
    common::{glob, number},
    value::database::DATABASES,
};
use std::rc::Rc;

const GROUP: &str = "server";

pub(super) const COMMANDS: &[Spec] =
    &[spec::container("config", SUBCOMMANDS).about(GROUP, "2.0.0", "Manages settings.")];

const SUBCOMMANDS: &[Spec] = &[
    spec::admin("config|get", -3, get).about(GROUP, "2.0.0", "Returns settings."),
    spec::admin("config|set", -4, set).about(GROUP, "2.0.0", "Changes run-time settings."),
    spec::admin("config|rewrite", 2, |_| Err(NO_REWRITE)).about(GROUP, "2.8.0", "Not supported."),
    spec::admin("config|resetstat", 2, reset_stats).about(GROUP, "2.0.0", "Resets the statistics."),
    spec::query("config|help", 2, help).about(GROUP, "5.0.0", "Lists the subcommands."),
];

const NO_REWRITE: Failure = Failure::Borrowed(
    "ERR the node does not write its configuration: CONFIG SET stores its values in the cluster, except for maxclients",
);

/// A numeric setting that can change at run time.
struct Setting {
    name: &'static str,
    get: fn(&Shared) -> i64,
    set: fn(&Shared, i64),
    range: fn(&Shared) -> (i64, i64),
}

const SETTINGS: &[Setting] = &[
    Setting {
        name: "acllog-max-len",
        get: |shared| shared.denials.max_len.get(),
        set: |shared, entries| {
            shared.denials.max_len.set(entries);
            shared.denials.trim();
        },
        range: |_| (0, acl_log::ENTRIES_MAX),
    },
    Setting {
        name: "latency-monitor-threshold",
        get: |shared| shared.latency.threshold.get(),
        set: |shared, millis| shared.latency.threshold.set(millis),
        range: |_| (0, i64::MAX),
    },
    Setting {
        name: "maxclients",
        get: |shared| i64::try_from(shared.clients_max.get()).unwrap_or(i64::MAX),
        set: |shared, clients| shared.clients_max.set(usize::try_from(clients).unwrap_or(1)),
        // `limits.clients` is the maximum, because file descriptors and memory are sized for it.
        range: |shared| (1, i64::try_from(shared.settings.limits.clients).unwrap_or(i64::MAX)),
    },
    Setting {
        name: "slowlog-log-slower-than",
        get: |shared| shared.slow_log.threshold.get(),
        set: |shared, micros| shared.slow_log.threshold.set(micros),
        range: |_| (-1, i64::MAX),
    },
    Setting {
        name: "slowlog-max-len",
        get: |shared| shared.slow_log.max_len.get(),
        set: |shared, entries| {
            shared.slow_log.max_len.set(entries);
            shared.slow_log.trim();
        },
        range: |_| (0, slowlog::ENTRIES_MAX),
    },
    Setting {
        name: "timeout",
        get: |shared| shared.idle_timeout.seconds.get(),
        set: |shared, seconds| shared.idle_timeout.seconds.set(seconds),
        range: |_| (0, idle_timeout::SECONDS_MAX),
    },
    Setting {
        name: "tracking-table-max-keys",
        get: |shared| i64::try_from(shared.tracking.keys_max.get()).unwrap_or(i64::MAX),
        set: |shared, keys| {
            shared.tracking.keys_max.set(usize::try_from(keys).unwrap_or(0));
            shared.evict_tracked_keys();
        },
        range: |_| (0, i64::MAX),
    },
];

/// The changeable settings that are not numeric.
const PIPELINES: &str = "pipelines";
const NOTIFY: &str = "notify-keyspace-events";

/// Redis tuning settings that have no effect here, with their defaults. Values are stored so that
/// `CONFIG GET` returns what a client has set.
const INERT_SETTINGS: &[(&str, &str)] = &[
    ("busy-reply-threshold", "5000"),
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "512"),
    ("hash-max-ziplist-value", "64"),
    ("hll-sparse-max-bytes", "3000"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("list-max-ziplist-size", "-2"),
    ("lua-time-limit", "5000"),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("stream-node-max-bytes", "4096"),
    ("stream-node-max-entries", "100"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

/// Returns the settings that cannot change at run time, with their values.
fn fixed(shared: &Shared) -> Vec<(&'static str, String)> {
    let limits = &shared.settings.limits;
    vec![
        ("appendonly", "yes".to_owned()),
        ("bind", shared.address.ip().to_string()),
        ("client-output-buffer-limit", format!("normal {} 0 0", limits.client_output_bytes)),
        ("databases", DATABASES.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("port", shared.address.port().to_string()),
        ("proto-max-bulk-len", limits.value_bytes.to_string()),
        ("save", String::new()),
        ("tcp-keepalive", KEEPALIVE.as_secs().to_string()),
    ]
}

/// Explains why a [`fixed`] setting cannot be set, naming the `cluster.toml` field if there is one.
fn why_fixed(setting: &str) -> &'static str {
    match setting {
        "appendonly" | "save" => {
            "every write is logged; `durability` in cluster.toml controls when the log is synced"
        }
        "bind" | "port" => "change the node's `client` in cluster.toml and restart the node",
        "client-output-buffer-limit" => {
            "change `client_output_bytes` under [limits] in cluster.toml and restart the node"
        }
        "proto-max-bulk-len" => {
            "change `value_bytes` under [limits] in cluster.toml and restart the node"
        }
        "maxmemory" | "maxmemory-policy" => "keys are stored on disk and are never evicted",
        _ => "this setting is fixed",
    }
}

fn get(call: &mut Call<'_>) -> Result<Action, Failure> {
    let shared = call.shared;
    let patterns = call.args.get(2..).unwrap_or_default();
    glob::check_length(patterns.iter().map(|pattern| pattern.len().max(1)).sum())?;
    let inert_settings = shared.inert_settings.borrow();
    let inert = INERT_SETTINGS.iter().map(|(name, default)| {
        (*name, inert_settings.get(name).cloned().unwrap_or_else(|| (*default).to_owned()))
    });
    let settings = SETTINGS.iter().map(|setting| (setting.name, (setting.get)(shared).to_string()));
    let notify = (NOTIFY, shared.notifications.mask().flags());
    let pipelines = (PIPELINES, shared.pipelines.get().name().to_owned());
    let all = fixed(shared).into_iter().chain([notify, pipelines]).chain(settings).chain(inert);
    let wanted = |(name, _): &(&str, String)| {
        patterns.iter().any(|pattern| glob::matches(pattern, name.as_bytes(), true))
    };
    let shown = all.filter(wanted).map(|(name, value)| (Frame::text(name), Frame::text(value)));
    Ok(Action::Reply(Frame::Map(shown.collect())))
}

/// One validated name and value of `CONFIG SET`.
enum ConfigChange {
    Setting(&'static Setting, i64),
    Notify(EventMask),
    Pipelines(PipelineMode),
    Inert(&'static str, String),
    /// No change: the client has set a read-only setting to the value that it already has.
    None,
}

impl ConfigChange {
    /// The name and value for the catalog. `None` if the change concerns only this node.
    fn stored(&self) -> Option<(String, String)> {
        match self {
            ConfigChange::Setting(Setting { name: "maxclients", .. }, _) | ConfigChange::None => {
                None
            }
            ConfigChange::Setting(setting, value) => Some((setting.name.into(), value.to_string())),
            ConfigChange::Pipelines(mode) => Some((PIPELINES.into(), mode.name().into())),
            ConfigChange::Notify(mask) => Some((NOTIFY.into(), mask.flags())),
            ConfigChange::Inert(name, value) => Some(((*name).into(), value.clone())),
        }
    }

    fn apply(self, shared: &Rc<Shared>) {
        match self {
            ConfigChange::Setting(setting, value) => (setting.set)(shared, value),
            ConfigChange::Pipelines(mode) => shared.pipelines.set(mode),
            ConfigChange::Notify(mask) => shared.set_event_mask(mask),
            ConfigChange::Inert(name, value) => {
                shared.inert_settings.borrow_mut().insert(name, value);
            }
            ConfigChange::None => {}
        }
    }
}

/// Applies all changes or none.
fn set(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (pairs, odd) = call.args.get(2..).unwrap_or_default().as_chunks::<2>();
    if !odd.is_empty() {
        return Err(call.wrong_arguments());
    }
    let mut changes = Vec::new();
    for (at, [name, value]) in pairs.iter().enumerate() {
        let change = change(call.shared, name, value)?;
        let same = |[other, _]: &[Bytes; 2]| other.eq_ignore_ascii_case(name);
        if pairs.iter().take(at).any(same) {
            return Err(refused(&args::text(name), "duplicate parameter"));
        }
        changes.push(change);
    }
    let shared = Rc::clone(call.shared);
    let stored: Vec<_> = changes.iter().filter_map(ConfigChange::stored).collect();
    if stored.is_empty() {
        changes.into_iter().for_each(|change| change.apply(&shared));
        return Ok(Action::Reply(Frame::Ok));
    }
    Ok(detached(async move {
        let edit = |catalog: &mut Catalog| {
            catalog.settings.extend(stored.clone());
            Ok(())
        };
        change::change(&shared, ChangeKind::Other, edit).await?;
        let local = changes.into_iter().filter(|change| change.stored().is_none());
        local.for_each(|change| change.apply(&shared));
        Ok(Frame::Ok)
    }))
}

impl Shared {
    /// Applies a setting from the catalog.
    pub(crate) fn apply_setting(self: &Rc<Shared>, name: &str, value: &str) {
        match change(self, &name.to_owned().into(), &value.to_owned().into()) {
            Ok(change) => change.apply(self),
            Err(error) => log::warn!("this node ignores the cluster's setting {name}: {error}"),
        }
    }
}

fn change(shared: &Shared, name: &Bytes, value: &Bytes) -> Result<ConfigChange, Failure> {
    let number = |name| {
        let number = number::integer(value);
        number.ok_or_else(|| refused(name, "argument couldn't be parsed into an integer"))
    };
    if let Some(setting) = SETTINGS.iter().find(|setting| args::is(name, setting.name)) {
        let (number, (min, max)) = (number(setting.name)?, (setting.range)(shared));
        if !(min..=max).contains(&number) {
            let reason = format!("argument must be between {min} and {max} inclusive");
            return Err(refused(setting.name, &reason));
        }
        return Ok(ConfigChange::Setting(setting, number));
    }
    if args::is(name, PIPELINES) {
        let reason = "argument(s) must be one of the following: ordered, concurrent";
        let mode = PipelineMode::parse(value).ok_or_else(|| refused(PIPELINES, reason))?;
        return Ok(ConfigChange::Pipelines(mode));
    }
    if args::is(name, NOTIFY) {
        let reason = "Invalid event class character. Use 'Ag$lshzxeKEtdn'.";
        return Ok(ConfigChange::Notify(
            EventMask::parse(value).ok_or_else(|| refused(NOTIFY, reason))?,
        ));
    }
    if let Some((known, _)) = INERT_SETTINGS.iter().find(|(known, _)| args::is(name, known)) {
        number(known)?;
        return Ok(ConfigChange::Inert(known, args::text(value)));
    }
    match fixed(shared).into_iter().find(|(known, _)| args::is(name, known)) {
        Some((_, current)) if args::is(value, &current) => Ok(ConfigChange::None),
        Some((known, _)) => Err(refused(known, why_fixed(known))),
        None if args::is(name, "requirepass") => Err(refused(
            "requirepass",
            "set `password` in cluster.toml, or use ACL SETUSER default",
        )),
        None => {
            let name = args::text(name);
            let text = "Unknown option or number of arguments for CONFIG SET";
            Err(format!("ERR {text} - '{name}'").into())
        }
    }
}

fn refused(name: &str, reason: &str) -> Failure {
    format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}").into()
}

fn reset_stats(call: &mut Call<'_>) -> Result<Action, Failure> {
    call.shared.reset_stats();
    Ok(Action::Reply(Frame::Ok))
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    help_reply(
        "CONFIG",
        &[
            "GET <pattern> [<pattern> ...]",
            "SET <directive> <value> [<directive> <value> ...]",
            "RESETSTAT",
        ],
    )
}

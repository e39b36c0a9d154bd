//! Validation: turns the parsed file into a [`Cluster`], with one function per group of settings.

use super::{
    Cluster, Environment, Node, NodeFields, Placement, ReadMode, Replication, Secret, TlsFiles,
    error::Finding,
    file::{ClusterFile, LimitsFile, LoggingFile, NodeFile, Setting, TlsFile},
    units::{SizeText, TimeText, size, time},
};
use log::LevelFilter;
use simpledynamo_actors::common::memory::NodeBudget;
use simpledynamo_actors::settings::{
    Durability, Flow, FlowMode, KEY_BYTES_MAX, Limits, SyncMethod,
    address::{Address, Host},
};
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_protocol::{
    record::dedup::RESULTS_BYTES_MAX,
    ring::{
        NodeId,
        change::{checked_weight, checked_zone},
        map::{RingNode, WEIGHT_DEFAULT},
    },
    routing::{DEADLINE_MAX, GRACE_MIN},
};
use std::{
    net::Ipv4Addr,
    ops::{Range, RangeInclusive},
    path::{Path, PathBuf},
    time::Duration,
};
use toml::Spanned;

/// Range of `request_timeout`, `hedge_after` and `deadline`. Timers are too coarse below 1 ms.
const TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::from_millis(1)..=DEADLINE_MAX;
/// A tombstone must outlive every request in flight, so `tombstone_grace` must be at least this
/// many times `deadline`, plus [`GRACE_MIN`].
const GRACE_DEADLINES: u32 = 10;
/// Largest `value_bytes`, the same limit as in Redis.
pub const VALUE_BYTES_MAX: usize = 512 << 20;
/// The largest `frame_bytes`. This limit also keeps the sums of sizes in `limits` from overflowing.
const FRAME_BYTES_MAX: usize = 1 << 30;
/// Bytes that a record may need in a frame besides its key, value and results.
const RECORD_OVERHEAD: usize = 64 * 1024;
/// Range of `flow_memory`, the buffer for trace records. A smaller one would not hold one request's
/// trace; a larger one could not be served over HTTP in time.
const FLOW_MEMORY: (usize, usize) = (64 << 10, 1 << 30);
/// Range of `flow_files`. Smaller files would rotate constantly.
const FLOW_FILES: (usize, usize) = (1 << 20, 1 << 40);
/// Length limit of `secret` and `password`, which are hashed or compared on every connection.
const SECRET_CHARS_MAX: usize = 1024;
/// The default of `patient_libraries`: the clients of Celery and RQ.
const PATIENT_LIBRARIES: [&str; 2] = ["redis-py", "valkey-py"];
/// The default of `patient_keys`: the keys of RQ, and of Celery with its default queue. On other
/// keys, a repeated command could return a count that the application relies on.
const PATIENT_KEYS: [&str; 8] = [
    "rq:*",
    "celery",
    "celery??[0-9]",
    "celery-task*-meta-*",
    "_kombu.binding*",
    "celeryev.*",
    "*.celery.pidbox*",
    "unacked*",
];
/// The maximum number of secrets, and of passwords. Each is tried on every new connection.
const SECRETS_MAX: usize = 8;
/// Length limit of `name`, which some clients write as the host of a URL.
const NAME_CHARS_MAX: usize = 253;

pub(super) type Checked<T> = Result<T, Finding>;

fn span_of<T>(raw: &Setting<T>) -> Option<Range<usize>> {
    raw.as_ref().map(Spanned::span)
}

fn or<T: Clone>(raw: &Setting<T>, default: T) -> T {
    raw.as_ref().map_or(default, |raw| raw.get_ref().clone())
}

fn fail<T>(span: Option<Range<usize>>, what: impl Into<String>) -> Checked<T> {
    Err(Finding { span, what: what.into() })
}

/// Converts a TOML parse error, and adds advice.
pub(super) fn syntax(error: &toml::de::Error) -> Finding {
    let message = error.message().trim_end().replace('\n', ", ");
    // Drop the "expected …" part of a type error, because it would name Rust types.
    let message =
        match message.strip_prefix("invalid type: ").and_then(|it| it.split_once(", expected")) {
            Some((found, _)) => format!("{found} does not belong here"),
            None => message,
        };
    let advice = match message.as_str() {
        text if text.contains(": write ") => "",
        text if names_top_level_field(text) => ": move it above the first table",
        text if text.starts_with("unknown field") => ": correct its spelling or remove it",
        text if text.starts_with("duplicate key") => ": keep one of the two",
        _ => ": see the comments in the file that `dynamo init` writes",
    };
    Finding { span: error.span(), what: format!("{message}{advice}") }
}

/// Whether a parse error is about a field that is unknown only because it stands in a table.
fn names_top_level_field(message: &str) -> bool {
    let field = message.strip_prefix("unknown field `").and_then(|rest| rest.split_once('`'));
    field.is_some_and(|(name, _)| {
        let parsed = toml::from_str::<ClusterFile>(&format!("{name:?} = 0"));
        !parsed.is_err_and(|error| error.message().starts_with("unknown field"))
    })
}

/// The largest `workers`, more than any host needs. Each worker costs a thread and its stack.
const WORKERS_MAX: usize = 64;

pub(super) fn cluster(
    file: &Path,
    raw: ClusterFile,
    environment: &Environment,
) -> Checked<Cluster> {
    let replication = replication(&raw.replication)?;
    let nodes = nodes(&raw.node)?;
    let (replicas, read_quorum, write_quorum) = quorums(&raw, nodes.len())?;
    check_chain_length(replication, replicas, &raw)?;
    let tables = raw.node.iter().zip(&nodes).map(|(raw, node)| table(raw.get_ref(), node));
    let tables = tables.collect::<Checked<Vec<_>>>()?;
    let placement = placement(&raw.placement, &tables, replicas)?;
    let times = times(&raw)?;
    let secrets = read_secrets(environment.secret.as_ref(), &raw.secret, &SECRET)?;
    let mut old_passwords = read_secrets(environment.password.as_ref(), &raw.password, &PASSWORD)?;
    let password = (!old_passwords.is_empty()).then(|| old_passwords.remove(0));
    if secrets.is_empty() || password.is_none() {
        require_loopback(&raw.node, &nodes, secrets.is_empty(), password.is_none())?;
    }
    Ok(Cluster {
        file: file.to_owned(),
        announced: super::announce::validate(&raw.node, &nodes)?,
        name: name(&raw.name)?,
        tables,
        sentinels: nodes.iter().filter_map(|node| Some((node.id, node.sentinel?))).collect(),
        nodes,
        login: None,
        cookies: Default::default(),
        map: None,
        own: None,
        replication,
        reads: reads(&raw.reads, replication)?,
        placement,
        groups: KeyGroups::new(or(&raw.groups, Vec::new()))
            .or_else(|why| fail(span_of(&raw.groups), format!("groups: {why}")))?,
        replicas,
        read_quorum,
        write_quorum,
        request_timeout: times.request,
        hedge_after: times.hedge,
        deadline: times.deadline,
        patient_libraries: patient_libraries(&raw.patient_libraries)?,
        patient_keys: or(&raw.patient_keys, PATIENT_KEYS.map(String::from).into()),
        hello_as_redis: or(&raw.hello_as_redis, true),
        tombstone_grace: times.grace,
        stop_timeout: stop_timeout(&raw.stop_timeout)?,
        durability: durability(&raw.durability)?,
        sync_method: sync_method(&raw.sync_method)?,
        workers: workers(&raw.workers)?,
        limits: limits(&raw.limits, NodeBudget::of(environment.memory))?,
        memory: NodeBudget::of(environment.memory),
        level: level(&raw.logging.level)?,
        flow: flow(&raw.logging)?,
        secrets,
        password,
        old_passwords,
        users_file: users(file, &raw.users)?,
        tls: tls(file, raw.tls.as_ref())?,
    })
}

fn name(raw: &Setting<String>) -> Checked<String> {
    let name = or(raw, "mymaster".to_owned());
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || ".-_".contains(it);
    if (1..=NAME_CHARS_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(name);
    }
    let what = format!(
        "name is not a Sentinel master name: write 1 to {NAME_CHARS_MAX} letters, digits, dots, \
         hyphens or underscores"
    );
    fail(span_of(raw), what)
}

fn patient_libraries(raw: &Setting<Vec<String>>) -> Checked<Vec<String>> {
    let names = or(raw, PATIENT_LIBRARIES.map(String::from).into());
    let is_allowed = |it: char| it.is_ascii_graphic() && !",*".contains(it);
    match names.iter().find(|name| name.is_empty() || !name.chars().all(is_allowed)) {
        None => Ok(names),
        Some(name) => fail(
            span_of(raw),
            format!(
                "patient_libraries: {name:?} is not the name of a library: write each name as \
                 CLIENT LIST shows it under lib-name, as in [\"redis-py\", \"valkey-py\"]"
            ),
        ),
    }
}

/// The path of the users file, resolved against the directory of `file`.
fn users(file: &Path, raw: &Setting<String>) -> Checked<Option<PathBuf>> {
    let Some(path) = raw.as_ref() else { return Ok(None) };
    if path.get_ref().is_empty() {
        let what = "users is empty: name a file, such as \"users.acl\", or remove the line";
        return fail(span_of(raw), what);
    }
    let folder = file.parent().unwrap_or(Path::new(""));
    Ok(Some(folder.join(path.get_ref())))
}

/// The paths in `[tls]`, resolved against the directory of `file`.
fn tls(file: &Path, raw: Option<&Spanned<TlsFile>>) -> Checked<Option<TlsFiles>> {
    let Some(table) = raw else { return Ok(None) };
    let TlsFile { certificate, key, authority, client_certificates, plain } = table.get_ref();
    let folder = file.parent().unwrap_or(Path::new(""));
    let read = |raw: &Setting<String>, name: &str, example: &str| match raw {
        Some(path) if !path.get_ref().is_empty() => Ok(folder.join(path.get_ref())),
        _ => {
            let what =
                format!("[tls] has no {name}: add a line such as {name} = \"tls/{example}\"");
            fail(span_of(raw).or(Some(table.span())), what)
        }
    };
    Ok(Some(TlsFiles {
        certificate: read(certificate, "certificate", "node.pem")?,
        key: read(key, "key", "node.key")?,
        authority: read(authority, "authority", "authority.pem")?,
        client_certificates: *client_certificates,
        plain: *plain,
        hosts: Vec::new(),
    }))
}

fn replication(raw: &Setting<String>) -> Checked<Replication> {
    match or(raw, "quorum".to_owned()).as_str() {
        "quorum" => Ok(Replication::Quorum),
        "chain" => Ok(Replication::Chain),
        other => fail(
            span_of(raw),
            format!("replication \"{other}\" is unknown: write \"quorum\" or \"chain\""),
        ),
    }
}

fn reads(raw: &Setting<String>, replication: Replication) -> Checked<ReadMode> {
    match (or(raw, "router".to_owned()).as_str(), replication) {
        ("router", _) => Ok(ReadMode::Router),
        ("coordinator", Replication::Quorum) => Ok(ReadMode::Coordinator),
        ("coordinator", Replication::Chain) => fail(
            span_of(raw),
            "reads = \"coordinator\" needs quorums, because a chain reads at its tail: remove it"
                .to_owned(),
        ),
        (other, _) => fail(
            span_of(raw),
            format!("reads \"{other}\" is unknown: write \"router\" or \"coordinator\""),
        ),
    }
}

fn placement(raw: &Setting<String>, nodes: &[RingNode], replicas: u32) -> Checked<Placement> {
    let takers = nodes.iter().filter(|node| node.takes_ranges()).count();
    let what = match or(raw, "sha1".to_owned()).as_str() {
        "sha1" => return Ok(Placement::Sha1),
        "slots" if takers >= replicas as usize => return Ok(Placement::Slots),
        "slots" => format!(
            "{replicas} replicas need as many nodes with a weight, and the file has {takers}: raise \
             a weight or lower replicas"
        ),
        other => format!("placement \"{other}\" is unknown: write \"sha1\" or \"slots\""),
    };
    fail(span_of(raw), what)
}

/// Rejects chains of more than three replicas. A chain's tail asks only one other node whether the
/// chain's membership is still current, and two nodes are no majority of more than three.
fn check_chain_length(replication: Replication, replicas: u32, raw: &ClusterFile) -> Checked<()> {
    if replication == Replication::Quorum || replicas <= 3 {
        return Ok(());
    }
    let what = format!("a chain of {replicas} is not possible: write replicas = 3");
    fail(span_of(&raw.replicas), what)
}

fn durability(raw: &Setting<String>) -> Checked<Durability> {
    match or(raw, "sync".to_owned()).as_str() {
        "sync" => Ok(Durability::Sync),
        "os" => Ok(Durability::Os),
        other => fail(
            span_of(raw),
            format!("durability \"{other}\" is unknown: write \"sync\" or \"os\""),
        ),
    }
}

fn sync_method(raw: &Setting<String>) -> Checked<SyncMethod> {
    match or(raw, "direct".to_owned()).as_str() {
        "direct" => Ok(SyncMethod::Direct),
        "fdatasync" => Ok(SyncMethod::Fdatasync),
        other => fail(
            span_of(raw),
            format!("sync_method \"{other}\" is unknown: write \"direct\" or \"fdatasync\""),
        ),
    }
}

fn workers(raw: &Setting<u32>) -> Checked<usize> {
    match usize::try_from(or(raw, 0)) {
        Ok(workers) if workers <= WORKERS_MAX => Ok(workers),
        _ => fail(
            span_of(raw),
            format!(
                "workers is a number of threads, at most {WORKERS_MAX}: write at most the host's \
                 number of processors, or 0 for none"
            ),
        ),
    }
}

fn level(raw: &Setting<String>) -> Checked<LevelFilter> {
    let name = or(raw, "info".to_owned());
    let Ok(level) = name.parse() else {
        let names = "\"off\", \"error\", \"warn\", \"info\", \"debug\" or \"trace\"";
        return fail(span_of(raw), format!("level \"{name}\" is unknown: write {names}"));
    };
    Ok(level)
}

fn flow(raw: &LoggingFile) -> Checked<Flow> {
    let d = Flow::default();
    let mode = match or(&raw.flow, "sampled".to_owned()).as_str() {
        "off" => FlowMode::Off,
        "sampled" => FlowMode::Sampled,
        "all" => FlowMode::All,
        other => {
            let what =
                format!("flow \"{other}\" is unknown: write \"off\", \"sampled\" or \"all\"");
            return fail(span_of(&raw.flow), what);
        }
    };
    let (min, max) = FLOW_MEMORY;
    let memory = bytes(&raw.flow_memory, "flow_memory", d.memory_bytes, min, max)?;
    let (min, max) = FLOW_FILES;
    let default = usize::try_from(d.file_bytes).unwrap_or(max);
    let files = bytes(&raw.flow_files, "flow_files", default, min, max)?;
    Ok(Flow {
        mode,
        slow: or(&raw.flow_slow, TimeText(d.slow)).0,
        one_in: raw.flow_one_in.as_ref().map_or(d.one_in, |raw| (*raw.get_ref()).into()),
        memory_bytes: memory,
        file_bytes: files as u64,
    })
}

/// Describes `secret` or `password`, for error messages.
struct SecretField {
    name: &'static str,
    variable: &'static str,
    whose: &'static str,
}

const SECRET: SecretField =
    SecretField { name: "secret", variable: "DYNAMO_SECRET", whose: "nodes" };
const PASSWORD: SecretField =
    SecretField { name: "password", variable: "DYNAMO_PASSWORD", whose: "clients" };

/// Returns the secret or password from the environment if set, otherwise those from the file.
fn read_secrets(
    set: Option<&Secret>,
    raw: &Setting<Vec<String>>,
    SecretField { name, variable, whose }: &SecretField,
) -> Checked<Vec<Secret>> {
    if let Some(set) = set {
        let name = format!("{variable} in the environment");
        return valid_secret(&set.0, None, &name).map(|one| vec![one]);
    }
    let Some(raw) = raw else { return Ok(Vec::new()) };
    let (texts, span) = (raw.get_ref(), Some(raw.span()));
    if texts.len() > SECRETS_MAX {
        let what =
            format!("there are more than {SECRETS_MAX} {name}s: keep those that {whose} still use");
        return fail(span, what);
    }
    if texts.is_empty() {
        return valid_secret("", span, name).map(|none| vec![none]);
    }
    texts.iter().map(|text| valid_secret(text, span.clone(), name)).collect()
}

fn valid_secret(text: &str, span: Option<Range<usize>>, name: &str) -> Checked<Secret> {
    if text.is_empty() {
        return fail(span, format!("{name} is empty: write a long random text or remove it"));
    }
    if text.chars().count() > SECRET_CHARS_MAX {
        let max = SECRET_CHARS_MAX;
        return fail(span, format!("{name} is longer than {max} characters: shorten it"));
    }
    if text.chars().any(char::is_control) {
        return fail(span, format!("{name} has control characters: use printable ones only"));
    }
    Ok(Secret(text.to_owned()))
}

fn quorums(raw: &ClusterFile, nodes: usize) -> Checked<(u32, u32, u32)> {
    let replicas = or(&raw.replicas, 3);
    if !matches!(replicas, 1 | 3 | 5) {
        let what = format!("replicas = {replicas} is not possible: write 1, 3 or 5");
        return fail(span_of(&raw.replicas), what);
    }
    if usize::try_from(replicas).unwrap_or(usize::MAX) > nodes {
        let what = format!(
            "{replicas} replicas need at least as many nodes, and the file has {nodes}: add \
             [[node]] tables or lower replicas"
        );
        return fail(span_of(&raw.replicas), what);
    }
    let majority = replicas / 2 + 1;
    let check = |quorum: &Setting<u32>, name| {
        let chosen = or(quorum, majority);
        if (majority..=replicas).contains(&chosen) {
            return Ok(chosen);
        }
        let what = format!(
            "{name} = {chosen} does not work with {replicas} replicas, because any two quorums \
             must have a node in common (read_quorum + write_quorum > replicas, write_quorum * 2 \
             > replicas, read_quorum * 2 > replicas): write {majority} to {replicas}"
        );
        fail(span_of(quorum).or(span_of(&raw.replicas)), what)
    };
    let read = check(&raw.read_quorum, "read_quorum")?;
    let write = check(&raw.write_quorum, "write_quorum")?;
    Ok((replicas, read, write))
}

struct Times {
    request: Duration,
    hedge: Duration,
    deadline: Duration,
    grace: Duration,
}

fn times(raw: &ClusterFile) -> Checked<Times> {
    let timeout = |value: &Setting<TimeText>, name, default| {
        let chosen = or(value, TimeText(default)).0;
        if TIMEOUT_RANGE.contains(&chosen) {
            return Ok(chosen);
        }
        let (low, high) = (time(*TIMEOUT_RANGE.start()), time(*TIMEOUT_RANGE.end()));
        let what = format!("{name} = \"{}\" is out of range: write {low} to {high}", time(chosen));
        fail(span_of(value), what)
    };
    let request = timeout(&raw.request_timeout, "request_timeout", Duration::from_millis(100))?;
    let hedge = timeout(&raw.hedge_after, "hedge_after", Duration::from_millis(10))?;
    let deadline = timeout(&raw.deadline, "deadline", Duration::from_secs(2))?;
    if request >= deadline {
        let what = format!(
            "request_timeout = \"{}\" leaves no time for another attempt within deadline = \
             \"{}\": make it less than the deadline",
            time(request),
            time(deadline)
        );
        return fail(span_of(&raw.request_timeout).or(span_of(&raw.deadline)), what);
    }
    let grace = or(&raw.tombstone_grace, TimeText(Duration::from_hours(1))).0;
    let min = deadline * GRACE_DEADLINES + GRACE_MIN;
    if grace < min {
        let what = format!(
            "tombstone_grace = \"{}\" could remove a tombstone while an older request is still in \
             flight: write at least \"{}\" (ten deadlines and a minute)",
            time(grace),
            time(min)
        );
        return fail(span_of(&raw.tombstone_grace), what);
    }
    Ok(Times { request, hedge, deadline, grace })
}

fn stop_timeout(raw: &Setting<TimeText>) -> Checked<Duration> {
    const MAX: Duration = Duration::from_hours(1);
    let chosen = or(raw, TimeText(Duration::from_secs(20))).0;
    if chosen > MAX {
        let (chosen, max) = (time(chosen), time(MAX));
        return fail(
            span_of(raw),
            format!("stop_timeout = \"{chosen}\" is too long: write at most \"{max}\""),
        );
    }
    Ok(chosen)
}

fn bytes(
    raw: &Setting<SizeText>,
    name: &str,
    default: usize,
    min: usize,
    max: usize,
) -> Checked<usize> {
    let chosen = or(raw, SizeText(default)).0;
    if (min..=max).contains(&chosen) {
        return Ok(chosen);
    }
    let (low, high, chosen) = (size(min), size(max), size(chosen));
    let what = format!("{name} = \"{chosen}\" is out of range: write \"{low}\" to \"{high}\"");
    fail(span_of(raw), what)
}

fn count(raw: &Setting<u32>, name: &str, default: usize) -> Checked<usize> {
    let chosen = raw.as_ref().map_or(Ok(default), |raw| usize::try_from(*raw.get_ref()));
    match chosen {
        Ok(count @ 1..) => Ok(count),
        _ => fail(span_of(raw), format!("{name} must be at least 1")),
    }
}

fn limits(raw: &LimitsFile, memory: NodeBudget) -> Checked<Limits> {
    let d = Limits::default();
    // A default shrinks with the memory limit, but not below what the other settings need.
    let fit = |default: usize, min: usize| SizeText(memory.fit(default).max(min).min(default));
    let value = bytes(&raw.value_bytes, "value_bytes", d.value_bytes, 1, VALUE_BYTES_MAX)?;
    let key = bytes(&raw.key_bytes, "key_bytes", d.key_bytes, 1, KEY_BYTES_MAX)?;
    let frame = bytes(&raw.frame_bytes, "frame_bytes", d.frame_bytes, 1, FRAME_BYTES_MAX)?;
    // A larger value is stored in chunks.
    let inline = value.min(d.inline_bytes());
    let min = inline + key + RESULTS_BYTES_MAX + RECORD_OVERHEAD;
    if frame < min {
        let what = format!(
            "frame_bytes = \"{}\" cannot carry a record with the largest value and key: write at \
             least \"{}\" (value_bytes up to 1MiB + key_bytes + {} of results + {} for the rest), or lower \
             value_bytes",
            size(frame),
            size(min),
            size(RESULTS_BYTES_MAX),
            size(RECORD_OVERHEAD)
        );
        return fail(span_of(&raw.frame_bytes).or(span_of(&raw.value_bytes)), what);
    }
    let peer = or(&raw.peer_bytes, fit(d.peer_bytes, 2 * frame)).0;
    if peer < 2 * frame {
        let what = format!(
            "peer_bytes = \"{}\" must hold two frames: write at least \"{}\"",
            size(peer),
            size(2 * frame)
        );
        return fail(span_of(&raw.peer_bytes).or(span_of(&raw.frame_bytes)), what);
    }
    let output = or(&raw.client_output_bytes, fit(d.client_output_bytes, 2 * inline)).0;
    if output < 2 * inline {
        let what = format!(
            "client_output_bytes = \"{}\" must hold the values of two records: write at least \
             \"{}\"",
            size(output),
            size(2 * inline)
        );
        return fail(span_of(&raw.client_output_bytes).or(span_of(&raw.value_bytes)), what);
    }
    Ok(Limits {
        value_bytes: value,
        key_bytes: key,
        frame_bytes: frame,
        peer_bytes: peer,
        requests: count(&raw.requests, "requests", d.requests)?,
        clients: count(&raw.clients, "clients", d.clients)?,
        client_output_bytes: output,
        cache_bytes: or(&raw.cache_bytes, fit(d.cache_bytes, 0)).0,
        coordinators: count(&raw.coordinators, "coordinators", d.coordinators)?,
    })
}

fn nodes(raw: &[Spanned<NodeFile>]) -> Checked<Vec<Node>> {
    if raw.is_empty() {
        let what = "there is no [[node]] table: add one for each node, with id, client, peer and \
                    http";
        return fail(None, what);
    }
    let mut nodes: Vec<Node> = Vec::new();
    for table in raw {
        let node = node(table)?;
        if nodes.iter().any(|other| other.id == node.id) {
            let what = format!("node {} is defined twice: give one of the two another id", node.id);
            return fail(span_of(&table.get_ref().id), what);
        }
        for (purpose, address, raw) in addresses(table.get_ref(), &node) {
            if let Some(other) = nodes.iter().find_map(|other| clash(other, address)) {
                let what = format!(
                    "{address} is already the {other}: give the {purpose} address of node {} \
                     another port",
                    node.id
                );
                return fail(span_of(raw), what);
            }
        }
        nodes.push(node);
    }
    Ok(nodes)
}

/// A node's entry for the ring map, with its zone and weight.
fn table(raw: &NodeFile, node: &Node) -> Checked<RingNode> {
    let zone = or(&raw.zone, String::new());
    if raw.zone.is_some() {
        checked_zone(&zone).or_else(|why| fail(span_of(&raw.zone), why))?;
    }
    let weight = checked_weight(or(&raw.weight, WEIGHT_DEFAULT));
    let weight = weight.or_else(|why| fail(span_of(&raw.weight), why))?;
    Ok(RingNode { zone, weight, ..node.described() })
}

/// Validates the node `id` like a table. `fields` override what is `known` about it.
pub(super) fn own_node(
    cluster: &Cluster,
    id: NodeId,
    known: Option<&RingNode>,
    fields: &NodeFields,
) -> Checked<RingNode> {
    let text = |given: &Option<String>, field: fn(&RingNode) -> &String| {
        let known = known.map(field).filter(|text| !text.is_empty());
        given.as_ref().or(known).map(|text| Spanned::new(0..0, text.clone()))
    };
    let raw = NodeFile {
        id: Some(Spanned::new(0..0, id.0.into())),
        client: text(&fields.client, |it| &it.addresses.client),
        peer: text(&fields.peer, |it| &it.addresses.peer),
        http: text(&fields.http, |it| &it.addresses.http),
        cluster: text(&fields.cluster, |it| &it.addresses.cluster),
        sentinel: cluster.sentinels.get(&id).map(|it| Spanned::new(0..0, it.to_string())),
        zone: text(&fields.zone, |it| &it.zone),
        weight: fields.weight.or(known.map(|it| it.weight)).map(|it| Spanned::new(0..0, it)),
        announce_client: None,
        announce_cluster: None,
        announce_sentinel: None,
    };
    if [&raw.client, &raw.peer, &raw.http].iter().any(|address| address.is_none()) {
        let what = format!(
            "node {id} has no [[node]] table: add one, or give its addresses with --client, --peer \
             and --http"
        );
        return fail(None, what);
    }
    let raw = [Spanned::new(0..0, raw)];
    let own = node(&raw[0])?;
    // The file has been validated, and hosts may use the same loopback address in their own files.
    let given = [&fields.client, &fields.peer, &fields.http, &fields.cluster];
    for ((purpose, address), _) in own.addresses().zip(given).filter(|(_, it)| it.is_some()) {
        let mut others = cluster.nodes.iter().filter(|other| other.id != id);
        if let Some(other) = others.find_map(|other| clash(other, address)) {
            return fail(
                None,
                format!("{address} is already the {other}: choose another --{purpose}"),
            );
        }
    }
    let (no_secret, no_password) = (cluster.secrets.is_empty(), cluster.password.is_none());
    if no_secret || no_password {
        require_loopback(&raw, &[own], no_secret, no_password)?;
    }
    table(raw[0].get_ref(), &own)
}

/// A node's addresses, each with its purpose and its source in the file.
fn addresses<'a>(
    raw: &'a NodeFile,
    node: &Node,
) -> Vec<(&'static str, Address, &'a Setting<String>)> {
    let sources = [&raw.client, &raw.peer, &raw.http, &raw.cluster, &raw.sentinel];
    let sources = sources.into_iter().filter(|source| source.is_some());
    node.addresses().zip(sources).map(|((purpose, address), raw)| (purpose, address, raw)).collect()
}

/// Describes the address of `node` that equals `address`, if any.
fn clash(node: &Node, address: Address) -> Option<String> {
    let (purpose, _) = node.addresses().find(|(_, own)| *own == address)?;
    Some(format!("{purpose} address of node {}", node.id))
}

fn node(table: &Spanned<NodeFile>) -> Checked<Node> {
    let raw = table.get_ref();
    let Some(typed_id) = &raw.id else {
        return fail(Some(table.span()), "this node has no id: add a line such as id = 5554");
    };
    let id = u32::try_from(*typed_id.get_ref()).ok().filter(|id| (1..u32::MAX).contains(id));
    let Some(id) = id else {
        let what = format!(
            "id = {} is out of range: write a whole number from 1 to {}",
            typed_id.get_ref(),
            u32::MAX - 1
        );
        return fail(Some(typed_id.span()), what);
    };
    let read = |value, purpose, port| address(value, purpose, port, id, table);
    let node = Node {
        id: NodeId(id),
        client: read(&raw.client, "client", 11108)?,
        peer: read(&raw.peer, "peer", 12108)?,
        http: read(&raw.http, "http", 13108)?,
        cluster: raw.cluster.as_ref().map(|_| read(&raw.cluster, "cluster", 14108)).transpose()?,
        sentinel: raw
            .sentinel
            .as_ref()
            .map(|_| read(&raw.sentinel, "sentinel", 15108))
            .transpose()?,
        tls: None,
    };
    // On one node, a wildcard address conflicts with any other address on the same port.
    let all = addresses(raw, &node);
    let later = |at: usize| all.iter().skip(at + 1);
    for (one, other) in
        all.iter().enumerate().flat_map(|(at, one)| later(at).map(move |it| (one, it)))
    {
        let (at, beside) = (one.1.listen_address(), other.1.listen_address());
        let all = at.ip().is_unspecified() || beside.ip().is_unspecified();
        if at.port() == beside.port() && (all || at.ip() == beside.ip()) {
            let what = format!(
                "node {id} has port {} for both {} and {}: give one of them another port",
                at.port(),
                one.0,
                other.0
            );
            return fail(span_of(other.2), what);
        }
    }
    Ok(node)
}

pub(super) fn address(
    raw: &Setting<String>,
    purpose: &str,
    port: u16,
    id: u32,
    table: &Spanned<NodeFile>,
) -> Checked<Address> {
    let Some(value) = raw else {
        let what = format!(
            "node {id} has no {purpose} address: add a line such as {purpose} = \
             \"127.0.0.1:{port}\""
        );
        return fail(Some(table.span()), what);
    };
    let text = value.get_ref();
    let Some(address) = Address::read(text) else {
        let what = format!(
            "\"{text}\" is not an address: write IP:port or name:port, such as \"127.0.0.1:{port}\", \
             \"[::1]:{port}\" or \"node-1:{port}\""
        );
        return fail(Some(value.span()), what);
    };
    if matches!(address.host, Host::Ip(ip) if ip.is_multicast() || ip == Ipv4Addr::BROADCAST) {
        let what =
            format!("{address} is a multicast or broadcast address: write the address of one host");
        return fail(Some(value.span()), what);
    }
    if address.port == 0 {
        let what = format!("port 0 cannot be connected to: write a fixed port, such as {port}");
        return fail(Some(value.span()), what);
    }
    Ok(address)
}

/// Secure by default: addresses outside the loopback range require a secret and a password.
fn require_loopback(
    raw: &[Spanned<NodeFile>],
    nodes: &[Node],
    no_secret: bool,
    no_password: bool,
) -> Checked<()> {
    let missing = match (no_secret, no_password) {
        (true, true) => "neither secret nor password is set",
        (true, false) => "no secret is set",
        _ => "no password is set",
    };
    for (table, node) in raw.iter().zip(nodes) {
        for (purpose, address, value) in addresses(table.get_ref(), node) {
            if address.is_loopback() {
                continue;
            }
            let what = format!(
                "the {purpose} address {address} of node {} can be reached from other hosts, and \
                 {missing}: use an address of 127.0.0.0/8 or [::1], or set both secret and \
                 password, here or as DYNAMO_SECRET and DYNAMO_PASSWORD",
                node.id
            );
            return fail(span_of(value), what);
        }
    }
    Ok(())
}

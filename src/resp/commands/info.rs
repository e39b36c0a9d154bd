//! `INFO`: node statistics under Redis's field names.
//!
//! Each section has the Redis fields that apply here, so that Redis monitoring tools work, followed
//! by this project's own fields. Features that do not exist, such as eviction and snapshots, report
//! zero. Values that are not measured are omitted.

use super::{Action, Call, Failure, Frame, REDIS_VERSION, Spec, args, spec};
use crate::state::{
    Shared,
    command_stats::CommandCounters,
    session::{Endpoints, Port},
};
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeVal,
};
use simpledynamo_actors::common::build::IS_UNOPTIMIZED;
use simpledynamo_actors::messages::{AskStatus, CountKeys, Phase, Status, errors};
use simpledynamo_actors::platform::{self, OS_NAME, POLL_API};
use simpledynamo_protocol::{message::Subscription, register::counts::KeyCounts};
use std::{fmt::Write, rc::Rc, time::Duration};
use tokio::time::timeout;

pub(super) const COMMANDS: &[Spec] = &[spec::keyless("info", -1, info)
    .flags(&["loading", "stale"])
    .about("server", "1.0.0", "Returns node statistics.")];

/// Formats the lines of one section.
type Section = fn(&Shared, &Status) -> String;

/// How long `INFO` waits for the cluster's key count. Client libraries send `INFO` when they
/// connect, so it must answer even if other nodes are down.
const COUNT_TIMEOUT: Duration = Duration::from_millis(200);

/// The sections that appear only on request, or with `all` or `everything`.
const OPTIONAL_SECTIONS: [&str; 2] = ["Commandstats", "Latencystats"];

const SENTINEL_SECTIONS: [&str; 4] = ["Server", "Clients", "Stats", "CPU"];

const SECTIONS: [(&str, Section); 13] = [
    ("Server", server),
    ("Clients", clients),
    ("Memory", memory),
    ("Persistence", persistence),
    ("Stats", stats),
    ("Replication", replication),
    ("CPU", cpu),
    ("Modules", |_, _| String::new()),
    ("Commandstats", command_stats),
    ("Errorstats", error_stats),
    ("Latencystats", latency_stats),
    ("Cluster", |_, _| String::new()),
    ("Keyspace", |_, _| String::new()),
];

fn info(call: &mut Call<'_>) -> Result<Action, Failure> {
    let wanted: Vec<_> = call.args.iter().skip(1).map(|name| args::text(name)).collect();
    let (shared, endpoints) = (Rc::clone(call.shared), call.session.endpoints);
    let session = call.session.clone();
    Ok(Action::query(async move {
        let Ok(status) = shared.node.status.send(AskStatus).await else {
            return Frame::Error(errors::STOPPING);
        };
        let has = |name: &str| wanted.iter().any(|wanted| wanted.eq_ignore_ascii_case(name));
        let everything = ["all", "everything"].into_iter().any(has);
        let all = everything || wanted.is_empty() || has("default");
        let keys = if endpoints.is_cluster_port() { &shared.led_keys } else { &shared.keys };
        let is_sentinel = endpoints.port == Port::Sentinel;
        if (all || has("keyspace")) && !is_sentinel && status.phase != Phase::Starting {
            let ranges = endpoints
                .is_cluster_port()
                .then(|| shared.topology.led_ranges(&shared.ring(), None));
            let count = shared.node.count.send(CountKeys { ranges, verify: false });
            if let Ok(Ok(Ok(count))) = timeout(COUNT_TIMEOUT, count).await {
                keys.set(count);
            }
        }
        let mut text = String::new();
        for (name, section) in SECTIONS {
            if is_sentinel && !SENTINEL_SECTIONS.contains(&name) {
                continue;
            }
            if has(name) || everything || (all && !OPTIONAL_SECTIONS.contains(&name)) {
                let gap = if text.is_empty() { "" } else { "\r\n" };
                let _ = write!(text, "{gap}# {name}\r\n");
                let of_port = port_lines(name, &endpoints, keys.get());
                for line in section(&shared, &status).lines().chain(of_port.lines()) {
                    text.push_str(line);
                    text.push_str("\r\n");
                }
            }
        }
        if has("sentinel") || (all && is_sentinel) {
            let gap = if text.is_empty() { "" } else { "\r\n" };
            let lines = super::sentinel::info(&shared, &session).replace('\n', "\r\n");
            let _ = write!(text, "{gap}# Sentinel\r\n{lines}\r\n");
        }
        Frame::Verbatim(text)
    }))
}

/// Formats the lines of a section that differ between the ports.
fn port_lines(section: &str, endpoints: &Endpoints, keys: KeyCounts) -> String {
    match section {
        "Server" => format!("redis_mode:{}\ntcp_port:{}", endpoints.mode(), endpoints.local.port()),
        "Cluster" => format!("cluster_enabled:{}", u8::from(endpoints.is_cluster_port())),
        "Keyspace" => keyspace(keys),
        _ => String::new(),
    }
}

/// Returns an id of this incarnation of the node, in 40 hexadecimal digits as in Redis.
fn run_id(status: &Status) -> String {
    format!("{:016x}{:024x}", status.store, status.incarnation)
}

fn server(shared: &Shared, status: &Status) -> String {
    let uptime = shared.started.elapsed().as_secs();
    let release = platform::kernel_release().unwrap_or_default();
    let build = if IS_UNOPTIMIZED { "unoptimized" } else { "optimized" };
    format!(
        "redis_version:{REDIS_VERSION}\nsimpledynamo_version:{}\nsimpledynamo_build:{build}\n\
         os:{OS_NAME} {release} {}\narch_bits:{}\nmultiplexing_api:{POLL_API}\n\
         process_id:{}\nrun_id:{}\n\
         server_time_usec:{}\nuptime_in_seconds:{uptime}\nuptime_in_days:{}\n\
         io_threads_active:0\nnode_id:{}\nincarnation:{}\nphase:{}",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH,
        usize::BITS,
        std::process::id(),
        run_id(status),
        shared.clock.wall().saturating_mul(1_000),
        uptime / 86_400,
        shared.settings.me,
        status.incarnation,
        status.phase.name(),
    )
}

fn clients(shared: &Shared, _: &Status) -> String {
    format!(
        "connected_clients:{}\ncluster_connections:0\nmaxclients:{}\nblocked_clients:{}\n\
         tracking_clients:{}\nclients_in_timeout_table:0\ntotal_blocking_keys:{}",
        shared.clients.borrow().len(),
        shared.clients_max.get(),
        shared.blocked.get(),
        shared.tracking.clients.borrow().len(),
        shared.waiters.queues.borrow().blocking_keys(),
    )
}

fn memory(shared: &Shared, _: &Status) -> String {
    let (scripts, script_bytes) = shared.scripts.usage();
    let catalog = shared.catalog.get();
    let libraries = &catalog.libraries.0;
    let library_bytes: usize = libraries.values().map(|library| library.code.len()).sum();
    let resident = resident_bytes();
    let peak = platform::peak_resident_bytes().unwrap_or(0);
    format!(
        "used_memory:{resident}\nused_memory_human:{}\nused_memory_rss:{resident}\n\
         used_memory_rss_human:{}\nused_memory_peak:{peak}\nused_memory_peak_human:{}\n\
         used_memory_scripts_eval:{script_bytes}\nused_memory_functions:{library_bytes}\n\
         used_memory_scripts:{}\nnumber_of_cached_scripts:{scripts}\nnumber_of_functions:{}\n\
         number_of_libraries:{}\nmem_clients_normal:{}\nmem_clients_slaves:0\n\
         mem_replication_backlog:0\nmem_total_replication_buffers:0\nactive_defrag_running:0\n\
         lazyfree_pending_objects:0\nlazyfreed_objects:0\n\
         maxmemory:0\nmaxmemory_human:0B\nmaxmemory_policy:noeviction\nmem_allocator:mimalloc",
        human(resident),
        human(resident),
        human(peak),
        script_bytes + library_bytes,
        libraries.values().map(|library| library.functions.len()).sum::<usize>(),
        libraries.len(),
        client_bytes(shared),
    )
}

/// The reply to `MEMORY STATS`, for this node.
pub(super) async fn memory_stats(shared: &Shared) -> Result<Frame, Failure> {
    let status = shared.node.status.send(AskStatus).await.map_err(|_| errors::STOPPING)?;
    Ok(Frame::map([
        ("peak.allocated", Frame::count(platform::peak_resident_bytes().unwrap_or(0))),
        ("total.allocated", Frame::count(resident_bytes())),
        ("replication.backlog", Frame::Int(0)),
        ("clients.slaves", Frame::Int(0)),
        ("clients.normal", Frame::length(client_bytes(shared))),
        ("lua.caches", Frame::length(shared.scripts.usage().1)),
        ("keys.count", Frame::count(status.live)),
    ]))
}

fn client_bytes(shared: &Shared) -> usize {
    shared.unfinished.get() + shared.output_budget.used.get() + shared.transaction_budget.used()
}

/// Formats a size as Redis's `*_human` fields do: `1.50M`.
fn human(bytes: u64) -> String {
    let unit = (0..4).find(|unit| bytes >> (10 * (unit + 1)) == 0).unwrap_or(4);
    let size = 1_u128 << (10 * unit);
    let hundredths = (u128::from(bytes) * 100 + size / 2) / size;
    match ["B", "K", "M", "G", "T"].get(unit) {
        None | Some(&"B") => format!("{bytes}B"),
        Some(name) => format!("{}.{:02}{name}", hundredths / 100, hundredths % 100),
    }
}

fn persistence(shared: &Shared, status: &Status) -> String {
    format!(
        "loading:{}\nasync_loading:0\nrdb_changes_since_last_save:0\nrdb_bgsave_in_progress:0\n\
         rdb_last_bgsave_status:ok\naof_enabled:1\naof_rewrite_in_progress:0\n\
         aof_last_bgrewrite_status:ok\naof_last_write_status:ok\n\
         rdb_last_save_time:{}\nrdb_saves:0\nrdb_last_bgsave_time_sec:-1\n\
         rdb_current_bgsave_time_sec:-1\nrdb_last_cow_size:0\naof_rewrite_scheduled:0\n\
         aof_last_rewrite_time_sec:-1\naof_current_rewrite_time_sec:-1\naof_last_cow_size:0\n\
         module_fork_in_progress:0\nmodule_fork_last_cow_size:0\n\
         durable_commits:{}\ndurable_operations:{}",
        u8::from(status.phase == Phase::Starting),
        super::persistence::last_save(shared),
        status.commits,
        status.committed
    )
}

fn stats(shared: &Shared, status: &Status) -> String {
    let counters = shared.totals_since_reset();
    let errors: u64 = shared.stats.errors().values().sum();
    let (denials, tracked) = (&shared.denials.counters, shared.tracking.table.borrow());
    format!(
        "total_connections_received:{}\ntotal_commands_processed:{}\ninstantaneous_ops_per_sec:{}\n\
         total_net_input_bytes:{}\ntotal_net_output_bytes:{}\nrejected_connections:{}\n\
         evicted_keys:0\nevicted_clients:0\nkeyspace_hits:{}\nkeyspace_misses:{}\n\
         total_error_replies:{errors}\npubsub_channels:{}\npubsub_patterns:{}\n\
         pubsubshard_channels:{}\nexpired_keys:{}\nsync_full:0\nsync_partial_ok:0\n\
         sync_partial_err:0\ntotal_net_repl_input_bytes:0\ntotal_net_repl_output_bytes:0\n\
         latest_fork_usec:0\nmigrate_cached_sockets:0\n\
         tracking_total_keys:{}\ntracking_total_items:{}\ntracking_total_prefixes:{}\n\
         acl_access_denied_auth:{}\nacl_access_denied_cmd:{}\nacl_access_denied_key:{}\n\
         acl_access_denied_channel:{}\n\
         operations:{}\noperations_in_flight:{}\noperations_not_applied:{}\n\
         operations_unknown:{}\noperations_retried:{}\noperations_hedged:{}\ncoordinators:{}\n\
         peer_messages_dropped:{}",
        counters.accepted,
        counters.commands,
        shared.ops_per_second(),
        counters.bytes_in,
        counters.bytes_out,
        counters.rejected,
        shared.stats.hits.get(),
        shared.stats.misses.get(),
        shared.pubsub.count(Subscription::Channel),
        shared.pubsub.count(Subscription::Pattern),
        shared.pubsub.count(Subscription::Shard),
        shared.stats.expired.get(),
        tracked.keys(),
        tracked.entries,
        tracked.prefixes(),
        denials.passwords.get(),
        denials.commands.get(),
        denials.keys.get(),
        denials.channels.get(),
        status.requests.operations,
        status.requests.in_flight,
        status.requests.refused,
        status.requests.unknown,
        status.requests.retries,
        status.requests.hedges,
        status.requests.coordinators,
        status.dropped
    )
}

fn command_stats(shared: &Shared, _: &Status) -> String {
    let line = |(name, counters): (&str, Rc<CommandCounters>)| {
        let (calls, micros) = (counters.calls.get(), counters.times().sum);
        let per_call = micros as f64 / calls.max(1) as f64;
        format!(
            "cmdstat_{name}:calls={calls},usec={micros},usec_per_call={per_call:.2},rejected_calls={},failed_calls={}\n",
            counters.rejected.get(),
            counters.failed.get()
        )
    };
    shared.stats.commands().into_iter().map(line).collect()
}

fn error_stats(shared: &Shared, _: &Status) -> String {
    let errors = shared.stats.errors().into_iter();
    errors.map(|(code, count)| format!("errorstat_{code}:count={count}\n")).collect()
}

fn latency_stats(shared: &Shared, _: &Status) -> String {
    let line = |(name, counters): (&str, Rc<CommandCounters>)| {
        let times = counters.times();
        let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|part| times.quantile(part).unwrap_or(0));
        let line = format!(
            "latency_percentiles_usec_{name}:p50={p50}.000,p99={p99}.000,p99.9={p999}.000\n"
        );
        if times.count() == 0 { String::new() } else { line }
    };
    shared.stats.commands().into_iter().map(line).collect()
}

/// Every node accepts writes, so it reports itself as a master without replicas.
///
/// Proxies choose their servers by the role, so a node that clients should leave has neither of
/// Redis's roles. As a `slave`, it would still get readers.
fn replication(shared: &Shared, status: &Status) -> String {
    let ring = shared.ring();
    let topology = &shared.topology;
    let role = if topology.is_cut_off() || topology.is_drained() { "unknown" } else { "master" };
    format!(
        "role:{role}\nconnected_slaves:0\nmaster_failover_state:no-failover\nmaster_replid:{}\n\
         second_repl_offset:-1\nrepl_backlog_active:0\nrepl_backlog_size:0\n\
         repl_backlog_first_byte_offset:0\nrepl_backlog_histlen:0\n\
         master_repl_offset:0\nring_nodes:{}\nring_replicas:{}\nwrite_quorum:{}\n\
         level:{}\nrecords_copied:{}",
        run_id(status),
        ring.nodes().len(),
        ring.replicas(),
        shared.write_quorum(),
        u8::from(status.in_sync),
        status.copied
    )
}

fn cpu(_: &Shared, _: &Status) -> String {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else { return String::new() };
    let Ok(children) = getrusage(UsageWho::RUSAGE_CHILDREN) else { return String::new() };
    let seconds = |time: TimeVal| format!("{}.{:06}", time.tv_sec(), time.tv_usec());
    format!(
        "used_cpu_sys:{}\nused_cpu_user:{}\nused_cpu_sys_children:{}\nused_cpu_user_children:{}",
        seconds(usage.system_time()),
        seconds(usage.user_time()),
        seconds(children.system_time()),
        seconds(children.user_time())
    )
}

fn keyspace(keys: KeyCounts) -> String {
    let counts = keys.into_iter().enumerate();
    counts.filter(|(_, count)| count.live > 0).fold(String::new(), |mut text, (number, count)| {
        let (live, expiring) = (count.live, count.expiring);
        let _ = writeln!(text, "db{number}:keys={live},expires={expiring},avg_ttl=0");
        text
    })
}

/// Returns the resident memory of the process, or 0 if it is unavailable. Does no disk I/O.
pub fn resident_bytes() -> u64 {
    platform::resident_bytes().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_as_in_redis() {
        for (bytes, shown) in [
            (0, "0B"),
            (1_023, "1023B"),
            (1_024, "1.00K"),
            (941_200, "919.14K"),
            (25_275_936_768, "23.54G"),
            (u64::MAX, "16777216.00T"),
        ] {
            assert_eq!(human(bytes), shown);
        }
    }
}

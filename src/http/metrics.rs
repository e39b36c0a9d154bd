//! `/metrics`: the node's Prometheus metrics.
//!
//! Tests compare the metric names with the table in the docs, the dashboard and the alerts. A
//! command's histogram is omitted until the command is first used. Its counters are always present.

use super::{
    AdmissionReport, EntityStatus, RemoteActorRow, backlogs,
    exposition::{Exposition, Unit},
    ready, remote_actors,
};
use simpledynamo_actors::{
    common::metrics::{Metrics, OUTCOMES},
    flow::Counts,
    messages::{Liveness, Phase, Status, Table, Traffic},
};
use simpledynamo_data::entity::MessageType;
use simpledynamo_protocol::{
    message::{MessageClass, status::ClockOffset},
    overload::backlog::BacklogKind,
    ring::{NodeId, Ring, map::MovePhase},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

pub(super) struct MetricInputs<'a> {
    pub(super) status: &'a Status,
    pub(super) table: &'a Table,
    pub(super) traffic: &'a Traffic,
    pub(super) ring: &'a Ring,
    /// The causes that block the ring's change.
    pub(super) ring_waits: usize,
    /// The number of zones whose loss would leave keys without a quorum.
    pub(super) critical_zones: usize,
    pub(super) round_trips: &'a BTreeMap<NodeId, Duration>,
    /// How far each peer's wall clock is ahead of this node's, if known.
    pub(super) clocks: Vec<(NodeId, ClockOffset)>,
    /// When the node's certificate expires, if it uses TLS.
    pub(super) certificate_end: Option<SystemTime>,
    /// The number of stores in the node's directory that were renamed because they were damaged.
    pub(super) damaged_stores: usize,
    pub(super) metrics: &'a Metrics,
    pub(super) admission: &'a AdmissionReport,
    pub(super) entities: &'a EntityStatus,
    pub(super) remote_actors: &'a [RemoteActorRow],
    pub(super) flow: Counts,
    /// The start time in Unix seconds.
    pub(super) started: u64,
    /// Resident memory in bytes.
    pub(super) resident: u64,
    /// Open event streams of the web page.
    pub(super) streams: usize,
}

pub(super) fn render(inputs: &MetricInputs<'_>) -> String {
    let mut out = Exposition::default();
    node(&mut out, inputs);
    memory(&mut out, inputs);
    requests(&mut out, inputs);
    admission(&mut out, inputs);
    entities(&mut out, inputs);
    supervision(&mut out, inputs.entities);
    backlogs::metrics(&mut out, inputs.entities);
    remote_actors::metrics(&mut out, inputs.remote_actors);
    clients(&mut out, inputs);
    store(&mut out, inputs);
    pages(&mut out, inputs);
    peers(&mut out, inputs);
    ring(&mut out, inputs);
    bridge(&mut out, inputs);
    flow(&mut out, inputs);
    out.finish()
}

fn node(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let MetricInputs { status, table, started, resident, streams, .. } = inputs;
    let version = env!("CARGO_PKG_VERSION");
    out.gauges("dynamo_info", "Always 1; the labels identify the node and its version.").sample(
        &[("node", &table.me), ("version", &version), ("incarnation", &status.incarnation)],
        1,
    );
    out.gauge("dynamo_start_time_seconds", "When the process began to serve, Unix time.", started);
    let mut phases =
        out.gauges("dynamo_phase", "1 for the phase the node is in, 0 for the others.");
    for phase in Phase::ALL {
        phases.sample(&[("phase", &phase.name())], u8::from(*phase == status.phase));
    }
    let help = "1 while the node can serve all of its ranges.";
    out.gauge(
        "dynamo_ready",
        help,
        u8::from(ready::not_ready_reason(status, (table.me, inputs.ring), &[]).is_none()),
    );
    let help = "1 while the node is known to be in sync with the other replicas.";
    out.gauge("dynamo_level", help, u8::from(status.in_sync));
    out.gauge("dynamo_memory_resident_bytes", "Resident memory of the process.", resident);
    out.gauge("dynamo_http_streams", "Open event streams of the web page.", streams);
}

fn memory(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let parts = inputs.metrics.memory.read();
    let help = "Memory that a cache, queue or index may use.";
    let mut budgets = out.gauges("dynamo_memory_budget_bytes", help);
    for (part, memory) in &parts {
        budgets.sample(&[("part", part)], memory.budget);
    }
    let mut used = out.gauges("dynamo_memory_used_bytes", "Memory that it uses, approximately.");
    for (part, memory) in &parts {
        used.sample(&[("part", part)], memory.used);
    }
}

fn ring(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let map = inputs.ring.map();
    out.gauge("dynamo_ring_epoch", "The epoch of this node's ring map.", map.epoch);
    let help = "Ranges that a running change has yet to move, by phase: planned, copying, joint.";
    let mut moving = out.gauges("dynamo_ring_ranges_moving", help);
    let unsettled = || map.ranges.iter().filter(|it| it.goal.is_some() || it.moving.is_some());
    for (name, phase) in [
        ("planned", None),
        ("copying", Some(MovePhase::Copying)),
        ("joint", Some(MovePhase::Joint)),
    ] {
        moving.sample(&[("phase", &name)], unsettled().filter(|it| it.phase() == phase).count());
    }
    let help = "Bytes that this node has copied for ranges that move to it.";
    out.counter("dynamo_ring_copied_bytes_total", help, inputs.metrics.moved_bytes.get());
    let help = "Causes that block the running change; reported by the keepers, 0 elsewhere.";
    out.gauge("dynamo_ring_waits", help, inputs.ring_waits);
    let mut zones =
        out.gauges("dynamo_zone_info", "Always 1; this node's named zone, or its host.");
    if let Some(me) = inputs.ring.node(inputs.table.me) {
        zones.sample(&[("node", &me.id), ("zone", &me.zone_or_host())], 1);
    }
    let help = "Zones whose loss would leave some keys without a quorum.";
    out.gauge("dynamo_critical_zones", help, inputs.critical_zones);
}

fn requests(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let MetricInputs { status, metrics, .. } = inputs;
    let help = "Completed operations by command and outcome, with the steps of transactions.";
    let mut requests = out.counters("dynamo_requests_total", help);
    for (command, counts) in metrics.requests() {
        for (outcome, count) in OUTCOMES.into_iter().zip(counts) {
            requests.sample(&[("command", &command), ("outcome", &outcome)], count);
        }
    }
    let help = "Commands by the route that has executed them.";
    let mut routes = out.counters("dynamo_route_commands_total", help);
    for (route, count) in metrics.routes.counts() {
        routes.sample(&[("route", &route)], count);
    }
    let help = "Batches in which transactions and runs were executed.";
    out.counter("dynamo_transaction_batches_total", help, metrics.transaction_batches.get());
    let help = "Times that an entity's messages or timers were tried again after a pause.";
    out.counter("dynamo_outbox_retries_total", help, metrics.outbox_retries.get());
    let help = "Time from an operation's arrival at this node to its completion.";
    let mut latency = out.histograms("dynamo_request_duration_seconds", help);
    for (command, reading) in metrics.latencies().filter(|(_, reading)| reading.count() > 0) {
        latency.histogram(&[("command", &command)], Unit::Seconds, &reading);
    }
    out.gauge("dynamo_requests_in_flight", "Operations in flight.", status.requests.in_flight);
    let help = "Operations that were retried at another coordinator.";
    out.counter("dynamo_retries_total", help, status.requests.retries);
    let help = "Operations that were also sent to another node before the timeout.";
    out.counter("dynamo_hedges_total", help, status.requests.hedges);
    out.gauge(
        "dynamo_coordinators",
        "Coordinator actors at this node, including idle ones.",
        status.requests.coordinators,
    );
    let help = "Rounds started, by kind: read, fast (a write in one round trip), prepare (a write \
        that needs a ballot first), write_back (a state rewritten to a quorum).";
    let mut rounds = out.counters("dynamo_rounds_total", help);
    for (kind, count) in metrics.rounds() {
        rounds.sample(&[("kind", &kind)], count);
    }
}

fn admission(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let MetricInputs { admission, metrics, .. } = inputs;
    let help = "1 while the node is overloaded, by cause: capacity, a write limit, or the \
        background work that is behind.";
    let mut overloaded = out.gauges("dynamo_overloaded", help);
    overloaded.sample(&[("cause", &"capacity")], u8::from(admission.lacks_capacity));
    overloaded.sample(&[("cause", &"write limit")], u8::from(admission.write_limit.is_some()));
    for kind in BacklogKind::ALL {
        overloaded.sample(&[("cause", &kind.name())], u8::from(admission.is_behind(*kind)));
    }
    let help = "Permits that admitted work may hold.";
    out.gauge("dynamo_admission_window_permits", help, admission.window);
    out.gauge(
        "dynamo_admission_used_permits",
        "Permits that admitted work holds.",
        admission.in_use,
    );
    let help = "The most commands that waited for admission at once, in the last two seconds.";
    out.gauge("dynamo_admission_waiting", help, admission.waiting);
    let help = "Waits for admission; commands without a wait are not counted.";
    let waits = metrics.admission_wait.read();
    out.histograms("dynamo_admission_wait_seconds", help).histogram(&[], Unit::LongSeconds, &waits);
    let help = "Commands refused because they were not admitted in time.";
    out.counter("dynamo_admission_refusals_total", help, metrics.admission_refusals.get());
    let help = "The limit on keys written per second; 0 without a limit.";
    out.gauge("dynamo_write_limit_keys_per_second", help, admission.write_limit.unwrap_or(0));
}

fn entities(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let message_types = || {
        let types = inputs.metrics.entities.iter();
        types.flat_map(|entity| entity.messages.iter().map(|message| (entity.name, message)))
    };
    let help = "Entity messages processed by this node's handlers, by outcome.";
    let mut messages = out.counters("dynamo_entity_messages_total", help);
    for (entity, MessageType { name, figures, .. }) in message_types() {
        for (outcome, count) in [("handled", figures.handled()), ("refused", figures.refused())] {
            messages
                .sample(&[("entity", &entity), ("message", name), ("outcome", &outcome)], count);
        }
    }
    let help = "Time spent in entity handlers.";
    let mut time = out.counters("dynamo_entity_handler_seconds_total", help);
    for (entity, MessageType { name, figures, .. }) in message_types() {
        time.sample(&[("entity", &entity), ("message", name)], figures.time().as_secs_f64());
    }
    let help = "Handlers that stalled the node's thread for too long, or timed out.";
    let mut slow = out.counters("dynamo_entity_slow_handlers_total", help);
    for (entity, MessageType { name, figures, .. }) in message_types() {
        slow.sample(&[("entity", &entity), ("message", name)], figures.slow());
    }
}

fn supervision(out: &mut Exposition, entities: &EntityStatus) {
    if *entities == EntityStatus::default() {
        return;
    }
    let help = "Dead letters, as this node's replica has them; 0 at other nodes.";
    out.gauge("dynamo_dead_letters", help, entities.dead_letters);
    let help = "Message types in quarantine, as this node's replica has them; 0 at other nodes.";
    out.gauge("dynamo_quarantined_message_types", help, entities.quarantined);
    let help =
        "1 while a restore has paused entities, as this node's replica has it; 0 at other nodes.";
    out.gauge("dynamo_entities_paused", help, u64::from(entities.paused));
    let help = "Entities and jobs stored here whose outgoing message, timer or job is due.";
    let mut waiting = out.gauges("dynamo_entity_waiting_keys", help);
    let types = entities.types.keys().chain(entities.waiting.keys());
    for name in types.collect::<BTreeSet<_>>() {
        waiting.sample(&[("entity", name)], entities.waiting.get(name).unwrap_or(&0));
    }
}

fn clients(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let metrics = inputs.metrics;
    let (opened, closed) = (metrics.clients_opened.get(), metrics.clients_closed.get());
    let now = opened.saturating_sub(closed);
    out.gauge("dynamo_client_connections", "Clients connected.", now);
    out.counter("dynamo_client_connections_total", "Clients accepted.", opened);
    let help = "Clients rejected at the connection limit.";
    out.counter("dynamo_client_rejections_total", help, metrics.clients_rejected.get());
    let help = "Commands received from clients, including keyless and invalid ones.";
    out.counter("dynamo_client_commands_total", help, metrics.client_commands.get());
    let help = "Bytes received from clients.";
    out.counter("dynamo_client_received_bytes_total", help, metrics.client_bytes_in.get());
    let help = "Bytes sent to clients.";
    out.counter("dynamo_client_sent_bytes_total", help, metrics.client_bytes_out.get());
}

fn store(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let MetricInputs { status, traffic, metrics, .. } = inputs;
    out.gauge("dynamo_keys", "Live keys stored here.", status.live);
    out.gauge("dynamo_rows", "Rows stored here, including tombstones.", status.rows);
    let help = "Disk space used by the store; updated after a commit, at most once per second.";
    out.gauge("dynamo_store_disk_bytes", help, traffic.disk_bytes);
    let help = "Damaged stores that were set aside and are still in the node's directory.";
    out.gauge("dynamo_damaged_stores", help, inputs.damaged_stores);
    let disk = traffic.disk;
    out.gauge("dynamo_disk_size_bytes", "Size of the disk that the store is on.", disk.usage.size);
    out.gauge("dynamo_disk_free_bytes", "Free space on the store's disk.", disk.usage.free);
    let help = "Free space reserved for the store; below it the node rejects new values.";
    out.gauge("dynamo_disk_reserve_bytes", help, disk.usage.reserve());
    let help = "1 while the node rejects new values because disk space is low.";
    out.gauge("dynamo_disk_full", help, u8::from(disk.headroom.is_short()));
    let help = "Operations queued for the writer.";
    out.gauge("dynamo_writer_queue_operations", help, traffic.queued);
    let help = "Bytes of the operations queued for the writer.";
    out.gauge("dynamo_writer_queue_bytes", help, traffic.queued_bytes);
    let commits = metrics.commit_operations.read();
    out.histograms("dynamo_commit_operations", "Operations in one durable commit.").histogram(
        &[],
        Unit::Count,
        &commits,
    );
    let syncs = metrics.commit_time.read();
    out.histograms("dynamo_commit_duration_seconds", "Time of one commit, its sync included.")
        .histogram(&[], Unit::Seconds, &syncs);
    let help = "Records copied from other replicas.";
    out.counter("dynamo_catchup_copied_records_total", help, status.copied);
    let help = "Keys rewritten because their replicas disagreed.";
    out.counter("dynamo_catchup_repairs_total", help, metrics.repairs.get());
    let help = "Anti-entropy passes started.";
    out.counter("dynamo_catchup_passes_total", help, metrics.passes.get());
    let help = "Rows listed for anti-entropy, moves, scans and the sweep.";
    out.counter("dynamo_listed_rows_total", help, metrics.listed_rows.get());
    let help = "For how long the first expired key has waited for the sweep.";
    out.gauge("dynamo_sweep_expiry_backlog_seconds", help, metrics.expiry_lag.get());
    let help = "For how long the first tombstone past its grace has waited for the sweep.";
    out.gauge("dynamo_sweep_tombstone_backlog_seconds", help, metrics.tombstone_lag.get());
    let help = "Expired keys that the sweep could not read or delete.";
    out.counter("dynamo_sweep_failures_total", help, metrics.sweep_failures.get());
}

fn pages(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let MetricInputs { status, traffic, metrics, .. } = inputs;
    let pages = &metrics.pages;
    let help = "Pages read from the store after a miss in the page cache.";
    out.counter("dynamo_pages_read_total", help, pages.read.get());
    let help = "Pages received from other nodes, for commands, catch-up and garbage collection.";
    out.counter("dynamo_pages_fetched_total", help, pages.fetched.get());
    let help = "Pages that catch-up copied from other replicas.";
    out.counter("dynamo_pages_copied_total", help, pages.copied.get());
    let help = "Bytes of the pages that catch-up copied.";
    out.counter("dynamo_pages_copied_bytes_total", help, pages.copied_bytes.get());
    let help = "Pages that garbage collection removed.";
    out.counter("dynamo_pages_removed_total", help, pages.removed.get());
    let help = "Bytes of the pages that garbage collection removed.";
    out.counter("dynamo_pages_removed_bytes_total", help, pages.removed_bytes.get());
    let help = "Pages that catch-up found at no replica.";
    out.counter("dynamo_pages_lost_total", help, pages.lost.get());
    let help = "Keys that wait for a walk of their pages, by its kind: copy or collect.";
    let mut waiting = out.gauges("dynamo_pages_pending_keys", help);
    waiting.sample(&[("walk", &"copy")], status.incomplete_keys);
    waiting.sample(&[("walk", &"collect")], traffic.garbage_keys);
    out.gauge("dynamo_pages_cache_bytes", "Memory of the page cache.", traffic.page_cache_bytes);
}

fn peers(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let MetricInputs { table, traffic, metrics, .. } = inputs;
    let help = "Times a node became suspected.";
    out.counter("dynamo_suspicions_total", help, metrics.suspicions.get());
    let help = "The expected round trip to the slowest peer.";
    let round_trip = inputs.admission.round_trip_micros as f64 / 1e6;
    out.gauge("dynamo_slowest_round_trip_seconds", help, round_trip);
    let help = "The measured round trip to the peer; absent while the peer is silent.";
    let mut round_trips = out.gauges("dynamo_peer_round_trip_seconds", help);
    for (peer, time) in inputs.round_trips {
        round_trips.sample(&[("peer", peer)], time.as_secs_f64());
    }
    let help = "The sum of the epochs of this node's chains; each reconfiguration raises it.";
    out.gauge("dynamo_chain_epochs", help, metrics.chain_epochs.get());
    let mut suspected = out.gauges("dynamo_peer_suspected", "1 while this node suspects the peer.");
    for node in table.nodes.iter().filter(|node| node.liveness != Liveness::Me) {
        suspected.sample(&[("peer", &node.id)], u8::from(node.liveness == Liveness::Suspected));
    }
    let help = "Seconds by which the peer's wall clock is ahead of this node's.";
    let mut clocks = out.gauges("dynamo_peer_clock_offset_seconds", help);
    for (peer, clock) in &inputs.clocks {
        clocks.sample(&[("peer", peer)], clock.millis as f64 / 1_000.0);
    }
    if let Some(end) = inputs.certificate_end.and_then(|end| end.duration_since(UNIX_EPOCH).ok()) {
        let help = "Unix time at which the node's certificate expires.";
        out.gauges("dynamo_certificate_expiry_time_seconds", help).sample(&[], end.as_secs());
    }
    let mut connected = out.gauges("dynamo_peer_connected", "1 while connected to the peer.");
    for link in &traffic.links {
        connected.sample(&[("peer", &link.peer)], u8::from(link.connected));
    }
    let mut waiting = out.gauges("dynamo_peer_queue_bytes", "Bytes queued for the peer.");
    for link in &traffic.links {
        waiting.sample(&[("peer", &link.peer)], link.waiting);
    }
    let help = "Messages sent to the peer, by kind.";
    let mut sent = out.counters("dynamo_peer_messages_total", help);
    for link in &traffic.links {
        for (class, count) in MessageClass::ALL.iter().zip(link.sent) {
            sent.sample(&[("peer", &link.peer), ("family", &class.name())], count);
        }
    }
}

fn bridge(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let counters = &inputs.traffic.counters;
    out.counter("dynamo_bridge_sent_frames_total", "Frames to peers.", counters.frames_out);
    out.counter("dynamo_bridge_sent_bytes_total", "Bytes to peers.", counters.bytes_out);
    let help = "Writes to peers' sockets.";
    out.counter("dynamo_bridge_writes_total", help, counters.writes);
    out.counter("dynamo_bridge_received_frames_total", "Frames from peers.", counters.frames_in);
    out.counter("dynamo_bridge_received_bytes_total", "Bytes from peers.", counters.bytes_in);
    let help = "Frames per write to a peer.";
    out.histograms("dynamo_bridge_batch_frames", help).histogram(
        &[],
        Unit::Count,
        &inputs.traffic.frames_per_write,
    );
    let help = "Messages to peers that were dropped: queue full, not connected, too large, or \
        connection lost during the write.";
    let mut dropped = out.counters("dynamo_bridge_dropped_messages_total", help);
    for (reason, count) in [
        ("full", counters.dropped_full),
        ("unconnected", counters.dropped_unconnected),
        ("large", counters.dropped_large),
        ("lost", counters.lost),
    ] {
        dropped.sample(&[("reason", &reason)], count);
    }
    let mut events = out.counters("dynamo_bridge_connections_total", "Peer connection events.");
    for (event, count) in [
        ("made", counters.connects),
        ("ended", counters.disconnects),
        ("failed", counters.dial_failures),
        ("accepted", counters.accepts),
        ("superseded", counters.superseded),
        ("refused", counters.refused),
        ("stranger", counters.unauthenticated),
        ("crowded_out", counters.crowded_out),
        ("damaged", counters.damaged),
    ] {
        events.sample(&[("event", &event)], count);
    }
    let help = "Frames skipped because this version does not know them.";
    out.counter("dynamo_bridge_unknown_frames_total", help, counters.unknown_tags);
}

fn flow(out: &mut Exposition, inputs: &MetricInputs<'_>) {
    let counts = inputs.flow;
    let help = "Flow records created in memory.";
    out.counter("dynamo_flow_records_total", help, counts.recorded);
    let help = "Flow records passed to the file writer.";
    out.counter("dynamo_flow_written_records_total", help, counts.written);
    let help = "Flow records lost because their writer was too slow or a write failed.";
    out.counter("dynamo_flow_dropped_records_total", help, counts.dropped);
    let help = "Slow, failed and retried requests, by whether their records were written.";
    let mut kept = out.counters("dynamo_flow_kept_requests_total", help);
    kept.sample(&[("written", &"yes")], counts.kept);
    kept.sample(&[("written", &"no")], counts.skipped);
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_actors::{
        bridge::LinkStats, common::metrics::CommandKind, messages::Member,
        settings::address::Address,
    };
    use simpledynamo_data::entity::{EntityType, EntityTypes, Handled};
    use simpledynamo_protocol::{
        command::{Command, Reply},
        routing::Verdict,
    };
    use std::{fs, path::Path};

    /// Renders the metrics of a node with one peer and one request, so that each has samples.
    fn text() -> String {
        let counter = EntityType {
            name: "counter",
            version: 1,
            messages: vec![MessageType::new("Add", |_| Ok(Handled::default()))],
            show: |_, _| None,
        };
        let metrics = Metrics::of(EntityTypes::new([counter]).unwrap());
        let get = CommandKind::from(&Command::Get);
        metrics.ended(get, &Verdict::Reply(Reply::Nil), Duration::from_micros(300));
        metrics.admission_wait.record_time(Duration::from_secs(10));
        metrics.memory.add_gauge("replies", 8);
        let peer = NodeId(7);
        let member = Member {
            id: peer,
            peer: Address::read("127.0.0.1:1").unwrap(),
            position: String::new(),
            share: 0.5,
            liveness: Liveness::Suspected,
        };
        let link =
            LinkStats { peer, connected: true, waiting: 5, sent: [1; MessageClass::ALL.len()] };
        render(&MetricInputs {
            damaged_stores: 1,
            ring: &Ring::new([NodeId(5), peer], 2),
            ring_waits: 0,
            critical_zones: 0,
            round_trips: &[(peer, Duration::from_millis(70))].into(),
            status: &Status::default(),
            table: &Table { me: NodeId(5), nodes: vec![member] },
            traffic: &Traffic { links: vec![link], ..Traffic::default() },
            clocks: vec![(peer, ClockOffset { millis: -2_700_500, within: 1 })],
            certificate_end: Some(UNIX_EPOCH + Duration::from_secs(1_900_000_000)),
            metrics: &metrics,
            admission: &AdmissionReport {
                behind: vec!["compaction".to_owned()],
                round_trip_micros: 120_000,
                ..AdmissionReport::default()
            },
            entities: &EntityStatus {
                waiting: [("counter".to_owned(), 2)].into(),
                job_figures: [("mail".to_owned(), Default::default())].into(),
                subscriber_lags: vec![Default::default()],
                workflows: [("checkout".to_owned(), Default::default())].into(),
                ..EntityStatus::default()
            },
            remote_actors: &[RemoteActorRow {
                causes: [("first".to_owned(), 1)].into(),
                ..RemoteActorRow::default()
            }],
            flow: Counts::default(),
            started: 1,
            resident: 2,
            streams: 3,
        })
    }

    fn exported() -> BTreeMap<String, String> {
        let text = text();
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let pairs = types.filter_map(|line| line.split_once(' '));
        let pairs = pairs.map(|(name, kind)| (name.to_owned(), kind.to_owned()));
        let exported: BTreeMap<_, _> = pairs.collect();
        let families = text.lines().filter(|line| line.starts_with("# TYPE ")).count();
        assert_eq!(exported.len(), families, "metric names must be unique");
        exported
    }

    fn document(name: &str) -> String {
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(name)).unwrap()
    }

    /// The metric names in a PromQL expression.
    fn named(expression: &str) -> Vec<&str> {
        let tokens = expression.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
        tokens.filter(|word| word.starts_with("dynamo_")).collect()
    }

    fn check(expression: &str, exported: &BTreeMap<String, String>) {
        for name in named(expression) {
            let of_histogram = ["_bucket", "_sum", "_count"].iter().any(|suffix| {
                let family = name.strip_suffix(suffix).and_then(|name| exported.get(name));
                family.is_some_and(|kind| kind == "histogram")
            });
            let plain = exported.get(name).is_some_and(|kind| kind != "histogram");
            assert!(plain || of_histogram, "{name} in `{expression}` is exported by no node");
        }
    }

    #[test]
    fn names_and_samples_follow_prometheus_conventions() {
        let (text, exported) = (text(), exported());
        for (name, kind) in &exported {
            assert!(name.starts_with("dynamo_"), "{name}");
            assert_eq!(kind == "counter", name.ends_with("_total"), "{name} is a {kind}");
            assert!(text.contains(&format!("# HELP {name} ")), "{name} has no help");
            let sample = |line: &&str| line.starts_with(name.as_str());
            assert!(text.lines().any(|line| sample(&line)), "{name} has no sample");
        }
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (_, value) = line.rsplit_once(' ').unwrap();
            assert!(value.parse::<f64>().is_ok(), "{line}");
            check(line.split(['{', ' ']).next().unwrap(), &exported);
        }
        let bucket = "dynamo_request_duration_seconds_bucket{command=\"get\",le=\"0.000512\"} 1\n";
        assert!(text.contains(bucket), "{text}");
        assert!(text.contains("dynamo_peer_round_trip_seconds{peer=\"7\"} 0.07\n"));
        assert!(text.contains("dynamo_peer_suspected{peer=\"7\"} 1\n"));
        assert!(text.contains("dynamo_peer_clock_offset_seconds{peer=\"7\"} -2700.5\n"));
        assert!(text.contains("dynamo_certificate_expiry_time_seconds 1900000000\n"));
    }

    #[test]
    fn overload_has_its_cause_and_the_longest_wait_has_a_bucket() {
        let text = text();
        for sample in [
            "dynamo_overloaded{cause=\"compaction\"} 1\n",
            "dynamo_overloaded{cause=\"capacity\"} 0\n",
            "dynamo_admission_wait_seconds_bucket{le=\"16.777216\"} 1\n",
            "dynamo_slowest_round_trip_seconds 0.12\n",
        ] {
            assert!(text.contains(sample), "{sample} is not in {text}");
        }
    }

    #[test]
    fn the_documentation_has_every_metric_with_its_type() {
        let text = document("monitoring.md");
        let rows = text.lines().filter_map(|line| line.strip_prefix("| `dynamo_"));
        let rows = rows.filter_map(|row| row.split_once("` | "));
        let documented: BTreeMap<_, _> = rows
            .map(|(name, rest)| {
                let name = name.split('{').next().unwrap_or_default();
                (format!("dynamo_{name}"), rest.split(' ').next().unwrap_or_default().to_owned())
            })
            .collect();
        assert_eq!(documented, exported());
    }

    #[test]
    fn dashboard_uses_only_exported_metrics() {
        let dashboard: serde_json::Value =
            serde_json::from_str(&document("operations/grafana.json")).unwrap();
        let exported = exported();
        let panels = dashboard["panels"].as_array().unwrap();
        assert!(panels.len() > 10);
        for panel in panels {
            assert!(!panel["title"].as_str().unwrap().is_empty());
            for target in panel["targets"].as_array().unwrap() {
                let expression = target["expr"].as_str().unwrap();
                assert!(!named(expression).is_empty(), "{expression}");
                check(expression, &exported);
            }
        }
    }

    #[test]
    fn alerts_use_only_exported_metrics() {
        let rules: serde_json::Value =
            serde_norway::from_str(&document("operations/alerts.yml")).unwrap();
        let exported = exported();
        let rules = rules["groups"][0]["rules"].as_array().unwrap().clone();
        assert!(rules.len() > 5);
        for rule in rules {
            for field in ["alert", "expr", "for"] {
                assert!(rule[field].is_string(), "{field} of {rule}");
            }
            assert!(rule["annotations"]["summary"].is_string(), "{rule}");
            assert!(rule["labels"]["severity"].is_string(), "{rule}");
            let expression = rule["expr"].as_str().unwrap();
            assert!(expression.contains("up{") || !named(expression).is_empty(), "{expression}");
            check(expression, &exported);
        }
    }
}

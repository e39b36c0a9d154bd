//! `DYNAMO`: inspects the cluster and this node's store, and sends messages to entities.

use super::{
    Action, Call, Executor, Failure, Frame, Spec, args, blocking, dump, entities, help_reply,
    keyspace, load, spec,
};
use crate::state::Shared;
use crate::state::session::PipelineMode;
use futures::StreamExt;
use simpledynamo_actors::messages::{
    AskStatus, AskTable, LocalGet, LocalPage, Member, Page, Status, errors,
};
use simpledynamo_data::value::database::Database;
use simpledynamo_protocol::{
    command::Command,
    record::{Datum, Key, Record, Value},
};
use std::rc::Rc;

/// The page size for reading the local store. With maximum-size values, a page is 64 MiB.
const LOCAL_ROWS: u32 = 64;
/// The page size for listing the cluster's keys.
const ALL_ROWS: u32 = 1_000;

const GROUP: &str = "server";
const READS: &[&str] = &["readonly", "loading", "stale"];

pub(super) const COMMANDS: &[Spec] = &[spec::container("dynamo", SUBCOMMANDS).flags(READS).about(
    GROUP,
    "1.0.0",
    "Inspects the cluster.",
)];

const SUBCOMMANDS: &[Spec] = &[
    spec::query("dynamo|local", -2, local).flags(READS).about(
        GROUP,
        "1.0.0",
        "Reads this node's own store.",
    ),
    spec::keyless("dynamo|pipeline", -2, pipeline).about(
        "connection",
        "1.0.0",
        "Sets the order of pipelined commands.",
    ),
    spec::query("dynamo|all", 2, all).flags(&["readonly"]).about(
        GROUP,
        "1.0.0",
        "Returns every key and value of the database.",
    ),
    spec::query("dynamo|dump", 5, dump::dump).flags(&["readonly"]).about(
        GROUP,
        "1.0.0",
        "Dumps the keys between two ring positions.",
    ),
    spec::query("dynamo|root", 4, dump::root).flags(&["readonly", "admin"]).about(
        GROUP,
        "1.0.0",
        "Returns the root of a large collection.",
    ),
    spec::query("dynamo|pages", 6, dump::pages).flags(&["readonly", "admin"]).about(
        GROUP,
        "1.0.0",
        "Returns pages of a large collection.",
    ),
    spec::query("dynamo|snapshot", -3, dump::snapshot).flags(&["readonly", "admin"]).about(
        GROUP,
        "1.0.0",
        "Takes, reads or releases the snapshots of a backup.",
    ),
    spec::query("dynamo|multi", 2, super::transactions::multi_with_rollback)
        .flags(&["admin", "noscript"])
        .about(GROUP, "1.0.0", "Begins a transaction that any error rolls back."),
    spec::query("dynamo|load", -5, load::load).flags(&["write", "admin"]).about(
        GROUP,
        "1.0.0",
        "Stores a large collection in steps.",
    ),
    spec::query("dynamo|delgroup", 3, super::key_groups::delete_group)
        .flags(&["write", "admin"])
        .about(GROUP, "1.0.0", "Deletes all keys of a key group."),
    spec::query("dynamo|catalog", -3, super::catalog::backup::catalog).flags(&["admin"]).about(
        GROUP,
        "1.0.0",
        "Dumps or restores users and settings.",
    ),
    spec::query("dynamo|where", 3, replicas).about(GROUP, "1.0.0", "Returns a key's replicas."),
    spec::query("dynamo|ring", -2, ring).about(GROUP, "1.0.0", "Describes or changes the ring."),
    spec::query("dynamo|status", 2, status).about(GROUP, "1.0.0", "Describes this node."),
    spec::query("dynamo|flow", 3, flow).about(GROUP, "1.0.0", "Traces the connection's requests."),
    spec::query("dynamo|last", 2, last).about(GROUP, "1.0.0", "Returns the last request's id."),
    spec::query("dynamo|call", -4, entities::ask).flags(&["write"]).about(
        GROUP,
        "1.0.0",
        "Sends a JSON message to an entity.",
    ),
    spec::query("dynamo|ask", -5, entities::ask).flags(&["write"]).about(
        GROUP,
        "1.0.0",
        "Sends a binary message to an entity.",
    ),
    spec::query("dynamo|look", 5, entities::ask).flags(READS).about(
        GROUP,
        "1.0.0",
        "Sends a read-only binary message to an entity.",
    ),
    spec::query("dynamo|atomic", -5, entities::atomic).flags(&["write"]).about(
        GROUP,
        "1.0.0",
        "Sends binary messages to several entities atomically.",
    ),
    spec::query("dynamo|delete", 3, entities::delete).flags(&["write"]).about(
        GROUP,
        "1.0.0",
        "Deletes an entity's state, rows and timers.",
    ),
    spec::query("dynamo|exists", 3, entities::exists).flags(&["readonly"]).about(
        GROUP,
        "1.0.0",
        "Tells whether an entity exists.",
    ),
    spec::query("dynamo|rows", -3, entities::rows).flags(&["readonly"]).about(
        GROUP,
        "1.0.0",
        "Returns an entity's tables, or rows of one.",
    ),
    spec::query("dynamo|inspect", 3, entities::inspect).flags(&["readonly"]).about(
        GROUP,
        "1.0.0",
        "Returns an entity's state, timers and outgoing messages.",
    ),
    spec::query("dynamo|publish", 5, entities::topic).flags(&["write"]).about(
        GROUP,
        "1.0.0",
        "Appends a message to a topic.",
    ),
    spec::query("dynamo|messages", 4, entities::topic).flags(&["readonly"]).about(
        GROUP,
        "1.0.0",
        "Returns a topic's messages after a position.",
    ),
    spec::query("dynamo|retry", 3, entities::retry).flags(&["write", "admin"]).about(
        GROUP,
        "1.0.0",
        "Retries a dead letter.",
    ),
    spec::query("dynamo|resume", -3, entities::resume).flags(&["write", "admin"]).about(
        GROUP,
        "1.0.0",
        "Ends the pause of a restored entity.",
    ),
    spec::query("dynamo|watch", -3, blocking::watch).flags(READS).about(
        GROUP,
        "1.0.0",
        "Blocks until an entity changes.",
    ),
    spec::query("dynamo|help", 2, help).about(GROUP, "1.0.0", "Lists the subcommands."),
];

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    help_reply(
        "DYNAMO",
        &[
            "LOCAL: every live key and value of the database that this node stores",
            "LOCAL <key>: value, version and ballot stored on this node, without a quorum read",
            "ALL: every key and value of the database, each by a quorum read, not a snapshot",
            "DUMP <from> <to> PAGED: the keys of all databases between two ring positions, in RDB format, for backups",
            "ROOT <key> <db>, PAGES <key> <db> <age> <names>: read a large collection, for backups",
            "SNAPSHOT <request> ...: takes, reads or releases a snapshot of the cluster, for backups",
            "LOAD <key> <step> [<arg> ...]: stores a large collection atomically, for restores and imports",
            "DELGROUP <prefix>: deletes all keys of one key group; returns 1 if the group existed",
            "MULTI: begins a transaction that any error rolls back, for imports",
            "PIPELINE [ORDERED|CONCURRENT|DEFAULT]: sets or returns whether this connection's commands on different keys keep their order",
            "WHERE <key>: the ids of the key's coordinator and of its successors",
            "RING: every node in ring order: id, peer address, position, share, standing (liveness)",
            "RING MAP, RING FOUNDING, RING STATUS: the encoded ring map; the founding id; the running change and the shares, as JSON",
            "RING ADD <id>... [FORCE], RING REMOVE <id>... [NOW], RING REPLACE <old> <new> [FORCE]: moves keys to or from nodes",
            "RING REBALANCE, RING WEIGHT <id> <weight>, RING ZONE <id> <name>, RING REPLICAS <n>: changes the placement",
            "RING RATE <size>, RING PAUSE, RING RESUME, RING ABORT: controls a change; with DRYRUN, any change only returns its plan",
            "RING JOIN <id> <store> <client> <peer> <http> [CLUSTER <address>] [ZONE <name>] [WEIGHT <weight>]: sent by a new node",
            "STATUS: this node's state and counters",
            "CALL <key> <message> [<json>] [ID <id>]: sends a message to an entity, and returns the reply as JSON",
            "ASK <key> <message> <body> [<id>], LOOK <key> <message> <body>: the same for programs, with postcard encoding",
            "ATOMIC <key> <message> <body> [<key> ...] [<id>]: sends all messages or none, for programs",
            "EXISTS <key>, DELETE <key>: tests for an entity; deletes its state, rows and timers",
            "ROWS <key> [<table> <position> <count>]: lists an entity's tables, or returns up to 100 encoded rows or 1 MiB of one",
            "INSPECT <key>: an entity's encoded state, timers and outgoing messages, for dynamo entities show",
            "PUBLISH <key> <retention> <json>, MESSAGES <key> <position>: writes and reads a topic, for programs",
            "RETRY <id>: returns a dead letter to its sender for further tries",
            "RESUME <key>: ends the pause of a restored entity or job",
            "WATCH <key> [<version>]: blocks until an entity's version changes, for programs",
            "FLOW <ON|OFF>: records every message of this connection's requests",
            "LAST: the id of this connection's last request, for dynamo flow",
        ],
    )
}

fn local(call: &mut Call<'_>) -> Result<Action, Failure> {
    let shared = Rc::clone(call.shared);
    match call.args {
        [_, _] => {
            let database = call.database();
            Ok(task(async move { all_local(&shared, database).await }))
        }
        [_, _, key] => {
            let key = call.key(key)?;
            Ok(task(async move { one_local(&shared, key).await }))
        }
        _ => Err(call.wrong_arguments()),
    }
}

fn all(call: &mut Call<'_>) -> Result<Action, Failure> {
    let executor = Executor::of(call);
    Ok(task(async move { all_of_cluster(&executor).await }))
}

fn replicas(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, key] = call.args else { return Err(call.wrong_arguments()) };
    let nodes = call.shared.ring().replicas_of(&call.key(key)?);
    let ids = nodes.into_iter().map(|id| Frame::Int(id.0.into()));
    Ok(Action::Reply(Frame::Array(ids.collect())))
}

fn pipeline(call: &mut Call<'_>) -> Result<Action, Failure> {
    let chosen = &call.session.activity.pipelines;
    match call.args {
        [_, _] => {
            let mode = chosen.get().unwrap_or(call.shared.pipelines.get());
            return Ok(Action::Reply(Frame::text(mode.name())));
        }
        [_, _, mode] if args::is(mode, "DEFAULT") => chosen.set(None),
        [_, _, mode] => chosen.set(Some(
            PipelineMode::parse(mode)
                .ok_or("ERR the mode must be ORDERED, CONCURRENT or DEFAULT")?,
        )),
        _ => return Err(call.wrong_arguments()),
    }
    Ok(Action::Reply(Frame::Ok))
}

fn flow(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, switch] = call.args else { return Err(call.wrong_arguments()) };
    let on = args::is(switch, "on");
    if !on && !args::is(switch, "off") {
        return Err(args::SYNTAX);
    }
    if on && !call.shared.node.flow.is_on() {
        return Err("ERR flow records are disabled at this node: set flow = \"sampled\" under \
                    [logging] in its cluster.toml and restart it"
            .into());
    }
    call.session.tracker.keep.set(on);
    Ok(Action::Reply(Frame::Ok))
}

fn last(call: &mut Call<'_>) -> Result<Action, Failure> {
    let tracker = Rc::clone(&call.session.tracker);
    // The reply is computed in a task, because a task starts only after all earlier commands have
    // finished.
    Ok(task(
        async move { Ok(tracker.last.get().map_or(Frame::Nil, |op| Frame::text(op.to_string()))) },
    ))
}

pub(super) fn task(work: impl Future<Output = Result<Frame, Failure>> + 'static) -> Action {
    Action::query(async move { work.await.unwrap_or_else(Frame::Error) })
}

struct MapReply {
    pairs: Vec<(Frame, Frame)>,
    bytes: usize,
    max: usize,
}

impl MapReply {
    fn new(shared: &Shared) -> MapReply {
        MapReply { pairs: Vec::new(), bytes: 0, max: shared.settings.limits.reply_bytes() }
    }

    fn push(&mut self, name: &[u8], value: Frame, length: usize) -> Result<(), Failure> {
        self.bytes += name.len() + length;
        if self.bytes > self.max {
            let max = self.max;
            return Err(format!(
                "ERR the reply would be larger than {max} bytes: use SCAN and GET"
            )
            .into());
        }
        self.pairs.push((Frame::bulk(name), value));
        Ok(())
    }
}

/// The stored value, or a description of a paged collection. `None` for a tombstone.
fn shown_value(datum: &Datum) -> Option<Value> {
    if datum.root().is_none() {
        return datum.value().cloned();
    }
    Some(
        format!("(a paged {} of {} bytes)", datum.kind_name(), datum.logical_bytes())
            .as_str()
            .into(),
    )
}

async fn all_local(shared: &Shared, database: Database) -> Result<Frame, Failure> {
    let mut pairs = MapReply::new(shared);
    let mut from = Some(0);
    while let Some(at) = from {
        let page = LocalPage { from: at, rows: LOCAL_ROWS };
        let page = shared.node.local_page.send(page).await.map_err(|_| errors::STOPPING)?;
        let wall = shared.clock.wall();
        for (key, Record { datum, .. }) in page.rows {
            let Some(name) = keyspace::name_in(database, &key) else { continue };
            if let Some(value) = shown_value(&datum).filter(|_| !datum.expired(wall)) {
                pairs.push(name, Frame::Bulk(value.clone()), value.len())?;
            }
        }
        from = page.next;
    }
    Ok(Frame::Map(pairs.pairs))
}

/// Returns a key's local record. A tombstone has no value, but has a version and a ballot.
async fn one_local(shared: &Shared, key: Key) -> Result<Frame, Failure> {
    let record = shared.node.local_get.send(LocalGet { key }).await;
    let Some(Record { stamp, datum, .. }) = record.map_err(|_| errors::STOPPING)? else {
        return Ok(Frame::NilArray);
    };
    let value = shown_value(&datum).map_or(Frame::Nil, Frame::Bulk);
    let ballot = Frame::text(stamp.ballot.to_string());
    Ok(Frame::Array(vec![value, Frame::count(stamp.version), ballot]))
}

async fn all_of_cluster(executor: &Executor) -> Result<Frame, Failure> {
    let shared = &executor.shared;
    let mut pairs = MapReply::new(shared);
    let mut from = Some(0);
    while let Some(at) = from {
        let Page { mut keys, next } = keyspace::page(&shared.node, at, ALL_ROWS).await?;
        keys.retain(|key| keyspace::name_in(executor.database, key).is_some());
        let mut replies = std::pin::pin!(executor.commands.on_each(&keys, &Command::Get));
        for name in keys.iter().filter_map(|key| keyspace::name_in(executor.database, key)) {
            match replies
                .next()
                .await
                .unwrap_or(Ok(Frame::Nil))
                .map_err(super::CommandError::into_text)?
            {
                Frame::Bulk(value) => {
                    let length = value.len();
                    pairs.push(name, Frame::Bulk(value), length)?;
                }
                reply if reply.is_wrong_type() => {
                    pairs.push(name, Frame::text("(a collection)"), 0)?;
                }
                Frame::Error(text) => return Err(text),
                // The key was deleted between the listing and the read.
                _ => {}
            }
        }
        from = next;
    }
    Ok(Frame::Map(pairs.pairs))
}

fn ring(call: &mut Call<'_>) -> Result<Action, Failure> {
    if let Some(words @ [_, ..]) = call.args.get(2..) {
        return super::ring::request(call, words);
    }
    let shared = Rc::clone(call.shared);
    Ok(task(async move {
        let table = shared.node.table.send(AskTable).await.map_err(|_| errors::STOPPING)?;
        Ok(Frame::Array(table.nodes.into_iter().map(row).collect()))
    }))
}

fn row(member: Member) -> Frame {
    Frame::map([
        ("id", Frame::Int(member.id.0.into())),
        ("peer", Frame::text(member.peer.to_string())),
        ("position", Frame::text(member.position)),
        ("share", Frame::text(format!("{:.4}", member.share))),
        ("standing", Frame::text(member.liveness.name())),
    ])
}

fn status(call: &mut Call<'_>) -> Result<Action, Failure> {
    let shared = Rc::clone(call.shared);
    Ok(task(async move { own_status(&shared).await }))
}

async fn own_status(shared: &Shared) -> Result<Frame, Failure> {
    let status = shared.node.status.send(AskStatus).await.map_err(|_| errors::STOPPING)?;
    let Status { phase, in_sync, .. } = status;
    let counters = [
        ("incarnation", status.incarnation),
        ("rows", status.rows),
        ("live", status.live),
        ("copied", status.copied),
        ("in_flight", status.requests.in_flight),
        ("coordinators", status.requests.coordinators),
        ("operations", status.requests.operations),
        ("refused", status.requests.refused),
        ("unknown", status.requests.unknown),
        ("retries", status.requests.retries),
        ("hedges", status.requests.hedges),
        ("dropped", status.dropped),
        ("commits", status.commits),
        ("committed", status.committed),
        ("copied_pages", status.copied_pages),
        ("incomplete_keys", status.incomplete_keys),
    ];
    let texts = [
        ("node", Frame::Int(shared.settings.me.0.into())),
        ("phase", Frame::text(phase.name())),
        ("level", Frame::text(if in_sync { "yes" } else { "no" })),
        ("store", Frame::text(format!("{:016x}", status.store))),
    ];
    let counters = counters.into_iter().map(|(name, counter)| (name, Frame::count(counter)));
    let pairs = texts.into_iter().chain(counters);
    Ok(Frame::Map(pairs.map(|(name, frame)| (Frame::text(name), frame)).collect()))
}

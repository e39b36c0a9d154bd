//! Wiring: connects a node to its peers, starts its actors, and builds the front ends' handle.

use super::{
    OpenedNode, StartError, Stopper,
    actors::{Node, TaskInboxes},
    addresses::{Addresses, Contexts},
    dispatcher::Dispatcher,
    state::{NOTIFICATIONS_MAX, NodeState, mark_damage},
    workers::{ShardMode, WaitingShards},
};
use crate::{
    bridge::{Bridge, net::Net},
    common::context::NodeContext,
    entity::outbox::FORWARDED_MAX,
    flow::{self, Recorder},
    messages::{ClientLinks, Delegator, NodeHandle, RingLinks},
    remote::{RemoteDeps, RemoteService},
    replica::{Queue, Replica, Shared, Writer},
    storage::Store,
};
use actix::Addr;
use std::{io, sync::Arc, thread::JoinHandle};
use tokio::sync::{broadcast, mpsc};

/// Starts the actors on an open store. `drive` starts the writer. In a simulation, where shards
/// have no threads, flow records stay in memory.
pub(crate) async fn wire<N: Net>(
    net: N,
    opened: OpenedNode,
    mode: ShardMode,
    drive: impl FnOnce(Writer, Addr<Replica>) -> io::Result<Option<JoinHandle<()>>>,
) -> Result<(NodeHandle, Stopper), StartError> {
    let state = NodeState::load(opened, mode == ShardMode::Threads)?;
    let NodeContext { me, incarnation, clock, has_threads, .. } = state.context.clone();
    let flow = has_threads.then(|| state.settings.data_dir.join(flow::files::DIRECTORY));
    let space = state.full_disks.own().clone();
    let is_disk_short = move || space.is_short();
    let (recorder, flow_writer) = Recorder::start(
        me,
        incarnation,
        &state.settings.flow,
        flow.as_deref(),
        clock,
        is_disk_short,
    )?;
    let (writer, queue, shared) =
        state.writer(&recorder).inspect_err(|error| mark_damage(&state.fatal, error))?;

    let contexts = Contexts::default();
    let workers = WaitingShards::prepare(state.settings.workers, mode).await?;
    let shards =
        workers.as_ref().map(|it| it.addresses().with_groups(state.settings.ring.groups()));
    let addresses = contexts.addresses(shards);
    let (node, inboxes) = connect(net, state, addresses, recorder, &queue, shared).await?;

    // The writer exits only when every clone of its queue is dropped.
    let threads = workers.map(|workers| workers.run(&node.shard_parts(queue)));
    node.start_actors(contexts);
    let tasks = node.start_tasks(inboxes);
    let writer = drive(writer, node.addresses.replica.clone())?;
    let handle = handle(&node);
    let Node { state, addresses, bridge, recorder, .. } = node;
    let NodeState { fatal, store, failed, identity, .. } = state;
    let stopper = Stopper {
        bridge,
        fatal,
        addresses,
        threads,
        writer,
        store,
        failed,
        identity,
        recorder,
        flow_writer,
        tasks,
    };
    Ok((handle, stopper))
}

/// Starts the bridge. Messages from peers wait in the mailboxes until the actors run.
async fn connect<N: Net>(
    net: N,
    state: NodeState,
    addresses: Addresses,
    recorder: Recorder,
    queue: &Queue,
    shared: Arc<Shared>,
) -> Result<(Node, TaskInboxes), StartError> {
    let (subscribe, subscriptions) = mpsc::channel(NOTIFICATIONS_MAX);
    let (outbox, deliveries) = mpsc::channel(FORWARDED_MAX);
    let NodeState { settings, context, .. } = &state;
    let bridge = Bridge::default();
    let locals = addresses.locals(&recorder);
    let replica =
        state.replica(queue.clone(), state.has_chains(), bridge.sender(&recorder), locals);
    let clients = ClientLinks {
        incarnation: context.incarnation,
        // A chain's reads go to its tail, which is the last replica to store a record.
        quorum: if state.has_chains() { settings.ring.replicas() } else { settings.write_quorum },
        send: addresses.notifier.clone().recipient(),
        inbound: broadcast::channel(NOTIFICATIONS_MAX).0,
        subscribe,
    };
    let remote = RemoteService::new(RemoteDeps {
        node: context.clone(),
        bridge: bridge.sender(&recorder),
        recorder: recorder.clone(),
        peers: state.peers.clone(),
        detector: addresses.detector.clone().recipient(),
        peer_bytes: settings.limits.peer_bytes,
    });
    let dispatcher = Dispatcher {
        remote: remote.clone(),
        outbox,
        me: context.me,
        ring: context.ring.clone(),
        clients: clients.clone(),
        addresses: addresses.clone(),
        routers: addresses.routers(),
        replica: replica.clone(),
        has_workers: settings.workers > 0,
        identity: state.identity.clone(),
        commits: state.store.last_commit(),
        peers: state.peers.clone(),
        notifications: state.notifications.clone(),
        fatal: state.fatal.clone(),
        recorder: recorder.clone(),
        pages: state.pages.clone(),
    };
    let ring = context.ring.get();
    let bridge = bridge.start(net, (settings, &ring), state.myself, &recorder, dispatcher).await?;
    let commands = flow::CommandLog::new(context.me, context.incarnation, &recorder);
    let (delegator, delegations) = Delegator::channel();
    let node = Node {
        state,
        clients,
        addresses,
        replica,
        shared,
        bridge,
        recorder,
        commands,
        remote,
        delegator,
    };
    Ok((node, TaskInboxes { subscriptions, deliveries, delegations }))
}

fn handle(node: &Node) -> NodeHandle {
    let NodeState { context, notifications, peers, due, full_disks, .. } = node.state.clone();
    let addresses = &node.addresses;
    NodeHandle {
        tombstone_grace: node.state.settings.tombstone_grace,
        durability: node.state.settings.durability,
        execute: addresses.executors(),
        commands: addresses.submissions(),
        admission: context.admission,
        command_log: node.commands.clone(),
        delegator: node.delegator.clone(),
        is_any_disk_full: Arc::new(move || full_disks.is_any_full()),
        transactions: node.transaction_deps(),
        scan: addresses.scan.clone().recipient(),
        chosen: addresses.scan.clone().recipient(),
        count: addresses.scan.clone().recipient(),
        snapshots: addresses.snapshots.clone().recipient(),
        local_get: addresses.replica.clone().recipient(),
        local_page: addresses.replica.clone().recipient(),
        table: addresses.membership.clone().recipient(),
        status: addresses.membership.clone().recipient(),
        probe: addresses.membership.clone().recipient(),
        traffic: addresses.membership.clone().recipient(),
        broadcast: addresses.notifier.clone().recipient(),
        notify: addresses.notifier.clone().recipient(),
        add_job_worker: addresses.notifier.clone().recipient(),
        clients: node.clients.clone(),
        remote: node.remote.link.clone(),
        ring: RingLinks {
            current: context.ring,
            change: addresses.ring.clone().recipient(),
            progress: addresses.ring.clone().recipient(),
        },
        notifications,
        expirations: context.expirations,
        peers,
        metrics: context.metrics,
        flow: node.recorder.reader(),
        oldest_jobs: {
            let (due, clock) = (due.clone(), context.clock.clone());
            Arc::new(move || due.oldest_jobs(clock.now().wall))
        },
        waiting: Arc::new(move || due.waiting(context.clock.now().wall)),
    }
}

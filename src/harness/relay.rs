//! The relay: passes the requests of simulated clients to a running node, and records the history.

use super::{
    Config, Sim, World,
    deploy::{Program, Version},
    observations::{ActorViews, Change, Observation},
    sleep,
};
use crate::{
    Failed, Ring,
    api::{
        CommandRecorder, OneWayReceivers,
        node::{self, ApiSettings},
        remote::ActorObserver,
        requests::{ApiRequest, CommandRequest},
    },
};
use parking_lot::Mutex;
use simpledynamo_actors::flow::ActorKey;
use simpledynamo_data::common::args::Failure;
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::entity::{Invocation, SpanId};
use simpledynamo_protocol::{
    checker::history::{Operation, Outcome},
    command::{Command, Reply},
    record::Key,
    ring::NodeId,
};
use std::{any::Any, collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
    task::spawn_local,
    time::Instant,
};

/// The pause between tries to connect while no node runs.
const RECONNECT_DELAY: Duration = Duration::from_millis(10);

/// The lock is never contended. It exists because a [`Ring`] may be sent to other threads.
#[derive(Clone, Default)]
pub(super) struct Relay(Arc<Mutex<RelayState>>);

#[derive(Default)]
struct RelayState {
    /// The handle of each node's latest incarnation.
    nodes: BTreeMap<NodeId, Ring>,
    /// The start of the history. `None` while the cluster starts.
    origin: Option<Instant>,
    operations: Vec<Operation>,
    /// The number of requests of each client.
    requests: BTreeMap<u32, usize>,
    /// The number of clients and node incarnations so far.
    programs: u64,
    /// The time, the node and the version of each step of a deploy.
    deploys: Vec<(Duration, NodeId, Version)>,
    actor_changes: Vec<Observation>,
    /// The node and the name of the sender, by the index of each operation of a remote actor.
    actors: BTreeMap<usize, (NodeId, String)>,
    /// The same by the span of each message in those operations.
    actors_by_span: BTreeMap<SpanId, (NodeId, String)>,
    one_way_receivers: OneWayReceivers,
}

struct ClientRecorder {
    relay: Relay,
    client: u32,
}

impl Relay {
    /// Starts a cluster whose nodes serve requests and run jobs.
    pub(super) fn start(
        config: Config,
        old: Program,
        new: Option<Program>,
        views: ActorViews,
    ) -> (Sim, Relay) {
        let relay = Relay::default();
        let shared = relay.clone();
        let new_types = new.as_ref().map(|new| new.entities);
        let config = config.beside(move |node, clock, settings| {
            let is_new = shared.version(settings.me) == Version::New;
            let Program { jobs, mut actors, .. } =
                new.as_ref().filter(|_| is_new).unwrap_or(&old).clone();
            actors.observer =
                (!views.is_empty()).then(|| shared.observer(settings.me, views.clone()));
            let api = ApiSettings {
                me: settings.me,
                clock,
                entities: settings.entities,
                value_bytes_max: settings.limits.inline_bytes(),
                memory: settings.memory,
                has_job_thread: false,
                recorder: Some(shared.recorder(Operation::JOB_CLIENT)),
            };
            let ring =
                node::serve(node, api, jobs, actors).unwrap_or_else(|why| panic!("{why}")).ring;
            ring.record_one_way_receivers(shared.one_way_receivers());
            shared.0.lock().nodes.insert(settings.me, ring);
        });
        let mut sim = config.start();
        if let Some(types) = new_types {
            sim.set_new_types(types);
        }
        relay.0.lock().origin = Some(sim.origin());
        let shared = relay.clone();
        sim.set_actor_lookup(move |span| shared.0.lock().actors_by_span.get(&span).cloned());
        (sim, relay)
    }

    /// Stops a node, and replaces its program.
    pub(super) fn install(&self, world: &mut World, node: NodeId, version: Version) {
        world.crash(node);
        world.install_types(node, version == Version::New);
        self.0.lock().deploys.push((world.elapsed(), node, version));
    }

    pub(super) fn deploys(&self) -> Vec<(Duration, NodeId, Version)> {
        self.0.lock().deploys.clone()
    }

    pub(super) fn version(&self, node: NodeId) -> Version {
        let last = self.deploys().into_iter().rfind(|(_, id, _)| *id == node);
        last.map_or(Version::Old, |(.., version)| version)
    }

    /// Records the changes of the remote actors in one incarnation of a node.
    fn observer(&self, NodeId(node): NodeId, views: ActorViews) -> ActorObserver {
        let relay = self.clone();
        let runtime = Handle::current();
        let last_views = Mutex::new(BTreeMap::new());
        Arc::new(move |name: &str, actor: Option<&dyn Any>| {
            if !views.has(name) {
                return;
            }
            let view = actor.map(|actor| views.of(name, actor));
            if last_views.lock().insert(name.to_owned(), view.clone()).flatten() == view {
                return;
            }
            // A scripted crash happens outside the runtime, where tokio shows real time.
            let _clock = runtime.enter();
            let mut state = relay.0.lock();
            let at = state.now();
            let change = Change::Actor { name: name.to_owned(), node, view };
            state.actor_changes.push(Observation { at, change });
        })
    }

    pub(super) fn actor_changes(&self) -> Vec<Observation> {
        self.0.lock().actor_changes.clone()
    }

    /// Drops the nodes' handles, whose recorders refer to this relay.
    pub(super) fn stop(&self) {
        let nodes = std::mem::take(&mut self.0.lock().nodes);
        drop(nodes);
    }

    fn recorder(&self, client: u32) -> Arc<dyn CommandRecorder> {
        Arc::new(ClientRecorder { relay: self.clone(), client })
    }

    /// Gives each program its own 2^40 producers.
    fn first_producer(&self) -> u64 {
        let mut state = self.0.lock();
        state.programs += 1;
        state.programs << 40
    }

    pub(super) fn operations(&self) -> Vec<Operation> {
        self.0.lock().operations.clone()
    }

    pub(super) fn one_way_receivers(&self) -> OneWayReceivers {
        self.0.lock().one_way_receivers.clone()
    }

    /// In the history, remote actors have the client number of jobs.
    pub(super) fn sender_name(&self, operation: &Operation) -> String {
        let state = self.0.lock();
        let first = state.operations.partition_point(|it| it.call < operation.call);
        let later = state.operations.iter().enumerate().skip(first);
        let found = later.take_while(|(_, it)| it.call == operation.call).find(|(_, it)| {
            it.client == operation.client
                && it.key == operation.key
                && it.command == operation.command
        });
        match found.and_then(|(index, _)| state.actors.get(&index)) {
            Some((node, name)) => format!("{node}/{name}"),
            None => operation.client_name(),
        }
    }

    pub(super) fn requests_of(&self, client: u32) -> usize {
        self.0.lock().requests.get(&client).copied().unwrap_or(0)
    }

    /// Returns a client of `node`, and a receiver that resolves if the client makes more than
    /// `requests_max` requests.
    pub(super) fn connect(
        &self,
        sim: &mut Sim,
        client: u32,
        mut node: NodeId,
        requests_max: usize,
    ) -> (Ring, oneshot::Receiver<()>) {
        let (requests, mut incoming) = mpsc::unbounded_channel();
        let (stop, stopped) = oneshot::channel();
        let relay = self.clone();
        sim.spawn(async move {
            while let Some(request) = incoming.recv().await {
                if relay.requests_of(client) >= requests_max {
                    // The session may have ended.
                    let _ = stop.send(());
                    return;
                }
                *relay.0.lock().requests.entry(client).or_default() += 1;
                let ring = relay.running(&mut node).await.recorded_by(relay.recorder(client));
                spawn_local(forward(ring, request));
            }
        });
        let ring = Ring::new(requests, sim.runtime_handle(), None, self.first_producer());
        ring.record_one_way_receivers(self.one_way_receivers());
        (ring, stopped)
    }

    /// Waits for a running node: `node`, or else the next one, to which `node` is then set.
    async fn running(&self, node: &mut NodeId) -> Ring {
        loop {
            {
                let nodes = &self.0.lock().nodes;
                let mut in_turn = nodes.range(*node..).chain(nodes);
                if let Some((id, ring)) = in_turn.find(|(_, ring)| !ring.requests().is_closed()) {
                    *node = *id;
                    return ring.clone();
                }
            }
            sleep(RECONNECT_DELAY).await;
        }
    }
}

/// If the node crashes, the request is dropped, and its caller sees that.
async fn forward(ring: Ring, request: ApiRequest) {
    let ApiRequest::Command(CommandRequest { key, command, reply }) = request else {
        return drop(ring.requests().send(request));
    };
    // The caller may have stopped waiting.
    let _ = reply.send(ring.answer(key, command).await);
}

impl RelayState {
    fn now(&self) -> u64 {
        let elapsed = self.origin.map(|origin| origin.elapsed()).unwrap_or_default();
        u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
    }
}

impl CommandRecorder for ClientRecorder {
    fn first_producer(&self) -> u64 {
        self.relay.first_producer()
    }

    fn called(&self, key: &Key, command: &Command, owner: Option<&Key>) -> usize {
        let mut state = self.relay.0.lock();
        let number = state.operations.len();
        if let Some(owner) = owner
            && let Some(ActorKey { node, name }) = ActorKey::parse(&String::from_utf8_lossy(owner))
        {
            state.actors.insert(number, (node, name.to_owned()));
            for sent in Invocation::traced(command).iter().filter(|it| it.span != SpanId::NONE) {
                state.actors_by_span.insert(sent.span, (node, name.to_owned()));
            }
        }
        let (client, call, outcome) = (self.client, state.now(), Outcome::Unknown);
        let (key, command) = (key.clone(), command.clone());
        state.operations.push(Operation { client, key, command, call, returned: None, outcome });
        number
    }

    fn returned(&self, number: usize, result: &Result<Reply, Failure>) {
        let mut state = self.relay.0.lock();
        let now = state.now();
        let Some(operation) = state.operations.get_mut(number) else { return };
        operation.returned = Some(now);
        operation.outcome = match result.clone().map_err(Failed::of) {
            Ok(reply) => Outcome::Reply(reply),
            Err(Failed::NotHandled(why)) if ErrorCode::Refused.matches(&why) => {
                Outcome::Reply(Reply::Error(why))
            }
            Err(Failed::NotHandled(_)) => Outcome::NotApplied,
            Err(Failed::Unknown) => Outcome::Unknown,
        };
    }
}

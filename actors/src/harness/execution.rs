//! The access of simulated clients to a node's [`Executor`].

use super::{World, node::ProcessState};
use crate::{
    common::{clock::Clock, current_ring::CurrentRing, peer_status::PeerStatuses},
    execution::{Caller, Executor},
    messages::{Completed, Execute, NodeHandle, Verdict},
    settings::Settings,
    transaction::{Initiator, NodeLinks, Transactions},
};
use bytes::Bytes;
use simpledynamo_data::{dispatch::table, value::database::Database};
use simpledynamo_protocol::{
    command::{Command, Context},
    execution::{Body, DataCommand, ParseOptions},
    message::Reason,
    ring::NodeId,
};
use std::time::Duration;

pub(super) fn executor_of(node: &NodeHandle, clock: Clock, settings: &Settings) -> Executor {
    let mut links = NodeLinks::from(node);
    // A dedicated thread cannot wait for pages in simulated time.
    links.deps.pages.iter_mut().for_each(|pages| pages.inline_fetches = usize::MAX);
    let transactions = Transactions::new(settings.me, links, clock, Initiator::Clients);
    let context = Context::new(0, settings.limits.inline_bytes());
    let caller = SimulatedCaller {
        me: settings.me,
        context: Context { entities: settings.entities, ..context },
        ring: node.ring.current.clone(),
        peers: node.peers.clone(),
    };
    Executor::new(&transactions, caller)
}

/// Notices silent peers, as a Redis connection does. Its pipelines then take other routes.
struct SimulatedCaller {
    me: NodeId,
    context: Context,
    ring: CurrentRing,
    peers: PeerStatuses,
}

impl Caller for SimulatedCaller {
    fn context(&self) -> Context {
        self.context
    }

    fn reaches_all_peers(&self) -> bool {
        self.ring.get().nodes().all(|node| node == self.me || !self.peers.is_silent(node))
    }
}

impl World {
    /// The executor of a running node's simulated clients. Only a task of that node may use it.
    #[doc(hidden)]
    #[must_use]
    pub fn executor(&self, node: NodeId) -> Option<Executor> {
        let ProcessState::Running(_, executor) = self.nodes.get(&node)?.state() else {
            return None;
        };
        Some(executor)
    }
}

pub(super) fn parse(executor: &Executor, args: Vec<Bytes>, seed: u64) -> Option<DataCommand> {
    let options = ParseOptions {
        database: Database::ZERO,
        context: executor.context(),
        seed: &|| seed,
        fits_request: true,
        has_events: false,
        watches_tombstone: false,
    };
    DataCommand::parse(table::find(args.first()?)?, args.into(), &options).ok()
}

/// Executes a request and sends its verdict. The request id and the duration are not filled in.
pub(super) async fn execute(executor: Executor, Execute { key, command, keep, reply }: Execute) {
    let parsed = match &command {
        Command::Call(call) => call.args().and_then(|args| parse(&executor, args, call.seed())),
        _ => None,
    };
    let mut command = parsed.unwrap_or_else(|| Body::OnKey(key, command).into());
    command.keep = keep;
    let verdict = match executor.execute(command).await {
        Ok(reply) => Verdict::Reply(reply.into()),
        Err(error) if error.is_unknown() => Verdict::Unknown,
        // No fault excuses an error such as a lost page, so the checker must see it.
        Err(error) if error.is_permanent() => Verdict::Reply(error.into_frame().into()),
        Err(error) if error.is_busy() => Verdict::NotApplied(Reason::Overloaded),
        Err(_) => Verdict::NotApplied(Reason::NoQuorum),
    };
    // The client may have vanished.
    let _ = reply.send(Completed { op: Default::default(), verdict, took: Duration::ZERO });
}

//! Node inspection and convergence checks: every node serves and is in sync, and each key is equal
//! on its replicas and absent elsewhere.

use super::{
    Processes,
    clients::{ClientsState, Connections},
    fleet::{POLL_INTERVAL, is_settled, status_of},
};
use crate::{config::Replication, http::StatusPage, local::client::Reply as RespReply};
use simpledynamo_actors::harness::{Failure, Faults, Held, Pairs};
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_protocol::{
    record::{
        Key, Value,
        ballot::{Ballot, Stamp},
    },
    ring::NodeId,
};
use std::{cell::RefCell, collections::BTreeSet, rc::Rc};
use tokio::time::{Instant, sleep};

impl Processes {
    /// Sends a command that is not part of the history.
    pub(super) fn query(&mut self, node: NodeId, args: &[&[u8]]) -> Result<RespReply, Failure> {
        let index = self.index(node);
        if !self.is_running(node) {
            return Err(self.failure(&format!("{node} is down")));
        }
        let shared = Rc::clone(&self.ring.shared);
        let mut connections = std::mem::take(&mut self.connections);
        let ask = async move { (connections.call(index, &shared, args).await, connections) };
        let began = Instant::now();
        let (answer, connections) = self.wait_for("a node answers", ask)?;
        self.connections = connections;
        let answer =
            answer.map_err(|error| self.failure(&format!("{node} does not answer: {error}")))?;
        let timed_out =
            matches!(&answer, RespReply::Error(text) if ErrorCode::NoQuorum.matches(text));
        self.timed_out_in_stall = timed_out && self.ring.shared.stalls.stalled_since(began);
        Ok(answer)
    }
}

/// Waits until every running, unpaused node is available and votes. With chain replication it must
/// also be in sync, as in the simulation, because a node counts as failed until it has rejoined its
/// chains.
pub(super) async fn wait_serving(shared: Rc<ClientsState>) {
    let chains = shared.cluster.replication == Replication::Chain;
    for node in 0..shared.availability.len() {
        let serves = async || {
            let page = status_of(&shared.cluster, node).await;
            let is_ready = |page: StatusPage| page.phase == "serving" && (page.level || !chains);
            shared.is_open(node) && page.is_some_and(is_ready)
        };
        while shared.is_awake(node) && !serves().await {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until every node is in sync and no node suspects another.
pub(super) async fn wait_in_sync(shared: Rc<ClientsState>) {
    for node in 0..shared.availability.len() {
        while !is_settled(&shared.cluster, node).await {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until every key in the history or in any node's store has converged. Meanwhile `differs`
/// describes the latest difference.
pub(super) async fn wait_converged(shared: Rc<ClientsState>, differs: Rc<RefCell<String>>) {
    let mut keys: BTreeSet<Key> =
        shared.operations.borrow().iter().map(|operation| operation.key.clone()).collect();
    let mut connections = Connections::default();
    let mut lists = Vec::new();
    for node in 0..shared.availability.len() {
        let answer = connections.call(node, &shared, &[b"DYNAMO", b"LOCAL"]).await;
        let listed = answer.map_err(|error| error.to_string()).and_then(|it| bulk_strings(&it));
        match listed {
            Ok(args) => lists.push(args.as_chunks().0.iter().map(|[key, _]| key.clone()).collect()),
            Err(what) => *differs.borrow_mut() = what,
        }
    }
    keys.extend(lists.into_iter().flat_map(|list: Vec<Vec<u8>>| list).map(Key::from));
    for key in keys {
        while let Err(what) = check_key(&shared, &mut connections, &key).await {
            *differs.borrow_mut() = what;
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Checks once that a key is equal on its replicas and absent elsewhere.
async fn check_key(
    shared: &ClientsState,
    connections: &mut Connections,
    key: &Key,
) -> Result<(), String> {
    let replicas = shared.cluster.ring().replicas_of(key);
    let mut copies = Vec::new();
    for (index, node) in shared.cluster.nodes.iter().enumerate() {
        let answer = connections.call(index, shared, &[b"DYNAMO", b"LOCAL", key]).await;
        let copy =
            answer.map_err(|error| error.to_string()).and_then(|answer| local_record(&answer))?;
        match (replicas.contains(&node.id), copy) {
            (true, copy) => copies.push((node.id, copy)),
            (false, None) => {}
            (false, Some(copy)) => {
                return Err(format!("{} holds {key}, but is not a replica: {copy}", node.id));
            }
        }
    }
    if copies.array_windows().all(|[one, next]| one.1 == next.1) {
        return Ok(());
    }
    let copies: Vec<String> = copies
        .iter()
        .map(|(node, copy)| match copy {
            Some(copy) => format!("{node} {copy}"),
            None => format!("{node} nothing"),
        })
        .collect();
    Err(format!("the replicas of {key} differ: {}", copies.join(", ")))
}

fn unexpected<T>(answer: &RespReply) -> Result<T, String> {
    Err(format!("unexpected reply: {answer:?}"))
}

/// Parses the reply to `DYNAMO LOCAL key`: value, version and ballot.
pub(super) fn local_record(answer: &RespReply) -> Result<Option<Held>, String> {
    let parts = match answer {
        RespReply::Bulk(None) => return Ok(None),
        RespReply::Array(parts) => parts.as_slice(),
        _ => return unexpected(answer),
    };
    let [RespReply::Bulk(value), RespReply::Integer(version), RespReply::Bulk(Some(ballot))] =
        parts
    else {
        return unexpected(answer);
    };
    let ballot = String::from_utf8_lossy(ballot);
    let ballot = ballot.split_once('.').and_then(|(round, node)| {
        Some(Ballot { round: round.parse().ok()?, node: node.parse().ok()? })
    });
    let (Some(ballot), Ok(version)) = (ballot, u64::try_from(*version)) else {
        return unexpected(answer);
    };
    let value = value.as_ref().map(|bytes| Value::from(bytes.as_slice()));
    Ok(Some(Held { value, stamp: Stamp { ballot, version } }))
}

fn bulk_strings(answer: &RespReply) -> Result<Vec<Vec<u8>>, String> {
    let RespReply::Array(args) = answer else { return unexpected(answer) };
    let arg = |arg: &RespReply| match arg {
        RespReply::Bulk(Some(bytes)) => Ok(bytes.clone()),
        _ => unexpected(answer),
    };
    args.iter().map(arg).collect()
}

/// Parses an array of alternating keys and values.
pub(super) fn pairs(answer: &RespReply) -> Result<Pairs, String> {
    let args = bulk_strings(answer)?;
    let text = |bytes: &[u8]| Value::from(bytes).to_string();
    Ok(args.as_chunks().0.iter().map(|[key, value]| (text(key), text(value))).collect())
}

pub(super) fn ids(answer: &RespReply) -> Result<Vec<NodeId>, String> {
    let RespReply::Array(ids) = answer else { return unexpected(answer) };
    let id = |id: &RespReply| match id {
        RespReply::Integer(id) => u32::try_from(*id).map(NodeId).or_else(|_| unexpected(answer)),
        _ => unexpected(answer),
    };
    ids.iter().map(id).collect()
}

//! The `pipelines` fault: a client pipelines commands into a node while the node starts.
//!
//! Each batch ends inside a transaction that the next batch completes, so the moment at which the
//! node stops answering `-LOADING` falls inside `MULTI`. The transaction increments two counters,
//! which must stay equal. Pipelined reads of a counter must never go back.

use super::{super::Failure, TortureState, bank::counter_key, faults::FaultKind};
use crate::{
    local::client::{Client, Reply},
    processes::fleet::{Fleet, POLL_INTERVAL, WAIT_TIMEOUT},
    tls,
};
use simpledynamo_data::common::error_code::ErrorCode;
use std::{collections::BTreeMap, io, time::Duration};
use tokio::time::sleep;

/// The pause between attempts to connect. It is short, to connect before the node serves.
const CONNECT_INTERVAL: Duration = Duration::from_millis(1);

/// Starts all nodes. The first node answers `-LOADING` until the others exist.
pub(super) async fn start_all(shared: &TortureState, fleet: &mut Fleet) -> Result<(), Failure> {
    let nodes = shared.cluster.nodes.len();
    let mut client = StartupClient::new(shared, 0);
    let pipelines = shared.kinds.contains(&FaultKind::Pipelines);
    fleet.launch(0)?;
    if pipelines {
        fleet.until("the first node answers a pipeline", client.next_batch()).await?;
    }
    (1..nodes).try_for_each(|node| fleet.launch(node))?;
    if pipelines {
        fleet.until("the first node has started", client.until_started()).await?;
    }
    for node in 0..nodes {
        fleet.ready(node).await?;
    }
    Ok(())
}

/// Starts a node that is down. With the `pipelines` fault, sends it commands while it starts.
pub(super) async fn restart(
    shared: &TortureState,
    fleet: &mut Fleet,
    node: usize,
) -> Result<(), Failure> {
    fleet.launch(node)?;
    if shared.kinds.contains(&FaultKind::Pipelines) {
        let client = StartupClient::new(shared, node);
        fleet.until("a restarted node has started", client.until_started()).await?;
    }
    Ok(())
}

struct StartupClient<'a> {
    shared: &'a TortureState,
    node: usize,
    connection: Option<(Client, PipelineChecker)>,
}

impl StartupClient<'_> {
    fn new(shared: &TortureState, node: usize) -> StartupClient<'_> {
        StartupClient { shared, node, connection: None }
    }

    /// Sends batches until the node has started, and one more to complete the open transaction.
    async fn until_started(mut self) {
        for _ in 0..2 {
            while !self.next_batch().await {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.shared.events.count("starts with a pipelining client");
    }

    /// Sends one batch, reconnecting as needed. Returns whether the node has started.
    async fn next_batch(&mut self) -> bool {
        loop {
            match self.try_batch().await {
                Ok(started) => return started,
                Err(_) => sleep(CONNECT_INTERVAL).await,
            }
        }
    }

    async fn try_batch(&mut self) -> io::Result<bool> {
        let TortureState { cluster, events, .. } = self.shared;
        let (mut client, mut checker) = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let node = cluster.nodes.get(self.node).ok_or(io::ErrorKind::NotFound)?;
                let stream = tls::connect(node.tls, node.client);
                let client = Client::connect_to(stream, None, self.shared.password(), WAIT_TIMEOUT);
                (client.await?, PipelineChecker::default())
            }
        };
        // The bank workload increments this key meanwhile, so its reads contend with transactions.
        let contended = counter_key(0);
        let mut batch: Vec<Vec<&str>> = Vec::new();
        if checker.in_multi {
            batch.extend([vec!["INCR", "pair:b"], vec!["EXEC"]]);
        }
        for _ in 0..4 {
            batch.extend([vec!["INCR", "piped"], vec!["GET", "piped"], vec!["GET", &contended]]);
        }
        batch.extend([vec!["MULTI"], vec!["INCR", "pair:a"]]);
        let commands = batch.iter().map(|args| Vec::from_iter(args.iter().map(|it| it.as_bytes())));
        client.send_all(commands, WAIT_TIMEOUT).await?;
        let mut started = true;
        for args in &batch {
            let reply = client.read_reply(WAIT_TIMEOUT).await?;

            if matches!(&reply, Reply::Error(text) if ErrorCode::Loading.matches(text)) {
                started = false;
                events.count("pipelined commands refused with LOADING");
            }
            if let Err(rule) = checker.check(args, &reply) {
                events.violation(format!("{rule}: {} returned {reply:?}", args.join(" ")));
            }
        }
        self.connection = Some((client, checker));
        Ok(started)
    }
}

/// Checks the replies of one connection, in order.
#[derive(Default)]
struct PipelineChecker {
    in_multi: bool,
    /// Whether a command of the open transaction was refused.
    aborted: bool,
    latest: BTreeMap<String, i64>,
}

impl PipelineChecker {
    fn check(&mut self, args: &[&str], reply: &Reply) -> Result<(), &'static str> {
        let failed = matches!(reply, Reply::Error(_));
        let require = |holds: bool, rule| if holds { Ok(()) } else { Err(rule) };
        match (args, reply) {
            (["MULTI"], _) => {
                (self.in_multi, self.aborted) = (!failed, false);
                Ok(())
            }
            (["EXEC"], _) => {
                self.in_multi = false;
                let atomic = matches!(reply, Reply::Array(counts)
                    if matches!(&counts[..], [Reply::Integer(a), Reply::Integer(b)] if a == b));
                require(failed || (atomic && !self.aborted), "half a transaction")
            }
            _ if self.in_multi => {
                self.aborted |= failed;
                Ok(())
            }
            ([command, key], _) if !failed => {
                let value = match reply {
                    Reply::Integer(value) => Some(*value),
                    Reply::Bulk(Some(text)) => String::from_utf8_lossy(text).parse().ok(),
                    _ => Some(0),
                };
                let latest = self.latest.insert((*key).to_owned(), value.unwrap_or(0));
                let least = latest.unwrap_or(0) + i64::from(*command == "INCR");
                require(value >= Some(least), "a pipeline read a stale value")
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(replies: &[(&str, Reply)]) -> bool {
        let mut checker = PipelineChecker::default();
        replies.iter().all(|(command, reply)| {
            checker.check(&Vec::from_iter(command.split(' ')), reply).is_ok()
        })
    }

    #[test]
    fn half_a_transaction_is_rejected() {
        let (ok, refused) = (Reply::Simple("OK".into()), Reply::Error("LOADING".into()));
        let counts = |all: &[i64]| Reply::Array(all.iter().copied().map(Reply::Integer).collect());
        let run = |queued: &Reply, exec| {
            accepts(&[("MULTI", ok.clone()), ("INCR a", queued.clone()), ("EXEC", exec)])
        };
        assert!(run(&ok, counts(&[2, 2])) && run(&refused, refused.clone()));
        assert!(!run(&ok, counts(&[1, 2])) && !run(&ok, counts(&[1])));
        assert!(!run(&refused, counts(&[2, 2])));
    }

    #[test]
    fn a_counter_that_goes_back_is_rejected() {
        let get = |text: &str| ("GET a", Reply::Bulk(Some(text.into())));
        let incr = |value| ("INCR a", Reply::Integer(value));
        assert!(accepts(&[incr(1), get("1"), get("3"), incr(4)]));
        assert!(!accepts(&[get("3"), get("2")]) && !accepts(&[get("3"), incr(3)]));
        assert!(!accepts(&[incr(1), ("GET a", Reply::Bulk(None))]));
    }
}

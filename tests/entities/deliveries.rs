//! Messages between entities on real processes, where handlers need threads and a commit takes time.

use crate::{
    child,
    mailbox::{Do, Mailbox, Show},
    support::{LocalNodes, runtime, until},
};
use futures::future::join_all;
use simpledynamo::{DryRuns, Ring};
use std::{cell::Cell, env, io::Read, process::Stdio};

const IDS: [u32; 3] = [1, 2, 3];

#[test]
#[ignore = "runs as a child process of another test"]
fn manual_node() {
    let id: u32 = env::var(crate::NODE).unwrap().parse().unwrap();
    let joining = Ring::open("cluster.toml").unwrap().with::<Mailbox>();
    let _ring = joining.dry_runs(DryRuns::Sampled).join(id).unwrap();
    // The test holds the other end of standard input until it ends.
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

struct Processes {
    nodes: LocalNodes,
    client: Ring,
    rounds: Cell<u32>,
}

impl Processes {
    fn start(replication: &str) -> Processes {
        let mut nodes = LocalNodes::configure(&IDS, &format!("replication = {replication:?}"));
        for id in IDS {
            nodes
                .spawn(&id.to_string(), child("deliveries::manual_node", id).stdin(Stdio::piped()));
        }
        nodes.wait_in_sync();
        let client = Ring::open(nodes.path("cluster.toml")).unwrap().visit().unwrap();
        Processes { nodes, client, rounds: Cell::new(0) }
    }

    /// Gives each sender a message for a new receiver, and waits until that has counted to `count`.
    /// Returns by how much a metric has grown meanwhile.
    fn cost(&self, metric: &str, senders: u32, message: fn(String) -> Do, count: u32) -> usize {
        let sum = || IDS.iter().map(|id| self.nodes.metric(&id.to_string(), metric)).sum::<usize>();
        let round = self.rounds.replace(self.rounds.get() + 1);
        let receiver = format!("receiver-{round}");
        let before = sum();
        let start = async |sender: u32| {
            let sender = self.client.get::<Mailbox>(format!("{round}-{sender}")).once("start");
            while sender.ask(message(receiver.clone())).await.is_err() {}
        };
        runtime().block_on(join_all((0..senders).map(&start)));
        until("all messages arrive", || {
            let state = runtime().block_on(self.client.get::<Mailbox>(&receiver).look(Show));
            state.is_ok_and(|it| {
                assert!(it.disorder == 0 && it.count <= count, "{it:?}");
                it.count == count
            })
        });
        sum() - before
    }
}

/// On a busy host, a round may have takeovers and conflicts, and is then repeated.
#[test]
fn the_messages_of_many_senders_to_one_receiver_share_transactions() {
    let t = Processes::start("quorum");
    let send = |receiver| Do::Send(vec![receiver], Do::Count.into());
    until("100 messages take at most 25 batches", || {
        t.cost("dynamo_transaction_batches_total", 100, send, 100) <= 25
    });
}

#[test]
fn no_message_waits_for_a_pause() {
    for replication in ["quorum", "chain"] {
        let t = Processes::start(replication);
        until("ten asks and their answers need no retry", || {
            t.cost("dynamo_outbox_retries_total", 1, |receiver| Do::Ask(receiver, 10), 10) == 0
        });
    }
}

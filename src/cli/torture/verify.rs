//! Verification: checks each complete history slice (all operations on one set of keys) for
//! linearizability, and compares the replicas.
//!
//! Each key of a slice is first read once more, which reveals lost writes. The checker runs on
//! another thread while the clients continue.

use super::{
    TortureState, large,
    load::LoadClient,
    slices::{Slice, key},
};
use crate::cli::{
    Failure,
    client::{Client, Reply},
};
use simpledynamo_actors::harness::collections;
use simpledynamo_protocol::{
    checker::{
        self,
        history::{History, Outcome},
    },
    command::Command,
};
use std::{collections::BTreeMap, io, rc::Rc, time::Duration};
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// The maximum number of attempts at each final read, which moves to the next node on failure.
const READS_MAX: usize = 10;
/// The number of keys that are read at one node before the reader moves to the next.
const READS_PER_NODE: usize = 25;
/// Replicas are compared only for the last this many history slices, so that a long run ends
/// promptly.
pub(super) const SLICES_COMPARED: u32 = 20;
/// The time for the replicas to converge: two passes of anti-entropy.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct CheckTotals {
    pub(super) slices: u32,
    pub(super) operations: usize,
    pub(super) keys: usize,
    /// Keys that are not linearizable.
    pub(super) wrong: usize,
    /// Keys whose linearizability is unknown: the search reached its limit, or depends on a clock.
    pub(super) undecided: usize,
    /// Keys whose final read failed.
    pub(super) unread: usize,
    /// The first report of a violation.
    pub(super) first: Option<String>,
}

/// Checks each history slice from `complete` for linearizability, until the channel is closed.
pub(super) async fn check_slices(
    shared: Rc<TortureState>,
    mut complete: mpsc::Receiver<Slice>,
) -> Result<CheckTotals, Failure> {
    let mut totals = CheckTotals::default();
    let mut reader = LoadClient::new(shared.clients, Rc::clone(&shared));
    while let Some(mut slice) = complete.recv().await {
        totals.unread += final_reads(&shared, &mut reader, &mut slice).await?;
        let history = History::from_iter(slice.operations);
        let check = move || (checker::check(&history), history);
        let (report, history) = spawn_blocking(check).await.map_err(io::Error::other)?;
        totals.slices += 1;
        totals.operations += report.operations;
        totals.keys += report.keys;
        totals.wrong += report.wrong.len();
        totals.undecided += report.undecided.len() + report.unchecked.len();
        shared.checked.set(totals.slices);
        if !report.is_linearizable() && totals.first.is_none() {
            let file = shared.dir.join(format!("slice-{}.jsonl", slice.number));
            save(&file, &history)?;
            totals.first = Some(format!("{report}\nthe slice is in {}", file.display()));
        }
    }
    Ok(totals)
}

/// Adds a final read of every key to the slice. Returns the number of keys whose read failed.
async fn final_reads(
    shared: &TortureState,
    reader: &mut LoadClient,
    slice: &mut Slice,
) -> Result<usize, Failure> {
    let mut unread = 0;
    for index in 0..shared.keys {
        if index % READS_PER_NODE == 0 {
            reader.go_to(index / READS_PER_NODE);
        }
        let mut answered = false;
        for _ in 0..READS_MAX {
            if !reader.connected().await {
                break;
            }
            let (key, _) = key(slice.number, index);
            let read = large::adapt(index, collections::whole(&key).unwrap_or(Command::Get));
            let operation = reader.execute(key, read).await;
            shared.slices.borrow_mut().write_record(&operation)?;
            answered = matches!(operation.outcome, Outcome::Reply(_));
            slice.operations.push(operation);
            if answered {
                break;
            }
        }
        unread += usize::from(!answered);
    }
    Ok(unread)
}

fn save(file: &std::path::Path, history: &History) -> Result<(), Failure> {
    let mut text = Vec::new();
    for operation in &history.operations {
        serde_json::to_writer(&mut text, operation).map_err(io::Error::from)?;
        text.push(b'\n');
    }
    Ok(std::fs::write(file, text)?)
}

/// Waits until the replicas of each key of the last slices hold the same record. Returns the number
/// of compared keys, and those that still differ.
pub(super) async fn compare(
    shared: &TortureState,
    slices: u32,
) -> Result<(usize, Vec<String>), Failure> {
    let (ring, mut clients) = (shared.ring.borrow().clone(), BTreeMap::new());
    for node in &shared.cluster.nodes {
        clients.insert(node.id, Client::connect(node, shared.password()).await?);
    }
    let (mut compared, mut different) = (0, Vec::new());
    let end = Instant::now() + CONVERGENCE_TIMEOUT;
    for slice in slices.saturating_sub(SLICES_COMPARED)..slices {
        for index in 0..shared.keys {
            let (key, _) = key(slice, index);
            let seen = loop {
                let mut seen: Vec<Reply> = Vec::new();
                for id in ring.replicas_of(&key) {
                    if let Some(client) = clients.get_mut(&id) {
                        seen.push(client.call(&[b"DYNAMO", b"LOCAL", &key], ANSWER_TIMEOUT).await?);
                    }
                }
                let equal = seen.array_windows().all(|[one, next]| one == next);
                if equal || Instant::now() > end {
                    break (!equal).then_some(seen);
                }
                sleep(POLL_INTERVAL).await;
            };
            compared += 1;
            different.extend(seen.map(|seen| format!("{key}: {seen:?}")));
        }
    }
    Ok((compared, different))
}

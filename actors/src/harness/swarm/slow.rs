//! The slow profile: clusters without any fault, whose links or nodes are slow or overloaded.
//!
//! Every operation must succeed. After a warm-up, in which the nodes measure their round trips, no
//! node may be suspected and no chain may change, unless a node is paused.

use super::{
    case::{Case, FAULTS_END, Intensity, Selection},
    fault::{Fault, ScheduledFault},
};
use crate::{
    harness::{Config, Mix, Rng, Sim, message_faults::LinkAction, ms},
    settings::Replication,
};
use bytes::Bytes;
use simpledynamo_data::{operation::TypedCommand, value::key_groups::KeyGroups};
use simpledynamo_protocol::{
    checker::history::{History, Outcome},
    command::Command,
    record::Key,
    ring::NodeId,
};
use std::{fmt, time::Duration};

pub(super) const WARM_UP: Duration = Duration::from_secs(5);
const GROUP: &str = "q:";

/// The cause of a run's slowness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slowness {
    /// Round trips of 60 to 700 ms, and a few hot keys.
    DistantNodes,
    /// One node's syncs take longer than the request timeout.
    SlowDisk,
    /// One node runs for a fifth of the time.
    ThrottledNode,
    /// The same for the coordinator of a key group, whose pops have more results than a record keeps.
    LargeResults,
    /// So many clients that each waits for longer than the deadline.
    Crowd,
    /// The same, with transactions on two keys.
    CrowdOfTransactions,
}

impl Slowness {
    const ALL: [Slowness; 8] = [
        Slowness::DistantNodes,
        Slowness::SlowDisk,
        Slowness::ThrottledNode,
        Slowness::Crowd,
        Slowness::DistantNodes,
        Slowness::SlowDisk,
        Slowness::LargeResults,
        Slowness::CrowdOfTransactions,
    ];
}

impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Slowness::DistantNodes => "slow links",
            Slowness::SlowDisk => "a slow disk",
            Slowness::ThrottledNode => "a node that runs a fifth of the time",
            Slowness::LargeResults => "large pops at a coordinator that pauses",
            Slowness::Crowd => "an overload of writes",
            Slowness::CrowdOfTransactions => "an overload of transactions",
        })
    }
}

impl Case {
    /// Generates a seed's case of the slow profile. Eight consecutive seeds have every kind of it.
    #[must_use]
    pub fn draw_slow(seed: u64) -> Case {
        draw(seed, Case::draw(seed).config.replication)
    }
}

pub(super) fn draw(seed: u64, replication: Replication) -> Case {
    let mut rng = Rng::new(seed, 3);
    let slowness = Slowness::ALL.get((seed % 8) as usize).copied().unwrap_or(Slowness::Crowd);
    let mut case = Case {
        config: Config { replication, ..Config::new(seed) },
        intensity: Intensity::Slow(slowness),
        clients: 10,
        operations: 400,
        mix: Mix::default().keys(1 + rng.below(4)).think(ms(0)..ms(40)),
        skew: 0,
        schedule: Vec::new(),
        selection: Selection::default(),
    };
    let node = NodeId(rng.pick(&case.config.nodes).copied().unwrap_or(0));
    let mut add = |at, duration, fault| case.schedule.push(ScheduledFault { at, duration, fault });
    match slowness {
        Slowness::DistantNodes => {
            let one_way = rng.within(&(30_000..300_000));
            let action = LinkAction::Delay(one_way..one_way + one_way / 5);
            add(Duration::ZERO, None, Fault::Link { from: None, to: None, tag: None, action });
        }
        Slowness::SlowDisk => {
            add(Duration::ZERO, Some(4 * FAULTS_END), Fault::SlowDisk { node, max: ms(250) });
            case.mix = case.mix.keys(20);
            case.clients = 3;
        }
        Slowness::ThrottledNode => {
            let starts = (0..50).map(|turn| WARM_UP + ms(100) * turn);
            starts.for_each(|at| add(at, Some(ms(80)), Fault::Pause { node }));
        }
        Slowness::LargeResults => {
            case.config.groups = KeyGroups::new(vec![GROUP.to_owned()]).unwrap_or_default();
            case.config.has_front_end = true;
            let ring = case.config.first_ring();
            let replicas = &ring.locate_client_key(&GROUP.into()).replicas;
            let node = replicas.first().copied().unwrap_or(node);
            let starts = (0..20).map(|turn| WARM_UP + ms(10) + ms(165) * turn);
            starts.for_each(|at| add(at, Some(ms(150)), Fault::Pause { node }));
            case.mix = Mix::default().asking(push_or_pop);
            case.clients = 8;
            case.operations = 64;
        }
        Slowness::Crowd | Slowness::CrowdOfTransactions => {
            let has_transactions = slowness == Slowness::CrowdOfTransactions;
            case.config.nodes.truncate(3);
            case.config.write_time = ms(1);
            case.config.has_front_end = has_transactions;
            case.mix = Mix::default().asking(if has_transactions { transaction } else { write });
            case.clients = if has_transactions { 800 } else { 3_000 };
            case.operations = u64::from(case.clients) * 4 / 3;
        }
    }
    case
}

fn write(client: u32, _: u64, _: &mut Rng) -> (Key, Command) {
    (Key::from(format!("n{client}").as_str()), Command::IncrBy(1))
}

fn push_or_pop(client: u32, number: u64, _: &mut Rng) -> (Key, Command) {
    let key = Key::from(format!("{GROUP}{client}").as_str());
    let call = if number % 2 == 1 {
        TypedCommand::new(&[&b"RPUSH"[..], &key, &vec![b'e'; 300 << 10]], number)
    } else {
        TypedCommand::new(&[&b"LPOP"[..], &key], number)
    };
    (key, Command::Call(call))
}

fn transaction(client: u32, number: u64, _: &mut Rng) -> (Key, Command) {
    let (first, second) = (format!("a{client}"), format!("b{client}"));
    let key = Key::from(first.as_str());
    let args = ["MSET".to_owned(), first, number.to_string(), second, number.to_string()];
    (key, Command::Call(TypedCommand::new(&args.map(Bytes::from), number)))
}

/// Counts the suspicions and the chains' epochs of all nodes.
pub(super) fn alarms(t: &Sim) -> (u64, u64) {
    let metrics = || t.world.nodes.values().filter_map(|node| Some(node.handle()?.metrics));
    let suspicions = metrics().map(|metrics| metrics.suspicions.get()).sum();
    (suspicions, metrics().map(|metrics| metrics.chain_epochs.get()).sum())
}

/// Checks that no slowness was taken for a failure. `before` and `after` are the [`alarms`].
pub(super) fn check(
    slowness: Slowness,
    history: &History,
    [before, after]: [(u64, u64); 2],
) -> Result<(), String> {
    let mut operations = history.operations.iter();
    if let Some(failed) = operations.find(|it| !matches!(it.outcome, Outcome::Reply(_))) {
        let (_, refused, unknown) = history.outcomes();
        return Err(format!(
            "without a fault, {unknown} operations are unknown and {refused} not applied; the first is {} of {}",
            failed.command, failed.key
        ));
    }
    match (after.0 - before.0, after.1.saturating_sub(before.1)) {
        _ if matches!(slowness, Slowness::ThrottledNode | Slowness::LargeResults) => Ok(()),
        (0, 0) => Ok(()),
        (suspicions, epochs) => Err(format!(
            "although all nodes answer, there were {suspicions} suspicions and {epochs} new epochs of chains"
        )),
    }
}

//! The workloads: the request of each operation, and its expected effects.

use super::entities::{ASKED, JOBS_PER_ORDER};
use crate::{COUNTERS, load::Fallible};

/// The chains are used in rotation over all turns, so that no single placement decides the rate.
const CHAINS: u64 = 64;
const MESSAGES_PER_CHAIN: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Workload {
    Counters,
    Hot,
    /// A hot entity, with a new idempotency key in each call.
    Keyed,
    Asks,
    Chain,
    Jobs,
}

pub(super) struct Call {
    /// Counts the operations of all turns.
    pub(super) id: u64,
    /// Is unique in one turn.
    pub(super) number: usize,
    pub(super) caller: usize,
}

pub(super) struct Plan {
    pub(super) path: String,
    /// The path of each entity that changes, with the increase of its sum.
    pub(super) effects: Vec<(String, u64)>,
}

impl Workload {
    pub(super) fn parse(name: &str) -> Fallible<Workload> {
        match name {
            "counters" => Ok(Workload::Counters),
            "hot" => Ok(Workload::Hot),
            "keyed" => Ok(Workload::Keyed),
            "asks" => Ok(Workload::Asks),
            "chain" => Ok(Workload::Chain),
            "jobs" => Ok(Workload::Jobs),
            other => Err(format!("unknown workload {other:?}").into()),
        }
    }

    /// Whether an operation continues after its response, until its last handler notifies the
    /// caller.
    pub(super) fn notifies(self) -> bool {
        match self {
            Workload::Counters | Workload::Hot | Workload::Keyed => false,
            Workload::Asks | Workload::Chain | Workload::Jobs => true,
        }
    }

    /// The operations before the first turn. They create the entities, because a first write costs
    /// more, and give the keyed entity the idempotency keys of an entity in use.
    pub(super) fn setup_operations(self) -> usize {
        match self {
            Workload::Counters => COUNTERS,
            Workload::Keyed => 512,
            Workload::Chain => CHAINS as usize,
            Workload::Hot | Workload::Asks | Workload::Jobs => 1,
        }
    }

    pub(super) fn plan(self, Call { id, number, caller }: Call) -> Plan {
        let counter = |name: &str| (format!("/Counter/{name}"), id);
        let (handler, effects) = match self {
            Workload::Counters => ("add", vec![counter(&format!("counter-{}", number % COUNTERS))]),
            Workload::Hot => ("add", vec![counter("hot")]),
            Workload::Keyed => ("add", vec![counter("keyed")]),
            Workload::Asks => ("ask", vec![counter(&format!("asker-{caller}")), counter(ASKED)]),
            Workload::Chain => {
                let link = |position| counter(&format!("chain-{}-{position}", id % CHAINS));
                ("forward", (0..=MESSAGES_PER_CHAIN).rev().map(link).collect())
            }
            // With `send`, Restate responds when it has stored the request, as an `ask` does.
            Workload::Jobs => ("run/send", vec![(format!("/Order/{id}"), JOBS_PER_ORDER * id)]),
        };
        let receiver = effects.first().map_or("", |(entity, _)| entity);
        Plan { path: format!("{receiver}/{handler}"), effects }
    }
}

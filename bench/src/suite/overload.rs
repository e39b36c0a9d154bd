//! Overload test: measures a system's capacity for writes, and then offers multiples of it.
//!
//! The loads rise on one set of servers, so that a collapse cannot distort a lower load. All writes
//! are of new keys, because preloading is itself an overload, and its repairs would lower the
//! measured capacity.

use super::{Session, parts::Bench};
use crate::{
    meter::Record,
    plan::{Plan, Workload},
};
use std::io;

/// The first word of the parts' names, and the `kind` of their results.
pub const KIND: &str = "overload";
/// The client counts of the closed loops that determine the capacity.
pub const CAPACITY_CLIENTS: [usize; 2] = [64, 512];
/// The offered loads, as multiples of the capacity.
pub const LOADS: [f64; 5] = [0.25, 0.5, 1.0, 2.0, 4.0];
/// Connections of the open loop. One Redis server accepts 10,000, including its replicas.
const POOL_CONNECTIONS: usize = 8_000;
/// Client timeout in milliseconds. It is long, so that a server's own error arrives first.
const TIMEOUT_MS: u64 = 15_000;

/// The best goodput of the closed loops among one system's runs, or 0 if there is none.
pub fn capacity<'a>(runs: impl IntoIterator<Item = &'a Record>) -> f64 {
    let closed = runs.into_iter().filter(|run| run.offered == 0.0);
    closed.map(|run| run.goodput).fold(0.0, f64::max)
}

/// Derives the open loops from the plan and the results of the closed loops.
fn open_loops(plan: &Plan, closed: &[Record]) -> io::Result<[Plan; LOADS.len()]> {
    let capacity = capacity(closed);
    // A rate of 0 would select a closed loop.
    if capacity == 0.0 {
        return Err(io::Error::other("no write succeeded in the closed loops"));
    }
    let open = |load: f64| Plan {
        rate: load * capacity,
        connections: POOL_CONNECTIONS,
        pool: true,
        ..plan.clone()
    };
    Ok(LOADS.map(open))
}

impl Session {
    /// Returns the program's version, followed by the runs.
    pub(super) fn overload(&self, bench: &mut Bench, system: &str) -> io::Result<Vec<Record>> {
        let plan = Plan {
            kind: KIND.to_owned(),
            workload: Workload::NewKeys,
            warmup: self.settings.overload_warmup,
            seconds: self.settings.overload_seconds,
            timeout: TIMEOUT_MS,
            ..self.plan(bench, system)?
        };
        let about = Record {
            kind: KIND.to_owned(),
            system: system.to_owned(),
            name: Some(self.version(bench.servers()?.group)),
            ..Record::default()
        };
        let mut records = vec![about];
        // Each run has its own round, so that it draws other keys.
        let mut round = 0;
        let mut run = |plan: Plan| {
            round += 1;
            self.drive(Plan { round, ..plan })
        };
        for connections in CAPACITY_CLIENTS {
            records.push(run(Plan { connections, ..plan.clone() })?);
        }
        for open in open_loops(&plan, &records)? {
            records.push(run(open)?);
        }
        bench.servers()?.check()?;
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Protocol;

    fn run(offered: f64, goodput: f64) -> Record {
        Record { offered, goodput, ..Record::default() }
    }

    #[test]
    fn the_capacity_is_that_of_the_best_closed_loop() {
        assert_eq!(capacity(&[run(0.0, 900.0), run(0.0, 700.0), run(1_800.0, 950.0)]), 900.0);
    }

    #[test]
    fn open_loops_offer_multiples_of_the_capacity_through_a_pool() {
        let plan = Plan::new("etcd", Protocol::Etcd, &[]);
        let open = open_loops(&plan, &[run(0.0, 600.0), run(0.0, 1_000.0)]).unwrap();
        assert!(open.iter().all(|plan| plan.pool && plan.connections == POOL_CONNECTIONS));
        assert_eq!(open.map(|plan| plan.rate), [250.0, 500.0, 1_000.0, 2_000.0, 4_000.0]);
        assert!(open_loops(&plan, &[run(0.0, 0.0)]).is_err());
    }
}

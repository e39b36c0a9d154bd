//! Execution of a [duel](super::duels): preloading, warm-up and turns.

use super::{
    Session,
    duels::{self, Data, Duel, Scenario},
    parts::Bench,
    plan::DUEL_WARMUP,
    run_interruptible,
};
use crate::{
    drive,
    meter::Record,
    page_cache::Evictor,
    plan::{Plan, Workload},
};
use std::{io, time::Duration};

/// The pause after preloading many keys, which overloads the cluster and leaves some replicas
/// behind. Within this time every node starts an anti-entropy pass.
pub(super) const SETTLING: Duration = Duration::from_secs(35);
/// The most warm-ups that wait for the log's segments. A nearly full disk never gets them.
const WARMUPS_MAX: u32 = 60;
/// [`Scenario::WarmTail`]: the number of warm keys, their reads per second, and those of all keys.
const WARM_KEYS: u64 = 1_000;
const WARM_RATE: f64 = 1_000.0;
const OTHER_RATE: f64 = 2_000.0;

impl Session {
    pub(super) fn duel(&self, baseline: &mut Bench, duel: Duel) -> io::Result<Vec<Record>> {
        let mut cluster =
            self.start_servers(duel.cluster, &self.data.with_extension("ring"), "")?;
        let mut sides = [&mut cluster, baseline];
        let mut plans = Vec::new();
        for (at, contents) in duel.contents(self.settings.keys).into_iter().enumerate() {
            self.fill(sides[at], contents)?;
            let plan = self.plan(sides[at], duels::SIDES[at])?;
            let wait = u32::from(sides[at].servers()?.group.has_redis_replicas());
            let plan = Plan {
                kind: duels::KIND.to_owned(),
                wait,
                warmup: self.settings.turn_warmup,
                seconds: self.settings.turn_seconds,
                ..plan
            };
            self.warm_up(sides[at], &plan)?;
            plans.push(plan);
        }
        if duel.data != Data::Warm {
            self.progress("  waiting until the replicas are in sync");
            self.interrupt.sleep(SETTLING)?;
            sides[0].servers()?.wait_in_sync(0)?;
        }
        let mut directories = Vec::new();
        for side in &mut sides {
            directories.push(side.servers()?.directory().to_owned());
        }
        let _evictor = (duel.data == Data::OnDisk).then(|| Evictor::start(directories));
        let mut records = Vec::new();
        for scenario in duel.scenarios.iter().copied() {
            let plan = |(plan, workload): (&Plan, Workload)| Plan {
                workload,
                pipeline: scenario.pipeline(),
                note: Some(duel.name_of(scenario)),
                ..plan.clone()
            };
            self.progress(&format!("  {}", duel.name_of(scenario)));
            let mut plans: Vec<_> = plans.iter().zip(scenario.workloads()).map(plan).collect();
            for round in 1..=self.settings.duel_pairs {
                if scenario.operations().is_some() {
                    // etcd may have elected another leader since the last pair.
                    for (plan, side) in plans.iter_mut().zip(&mut sides) {
                        plan.server_name = side.servers()?.roles()?;
                    }
                }
                records.extend(self.pair(&plans, scenario, round)?);
            }
        }
        cluster.servers()?.check()?;
        Ok(records)
    }

    /// Writes until every node has preallocated its log's segments. Until then its syncs are slower.
    fn warm_up(&self, bench: &mut Bench, plan: &Plan) -> io::Result<()> {
        for round in 0..WARMUPS_MAX {
            self.drive(Plan { seconds: DUEL_WARMUP, round: u32::MAX - round, ..plan.clone() })?;
            if bench.servers()?.has_log_segments()? {
                return Ok(());
            }
        }
        Err(io::Error::other("the nodes do not preallocate their logs; is the disk nearly full?"))
    }

    /// Gives each side one turn.
    fn pair(&self, plans: &[Plan], scenario: Scenario, round: u32) -> io::Result<Vec<Record>> {
        let mut rate = 0.0;
        if scenario == Scenario::Tail {
            let peak = self.drive(Plan { seconds: DUEL_WARMUP, ..plans[0].clone() })?;
            rate = (peak.ops_per_second / 2.0).round();
        }
        let turn = |plan: &Plan| {
            let plan = Plan { round, rate, ..plan.clone() };
            if scenario != Scenario::WarmTail {
                return self.drive(plan);
            }
            let others = Plan { rate: OTHER_RATE, warmup: 2.0, ..plan };
            let warm = Plan { keys: WARM_KEYS, rate: WARM_RATE, ..others.clone() };
            // At their low rate, many warm keys would not be cached at all replicas yet.
            self.drive(Plan { rate: 0.0, warmup: 0.0, seconds: 0.5, ..warm.clone() })?;
            let both = async { tokio::try_join!(drive::run(warm), drive::run(others)) };
            Ok(run_interruptible(&self.interrupt, both)?.0)
        };
        plans.iter().map(turn).collect()
    }
}

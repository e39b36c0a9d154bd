//! Schedules: the sessions and faults of one run, drawn from a seed, and their shrinking.

use simpledynamo_actors::{
    harness::{Faults, Rng, World, ms},
    settings::Replication,
};
use simpledynamo_protocol::ring::NodeId;
use std::{fmt, time::Duration};

/// The most faults in one run.
const FAULTS_MAX: u64 = 5;
/// The most runs that shrinking may take.
const SHRINK_RUNS_MAX: usize = 200;

/// The purposes of the seed's random streams. The simulator uses small numbers.
const SCHEDULE_STREAM: u64 = 100;
const DELAY_STREAM: u64 = 101;
pub(super) const DEPLOY_STREAM: u64 = 102;
const FIRST_SESSION_STREAM: u64 = 1_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RunSchedule {
    pub(super) seed: u64,
    pub(super) replication: Replication,
    pub(super) sessions: Vec<PlannedSession>,
    pub(super) faults: Vec<PlannedFault>,
}

/// A session has its own random numbers, so that the removal of another one does not change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PlannedSession {
    /// Sessions are numbered from 1 in the order of their starts.
    pub(super) number: u32,
    /// The index of the session's function.
    pub(super) workload: usize,
    pub(super) start: Duration,
    pub(super) node: NodeId,
    /// The session is stopped when it makes more requests than this.
    pub(super) requests_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PlannedFault {
    pub(super) start: Duration,
    pub(super) length: Duration,
    node: NodeId,
    kind: PlannedFaultKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlannedFaultKind {
    Crash,
    Pause,
    Partition,
    /// The node still receives messages.
    OneWayPartition,
}

impl RunSchedule {
    /// Draws `sessions` sessions and some faults, which all start within `window`.
    pub(super) fn draw(seed: u64, nodes: &[u32], sessions: usize, window: Duration) -> RunSchedule {
        use PlannedFaultKind::{Crash, OneWayPartition, Partition, Pause};
        let rng = &mut Rng::new(seed, SCHEDULE_STREAM);
        let node = |rng: &mut Rng| NodeId(rng.pick(nodes).copied().unwrap_or_default());
        // Some runs start their sessions almost together, so that their requests race.
        let spread = window / rng.pick(&[1, 1, 10, 100]).copied().unwrap_or(1);
        let mut starts: Vec<_> =
            (0..sessions).map(|workload| (rng.span(&(ms(0)..spread)), workload)).collect();
        starts.sort_unstable();
        let sessions: Vec<_> = (1..)
            .zip(starts)
            .map(|(number, (start, workload))| PlannedSession {
                number,
                workload,
                start,
                node: node(rng),
                requests_max: usize::MAX,
            })
            .collect();
        let mut faults = Vec::new();
        for _ in 0..rng.below(FAULTS_MAX + 1) {
            // Half of the faults hit the first requests of a session while they are in flight.
            let start = match rng.pick(&sessions).filter(|_| rng.chance(500)) {
                Some(session) => session.start + rng.span(&(ms(0)..ms(30))),
                None => rng.span(&(ms(0)..window)),
            };
            let longest = if rng.chance(500) { ms(500) } else { ms(4_000) };
            let length = rng.span(&(ms(20)..longest));
            let kinds = [Crash, Crash, Crash, Pause, Partition, OneWayPartition];
            let kind = rng.pick(&kinds).copied().unwrap_or(Crash);
            faults.push(PlannedFault { start, length, node: node(rng), kind });
        }
        faults.sort_by_key(|fault| fault.start);
        let replication =
            if seed.is_multiple_of(3) { Replication::Chain } else { Replication::Quorum };
        RunSchedule { seed, replication, sessions, faults }
    }

    /// Moves sessions that start almost together to a random place in the window, so that they can
    /// meet any step of a deploy. The faults move with them, and wrap around.
    pub(super) fn delay_within(&mut self, window: Duration) {
        let last = self.sessions.last().map_or(window, |session| session.start);
        let delay = Rng::new(self.seed, DELAY_STREAM).span(&(ms(0)..window.saturating_sub(last)));
        self.sessions.iter_mut().for_each(|session| session.start += delay);
        for fault in &mut self.faults {
            let start = fault.start + delay;
            fault.start = start.checked_sub(window).unwrap_or(start);
        }
        self.faults.sort_by_key(|fault| fault.start);
    }

    pub(super) fn rng_of(&self, session: &PlannedSession) -> Rng {
        Rng::new(self.seed, FIRST_SESSION_STREAM + u64::from(session.number))
    }

    /// Removes faults, sessions and the last requests of sessions for as long as the run fails.
    /// `fails` returns the number of requests of each session if it does.
    pub(super) fn shrink(
        mut self,
        mut requests: Vec<usize>,
        mut fails: impl FnMut(&RunSchedule) -> Option<Vec<usize>>,
    ) -> RunSchedule {
        let mut tried: Vec<RunSchedule> = Vec::new();
        loop {
            let mut candidates = self.smaller(&requests).into_iter();
            let smaller = candidates.find_map(|candidate| {
                if tried.len() >= SHRINK_RUNS_MAX || tried.contains(&candidate) {
                    return None;
                }
                tried.push(candidate.clone());
                Some((fails(&candidate)?, candidate))
            });
            match smaller {
                Some(smaller) => (requests, self) = smaller,
                None => return self,
            }
        }
    }

    /// Returns smaller schedules, the largest reductions first.
    fn smaller(&self, requests: &[usize]) -> Vec<RunSchedule> {
        let mut smaller = Vec::new();
        for faults in without_chunks(&self.faults) {
            smaller.push(RunSchedule { faults, ..self.clone() });
        }
        for sessions in without_chunks(&self.sessions) {
            smaller.push(RunSchedule { sessions, ..self.clone() });
        }
        for (index, made) in requests.iter().enumerate() {
            for fewer in [made / 2, made.saturating_sub(1)] {
                let mut schedule = self.clone();
                if let Some(session) = schedule.sessions.get_mut(index).filter(|_| fewer > 0) {
                    session.requests_max = fewer;
                    smaller.push(schedule);
                }
            }
        }
        smaller
    }
}

/// Returns `items` without all of them, without each half, each quarter, and so on, as in delta
/// debugging (Zeller & Hildebrandt, TSE '02).
fn without_chunks<T: Clone>(items: &[T]) -> Vec<Vec<T>> {
    let sizes =
        std::iter::successors(Some(items.len()), |size| (*size > 1).then(|| size.div_ceil(2)));
    let chunks = sizes.flat_map(|size| {
        (0..items.len()).step_by(size.max(1)).map(move |start| start..start + size)
    });
    let without = |chunk: std::ops::Range<usize>| {
        let kept = items.iter().enumerate().filter(|(index, _)| !chunk.contains(index));
        kept.map(|(_, item)| item.clone()).collect()
    };
    chunks.map(without).collect()
}

impl PlannedFault {
    /// Schedules the fault and its end.
    pub(super) fn inject(self, world: &mut World) {
        let PlannedFault { start, length, node, kind } = self;
        world.schedule(start, move |world| match kind {
            PlannedFaultKind::Crash => world.crash(node),
            PlannedFaultKind::Pause => world.suspend(node),
            PlannedFaultKind::Partition => drop(Faults::partition(world, &[node])),
            PlannedFaultKind::OneWayPartition => Faults::partition(world, &[node]).one_way(),
        });
        world.schedule(start + length, move |world| match kind {
            PlannedFaultKind::Crash if world.is_running(node) => {}
            PlannedFaultKind::Crash => world.restart(node).keep_disk(),
            PlannedFaultKind::Pause => world.resume(node),
            PlannedFaultKind::Partition | PlannedFaultKind::OneWayPartition => world.rejoin(node),
        });
    }
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.kind {
            PlannedFaultKind::Crash => "crashes, and restarts after",
            PlannedFaultKind::Pause => "is paused for",
            PlannedFaultKind::Partition => "is partitioned for",
            PlannedFaultKind::OneWayPartition => "cannot send for",
        };
        write!(f, "node {} {what} {:.3} s", self.node, self.length.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_keeps_only_what_the_failure_needs() {
        let draw = |seed| RunSchedule::draw(seed, &[1, 2, 3], 9, ms(1_000));
        let schedule = (1..).map(draw).find(|schedule| schedule.faults.len() > 3).unwrap();
        let fault = schedule.faults[2];
        let requests = |schedule: &RunSchedule| {
            Vec::from_iter(schedule.sessions.iter().map(|session| session.requests_max.min(20)))
        };
        let fails = |schedule: &RunSchedule| {
            let makes = |number, count| {
                schedule.sessions.iter().any(|it| it.number == number && it.requests_max >= count)
            };
            let fails = makes(2, 1) && makes(7, 3) && schedule.faults.contains(&fault);
            fails.then(|| requests(schedule))
        };
        let shrunk = schedule.clone().shrink(requests(&schedule), fails);
        let sessions = shrunk.sessions.iter().map(|it| (it.number, it.requests_max));
        assert_eq!(Vec::from_iter(sessions), [(2, 1), (7, 3)]);
        assert_eq!(shrunk.faults, [fault]);
    }
}

//! The swarm's operator: seeded disasters, and recoveries with plausible mistakes.
//!
//! The operator restores backups into new foundings, attaches volumes of earlier ones, starts nodes
//! in any order, and runs `accept-loss` at any learner. Invariant: no acknowledged write is lost
//! while an intact copy exists. After `--force`, the write may be in a kept store instead.
//!
//! The invariants of messages are off, because they assume that a majority of the disks survives.

#[cfg(feature = "broken-rules")]
pub mod scenes;

use crate::{
    harness::{Config, Failure, Rng, Sim, ms, node::SimNode, world::DirectoryCopy},
    messages::{Phase, Status},
    storage::{IdentityLocation, Store, StoreError, accept_loss_in},
};
use simpledynamo_protocol::{
    checker::history::Outcome,
    command::Reply,
    message::chain::Present,
    node::founding::Founding,
    ring::{
        NodeId,
        loss::{LossAcceptance, OtherReplicas, ReplicaState, classify_others},
    },
};
use std::collections::{BTreeMap, BTreeSet};

const KEYS: usize = 12;
const EPISODES: usize = 3;
/// The most rounds of advice that a recovery may take.
const ROUNDS_MAX: usize = 40;

/// How often each kind of event has happened.
pub type OperatorEvents = BTreeMap<&'static str, u64>;

struct RecoveryRun {
    t: Sim,
    rng: Rng,
    /// The value that every key has had since its last acknowledged write.
    value: String,
    events: OperatorEvents,
}

/// Runs the disasters of the configuration's seed, on three to five of its nodes.
///
/// # Errors
/// A write was lost, or the cluster has not recovered.
pub fn run(mut config: Config) -> Result<OperatorEvents, Failure> {
    let mut rng = Rng::new(config.seed, 59);
    config.nodes.truncate(rng.pick(&[3, 3, 4, 5]).copied().unwrap_or(3));
    let mut operator = RecoveryRun::start(config, rng)?;
    for _ in 0..EPISODES {
        operator.write()?;
        match operator.rng.below(6) {
            0 => operator.upgrade()?,
            1 | 2 => operator.restore_and_attach_an_old_volume()?,
            3 => operator.lose_two_disks(true)?,
            _ => operator.lose_two_disks(false)?,
        }
    }
    Ok(operator.events)
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("k{number}"))
}

fn store_failure(error: StoreError) -> Failure {
    Failure { text: error.to_string() }
}

fn replica_state(status: &Status) -> Option<ReplicaState> {
    match status.phase {
        Phase::Starting => None,
        Phase::Learning => Some(ReplicaState::Learning),
        Phase::Serving if status.caught_up => Some(ReplicaState::CaughtUp),
        Phase::Serving => Some(ReplicaState::Copying),
    }
}

impl RecoveryRun {
    fn start(config: Config, rng: Rng) -> Result<RecoveryRun, Failure> {
        let t = Sim::start(config)?;
        t.wire.borrow_mut().invariants.are_void = true;
        Ok(RecoveryRun { t, rng, value: String::new(), events: OperatorEvents::new() })
    }

    /// All directories lose their founding id, and get a new one while a disk may be replaced.
    fn upgrade(&mut self) -> Result<(), Failure> {
        self.count("upgrades");
        self.crash_all();
        self.downgrade()?;
        let wiped = Vec::from_iter(self.shuffled().pop().filter(|_| self.rng.chance(500)));
        let [node, ..] = self.shuffled()[..] else { return Ok(()) };
        let snapshot = self.t.copy_directory(node);
        self.start_in_any_order(&wiped)?;
        self.recover(false)?;
        // A snapshot from before the upgrade is an older copy, and no foreign volume.
        self.write()?;
        self.attach(node, snapshot.as_ref());
        self.recover(false)
    }

    fn restore_and_attach_an_old_volume(&mut self) -> Result<(), Failure> {
        let [old, other, ..] = self.shuffled()[..] else { return Ok(()) };
        // Later ballots and epochs let the old volume's records win.
        self.restart_each()?;
        self.crash_all();
        if self.rng.chance(500) {
            self.count("volumes of an earlier release");
            self.downgrade()?;
        }
        let volume = self.t.copy_directory(old);
        self.start_in_any_order(&self.t.ids())?;
        self.until_healthy()?;
        self.write()?;
        self.t.crash(old);
        let current = self.t.copy_directory(old);
        let is_other_wiped = self.rng.chance(300);
        if is_other_wiped {
            self.t.boot(other, true);
        }
        self.attach(old, volume.as_ref());
        self.wait(3_000)?;
        if !self.t.is_running(old) {
            self.count("refused volumes");
        }
        self.check_reads(false, false)?;
        self.attach(old, current.as_ref());
        if is_other_wiped {
            // The empty node may have joined the earlier founding.
            self.t.boot(other, true);
        }
        self.recover(false)
    }

    /// Two disks are lost while a third host reboots, and the operator does not wait for it.
    fn lose_two_disks(&mut self, is_forced: bool) -> Result<(), Failure> {
        let [first, second, intact, ..] = self.shuffled()[..] else { return Ok(()) };
        if self.rng.chance(500) {
            self.restart_each()?;
        }
        self.crash_all();
        for node in self.shuffled().into_iter().filter(|node| *node != intact) {
            self.t.boot(node, node == first || node == second);
        }
        if self.rng.chance(300) {
            // To a chain, the intact member then seems silent although it votes.
            for node in [first, second] {
                self.t.link(intact, node).only::<Present>().drop(1.0);
            }
        }
        for node in [first, second, first, second] {
            if self.rng.chance(400) && !self.t.is_running(intact) {
                self.t.boot(intact, false);
            }
            self.wait(1_000)?;
            if self.rng.chance(200) {
                // The operator still reaches the host.
                self.t.partition(&[intact]);
            }
            self.accept_loss(node, is_forced)?;
            let delay = self.rng.below(40);
            self.t.advance(ms(delay))?;
            if self.rng.chance(600) {
                self.t.crash(intact);
            }
        }
        self.wait(2_000)?;
        if !is_forced {
            self.check_reads(false, false)?;
        }
        self.t.heal();
        self.recover(is_forced)
    }

    /// Runs `stop`, `accept-loss` and `start` at a node that does not vote.
    fn accept_loss(&mut self, id: NodeId, is_forced: bool) -> Result<(), Failure> {
        let statuses = self.t.statuses()?;
        if self.t.votes(id) {
            return Ok(());
        }
        let state_of = |node| replica_state(statuses.get(&node)?);
        let ring = self.t.ring();
        let others = classify_others(&ring, id, state_of);
        let plan = LossAcceptance::plan(&ring, id, is_forced, state_of);
        #[cfg(feature = "broken-rules")]
        let (others, plan) = crate::broken::operator::loss_guard(others, plan);
        if others != OtherReplicas::SafeToAccept && (!is_forced || others == OtherReplicas::AllVote)
        {
            self.count("refused losses");
            return Ok(());
        }
        self.count("accepted losses");
        self.t.crash(id);
        let identity = self.t.wire.borrow().identities.get(&id).cloned();
        if let Some((node, identity)) = self.t.nodes.get_mut(&id).zip(identity) {
            node.disk = node.disk.after_restart(&mut self.rng);
            let location = IdentityLocation::Memory(identity);
            accept_loss_in(&location, &node.disk, &plan, || Ok(())).map_err(store_failure)?;
        }
        self.t.boot(id, false);
        Ok(())
    }

    fn recover(&mut self, is_forced: bool) -> Result<(), Failure> {
        self.until_healthy()?;
        self.check_reads(true, is_forced)
    }

    /// Starts all nodes, and accepts losses without force until all vote in one founding.
    fn until_healthy(&mut self) -> Result<(), Failure> {
        for _ in 0..ROUNDS_MAX {
            for node in self.shuffled() {
                if !self.t.is_running(node) {
                    self.t.boot(node, false);
                }
            }
            self.wait(2_000)?;
            let foundings = self.foundings();
            if self.t.all_vote() && foundings.len() == 1 && !foundings.contains(&None) {
                return self.t.heal_and_settle();
            }
            let learner = self.shuffled().into_iter().find(|node| !self.t.votes(*node));
            learner.map_or(Ok(()), |node| self.accept_loss(node, false))?;
        }
        let statuses = self.t.statuses()?;
        let states = Vec::from_iter(statuses.iter().map(|(id, it)| (id, replica_state(it))));
        Err(self.t.failure(&format!("no recovery: {states:?}, foundings {:?}", self.foundings())))
    }

    fn foundings(&self) -> BTreeSet<Option<u64>> {
        self.t.wire.borrow().identities.values().map(|it| it.founding()).map(Founding::id).collect()
    }

    /// Gives every key a new value, at all its replicas.
    fn write(&mut self) -> Result<(), Failure> {
        self.write_to_running_nodes()?;
        self.t.heal_and_settle()
    }

    fn write_to_running_nodes(&mut self) -> Result<(), Failure> {
        self.value = self.t.elapsed().as_micros().to_string();
        for key in keys() {
            let node = self.any_running();
            let outcome = self.t.client(node).set(&key, &self.value)?;
            if outcome != Outcome::Reply(Reply::Ok) {
                return Err(self.t.failure(&format!("a write of {key} ends with {outcome:?}")));
            }
        }
        Ok(())
    }

    fn check_reads(&mut self, must_answer: bool, may_be_kept: bool) -> Result<(), Failure> {
        // A read without a quorum takes the whole deadline.
        for key in keys().step_by(if must_answer { 1 } else { 3 }) {
            let node = self.any_running();
            match self.t.client(node).get(&key)? {
                Outcome::Reply(Reply::Bulk(value)) if *value == *self.value.as_bytes() => {}
                Outcome::Reply(_) if may_be_kept && self.is_kept(&key) => self.count("kept keys"),
                Outcome::Reply(reply) => {
                    let what = format!("an acknowledged write of {key} is lost: {reply:?}");
                    return Err(self.t.failure(&what));
                }
                _ if must_answer => return Err(self.t.failure(&format!("{key} is unavailable"))),
                _ => {}
            }
        }
        Ok(())
    }

    fn is_kept(&self, key: &str) -> bool {
        let has_value = |store: &dyn Store| {
            let record = store.get(key.as_bytes()).ok().flatten();
            record
                .is_some_and(|it| it.datum.value().is_some_and(|it| **it == *self.value.as_bytes()))
        };
        self.t.nodes.values().any(|node| node.disk.kept().iter().any(|store| has_value(store)))
    }

    /// A rolling restart under writes.
    fn restart_each(&mut self) -> Result<(), Failure> {
        self.shuffled().into_iter().try_for_each(|node| {
            self.t.crash(node);
            self.write()
        })
    }

    /// Starts the nodes with short or long pauses. A node may restart while the id is chosen.
    fn start_in_any_order(&mut self, wiped: &[NodeId]) -> Result<(), Failure> {
        for node in self.shuffled() {
            let pause = self.rng.pick(&[0, 0, 100, 3_000]).copied().unwrap_or_default();
            self.wait(pause)?;
            self.t.boot(node, wiped.contains(&node));
        }
        let delay = self.rng.below(30);
        self.t.advance(ms(delay))?;
        let node = self.any_running();
        self.t.boot(node, wiped.contains(&node) && self.rng.chance(500));
        Ok(())
    }

    /// Lets time pass, and restarts the nodes that ask for it, as their processes would.
    fn wait(&mut self, millis: u64) -> Result<(), Failure> {
        for _ in 0..millis / 100 {
            self.t.advance(ms(100))?;
            for node in self.t.ids() {
                if self.t.nodes.get(&node).is_some_and(SimNode::needs_restart) {
                    self.t.boot(node, false);
                }
            }
        }
        Ok(())
    }

    fn attach(&mut self, node: NodeId, volume: Option<&DirectoryCopy>) {
        self.t.crash(node);
        volume.into_iter().for_each(|volume| self.t.restore_directory(node, volume));
        self.t.boot(node, false);
    }

    fn downgrade(&self) -> Result<(), Failure> {
        self.t
            .wire
            .borrow()
            .identities
            .values()
            .try_for_each(|it| it.downgrade())
            .map_err(store_failure)
    }

    fn crash_all(&mut self) {
        self.t.ids().into_iter().for_each(|node| self.t.crash(node));
    }

    fn shuffled(&mut self) -> Vec<NodeId> {
        let mut nodes = self.t.ids();
        nodes.sort_by_cached_key(|_| self.rng.any());
        nodes
    }

    fn any_running(&mut self) -> NodeId {
        self.shuffled().into_iter().find(|node| self.t.is_running(*node)).unwrap_or_default()
    }

    fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }
}

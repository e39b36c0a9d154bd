//! Pipelining clients, whose commands pass the same pipeline, planner and executor as those of a
//! Redis connection. They run beside the other clients of a case, on keys of their own.

use super::{Broke, Case};
use crate::{
    execution::{Connection, Executor},
    harness::{
        Failure, Rng, Sim, World, execution, ms,
        node::ProcessState,
        pipelines::{Commands, draw_round},
    },
};
use bytes::Bytes;
use simpledynamo_data::{exec_arguments, frame::Frame, value::key_groups::KeyGroups};
use simpledynamo_protocol::{
    checker::{
        self,
        history::{Operation, Outcome},
    },
    command::Command,
    execution::pipeline::Work,
    record::Key,
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    future::poll_fn,
    rc::Rc,
    time::Duration,
};

/// With this RNG stream, the older seeds in `tests/seeds/failed.txt` and of other controls get no pipelines.
const STREAM: u64 = 2_818;
/// The share of cases with pipelines, per mille.
const SHARE: u64 = 150;
const GROUP: &str = "grouped:";
const ROUNDS_MAX: usize = 24;
const SCRIPT: &str = "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))";
/// After the faults have ended, a read may still meet a stale connection or an abandoned lock.
const FINAL_READS_MAX: usize = 5;
const WAIT_MAX: Duration = Duration::from_mins(5);

/// The pipelines of one round. Each running client holds a clone.
type Round = Rc<RefCell<Vec<Vec<Operation>>>>;

pub(super) fn add_pipelines(case: &mut Case) {
    if Rng::new(case.config.seed, STREAM).chance(SHARE) && !case.is_paged() && !case.has_entities()
    {
        case.config.groups = KeyGroups::new(vec![GROUP.to_owned()]).unwrap_or_default();
    }
}

impl Case {
    /// Whether some of the case's clients pipeline their commands.
    #[doc(hidden)]
    #[must_use]
    pub fn has_pipelines(&self) -> bool {
        self.config.groups.patterns() == [GROUP]
    }
}

pub(super) struct PipeliningClients {
    rng: RefCell<Rng>,
    rounds: RefCell<Vec<Round>>,
    /// Counts calls and replies, whose order the checker needs.
    clock: Cell<u64>,
    pub(super) is_stopped: Cell<bool>,
}

impl PipeliningClients {
    pub(super) fn begin(case: &Case, world: &mut World) -> Rc<PipeliningClients> {
        let clients = Rc::new(PipeliningClients {
            rng: Rng::new(case.config.seed, STREAM + 1).into(),
            rounds: RefCell::default(),
            clock: Cell::new(0),
            is_stopped: Cell::new(!case.has_pipelines()),
        });
        Rc::clone(&clients).start_round(world);
        clients
    }

    fn start_round(self: Rc<Self>, world: &mut World) {
        let number = self.rounds.borrow().len();
        if self.is_stopped.get() || number == ROUNDS_MAX {
            return;
        }
        let round = Round::default();
        let mut work = draw_round(number as u64, &mut self.rng.borrow_mut());
        // A round has none of its keys in the group, or some, or all.
        let last_grouped = [0, 0, b'3', b'9'].into_iter().cycle().nth(number);
        for (key, _) in work.iter_mut().flatten().flatten() {
            if key.last().copied() <= last_grouped {
                *key = format!("{GROUP}{key}").as_str().into();
            }
        }
        work.into_iter().for_each(|pipelines| self.connect(world, &round, pipelines));
        self.rounds.borrow_mut().push(round);
        let pause = self.rng.borrow_mut().span(&(ms(20)..ms(400)));
        world.schedule(pause, move |world| self.start_round(world));
    }

    /// Starts a client at a random node.
    fn connect(self: &Rc<Self>, world: &World, round: &Round, pipelines: Vec<Commands>) {
        let nodes: Vec<_> = world.nodes.values().filter(|node| node.takes_clients()).collect();
        let Some(node) = self.rng.borrow_mut().pick(&nodes) else { return };
        let ProcessState::Running(_, executor) = node.state() else { return };
        let (clients, round) = (Rc::clone(self), Rc::clone(round));
        node.spawn(async move {
            // The operations of a connection grow with each one that it has completed.
            let mut connection = Connection::new(executor.clone());
            for commands in pipelines {
                clients.send(&executor, &mut connection, &round, commands).await;
                connection.pipeline.has_unknown_outcome = false;
            }
        });
    }

    /// Sends a pipeline. The commands without a reply stay unknown if the node crashes.
    async fn send(
        &self,
        executor: &Executor,
        connection: &mut Connection<usize>,
        round: &Round,
        commands: Commands,
    ) {
        let tick = || self.clock.replace(self.clock.get() + 1);
        for (args, count) in draw_forms(&commands, &mut self.rng.borrow_mut()) {
            let command = execution::parse(executor, args, 0);
            connection.push(
                command.map_or(Frame::error("ERR invalid").into(), Work::Data),
                None,
                count,
            );
        }
        let call = tick();
        let index = round.borrow().len();
        let client = u32::try_from(index).unwrap_or(0);
        let sent = |(key, command)| Operation {
            client,
            key,
            command,
            call,
            returned: None,
            outcome: Outcome::Unknown,
        };
        round.borrow_mut().push(commands.into_iter().map(sent).collect());
        while !connection.pipeline.is_empty() {
            let mut outcomes = Vec::new();
            poll_fn(|cx| {
                connection.poll(cx, |outcome, state| {
                    match outcome {
                        Ok(reply) => {
                            let replies =
                                reply.clone().into_parts().unwrap_or(vec![reply; state.tag]);
                            outcomes
                                .extend(replies.into_iter().map(|it| Outcome::Reply(it.into())));
                        }
                        Err(error) if error.is_unknown() => {
                            outcomes.extend(vec![Outcome::Unknown; state.tag])
                        }
                        Err(_) => outcomes.extend(vec![Outcome::NotApplied; state.tag]),
                    }
                    true
                })
            })
            .await;
            let mut round = round.borrow_mut();
            let open =
                round.get_mut(index).into_iter().flatten().filter(|it| it.returned.is_none());
            for (operation, outcome) in open.zip(outcomes) {
                (operation.returned, operation.outcome) = (Some(tick()), outcome);
            }
        }
    }

    /// Reads every key once the faults have ended, and checks the order within each round.
    pub(super) fn check(self: &Rc<Self>, t: &mut Sim) -> Result<(), (Broke, Failure)> {
        for round in self.rounds.take() {
            await_clients(t, &round)?;
            let mut unread: BTreeSet<Key> =
                round.borrow().iter().flatten().map(|it| it.key.clone()).collect();
            for tries in 0.. {
                let Some(key) = unread.first() else { break };
                if tries == FINAL_READS_MAX {
                    return Err((
                        Broke::Availability,
                        t.failure(&format!("after healing, {key} cannot be read")),
                    ));
                }
                let before = round.borrow().len();
                self.connect(
                    t,
                    &round,
                    vec![unread.iter().map(|key| (key.clone(), Command::Get)).collect()],
                );
                await_clients(t, &round)?;
                for read in round.borrow().iter().skip(before).flatten() {
                    if matches!(read.outcome, Outcome::Reply(_)) {
                        unread.remove(&read.key);
                    }
                }
            }
            checker::pipelines::check(&round.borrow())
                .map_err(|text| (Broke::History, Failure { text }))?;
        }
        Ok(())
    }
}

fn await_clients(t: &mut Sim, round: &Round) -> Result<(), (Broke, Failure)> {
    match t.run_until(WAIT_MAX, || Rc::strong_count(round) == 1) {
        Ok(true) => Ok(()),
        Ok(false) => Err((Broke::Convergence, t.failure("a pipeline never ends"))),
        Err(failure) => Err((Broke::Convergence, failure)),
    }
}

/// Returns plain commands, scripts and transactions, each with the number of commands that it contains.
fn draw_forms(commands: &Commands, rng: &mut Rng) -> Vec<(Vec<Bytes>, usize)> {
    let mut plain = commands.iter().map(|(key, command)| {
        let args = [command.name().into(), Bytes::copy_from_slice(key)].into_iter();
        args.chain((!command.is_read()).then(|| "1".into())).collect::<Vec<Bytes>>()
    });
    let kinds = if rng.chance(500) { 1 } else { 6 };
    let mut forms = Vec::new();
    while let Some(mut args) = plain.next() {
        forms.push(match rng.below(kinds) {
            1 | 2 => {
                let second = rng.chance(500).then(|| plain.next()).flatten();
                let members: Vec<_> = [args].into_iter().chain(second).collect();
                (exec_arguments(&[], &members), members.len())
            }
            3 => {
                args.swap(0, 1);
                (["EVAL", SCRIPT, "1"].map(Bytes::from).into_iter().chain(args).collect(), 1)
            }
            _ => (args, 1),
        });
    }
    forms
}

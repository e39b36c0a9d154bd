//! Configuration register: the quorum register that stores a range's chain configuration.
//!
//! It runs the ordinary acceptor and proposer on a private key. Its messages are wrapped in
//! [`ConfigRound`], so no client can address that key. A node that suspects a half-finished
//! reconfiguration rewrites the register (`Settle`), and then reads what was chosen.

use super::{ChainIo, Core, RangeChain};
use crate::{
    command::{Command, Condition, Expiry, Reply},
    effect::{Effect, Effects, Write},
    message::{
        Message, Outcome, Request, RpcId,
        chain::{Announce, ConfigRound, RegisterMessage},
    },
    record::{Key, Record, ballot::Ballot, dedup::OpId},
    register::proposer::{self, CachedState, Proposer},
    ring::{NodeId, chain_config::Config, map::Range, quorum::Quorum},
    time::Time,
};
use simpledynamo_data::entity::EntityTypes;

/// How long an operation on the configuration may take, in request timeouts.
const OPERATION_TIMEOUTS: u32 = 5;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ConfigRegister {
    key: Key,
    /// The record that the local acceptor has accepted.
    row: Option<Record>,
    proposer: Proposer,
    in_progress: Option<(OpId, RegisterOp)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum RegisterOp {
    /// `known` is the node's epoch when the read begins.
    Read { known: u64 },
    /// Rewrites the register, which completes or discards a half-finished reconfiguration.
    Settle,
    /// Replaces the current configuration with this one, by compare-and-set.
    Change(Config),
    /// Replaces this outdated configuration with the current one. The register goes back only if a
    /// majority has lost its votes, and an operator has accepted that.
    Repair(Config),
}

/// The proposer's configuration and its joint list. Both lists need a majority, so the one that has
/// this node comes first, and a newcomer can propose too.
fn quorums(core: &Core, range: &Range) -> (proposer::Config, Vec<NodeId>) {
    let (mut replicas, mut joint) = (range.replicas.clone(), range.joint().to_vec());
    if joint.contains(&core.me) {
        std::mem::swap(&mut replicas, &mut joint);
    }
    let majority = Quorum::majority(&replicas).size();
    let config = proposer::Config {
        me: core.me,
        replicas,
        read_quorum: majority,
        write_quorum: majority,
        round_timeout: core.settings.request_timeout,
        value_bytes_max: usize::MAX,
        entities: EntityTypes::NONE,
        // Proposals collide, because all surviving members notice a failure at the same time.
        contended: true,
    };
    (config, joint)
}

fn compare_and_set(old: &Config, new: &Config) -> Command {
    Command::Set {
        value: new.to_value(),
        // The first configuration (epoch 1) is never stored, so its register is empty.
        condition: match old.epoch {
            1 => Condition::IfAbsent,
            _ => Condition::IfEquals(old.to_value()),
        },
        expiry: Expiry::Clear,
        get: false,
    }
}

impl ConfigRegister {
    pub(super) fn new(core: &mut Core, range: &Range, row: Option<Record>) -> ConfigRegister {
        let (id, (config, joint)) = (range.id, quorums(core, range));
        let key = Key::from(format!("chain {}", id.0).as_str());
        let rpc = RpcId { n: u64::from(id.0) << 32, ..core.next_rpc() };
        let seed = core.incarnation << 32 ^ u64::from(core.me.0) << 8 ^ u64::from(id.0);
        let proposer =
            Proposer::new(key.clone(), config, CachedState::default(), rpc, seed).with_joint(joint);
        ConfigRegister { key, row, proposer, in_progress: None }
    }

    pub(super) fn accepted(&self) -> Option<Config> {
        let value = self.row.as_ref().and_then(|row| row.datum.value())?;
        Config::parse(value)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_progress.is_some()
    }

    pub(super) fn next_wake(&self) -> Option<Time> {
        self.proposer.next_wake()
    }

    pub(super) fn promised(&self, core: &Core) -> Ballot {
        core.acceptor.promised(&self.key, self.row.as_ref())
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.proposer.forget(node);
    }

    pub(super) fn row(&self) -> Option<&Record> {
        self.row.as_ref()
    }

    pub(super) fn key(&self) -> &Key {
        &self.key
    }
}

impl RangeChain {
    /// Whether the local acceptor has accepted a later configuration than the current one. That
    /// configuration may be chosen, so this node can no longer confirm the current epoch.
    pub(super) fn is_sealed(&self) -> bool {
        self.register.accepted().is_some_and(|config| config.epoch > self.state.config.epoch)
    }

    /// Whether this node votes on the range's configuration.
    pub(super) fn has_vote(&self, core: &Core) -> bool {
        core.votes() && self.entry.is_voter(core.me)
    }

    pub(super) fn start_register_op(
        &mut self,
        core: &mut Core,
        purpose: RegisterOp,
        io: &mut ChainIo<'_>,
    ) {
        if self.register.is_busy() || !self.has_vote(core) {
            return;
        }
        core.last_op += 1;
        let op = OpId { router: core.me, incarnation: core.incarnation, seq: core.last_op };
        let command = match &purpose {
            RegisterOp::Read { .. } => Command::Get,
            RegisterOp::Settle => Command::Rewrite,
            RegisterOp::Change(next) => compare_and_set(&self.state.config, next),
            RegisterOp::Repair(found) => compare_and_set(found, &self.state.config),
        };
        self.register.proposer.set_round_trip(self.round_trip);
        let timeout = self.round_trip.patience(core.settings.request_timeout) * OPERATION_TIMEOUTS;
        let request = Request {
            op,
            attempt: 1,
            done_below: op.seq,
            record: false,
            key: self.register.key.clone(),
            command,
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
            expires: u64::MAX,
        };
        self.register.in_progress = Some((op, purpose));
        let mut effects = Effects::new();
        self.register.proposer.request(io.now, request, &mut effects);
        self.apply_effects(core, effects, io);
    }

    pub(super) fn register_message(
        &mut self,
        core: &mut Core,
        from: NodeId,
        body: RegisterMessage,
        io: &mut ChainIo<'_>,
    ) {
        if let RegisterMessage::State(state) = &body
            && self.is_learning(state.rpc)
        {
            return self.on_learner_response(core, from, state.stored.clone(), io);
        }
        let mut effects = Effects::new();
        let row = self.register.row.as_ref();
        let proposer = &mut self.register.proposer;
        let mut to_proposer = |message: Message, effects: &mut Effects| {
            proposer.message(io.now, from, message, effects);
        };
        match body {
            RegisterMessage::Prepare(body) => core.acceptor.prepare(from, &body, row, &mut effects),
            RegisterMessage::Accept(body) => core.acceptor.accept(from, body, row, &mut effects),
            RegisterMessage::Query(body) => core.acceptor.query(from, &body, row, &mut effects),
            RegisterMessage::State(body) => to_proposer(body.into(), &mut effects),
            RegisterMessage::Promise(body) => to_proposer(body.into(), &mut effects),
            RegisterMessage::Accepted(body) => to_proposer(body.into(), &mut effects),
            RegisterMessage::Refused(body) => to_proposer(body.into(), &mut effects),
            RegisterMessage::NoVote(body) => to_proposer(body.into(), &mut effects),
            RegisterMessage::Settle => return self.start_register_op(core, RegisterOp::Settle, io),
        }
        self.apply_effects(core, effects, io);
    }

    /// Resends the current round's request after a reconnect to `node`.
    pub(super) fn resend_round(&mut self, core: &mut Core, node: NodeId, io: &mut ChainIo<'_>) {
        let mut effects = Effects::new();
        self.register.proposer.resend(node, &mut effects);
        self.apply_effects(core, effects, io);
    }

    pub(super) fn wake_register(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        if self.register.proposer.next_wake().is_some_and(|at| at <= io.now.mono) {
            let mut effects = Effects::new();
            self.register.proposer.wake(io.now, &mut effects);
            self.apply_effects(core, effects, io);
        }
    }

    /// Translates the register's effects: wraps its messages, and handles its answers locally.
    pub(super) fn apply_effects(
        &mut self,
        core: &mut Core,
        effects: Effects,
        io: &mut ChainIo<'_>,
    ) {
        for effect in effects {
            match effect {
                Effect::Persist(Write::Put(_, record)) => {
                    self.register.row = Some(record.clone());
                    io.persist(Write::Config(self.id, record));
                }
                Effect::Persist(write) => io.persist(write),
                Effect::Send { message: Message::Answer(answer), .. } => {
                    let in_progress = self.register.in_progress.take_if(|(op, _)| *op == answer.op);
                    if let Some((_, purpose)) = in_progress {
                        self.register_answer(core, purpose, answer.outcome, io);
                    }
                }
                Effect::Send { to, message } => {
                    if let Some(body) = RegisterMessage::wrap(message) {
                        io.send(to, ConfigRound { range: self.id, body });
                    }
                }
                Effect::Begin { key, above } => {
                    let mut effects = Effects::new();
                    core.acceptor.begin(&key, above, self.register.row.as_ref(), &mut effects);
                    self.apply_effects(core, effects, io);
                }
                // Tracing covers only client requests, so the register's trace events are dropped.
                // A configuration has no expiry.
                Effect::List { .. }
                | Effect::Note(_)
                | Effect::Expired(_)
                | Effect::Claimed(..) => {}
            }
        }
    }

    fn register_answer(
        &mut self,
        core: &mut Core,
        purpose: RegisterOp,
        outcome: Outcome,
        io: &mut ChainIo<'_>,
    ) {
        let read = RegisterOp::Read { known: self.state.config.epoch };
        match (purpose, outcome) {
            (RegisterOp::Change(next), Outcome::Done { reply: Reply::Ok, .. }) => {
                // Announce first, so that members know the epoch before requests reach them.
                for node in core.settings.ring.nodes() {
                    io.send(node, Announce { range: self.id, config: next.clone() });
                }
                self.adopt(core, next, io);
            }
            (RegisterOp::Change(_), outcome) => {
                self.change_failed(core, io);
                // Another change won, or the outcome is unknown. Read which chain was chosen.
                if matches!(outcome, Outcome::Done { .. } | Outcome::Unknown) {
                    self.start_register_op(core, read, io);
                }
            }
            (RegisterOp::Settle, Outcome::Done { .. }) => {
                self.handover.has_rewritten = true;
                self.start_register_op(core, read, io);
            }
            (RegisterOp::Read { known }, Outcome::Done { reply, .. }) => {
                self.handover.has_reread = self.handover.has_rewritten;
                let chosen = match &reply {
                    Reply::Bulk(value) => Config::parse(value),
                    _ => Some(Config::first(&self.entry.replicas)),
                };
                match chosen {
                    Some(found) if found.epoch < known => {
                        self.start_register_op(core, RegisterOp::Repair(found), io);
                    }
                    Some(chosen) => self.adopt(core, chosen, io),
                    None => {}
                }
            }
            (RegisterOp::Settle | RegisterOp::Read { .. } | RegisterOp::Repair(_), _) => {}
        }
    }
}

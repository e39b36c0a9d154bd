//! Linearizability oracle for both models: the clients, their routers' retries, and a brute-force
//! search for an order that explains the replies.

use super::copy_on_write::CopyOnWrite;
use simpledynamo_protocol::{
    command::{Command, Condition, Context, Expiry, Reply, apply},
    message::{Answer, Outcome, Request},
    record::{Datum, Key, Value, dedup::OpId},
    ring::NodeId,
};

pub const ROUTER: NodeId = NodeId(9);

/// The clients' operations and the attempts that deliver them.
#[derive(Clone, Debug)]
pub struct Workload {
    operations: Vec<Command>,
    /// Attempts of one operation are sent in this order, with any delay between them.
    pub attempts: Vec<Attempt>,
}

#[derive(Clone, Debug)]
pub struct Attempt {
    pub op: usize,
    /// Index of the receiving node.
    pub node: usize,
    /// The attempt number, which starts at 1 for each operation.
    number: u32,
}

impl Workload {
    /// Builds a workload. Each command comes with the indexes of the nodes that it is sent to.
    pub fn new(operations: &[(Command, &[usize])]) -> Workload {
        let mut attempts = Vec::new();
        for (op, (_, nodes)) in operations.iter().enumerate() {
            attempts.extend(nodes.iter().zip(1..).map(|(&node, number)| Attempt {
                op,
                node,
                number,
            }));
        }
        let operations = operations.iter().map(|(command, _)| command.clone()).collect();
        Workload { operations, attempts }
    }

    /// An increment that is sent to node 0 and retried at node 1.
    pub fn retried_increment() -> Workload {
        Workload::new(&[(Command::IncrBy(1), &[0, 1])])
    }

    /// A `SET NX` that is sent to node 0 and retried at node 1, and a concurrent plain `SET` at
    /// node `rival`, which can make the `NX` fail.
    pub fn retried_condition(rival: usize) -> Workload {
        let set = |value, condition| Command::Set {
            value: Value::from(value),
            condition,
            expiry: Expiry::Clear,
            get: false,
        };
        let (conditional, plain) = (set("a", Condition::IfAbsent), set("b", Condition::Always));
        Workload::new(&[(conditional, &[0, 1]), (plain, &[rival])])
    }
}

/// What a client has observed of its operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Observed {
    called: bool,
    /// Bit set of the operations that had returned before the call.
    after: u8,
    reply: Option<Reply>,
}

/// The clients' part of a model's state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Clients {
    /// Bit set of the attempts sent.
    sent: u8,
    observed: CopyOnWrite<Vec<Observed>>,
}

impl Clients {
    pub fn new(workload: &Workload) -> Clients {
        Clients { sent: 0, observed: vec![Observed::default(); workload.operations.len()].into() }
    }

    pub fn has_started(&self) -> bool {
        self.sent > 0
    }

    pub fn has_reply(&self, op: usize) -> bool {
        self.observed[op].reply.is_some()
    }

    pub fn all_have_replies(&self) -> bool {
        self.observed.iter().all(|op| op.reply.is_some())
    }

    fn is_sent(&self, attempt: usize) -> bool {
        self.sent & (1 << attempt) != 0
    }

    pub fn sendable(&self, workload: &Workload) -> impl Iterator<Item = usize> {
        (0..workload.attempts.len()).filter(|&at| {
            !self.is_sent(at) && (workload.attempts[at].number == 1 || self.is_sent(at - 1))
        })
    }

    /// Marks an attempt as sent, and returns its request.
    pub fn send(&mut self, workload: &Workload, attempt: usize, key: Key) -> Request {
        let Attempt { op, number, .. } = workload.attempts[attempt];
        self.sent |= 1 << attempt;
        if !self.observed[op].called {
            let returned = (0..self.observed.len()).filter(|other| self.has_reply(*other));
            let after = returned.map(|other| 1 << other).sum();
            self.observed[op] = Observed { called: true, after, reply: None };
        }
        let command = workload.operations[op].clone();
        Request {
            op: OpId { router: ROUTER, incarnation: 1, seq: op as u64 },
            attempt: number,
            done_below: 0,
            record: number > 1 && !command.is_read(),
            key,
            command,
            timeout_ms: u32::MAX,
            expires: u64::MAX,
        }
    }

    /// Handles an answer as the router does: the unrecorded result of a write counts only if no
    /// other attempt was sent. Returns the violation if the history is no longer linearizable.
    pub fn receive(&mut self, workload: &Workload, answer: &Answer) -> Option<&'static str> {
        let Outcome::Done { reply, recorded } = &answer.outcome else { return None };
        let op = answer.op.seq as usize;
        let attempts = workload.attempts.iter().enumerate();
        let sent = attempts.filter(|(at, attempt)| attempt.op == op && self.is_sent(*at)).count();
        let certain = *recorded || workload.operations[op].is_read() || sent == 1;
        if !certain || self.has_reply(op) {
            return None;
        }
        self.observed[op].reply = Some(reply.clone());
        (!self.can_linearize(workload, None, 0)).then_some("the history is not linearizable")
    }

    /// Whether the operations not in the bit set `done` can be linearized, starting from `datum`.
    fn can_linearize(&self, workload: &Workload, datum: Option<&Datum>, done: u8) -> bool {
        let mut left = (0..workload.operations.len()).filter(|op| done & (1 << op) == 0);
        if !left.clone().any(|op| self.has_reply(op)) {
            return true;
        }
        left.any(|op| {
            let Observed { called, after, reply } = &self.observed[op];
            // Real-time order: operations that returned before the call come first.
            if !called || after & !done != 0 {
                return false;
            }
            let applied = apply(&workload.operations[op], datum, Context::new(0, 64));
            reply.as_ref().is_none_or(|reply| *reply == applied.reply)
                && self.can_linearize(workload, applied.next.as_ref().or(datum), done | (1 << op))
        })
    }
}

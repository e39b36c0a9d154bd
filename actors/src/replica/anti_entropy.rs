//! Anti-entropy: an actor around [`CatchUp`] and [`Sweep`].
//!
//! A pass starts with the node, when a peer says that messages for this node were dropped, when this
//! node notices that it was stopped for a while, and every `PASS_EVERY`. Keys to repair are read
//! through the router like a client's, at most
//! [`REPAIRS_MAX`](simpledynamo_protocol::register::catchup::REPAIRS_MAX) at once.
//!
//! **Two figures** tell how far the copying is ([`Progress`]). `level` is for people: it is no longer true
//! once anything may have been missed, until a pass that began later has found nothing missing.
//! `caught_up` is for `accept-loss`: it is taken back by an absence only, not by every word that messages were missed.
//! Where a range has no quorum, nodes suspect each other many times a second, and none would ever be level.

use crate::{
    bridge::BridgeSender,
    common::{clock::Clock, log_limit::LogLimiter, metrics::Metrics, shards::Shards},
    flow::{Actor as Part, Cause, Event, Recorder},
    messages::{
        Completed, Execute, Forget, FromNode, Install, LocalGet, Progress, StartPass, Verdict,
        WasAway,
    },
    replica::Replica,
    storage::space::Space,
    transaction::{Maker, Transactions},
};
use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, Recipient};
use simpledynamo_protocol::{
    command::Command,
    message::{self, askers},
    record::{Datum, Key},
    register::{
        catchup::{self, CatchUp},
        sweep::{self, Sweep},
    },
    ring::NodeId,
    time::Time,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::sync::oneshot;

/// A pass is made so often even when nothing seems to be missing.
const PASS_EVERY: Duration = Duration::from_secs(30);
/// How often time-outs are checked.
const TICK: Duration = Duration::from_millis(50);
/// A tick later than this means that the process was stopped: messages may have been missed.
const STOPPED_FOR: Duration = Duration::from_secs(1);
/// How often the progress of a long pass is told.
const TELL_EVERY: Duration = Duration::from_secs(2);
/// A transaction that stays at a key for this long is recovered. Its own router needs milliseconds.
const ABANDONED_AFTER: Duration = Duration::from_secs(5);

/// A repair has ended.
#[derive(Message, Debug)]
#[rtype(result = "()")]
struct Repaired {
    key: Key,
    ok: bool,
}

/// To whom sync speaks.
pub struct AntiEntropyDeps {
    /// The node.
    pub me: NodeId,
    /// Its clocks.
    pub clock: Clock,
    /// The own routers.
    pub routers: Shards<Recipient<Execute>>,
    /// The own replica.
    pub replica: Addr<Replica>,
    /// The membership table.
    pub membership: Recipient<Progress>,
    /// The peers.
    pub bridge: BridgeSender,
    /// What the node counts.
    pub metrics: Arc<Metrics>,
    /// Takes down what is done.
    pub recorder: Recorder,
    /// Room on the disk.
    pub space: Arc<Space>,
}

/// What the log says while passes go on for ever, as where a range has no quorum.
#[derive(Default)]
struct SyncLines {
    progress: LogLimiter,
    level: LogLimiter,
    stood_still: LogLimiter,
    learning: LogLimiter,
}

/// The anti-entropy of one node.
pub struct Sync {
    ways: AntiEntropyDeps,
    catch_up: CatchUp,
    sweep: Option<Sweep>,
    transactions: Transactions,
    /// Keys are kept by chains, which copy by themselves.
    chains: bool,
    /// Whether membership has let the node in.
    entered: bool,
    learner: bool,
    level: bool,
    caught_up: bool,
    /// The disk is nearly full: values that this node should hold are turned away.
    short: bool,
    copied: u64,
    /// Of these, how many membership has been told of.
    told: u64,
    last_tick: Time,
    last_pass: Time,
    last_told: Time,
    steps: Vec<catchup::Step>,
    lines: SyncLines,
    #[cfg(feature = "broken-rules")]
    listings: crate::broken::Listings,
}

impl Sync {
    /// Sync of one node; it rests until [`StartPass`].
    #[must_use]
    pub fn new(
        ways: AntiEntropyDeps,
        catch_up: CatchUp,
        sweep: Option<Sweep>,
        chains: bool,
    ) -> Sync {
        let now = ways.clock.mono();
        let (routers, clock) = (ways.routers.clone(), ways.clock.clone());
        Sync {
            transactions: Transactions::new(ways.me, routers, clock, Maker::Recovery),
            ways,
            catch_up,
            sweep,
            chains,
            entered: false,
            learner: false,
            level: false,
            caught_up: false,
            short: false,
            copied: 0,
            told: 0,
            last_tick: now,
            last_pass: now,
            last_told: now,
            steps: Vec::new(),
            lines: SyncLines::default(),
            #[cfg(feature = "broken-rules")]
            listings: Default::default(),
        }
    }

    fn send(&self, to: NodeId, message: message::Message) {
        if to == self.ways.me {
            self.ways.replica.do_send(FromNode { from: to, message, cause: Cause::NONE });
        } else {
            self.ways.bridge.send(to, &message, Cause::NONE);
        }
    }

    fn start_pass(&mut self) {
        if self.chains {
            return;
        }
        let now = self.ways.clock.mono();
        self.last_pass = now;
        self.ways.metrics.passes.increment();
        self.catch_up.start(now, &mut self.steps);
    }

    /// Messages for this node were lost, and many of them if it was `away`: it is not level until it has looked.
    fn missed_some(&mut self, away: bool) {
        if self.chains || !self.entered {
            return;
        }
        let told = (self.level, self.caught_up);
        self.level = false;
        self.caught_up &= !away;
        if told != (self.level, self.caught_up) {
            self.tell();
        }
        self.start_pass();
    }

    /// While the disk is nearly full this node turns values away, and copies none. Afterwards it looks for them.
    fn heed_disk(&mut self) {
        let short = self.ways.space.look().headroom.is_short();
        if std::mem::replace(&mut self.short, short) != short {
            self.catch_up.spare_disk(short);
            self.missed_some(true);
        }
    }

    fn carry_out(&mut self, ctx: &mut Context<Self>) {
        for step in std::mem::take(&mut self.steps) {
            match step {
                catchup::Step::Send { to, message } => self.send(to, message),
                catchup::Step::Install { key, record } => {
                    self.copied += 1;
                    self.ways.replica.do_send(Install { key, record });
                }
                catchup::Step::Repair { key } => {
                    self.ways.metrics.repairs.increment();
                    self.execute(key, Command::Rewrite, Some(ctx.address()));
                }
                catchup::Step::Level { copied, repaired } => self.levelled(copied, repaired),
            }
        }
        let now = self.ways.clock.mono();
        if self.copied > self.told && now.since(self.last_told) >= TELL_EVERY {
            self.last_told = now;
            let copied = self.copied;
            self.lines.progress.info(|| format!("catching up: {copied} records copied so far"));
            self.tell();
        }
    }

    fn levelled(&mut self, copied: u64, repaired: u64) {
        if !self.caught_up || copied > 0 || repaired > 0 {
            self.lines.level.info(|| {
                format!(
                    "level with the other replicas: {copied} records copied, {repaired} repaired"
                )
            });
        }
        let me = self.ways.me;
        self.ways.recorder.node_fact(Event::Level, me, |record| {
            record.from(NodeId(0), Part::Sync);
            record.bytes(copied);
        });
        // Something was missed since this pass began: another one follows.
        let current = self.catch_up.next_wake().is_none() && !self.short;
        // A learner has looked at all of it, and votes from now on.
        self.caught_up |= current || self.learner;
        self.level = current;
        self.learner = false;
        self.tell();
    }

    fn tell(&mut self) {
        let Sync { level, caught_up, copied, .. } = *self;
        self.told = copied;
        self.ways.membership.do_send(Progress { level, caught_up, copied });
    }

    /// Has a key's coordinator do this; the end comes back as [`Repaired`] where it is wanted.
    fn execute(&self, key: Key, command: Command, back: Option<Addr<Sync>>) {
        let (reply, end) = oneshot::channel();
        let execute = Execute { key: key.clone(), command, keep: false, reply };
        self.ways.routers.do_send(execute);
        let Some(back) = back else { return };
        actix::spawn(async move {
            let ok = matches!(end.await, Ok(Completed { verdict: Verdict::Reply(_), .. }));
            back.do_send(Repaired { key, ok });
        });
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let now = self.ways.clock.now();
        let gap = now.mono.since(self.last_tick);
        self.last_tick = now.mono;
        self.heed_disk();
        if !self.entered {
            return;
        }
        if gap > STOPPED_FOR && !self.chains {
            let gap = gap.as_millis();
            let line = || format!("this process stood still for {gap} ms: comparing digests");
            self.lines.stood_still.warn(line);
            self.missed_some(true);
        } else if !self.chains && now.mono.since(self.last_pass) >= PASS_EVERY {
            if self.learner {
                self.lines.learning.warn(|| {
                    "still copying what this node lost: both other replicas of each range must \
                     answer and vote; where all have lost something, see dynamo accept-loss"
                        .to_owned()
                });
            }
            // A pass that is asked for during another one says that something was missed, and the node is not level then.
            if self.catch_up.is_busy() {
                self.last_pass = now.mono;
            } else {
                self.start_pass();
            }
        }
        if self.catch_up.next_wake().is_some_and(|at| at <= now.mono) {
            self.catch_up.wake(now.mono, &mut self.steps);
        }
        self.carry_out(ctx);
        let mut steps = Vec::new();
        if let Some(sweep) = self.sweep.as_mut().filter(|_| !self.learner) {
            sweep.wake(now, &mut steps);
        }
        self.swept(steps);
    }

    fn swept(&self, steps: Vec<sweep::Step>) {
        for step in steps {
            match step {
                sweep::Step::Send { to, message } => self.send(to, message),
                // A read that finds the value expired writes the tombstone.
                sweep::Step::Expire { key } => self.execute(key, Command::Exists, None),
                sweep::Step::Recover { key } => {
                    actix::spawn(recover(
                        self.ways.replica.clone(),
                        self.transactions.clone(),
                        key,
                    ));
                }
            }
        }
    }
}

/// Recovers the transactions that this node's row of a key shows now and after [`ABANDONED_AFTER`].
async fn recover(replica: Addr<Replica>, transactions: Transactions, key: Key) -> Option<()> {
    let held = async || match replica.send(LocalGet { key: key.clone() }).await.ok()??.datum {
        Datum::Held(held) => Some(held),
        Datum::Live { .. } | Datum::Packed { .. } | Datum::Tombstone { .. } => None,
    };
    let before: BTreeSet<_> = held().await?.runs().collect();
    tokio::time::sleep(ABANDONED_AFTER).await;
    let held = held().await?;
    for run in held.runs().filter(|run| before.contains(run)) {
        transactions.recover(&key, &held, run).await;
    }
    Some(())
}

impl Actor for Sync {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK, Sync::tick);
    }
}

impl Handler<StartPass> for Sync {
    type Result = ();

    fn handle(&mut self, start: StartPass, ctx: &mut Context<Self>) {
        self.entered = true;
        self.learner = start.learner && !self.chains;
        self.catch_up.set_learner(start.learner);
        self.start_pass();
        self.carry_out(ctx);
    }
}

impl Handler<WasAway> for Sync {
    type Result = ();

    fn handle(&mut self, _: WasAway, ctx: &mut Context<Self>) {
        self.missed_some(true);
        self.carry_out(ctx);
    }
}

impl Handler<FromNode> for Sync {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, ctx: &mut Context<Self>) {
        let now = self.ways.clock.now();
        match message {
            message::Message::Missed(_) => self.missed_some(false),
            message::Message::Listed(listed) if listed.ask.asker == askers::SWEEP => {
                let mut steps = Vec::new();
                if let Some(sweep) = &mut self.sweep {
                    sweep.message(now, from, listed, &mut steps);
                }
                self.swept(steps);
            }
            #[cfg(feature = "broken-rules")]
            message::Message::Listed(listed) => {
                for (from, listed) in self.listings.incoming(self.ways.me, from, listed) {
                    self.catch_up.message(now.mono, from, listed.into(), &mut self.steps);
                }
            }
            message => self.catch_up.message(now.mono, from, message, &mut self.steps),
        }
        self.carry_out(ctx);
    }
}

impl Handler<Forget> for Sync {
    type Result = ();

    fn handle(&mut self, Forget(node): Forget, ctx: &mut Context<Self>) {
        self.catch_up.forget(self.ways.clock.mono(), node, &mut self.steps);
        self.carry_out(ctx);
    }
}

impl Handler<Repaired> for Sync {
    type Result = ();

    fn handle(&mut self, Repaired { key, ok }: Repaired, ctx: &mut Context<Self>) {
        self.catch_up.repaired(self.ways.clock.mono(), &key, ok, &mut self.steps);
        self.carry_out(ctx);
    }
}

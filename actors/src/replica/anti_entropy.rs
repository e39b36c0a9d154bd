//! Anti-entropy: the actor that runs catch-up ([`CatchUp`]) and tombstone collection ([`Sweep`]).
//!
//! A pass runs at startup, when a peer reports dropped messages, after a stall or partition, and
//! every `PASS_EVERY`. Keys that need repair are rewritten through the router, at most
//! [`REPAIRS_MAX`](simpledynamo_protocol::register::catchup::REPAIRS_MAX) at a time.
//!
//! A check counts only once the [walker](super::PendingWalks) has also copied the missing pages.
//!
//! [`Progress`] has two flags. `in_sync` is for operators: it is cleared whenever anything
//! may have been missed, until later checks find nothing missing. `caught_up` is for
//! `accept-loss`: only a stall, a partition or a nearly full disk clears it. That matters in a
//! range without a quorum, where nodes suspect each other many times a second and are never in
//! sync. The readiness probe asks for even less: see [`SyncState`].

use super::{Shared, open_pages::OpenPagesGuard, sweep_index::SharedSweepIndex};
use crate::{
    bridge::BridgeSender,
    broken::{Rule, is_broken},
    common::{context::NodeContext, log_limit::LogLimiter},
    flow::{Actor as FlowActor, Cause, Event, Recorder, Route},
    messages::{
        Completed, Entry, Execute, Forget, FromNode, Install, LocalGet, Progress, Routers,
        StartPass, Verdict, WasDisconnected, WritePages,
    },
    replica::{PendingWalks, Replica},
    storage::space::DiskSpace,
    transaction::Transactions,
};
use actix::{
    Actor, ActorFutureExt, Addr, AsyncContext, Context, Handler, Message, Recipient, WrapFuture,
};
use simpledynamo_data::dispatch::key_group::expiry_command;
use simpledynamo_protocol::{
    command::Command,
    message::{self, callers},
    overload::pacing::Pacer,
    pages::schedule::Barrier,
    record::{Datum, Key},
    register::{
        catchup::{self, CatchUp, Gap, SyncState},
        sweep::{self, Sweep},
    },
    ring::{NodeId, Ring},
    time::Time,
};
use simpledynamo_protocol::{command::Reply, message::AskGrid};
use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::sync::oneshot;

/// The interval between passes when nothing is known to be missing.
const PASS_EVERY: Duration = Duration::from_secs(30);
const TICK: Duration = Duration::from_millis(50);
/// A longer gap between ticks means that the process was stalled and may have missed messages.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// A transaction is recovered once its intent or commit marker has stayed in a key this long. A
/// live transaction needs milliseconds.
const ABANDONED_AFTER: Duration = Duration::from_secs(5);

const FROM_MEMBERSHIP: Route<'_> = Route::new(FlowActor::Membership, FlowActor::Sync);

#[derive(Message, Debug)]
#[rtype(result = "()")]
struct Repaired {
    key: Key,
    ok: bool,
}

/// Membership → anti-entropy: the partition that the next [`WasDisconnected`] reports had left
/// this node without a quorum.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub(crate) struct HadNoQuorum;

/// The end of a read of an expired key.
#[derive(Message, Debug)]
#[rtype(result = "()")]
struct Expired {
    is_deleted: bool,
}

pub struct AntiEntropyDeps {
    pub node: NodeContext,
    pub routers: Routers,
    pub replica: Addr<Replica>,
    pub membership: Recipient<Progress>,
    pub bridge: BridgeSender,
    pub recorder: Recorder,
    pub space: Arc<DiskSpace>,
    pub transactions: Transactions,
    pub walks: PendingWalks,
    pub shared: Arc<Shared>,
    pub(crate) sweep_index: SharedSweepIndex,
}

/// Rate limits for the log, because passes repeat forever in a range without a quorum.
#[derive(Default)]
struct AntiEntropyLogs {
    progress: LogLimiter,
    pages: LogLimiter,
    in_sync: LogLimiter,
    stalled: LogLimiter,
    learning: LogLimiter,
}

pub struct AntiEntropy {
    deps: AntiEntropyDeps,
    catch_up: CatchUp,
    sweep: Sweep,
    /// The map that `catch_up` and `sweep` use.
    ring: Ring,
    /// The cluster uses chains, which do their own catch-up.
    chains: bool,
    /// Whether membership has admitted the node.
    entered: bool,
    is_learning: bool,
    /// The state in the last progress report.
    state: SyncState,
    /// The disk is nearly full, so this node refuses values that it should store.
    short: bool,
    copied: u64,
    /// The value of `copied` in the last progress report.
    reported: u64,
    last_tick: Time,
    last_pass: Time,
    /// Paces the passes that peers request, because each false suspicion requests one.
    requested: Pacer,
    /// The messages that the replica had refused at the last suspicion.
    refused: u64,
    last_report: Time,
    /// When the copied pages were last counted, and their number.
    pages_counted: (Time, u64),
    steps: Vec<catchup::Step>,
    /// The pages for which `catch_up` waits.
    awaited_pages: Option<Barrier>,
    open_pages: OpenPagesGuard,
    logs: AntiEntropyLogs,
    #[cfg(feature = "broken-rules")]
    listings: crate::broken::Listings,
}

impl AntiEntropy {
    /// The actor is idle until it receives [`StartPass`].
    #[must_use]
    pub fn new(
        deps: AntiEntropyDeps,
        catch_up: CatchUp,
        sweep: Sweep,
        ring: Ring,
        chains: bool,
    ) -> AntiEntropy {
        let now = deps.node.clock.mono();
        AntiEntropy {
            deps,
            catch_up,
            sweep,
            ring,
            chains,
            entered: false,
            is_learning: false,
            state: SyncState::default(),
            short: false,
            copied: 0,
            reported: 0,
            last_tick: now,
            last_pass: now,
            requested: Pacer::default(),
            refused: 0,
            last_report: now,
            pages_counted: (now, 0),
            steps: Vec::new(),
            awaited_pages: None,
            open_pages: OpenPagesGuard::default(),
            logs: AntiEntropyLogs::default(),
            #[cfg(feature = "broken-rules")]
            listings: Default::default(),
        }
    }

    fn send(&self, to: NodeId, message: message::Message) {
        let epoch = match &message {
            message::Message::AskDigests(request) | message::Message::AskGrid(AskGrid(request)) => {
                self.ring.range(request.range).since
            }
            message::Message::AskList(request) => self.ring.range(request.range).since,
            message::Message::Collect(request) => self.ring.locate(&request.key).since,
            message::Message::AskRows(request) => self.ring.range(request.range).since,
            _ => 0,
        };
        if to == self.deps.node.me {
            self.deps.replica.do_send(FromNode { from: to, message, cause: Cause::NONE, epoch });
        } else {
            self.deps.bridge.send_stamped(to, &message, epoch, Cause::NONE);
        }
    }

    /// Switches to the current ring map. Call it before any step of the state machines.
    fn refresh_ring(&mut self) {
        if self.deps.node.ring.refresh(&mut self.ring) {
            self.catch_up.adopt(self.ring.clone());
            let ring = self.ring.clone();
            #[cfg(feature = "broken-rules")]
            let ring = crate::broken::ring::for_sweep(ring);
            self.sweep.adopt(ring);
        }
    }

    fn start_pass(&mut self) {
        if self.chains {
            return;
        }
        let now = self.deps.node.clock.mono();
        self.last_pass = now;
        self.deps.node.metrics.passes.increment();
        self.catch_up.start(now, &mut self.steps);
    }

    /// Marks the node as out of sync, and requests a pass.
    fn add_gap(&mut self, gap: Gap) {
        if self.chains || !self.entered {
            return;
        }
        if !is_broken(Rule::GapVoidsChecks) {
            self.catch_up.add_gap(gap);
        }
        if gap == Gap::DroppedMessages { self.request_paced_pass() } else { self.start_pass() }
    }

    /// The peer has dropped nothing, but its backlog may have overflowed the writer's queue.
    fn was_suspected(&mut self) {
        let refused = self.deps.shared.refused.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.refused, refused) != refused {
            self.add_gap(Gap::DroppedMessages);
        } else if self.entered {
            self.request_paced_pass();
        }
    }

    fn request_paced_pass(&mut self) {
        let now = self.deps.node.clock.mono();
        self.requested.request(now);
        if self.requested.take_due(now) || is_broken(Rule::PassesPaced) {
            self.start_pass();
        }
    }

    /// Suspends copying while the disk is nearly full. Starts a pass when it fills or has space
    /// again.
    fn check_disk(&mut self) {
        let short = self.deps.space.measure().headroom.is_short();
        if std::mem::replace(&mut self.short, short) != short {
            self.catch_up.set_disk_full(short);
            self.deps.walks.schedule().set_disk_full(short);
            self.add_gap(Gap::Absence);
        }
    }

    fn apply_effects(&mut self, ctx: &mut Context<Self>) {
        let had_wait = self.awaited_pages.is_some();
        self.execute_steps(ctx);
        if !had_wait && self.awaited_pages.is_some() {
            self.check_pages();
            self.execute_steps(ctx);
        }
        let now = self.deps.node.clock.mono();
        if self.copied > self.reported && now.since(self.last_report) >= REPORT_EVERY {
            self.last_report = now;
            let copied = self.copied;
            self.logs.progress.info(|| format!("catching up; records copied so far: {copied}"));
            self.report_progress();
        } else if self.state != self.catch_up.state() {
            self.report_progress();
        }
    }

    fn check_pages(&mut self) {
        let has_pages = |barrier: &mut Barrier| self.deps.walks.has_passed(*barrier, |_| true);
        if self.awaited_pages.take_if(has_pages).is_some() {
            self.catch_up.pages_copied(self.deps.node.clock.mono(), &mut self.steps);
        }
    }

    fn execute_steps(&mut self, ctx: &mut Context<Self>) {
        // The records of these steps were requested under the earlier guard.
        let guard = self.deps.shared.open_pages.guard(self.catch_up.open_pages());
        let earlier_guard = std::mem::replace(&mut self.open_pages, guard);
        for step in std::mem::take(&mut self.steps) {
            match step {
                #[cfg(feature = "broken-rules")]
                catchup::Step::Send { to, message } if crate::broken::times_out(&message) => {
                    self.catch_up.forget(self.deps.node.clock.mono(), to, &mut self.steps);
                }
                catchup::Step::Send { to, message } => self.send(to, message),
                catchup::Step::Install { key, record } => {
                    self.copied += 1;
                    self.deps.replica.do_send(Install { key, record, is_transfer: false });
                }
                catchup::Step::Commit { id } => {
                    let guard = earlier_guard.clone();
                    let commit = self.deps.replica.send(WritePages::Flush).into_actor(self);
                    ctx.spawn(commit.map(move |is_durable, actor, ctx| {
                        drop(guard);
                        // Any other result means that the node is stopping.
                        if is_durable == Ok(true) {
                            actor.refresh_ring();
                            let now = actor.deps.node.clock.mono();
                            actor.catch_up.committed(now, id, &mut actor.steps);
                            actor.apply_effects(ctx);
                        }
                    }));
                }
                catchup::Step::Repair { key } => {
                    self.deps.node.metrics.repairs.increment();
                    let back = ctx.address();
                    self.execute(key.clone(), Command::Rewrite, move |reply| {
                        back.do_send(Repaired { key, ok: reply.is_some() })
                    });
                }
                catchup::Step::AwaitPages => {
                    self.awaited_pages = Some(self.deps.walks.schedule().barrier());
                }
                catchup::Step::InSync { copied, repaired } => self.pass_finished(copied, repaired),
            }
        }
    }

    /// Logs the progress of the walker, which may need minutes for one key. It also runs with
    /// chains.
    fn log_page_progress(&mut self, now: Time) {
        let (counted_at, before) = self.pages_counted;
        if now.since(counted_at) < REPORT_EVERY {
            return;
        }
        let metrics = &self.deps.node.metrics.pages;
        let (pages, mebibytes) = (metrics.copied.get(), metrics.copied_bytes.get() >> 20);
        let (keys, _) = self.deps.walks.schedule().backlog();
        self.pages_counted = (now, pages);
        if pages > before && keys > 0 {
            self.logs.pages.info(|| {
                format!(
                    "catching up; pages copied so far: {pages} ({mebibytes} MiB), keys left: {keys}"
                )
            });
        }
    }

    fn pass_finished(&mut self, copied: u64, repaired: u64) {
        if !self.state.caught_up || copied > 0 || repaired > 0 {
            self.logs.in_sync.info(|| {
                format!(
                    "in sync with the other replicas; records copied: {copied}, repaired: {repaired}"
                )
            });
        }
        let me = self.deps.node.me;
        self.deps.recorder.node_event(Event::Level, me, |record| {
            record.from(NodeId(0), FlowActor::Sync);
            record.bytes(copied);
        });
        if std::mem::take(&mut self.is_learning) {
            // This report lets a learner vote, whatever it has missed since its checks began.
            let progress = Progress { in_sync: false, caught_up: true, copied: self.copied };
            self.deps.membership.do_send(progress);
            self.report_progress();
        }
    }

    fn report_progress(&mut self) {
        self.state = self.catch_up.state();
        self.reported = self.copied;
        let state = self.state;
        #[cfg(feature = "broken-rules")]
        let state = crate::broken::reported(state);
        let SyncState { in_sync, caught_up, caught_up_with_quorum } = state;
        self.deps.node.metrics.caught_up_with_quorum.set(caught_up_with_quorum.into());
        self.deps.membership.do_send(Progress { in_sync, caught_up, copied: self.copied });
    }

    /// Executes a command through the router, and passes its reply to `then`.
    fn execute(&self, key: Key, command: Command, then: impl FnOnce(Option<Reply>) + 'static) {
        let (reply, end) = oneshot::channel();
        self.deps.routers.submit(Execute { key, command, keep: false, reply }, Entry::Admitted);
        actix::spawn(async move {
            then(match end.await {
                Ok(Completed { verdict: Verdict::Reply(reply), .. }) => Some(reply),
                _ => None,
            });
        });
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let now = self.deps.node.clock.now();
        let gap = now.mono.since(self.last_tick);
        self.last_tick = now.mono;
        self.refresh_ring();
        self.check_disk();
        self.log_page_progress(now.mono);
        if !self.entered {
            return;
        }
        if gap > STALL_THRESHOLD && !self.chains {
            let gap = gap.as_millis();
            let line = || format!("this process stalled for {gap} ms: comparing digests");
            self.logs.stalled.warn(line);
            self.add_gap(Gap::Absence);
        } else if !self.chains && now.mono.since(self.last_pass) >= PASS_EVERY {
            if self.is_learning {
                self.logs.learning.warn(|| {
                    "still copying this node's lost data: both other replicas of each range must \
                     answer and vote; if they have lost data too, see `dynamo accept-loss`"
                        .to_owned()
                });
            }
            // The passes of a large store must not follow each other without a pause.
            if self.catch_up.is_busy() {
                self.last_pass = now.mono;
            } else {
                self.start_pass();
            }
        }
        if self.requested.take_due(now.mono) {
            self.start_pass();
        }
        if is_broken(Rule::ChecksKept) && self.is_learning && !self.catch_up.is_busy() {
            self.catch_up.set_learner(true);
        }
        self.catch_up.wake(now.mono, &mut self.steps);
        self.check_pages();
        self.apply_effects(ctx);
        let mut steps = Vec::new();
        if !self.is_learning && !self.deps.node.expirations.is_draining() {
            let mut index = self.deps.sweep_index.lock();
            self.sweep.wake(now, &mut index, &mut steps);
            let (expiries, tombstones) = self.sweep.lag(now, &index);
            self.deps.node.metrics.expiry_lag.set(expiries as usize / 1_000);
            self.deps.node.metrics.tombstone_lag.set(tombstones as usize / 1_000);
        }
        self.swept(steps, ctx);
    }

    fn swept(&self, steps: Vec<sweep::Step>, ctx: &Context<Self>) {
        for step in steps {
            match step {
                sweep::Step::Send { to, message } => self.send(to, message),
                // A read that finds the value expired writes the tombstone.
                sweep::Step::Expire { key } => {
                    let back = ctx.address();
                    let metrics = self.deps.node.metrics.clone();
                    let transactions = self.deps.transactions.clone();
                    let pending = self.deps.node.expirations.pending();
                    self.execute(key.clone(), expiry_command(&key), move |reply| {
                        drop(pending);
                        if let Some(fetch) = transactions.fetch_for_sweep(key, reply.as_ref()) {
                            actix::spawn(async move {
                                fetch.await;
                                back.do_send(Expired { is_deleted: false });
                            });
                            return;
                        }
                        metrics
                            .sweep_failures
                            .add(usize::from(matches!(reply, None | Some(Reply::Error(_)))));
                        back.do_send(Expired { is_deleted: reply == Some(Reply::Int(0)) })
                    });
                }
                sweep::Step::Recover { key } => {
                    actix::spawn(recover(
                        self.deps.replica.clone(),
                        self.deps.transactions.clone(),
                        key,
                    ));
                }
            }
        }
    }
}

/// Recovers the transactions that are still in this node's row of the key after
/// [`ABANDONED_AFTER`].
async fn recover(replica: Addr<Replica>, transactions: Transactions, key: Key) -> Option<()> {
    let locked = async || match replica.send(LocalGet { key: key.clone() }).await.ok()??.datum {
        Datum::Locked(locked) => Some(locked),
        Datum::Live { .. }
        | Datum::Packed { .. }
        | Datum::Paged { .. }
        | Datum::Tombstone { .. } => None,
    };
    let before: BTreeSet<_> = locked().await?.txns().collect();
    tokio::time::sleep(ABANDONED_AFTER).await;
    let locked = locked().await?;
    for txn in locked.txns().filter(|txn| before.contains(txn)) {
        transactions.recover(&key, &locked, txn).await;
    }
    Some(())
}

impl Actor for AntiEntropy {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK, AntiEntropy::tick);
    }
}

impl Handler<StartPass> for AntiEntropy {
    type Result = ();

    fn handle(&mut self, start: StartPass, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_MEMBERSHIP, &start, ctx) {
            return;
        }
        self.refresh_ring();
        self.entered = true;
        self.is_learning = start.learner && !self.chains;
        self.catch_up.set_learner(start.learner);
        self.start_pass();
        self.apply_effects(ctx);
    }
}

impl Handler<WasDisconnected> for AntiEntropy {
    type Result = ();

    fn handle(&mut self, message: WasDisconnected, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_MEMBERSHIP, &message, ctx) {
            return;
        }
        self.refresh_ring();
        self.add_gap(Gap::Partition);
        self.apply_effects(ctx);
    }
}

impl Handler<HadNoQuorum> for AntiEntropy {
    type Result = ();

    fn handle(&mut self, _: HadNoQuorum, _: &mut Context<Self>) {
        self.catch_up.add_gap(Gap::Absence);
    }
}

impl Handler<FromNode> for AntiEntropy {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, ctx: &mut Context<Self>) {
        self.refresh_ring();
        let now = self.deps.node.clock.now();
        match message {
            message::Message::Missed(_) => self.add_gap(Gap::DroppedMessages),
            message::Message::Suspected(_) => self.was_suspected(),
            message::Message::Listed(listed) if listed.rpc.caller == callers::SWEEP => {
                let mut steps = Vec::new();
                self.sweep.message(
                    now,
                    from,
                    listed,
                    &mut self.deps.sweep_index.lock(),
                    &mut steps,
                );
                self.swept(steps, ctx);
            }
            #[cfg(feature = "broken-rules")]
            message::Message::Listed(listed) => {
                for (from, listed) in self.listings.incoming(self.deps.node.me, from, listed) {
                    self.catch_up.message(now.mono, from, listed.into(), &mut self.steps);
                }
            }
            message => self.catch_up.message(now.mono, from, message, &mut self.steps),
        }
        self.apply_effects(ctx);
    }
}

impl Handler<Forget> for AntiEntropy {
    type Result = ();

    fn handle(&mut self, message: Forget, ctx: &mut Context<Self>) {
        self.deps.recorder.note_call(FROM_MEMBERSHIP, &message);
        let Forget(node) = message;
        self.refresh_ring();
        self.catch_up.forget(self.deps.node.clock.mono(), node, &mut self.steps);
        self.apply_effects(ctx);
    }
}

impl Handler<Repaired> for AntiEntropy {
    type Result = ();

    fn handle(&mut self, Repaired { key, ok }: Repaired, ctx: &mut Context<Self>) {
        self.refresh_ring();
        self.catch_up.repaired(self.deps.node.clock.mono(), &key, ok, &mut self.steps);
        self.apply_effects(ctx);
    }
}

impl Handler<Expired> for AntiEntropy {
    type Result = ();

    fn handle(&mut self, Expired { is_deleted }: Expired, ctx: &mut Context<Self>) {
        let (now, mut steps) = (self.deps.node.clock.now(), Vec::new());
        let goes_on = is_deleted && !self.deps.node.expirations.is_draining();
        self.sweep.expired(now, goes_on, &mut self.deps.sweep_index.lock(), &mut steps);
        self.swept(steps, ctx);
    }
}

//! Simulated node: the production actors in a `LocalSet`.
//!
//! The `LocalSet` stands in for the process. A paused node is not polled. A crash drops the set,
//! which ends all its tasks between two polls.

use super::{
    Config, beside::Beside, disk::SimDisk, execution, message_faults, rng::Rng, sockets::SimNet,
    wire::Wire,
};
use crate::execution::Executor;
use crate::{
    broken::{Rule, is_broken},
    common::clock::Clock,
    flow::SpanLog,
    messages::{Execute, NodeHandle},
    node::{OpenedNode, ShardMode, StartError, expected, wire},
    settings::Settings,
    storage::{
        CachedStore, Identity, IdentityLocation, MarkState, MemoryIdentity, RecordCache, Store,
        StoreError,
    },
};
use simpledynamo_protocol::{pages::schedule::GARBAGE_DELAY, ring::NodeId, time::WallMillis};
use std::{
    cell::RefCell,
    future::{Future, poll_fn},
    ops::Range,
    pin::Pin,
    rc::Rc,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};
use tokio::{task::LocalSet, time::Instant};

/// The wall time at the start of a run, in Unix milliseconds (November 2023).
pub const WALL_START: WallMillis = 1_700_000_000_000;

/// A waker that marks a node as runnable and wakes the simulation.
#[derive(Default)]
pub(super) struct WakeFlag {
    flag: AtomicBool,
    outer: Mutex<Option<Waker>>,
}

impl WakeFlag {
    pub(super) fn set(&self) {
        self.flag.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_set(&self) -> bool {
        self.flag.load(Ordering::Relaxed)
    }

    /// Clears the flag. Returns whether it was set.
    pub(super) fn take(&self) -> bool {
        self.is_set() && self.flag.swap(false, Ordering::Relaxed)
    }

    pub(super) fn set_outer(&self, waker: &Waker) {
        let mut outer = self.outer.lock().unwrap_or_else(PoisonError::into_inner);
        if !outer.as_ref().is_some_and(|outer| outer.will_wake(waker)) {
            *outer = Some(waker.clone());
        }
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.flag.store(true, Ordering::Relaxed);
        if let Some(outer) = &*self.outer.lock().unwrap_or_else(PoisonError::into_inner) {
            outer.wake_by_ref();
        }
    }
}

#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "there is only one per node")]
pub(super) enum ProcessState {
    Down,
    Starting,
    Running(NodeHandle, Executor),
    /// The node has stopped itself. The fields are the reason and whether a restart helps.
    Failed(String, bool),
}

/// A node across all its incarnations.
pub(super) struct SimNode {
    pub(super) settings: Settings,
    pub(super) disk: SimDisk,
    pub(super) skew: Arc<AtomicI64>,
    /// The duration of a sync, in microseconds.
    pub(super) sync: Rc<RefCell<Range<u64>>>,
    pub(super) paused: bool,
    /// The id with which a new simulation begins. Later directories get theirs by the protocol.
    pub(super) first_founding: Option<u64>,
    beside: Option<Beside>,
    tiny_pages: Option<Duration>,
    write_time: Duration,
    has_front_end: bool,
    slot_bits: u32,
    pub(super) woken: Arc<WakeFlag>,
    /// The span log of each incarnation.
    pub(super) span_logs: Rc<RefCell<Vec<SpanLog>>>,
    state: Rc<RefCell<ProcessState>>,
    local: Option<LocalSet>,
}

impl SimNode {
    pub(super) fn new(settings: Settings, config: &Config) -> SimNode {
        SimNode {
            settings,
            disk: SimDisk::default(),
            skew: Arc::default(),
            sync: Rc::new(RefCell::new(message_faults::micros_of(&config.sync))),
            paused: false,
            first_founding: None,
            beside: config.beside.clone(),
            tiny_pages: config.tiny_pages,
            write_time: config.write_time,
            has_front_end: config.has_front_end || config.tiny_pages.is_some(),
            slot_bits: config.slot_bits,
            woken: Arc::default(),
            span_logs: Rc::default(),
            state: Rc::new(RefCell::new(ProcessState::Down)),
            local: None,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.settings.me
    }

    pub(super) fn state(&self) -> ProcessState {
        self.state.borrow().clone()
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(&*self.state.borrow(), ProcessState::Failed(..))
    }

    /// Whether the node has stopped with an error after which a real process would restart.
    pub(super) fn needs_restart(&self) -> bool {
        !self.is_up() && matches!(&*self.state.borrow(), ProcessState::Failed(_, true))
    }

    pub(super) fn serves(&self) -> bool {
        matches!(&*self.state.borrow(), ProcessState::Running(..))
    }

    /// Whether the node runs, and is in its own ring map.
    pub(super) fn takes_clients(&self) -> bool {
        let ProcessState::Running(handle, _) = &*self.state.borrow() else { return false };
        handle.ring.current.get().node(self.id()).is_some()
    }

    pub(super) fn handle(&self) -> Option<NodeHandle> {
        match &*self.state.borrow() {
            ProcessState::Running(handle, _) => Some(handle.clone()),
            ProcessState::Down | ProcessState::Starting | ProcessState::Failed(..) => None,
        }
    }

    /// Hands a client's request to the executor, or else to the router, of a running node.
    pub(super) fn execute(&self, request: Execute) {
        match &*self.state.borrow() {
            ProcessState::Running(_, executor) if self.has_front_end => {
                self.spawn(execution::execute(executor.clone(), request));
            }
            ProcessState::Running(handle, _) => handle.execute.do_send(request),
            ProcessState::Down | ProcessState::Starting | ProcessState::Failed(..) => {}
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.local.is_some()
    }

    /// Starts the next incarnation on the current disk.
    pub(super) fn start(&mut self, network: &Rc<RefCell<Wire>>, origin: Instant, rng: &mut Rng) {
        self.disk = self.disk.after_restart(rng);
        self.tamper_with_disk();
        let node = self.id();
        let (incarnation, identity_location) = {
            let mut wire = network.borrow_mut();
            wire.disks.insert(node, self.disk.clone());
            let store = rng.any().max(1);
            let identity_location =
                wire.identities.entry(node).or_insert_with(|| MemoryIdentity::new(store)).clone();
            (wire.boot(node), identity_location)
        };
        let (skew, sync) = (self.skew.clone(), self.sync.clone());
        let incarnation = Incarnation {
            net: SimNet { wire: network.clone(), node, incarnation },
            settings: self.settings.clone(),
            identity_location: IdentityLocation::Memory(identity_location),
            founding: self.first_founding.take(),
            disk: self.disk.clone(),
            origin,
            skew,
            sync,
            rng: Rng::new(rng.any(), u64::from(node.0)),
            beside: self.beside.clone(),
            tiny_pages: self.tiny_pages,
            write_time: self.write_time,
            slot_bits: self.slot_bits,
        };
        self.state = Rc::new(RefCell::new(ProcessState::Starting));
        self.paused = false;
        let (state, local) = (self.state.clone(), LocalSet::new());
        let (span_logs, network) = (self.span_logs.clone(), network.clone());
        local.spawn_local(async move {
            let running = |handle: NodeHandle, executor| {
                network.borrow_mut().invariants.started(node, handle.ring.current.clone());
                span_logs.borrow_mut().push(handle.transactions.spans.clone());
                *state.borrow_mut() = ProcessState::Running(handle, executor);
            };
            let end = match incarnation.run(running).await {
                Ok(end) => end,
                Err(error) => (error.to_string(), false),
            };
            *state.borrow_mut() = ProcessState::Failed(end.0, end.1);
        });
        self.local = Some(local);
        self.woken.set();
    }

    fn tamper_with_disk(&self) {
        if is_broken(Rule::DurableCeiling) {
            self.disk.forget_ceiling();
        }
        if is_broken(Rule::AnswerAfterSync) {
            self.disk.ack_before_sync();
        }
        if is_broken(Rule::DurableSeat) {
            self.disk.forget_member_states(&self.settings.ring, self.id());
        }
    }

    pub(super) fn end(&mut self) {
        // Drops the handle, which would keep the mailboxes and their pending requests alive.
        let failed = matches!(&*self.state.borrow(), ProcessState::Failed(..));
        if !failed {
            *self.state.borrow_mut() = ProcessState::Down;
        }
        self.local = None;
        self.paused = false;
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        if let Some(local) = &self.local {
            local.spawn_local(task);
            self.woken.set();
        }
    }

    /// Runs the node's ready tasks. Returns whether there were any.
    pub(super) fn poll(&mut self) -> bool {
        if self.paused || self.local.is_none() || !self.woken.take() {
            return false;
        }
        let waker = Waker::from(self.woken.clone());
        if let Some(local) = &mut self.local {
            let _ = Pin::new(local).poll(&mut Context::from_waker(&waker));
        }
        true
    }
}

struct Incarnation {
    net: SimNet,
    settings: Settings,
    identity_location: IdentityLocation,
    founding: Option<u64>,
    disk: SimDisk,
    origin: Instant,
    skew: Arc<AtomicI64>,
    sync: Rc<RefCell<Range<u64>>>,
    rng: Rng,
    beside: Option<Beside>,
    tiny_pages: Option<Duration>,
    write_time: Duration,
    slot_bits: u32,
}

impl Incarnation {
    /// Runs until the node stops itself. Returns the reason, and whether a restart helps.
    async fn run(
        self,
        running: impl FnOnce(NodeHandle, Executor),
    ) -> Result<(String, bool), StartError> {
        let Incarnation {
            net,
            settings,
            identity_location,
            founding,
            disk,
            origin,
            skew,
            sync,
            mut rng,
            beside,
            tiny_pages,
            write_time,
            slot_bits,
        } = self;
        // The clock must be created inside a poll: outside the runtime, tokio shows real time.
        let clock = Clock::with_wall(move || {
            let elapsed = u64::try_from(origin.elapsed().as_millis()).unwrap_or(0);
            (WALL_START + elapsed).saturating_add_signed(skew.load(Ordering::Relaxed))
        });
        let expected = expected(&settings, "simulated".to_owned(), &clock, rng.any());
        let mut identity = Identity::open(identity_location, &expected)?;
        founding.map(|id| identity.adopt_founding(id, false)).transpose()?;
        verify_store(&mut identity, &disk)?;
        let store: Arc<dyn Store> = Arc::new(disk.clone());
        let cache = RecordCache::seeded(settings.limits.cache_bytes, rng.any());
        let store = Arc::new(CachedStore::new(store, cache));
        let network = net.wire.clone();
        let (own_settings, own_clock) = (settings.clone(), clock.clone());
        let garbage_delay = tiny_pages.unwrap_or(GARBAGE_DELAY);
        let parts = OpenedNode { settings, identity, store, clock, garbage_delay, slot_bits };
        let (handle, mut stopper) = wire(net, parts, ShardMode::Inline, |writer, replica| {
            let syncing = async move |writes: &[simpledynamo_protocol::effect::Write]| {
                let span = rng.within(&sync.borrow())
                    + super::message_faults::micros(write_time) * writes.len() as u64;
                if is_broken(Rule::AnswerAfterSync) {
                    let (disk, network) = (disk.clone(), network.clone());
                    tokio::task::spawn_local(async move {
                        sleep_micros(&network, span).await;
                        disk.catch_up();
                    });
                    return;
                }
                disk.begin(writes);
                sleep_micros(&network, span).await;
            };
            tokio::task::spawn_local(writer.run(replica, syncing));
            Ok(None)
        })
        .await?;
        let executor = execution::executor_of(&handle, own_clock.clone(), &own_settings);
        if let Some(beside) = beside {
            beside.start(handle.clone(), own_clock, &own_settings);
        }
        running(handle, executor);
        let why = stopper.failed().await;
        Ok((why, stopper.may_start_again()))
    }
}

/// Runs the checks that `NodeStore::open` runs on a real disk.
fn verify_store(identity: &mut Identity, disk: &SimDisk) -> Result<(), StoreError> {
    if !is_broken(Rule::JournalsAnew) && !identity.stopped_cleanly() {
        disk.renew();
    }
    if identity.is_copy_due() {
        disk.keep_copy();
        identity.copy_kept()?;
    }
    let mark = disk.mark();
    if !is_broken(Rule::EndMark) {
        identity.check_end_mark(disk.last_commit(), mark)?;
    }
    if let MarkState::At(number) = mark {
        disk.skip_commit_numbers(number);
    }
    identity.enable_end_mark()
}

/// Sleeps for `span` microseconds. Tokio's timers resolve only milliseconds.
async fn sleep_micros(network: &RefCell<Wire>, span: u64) {
    let at = network.borrow().now() + span;
    let mut registered = false;
    poll_fn(|cx| {
        let mut wire = network.borrow_mut();
        if wire.now() >= at {
            return Poll::Ready(());
        }
        if !std::mem::replace(&mut registered, true) {
            wire.wake_at(at, cx.waker().clone());
        }
        Poll::Pending
    })
    .await;
}

/// The default duration of a sync in microseconds: `fdatasync` after a small append.
pub(super) fn default_sync() -> Range<u64> {
    200..message_faults::micros(super::ms(2))
}

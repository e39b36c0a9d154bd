//! Case generation: the cluster, the workload and the fault schedule of a seed.
//!
//! The replication strategy and the sharding have their own RNG streams, so a seed has the same
//! cluster, clients and faults with quorums and with chains. With chains, a fault that names a
//! message of the register applies to the corresponding chain message.
//!
//! The schedule is a list, so that shrinking can repeat a run without some of its faults. The same
//! seed and selection give the same run, byte for byte.
//!
//! The faults stay within what three replicas tolerate *for safety*: a node loses data only while
//! all nodes vote and every range has at least three replicas. [`Intensity`] decides how many nodes
//! may be unavailable at a time.
//!
//! | a seed draws | from |
//! |---|---|
//! | the cluster | quorums or chains on 3, 5, 7 or 9 nodes, with shards in three of ten seeds |
//! | times | timeouts, deadlines, link latencies, sync times and offsets of the wall clocks |
//! | clients | 3, 5 or 10 on 1 to 10 keys, sometimes with large or expiring values |
//! | faults | any [`Fault`]; those of clients occur in a quarter of the seeds |
//! | [slowdowns](super::slowdowns) | one seed in seven |
//! | [ring changes](super::ring) | a fifth of the seeds |
//! | [pipelines](super::pipelines) | about one seed in seven |
//! | [tiny pages](super::paged) | one seed in 25, and more of those with ring changes |
//!
//! No seed draws the read mode, or the placement, which is a setting of the process.

use super::{
    entities,
    fault::{Fault, ScheduledFault},
    paged,
    ring::{self, RING_SHARE, RING_STREAM},
    scripts::HOSTILE,
    slow::{self, Slowness},
};
use crate::{
    bridge::codec::PLAIN_BYTES_MAX,
    harness::{
        Config, Mix, Rng,
        disk::DiskFault,
        message_faults::{LinkAction, micros},
        ms,
        placement::has_slots,
    },
    settings::{ReadMode, Replication},
};
use simpledynamo_protocol::{
    message::{
        Accept, Accepted, Answer, MessageKind, Prepare, Promise, Query, Records, Request, State,
        chain::{Acked, Announce, ConfigRound, Confirm, Confirmed, Forward},
    },
    pages::schedule::GARBAGE_DELAY,
    ring::NodeId,
};
use std::{collections::BTreeSet, ops::Range, time::Duration};

/// The minimum number of client operations in a run. A run with tiny pages has half as many.
pub const OPERATIONS_MIN: u64 = 500;
/// No fault starts later than this. Some schedules would otherwise delay the clients for minutes.
pub(super) const FAULTS_END: Duration = Duration::from_secs(15);
/// [`Intensity::Single`]: the time between the end of one fault and the next.
const RECOVERY: Duration = Duration::from_millis(2_500);
/// A tombstone grace period that ends within a run, but exceeds twice the deadline.
pub(super) const SHORT_GRACE: Duration = Duration::from_secs(8);

/// A value size whose frame exceeds [`PLAIN_BYTES_MAX`], so that the sender must announce the frame
/// before it sends it.
const ABOVE_A_PLAIN_FRAME: usize = PLAIN_BYTES_MAX + 1_000;

/// The RNG stream from which client faults are drawn. With this number, the seeds in
/// `tests/seeds/failed.txt` and those of the negative controls get no additional fault.
const CLIENT_FAULTS_STREAM: u64 = 773;

/// The RNG stream that decides whether a case has tiny pages. With this number, the seeds that were
/// listed anywhere before pages existed have none.
const PAGES_STREAM: u64 = 987;
const GROUPS_STREAM: u64 = 1_307;
/// The share of cases with tiny pages, per mille. Each takes about six times as long as another.
const PAGED_SHARE: u64 = 40;
/// The further share among the cases with ring changes.
const PAGED_RING_SHARE: u64 = 120;

/// The RNG stream that decides whether a case with ring changes has entities, and their share.
const ENTITIES_STREAM: u64 = 1_203;
const ENTITIES_RING_SHARE: u64 = 120;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intensity {
    /// No node fails and no message is lost. Messages may be delayed, duplicated and reordered.
    Quiet,
    /// One faulty node at a time.
    Single,
    /// Any fault at any time.
    Wild,
    /// The [slow profile](super::slow).
    Slow(Slowness),
}

/// Overrides for a case. A field that is `None` keeps the value that the seed generated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The indexes of the scheduled faults to inject.
    pub faults: Option<BTreeSet<usize>>,
    /// The number of client operations.
    pub operations: Option<u64>,
    /// The number of clients.
    pub clients: Option<u32>,
    /// The replication strategy.
    pub replication: Option<Replication>,
}

/// The inputs of one run: cluster, workload and fault schedule.
#[derive(Clone, Debug)]
pub struct Case {
    pub(super) config: Config,
    pub(super) intensity: Intensity,
    pub(super) clients: u32,
    pub(super) operations: u64,
    pub(super) mix: Mix,
    /// The largest initial offset of a wall clock, in milliseconds.
    pub(super) skew: u64,
    pub(super) schedule: Vec<ScheduledFault>,
    pub(super) selection: Selection,
}

impl Case {
    /// Generates the case of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Case {
        let has_chains = Rng::new(seed, 5).chance(500);
        Case::draw_for(seed, if has_chains { Replication::Chain } else { Replication::Quorum })
    }

    fn draw_for(seed: u64, replication: Replication) -> Case {
        let mut case = CaseGenerator { rng: Rng::new(seed, 3), seed }.case();
        case.config.replication = replication;
        if has_slots() {
            case.mix = case.mix.tagged();
        }
        let mut rng = Rng::new(seed, 6);
        if rng.chance(300) {
            case.config.workers = 2 + usize::from(rng.chance(500));
        }
        let mut draw = CaseGenerator { rng: Rng::new(seed, CLIENT_FAULTS_STREAM), seed };
        if draw.rng.chance(250) {
            draw.client_faults(&case.config, &mut case.schedule);
        }
        let mut draw = CaseGenerator { rng: Rng::new(seed, PAGES_STREAM), seed };
        if draw.rng.chance(PAGED_SHARE) {
            draw.tiny_pages(&mut case);
        }
        let mut draw = CaseGenerator { rng: Rng::new(seed, RING_STREAM), seed };
        if draw.rng.chance(RING_SHARE) {
            // Only these cases have transactions of clients.
            if draw.rng.chance(PAGED_RING_SHARE) && !case.is_paged() {
                draw.tiny_pages(&mut case);
            }
            if !case.is_paged() && Rng::new(seed, ENTITIES_STREAM).chance(ENTITIES_RING_SHARE) {
                entities::add_entities(&mut case);
            }
            ring::add_ring_changes(&mut case, &mut draw.rng);
        }
        super::pipelines::add_pipelines(&mut case);
        super::slowdowns::add_slowdowns(&mut case);
        case
    }

    /// Whether the case's faults include ring changes.
    #[doc(hidden)]
    #[must_use]
    pub fn changes_ring(&self) -> bool {
        self.schedule.iter().any(|scheduled| matches!(scheduled.fault, Fault::Ring(_)))
    }

    pub(super) fn slowness(&self) -> Option<Slowness> {
        if let Intensity::Slow(slowness) = self.intensity { Some(slowness) } else { None }
    }

    /// The nodes that the run starts with, or may start later.
    pub(super) fn possible_nodes(&self) -> Vec<NodeId> {
        match self.changes_ring() {
            true => (0..ring::NODES_MAX).map(ring::node_id).collect(),
            false => self.config.nodes.iter().copied().map(NodeId).collect(),
        }
    }

    /// Whether the case has tiny pages and their workload.
    #[doc(hidden)]
    #[must_use]
    pub fn is_paged(&self) -> bool {
        self.config.tiny_pages.is_some()
    }

    /// Whether the run is long enough to collect its tombstones.
    #[doc(hidden)]
    #[must_use]
    pub fn collects_tombstones(&self) -> bool {
        self.config.tombstone_grace <= super::COLLECT_TIME_MAX / 4
    }

    /// Whether the case's clients send messages to entities.
    #[doc(hidden)]
    #[must_use]
    pub fn has_entities(&self) -> bool {
        self.config.entities.iter().next().is_some()
    }

    /// Applies overrides.
    #[must_use]
    pub fn select(mut self, selection: Selection) -> Case {
        if let Some(other) = selection.replication.filter(|it| *it != self.config.replication) {
            let draw = if self.slowness().is_some() { slow::draw } else { Case::draw_for };
            let drawn = draw(self.config.seed, other);
            let Config {
                nodes,
                replicas,
                zones,
                slot_bits,
                tombstone_grace,
                tiny_pages,
                groups,
                ..
            } = drawn.config;
            let replication = other;
            let config = Config {
                nodes,
                replicas,
                zones,
                slot_bits,
                tombstone_grace,
                tiny_pages,
                groups,
                replication,
                ..self.config
            };
            self = Case { config, ..drawn };
        }
        self.selection = selection;
        self
    }

    /// Overrides the replication strategy.
    #[must_use]
    pub fn replicated(self, replication: Replication) -> Case {
        let selection = Selection { replication: Some(replication), ..self.selection.clone() };
        self.select(selection)
    }

    /// Sets the read mode, which no seed draws. It has no effect on chains.
    #[must_use]
    pub fn with_reads(mut self, reads: ReadMode) -> Case {
        self.config.reads = reads;
        self
    }

    /// Overrides the time for which tombstones stay, which also limits a request's lifetime.
    #[doc(hidden)]
    #[must_use]
    pub fn with_tombstone_grace(mut self, grace: Duration) -> Case {
        self.config.tombstone_grace = grace;
        self
    }

    /// Keeps the text of the message log.
    #[must_use]
    pub fn keep_log(mut self) -> Case {
        self.config.keep_log = true;
        self
    }

    /// Disables a rule of the protocol, for a negative control.
    #[cfg(feature = "broken-rules")]
    #[must_use]
    pub fn without(mut self, rule: crate::broken::Rule) -> Case {
        self.config.broken = Some(rule);
        self
    }

    /// Returns a selection that overrides nothing except the current replication strategy.
    #[must_use]
    pub fn whole(&self) -> Selection {
        Selection { replication: self.selection.replication, ..Selection::default() }
    }

    /// Returns the number of scheduled faults.
    #[must_use]
    pub fn faults(&self) -> usize {
        self.schedule.len()
    }

    /// Returns the index and the description of each selected fault.
    #[must_use]
    pub fn schedule(&self) -> Vec<(usize, String)> {
        self.selected().map(|(number, scheduled)| (number, scheduled.to_string())).collect()
    }

    pub(super) fn selected(&self) -> impl Iterator<Item = (usize, ScheduledFault)> {
        let is_selected =
            |number: &usize| self.selection.faults.as_ref().is_none_or(|it| it.contains(number));
        let chains = self.chains();
        let all = self.schedule.iter().enumerate().filter(move |(number, _)| is_selected(number));
        all.map(move |(number, scheduled)| {
            let scheduled = scheduled.clone();
            (number, if chains { scheduled.with_tags(in_chains) } else { scheduled })
        })
    }

    #[must_use]
    pub(super) fn chains(&self) -> bool {
        self.config.replication == Replication::Chain
    }

    /// Returns the number of clients and the number of operations.
    #[must_use]
    pub fn load(&self) -> (u32, u64) {
        let Selection { operations, clients, .. } = &self.selection;
        (clients.unwrap_or(self.clients).max(1), operations.unwrap_or(self.operations).max(1))
    }
}

struct CaseGenerator {
    rng: Rng,
    seed: u64,
}

impl CaseGenerator {
    fn one_of(&mut self, of: &[u64]) -> u64 {
        self.rng.pick(of).copied().unwrap_or(0)
    }

    fn span(&mut self, range: Range<Duration>) -> Duration {
        Duration::from_micros(self.rng.within(&(micros(range.start)..micros(range.end))))
    }

    fn node(&mut self, config: &Config) -> NodeId {
        NodeId(self.rng.pick(&config.nodes).copied().unwrap_or(0))
    }

    fn case(mut self) -> Case {
        let intensity = match self.one_of(&[0, 0, 1, 1, 2, 2, 2]) {
            0 => Intensity::Quiet,
            1 => Intensity::Single,
            _ => Intensity::Wild,
        };
        let mut config = self.config(intensity);
        // Some runs collect tombstones while the clients are active.
        let collects = self.one_of(&[0, 0, 0, 0, 0, 1]) == 1;
        if collects {
            config.tombstone_grace = SHORT_GRACE;
        }
        let mut mix = Mix::default()
            .keys(self.one_of(&[1, 2, 4, 10]))
            .think(ms(0)..ms(self.one_of(&[1, 10, 40])))
            .reads_and_writes(self.one_of(&[20, 40, 80]), 60);
        let clients = u32::try_from(self.one_of(&[3, 5, 10])).unwrap_or(3);
        if intensity == Intensity::Single || collects {
            // Long think times stretch the run, so that several faults fit and tombstones age.
            mix = mix.think(ms(0)..ms(u64::from(clients) * 30));
        }
        if self.one_of(&[0, 0, 0, 0, 0, 0, 1]) == 1 {
            mix = mix.large(30, usize::try_from(self.one_of(&[20_000, 100_000])).unwrap_or(0));
        }
        if self.one_of(&[0, 0, 0, 1]) == 1 {
            mix = mix.expiring(60);
        }
        let operations = OPERATIONS_MIN + self.one_of(&[0, 100, 199]);
        let skew = self.one_of(&[0, 30, 400]);
        let mut schedule = self.links(&config, intensity);
        match intensity {
            Intensity::Quiet | Intensity::Slow(_) => {}
            Intensity::Single => self.one_at_a_time(&config, &mut schedule),
            Intensity::Wild => self.wild(&config, &mut schedule),
        }
        schedule.sort_by_key(|scheduled| scheduled.at);
        // Add new draws at the end, so that existing seeds keep their earlier draws.
        if intensity == Intensity::Wild && self.one_of(&[0, 0, 1]) == 1 {
            self.resets(&config, &mut schedule);
        }
        if intensity == Intensity::Wild && self.one_of(&[0, 0, 1]) == 1 {
            self.lost_commits(&config, &mut schedule);
        }
        if intensity != Intensity::Quiet && self.one_of(&[0, 0, 1]) == 1 {
            self.full_disks(&config, &mut schedule);
        }
        if intensity == Intensity::Wild && self.one_of(&[0, 0, 1]) == 1 {
            self.older_copies(&config, &mut schedule);
        }
        if self.one_of(&[0, 0, 0, 0, 1]) == 1 {
            // Runs with wrong clocks also collect tombstones, because a wrong clock could break the
            // collection.
            config.tombstone_grace = SHORT_GRACE;
            mix = mix.think(ms(0)..ms(u64::from(clients) * 30));
            self.wrong_clocks(&config, &mut schedule);
        }
        if self.one_of(&[0, 0, 0, 0, 0, 0, 0, 1]) == 1 {
            config.uneven_limits = true;
            mix = mix.large(5, ABOVE_A_PLAIN_FRAME);
        }
        if self.one_of(&[0, 0, 1]) == 1 {
            mix = mix.collections(300);
        }
        let selection = Selection::default();
        Case { config, intensity, clients, operations, mix, skew, schedule, selection }
    }

    fn config(&mut self, intensity: Intensity) -> Config {
        let count = usize::try_from(self.one_of(&[3, 5, 5, 5, 7, 9])).unwrap_or(5);
        let nodes = (0..u32::try_from(count).unwrap_or(5)).map(|at| 5554 + 2 * at).collect();
        let (request_timeout, deadline) = if intensity == Intensity::Wild {
            (self.one_of(&[50, 100, 100, 300]), self.one_of(&[400, 2_000, 2_000]))
        } else {
            (self.one_of(&[50, 100, 100]), 2_000)
        };
        let sync = self.one_of(&[1, 2, 10]);
        Config {
            nodes,
            request_timeout: ms(request_timeout),
            deadline: ms(deadline),
            coordinators: usize::try_from(self.one_of(&[2, 4_096, 4_096])).unwrap_or(2),
            sync: Duration::from_micros(100)..ms(sync),
            ..Config::new(self.seed)
        }
    }

    /// Draws the link faults that last for the whole run.
    fn links(&mut self, config: &Config, intensity: Intensity) -> Vec<ScheduledFault> {
        let mut links = Vec::new();
        let mut add = |from, to, tag, action| {
            let fault = Fault::Link { from, to, tag, action };
            links.push(ScheduledFault { at: Duration::ZERO, duration: None, fault });
        };
        if intensity == Intensity::Wild {
            match self.one_of(&[0, 0, 10, 100]) {
                0 => {}
                part => add(None, None, None, LinkAction::Drop(part)),
            }
        }
        if self.one_of(&[0, 0, 1]) == 1 {
            add(None, None, None, LinkAction::Duplicate(50));
        }
        if self.one_of(&[0, 0, 1]) == 1 {
            add(None, None, None, LinkAction::Reorder(500));
        }
        // Unequal latencies, as between data centers. With them, a read that fails to write back
        // the newest state is detected even if no node fails.
        let wild = if intensity == Intensity::Wild { 150 } else { 25 };
        let max = self.one_of(&[0, 8, wild]) * 1_000;
        if max > 0 {
            for from in config.nodes.clone() {
                for to in config.nodes.iter().copied().filter(|to| *to != from) {
                    if self.rng.chance(400) {
                        let low = self.rng.below(max);
                        let delay = LinkAction::Delay(low..low.max(max));
                        add(Some(NodeId(from)), Some(NodeId(to)), None, delay);
                    }
                }
            }
        }
        links
    }

    fn one_at_a_time(&mut self, config: &Config, schedule: &mut Vec<ScheduledFault>) {
        let mut at = ms(50) + self.span(ms(0)..ms(400));
        while at < FAULTS_END {
            let duration = self.span(ms(5)..ms(900));
            let fault = match self.rng.below(8) {
                // Isolates one node. Cuts and link faults would involve two nodes, and are skipped
                // below.
                0 => Fault::Partition {
                    group: vec![self.node(config)],
                    outward: self.rng.chance(500),
                },
                _ => self.fault(config),
            };
            if !matches!(fault, Fault::Cut { .. } | Fault::Link { .. }) {
                schedule.push(ScheduledFault { at, duration: Some(duration), fault });
                at += duration + RECOVERY;
            }
        }
    }

    fn wild(&mut self, config: &Config, schedule: &mut Vec<ScheduledFault>) {
        let every = match self.one_of(&[0, 1, 1, 2, 2, 2]) {
            0 => ms(40),
            1 => ms(150),
            _ => ms(500),
        };
        let max = self.one_of(&[50, 400, 4_000]);
        // Each run omits some kinds of faults entirely.
        let omitted: BTreeSet<u64> = (0..KINDS).filter(|_| self.rng.chance(350)).collect();
        let mut at = Duration::ZERO;
        loop {
            at += self.span(every / 2..every * 2);
            if at >= FAULTS_END {
                return;
            }
            let kind = self.rng.below(KINDS);
            let fault = self.of_kind(kind, config);
            let duration = Some(self.span(ms(5)..ms(5 + max)));
            if !omitted.contains(&kind) {
                schedule.push(ScheduledFault { at, duration, fault });
            }
        }
    }

    fn resets(&mut self, config: &Config, schedule: &mut Vec<ScheduledFault>) {
        let every = ms(self.one_of(&[20, 100, 500]));
        let mut at = self.span(every / 2..every * 2);
        while at < FAULTS_END {
            let (one, other) = (self.node(config), self.node(config));
            if one != other {
                schedule.push(ScheduledFault {
                    at,
                    duration: None,
                    fault: Fault::Reset { one, other },
                });
            }
            at += self.span(every / 2..every * 2);
        }
    }

    fn full_disks(&mut self, config: &Config, schedule: &mut Vec<ScheduledFault>) {
        let max = ms(self.one_of(&[400, 2_000, 6_000]));
        // The replacement for a lost disk may be nearly full, too.
        let emptied: Vec<_> = schedule
            .iter()
            .filter(|scheduled| matches!(scheduled.fault, Fault::Wipe { .. }))
            .filter_map(|scheduled| {
                Some((scheduled.at, scheduled.duration?, scheduled.fault.node()?))
            })
            .collect();
        for (at, down, node) in emptied {
            let (at, duration) = (at.saturating_sub(ms(1)), down + self.span(ms(100)..ms(4_000)));
            if self.rng.chance(300) {
                let fault = Fault::NearlyFull { node, spent: false };
                schedule.push(ScheduledFault { at, duration: Some(duration), fault });
            }
        }
        let mut at = self.span(ms(0)..max);
        while at < FAULTS_END {
            let duration = self.span(ms(100)..max);
            let fault = Fault::NearlyFull { node: self.node(config), spent: self.rng.chance(200) };
            schedule.push(ScheduledFault { at, duration: Some(duration), fault });
            at += duration + self.span(ms(0)..max);
        }
    }

    fn lost_commits(&mut self, config: &Config, schedule: &mut Vec<ScheduledFault>) {
        let every = ms(self.one_of(&[300, 1_000, 2_500]));
        let mut at = self.span(every / 2..every * 2);
        while at < FAULTS_END {
            let node = self.node(config);
            let fault = if self.rng.chance(600) {
                let commits = 1 + usize::try_from(self.rng.below(24)).unwrap_or(0);
                Fault::LoseTail { node, commits }
            } else {
                Fault::Disk { node, fault: DiskFault::Forgotten }
            };
            let duration = Some(self.span(ms(5)..ms(400)));
            schedule.push(ScheduledFault { at, duration, fault });
            at += self.span(every / 2..every * 2);
        }
    }

    fn older_copies(&mut self, config: &Config, schedule: &mut Vec<ScheduledFault>) {
        let every = ms(self.one_of(&[1_000, 3_000]));
        let mut at = self.span(ms(0)..every);
        while at < FAULTS_END {
            let (fault, duration) =
                (Fault::OlderCopy { node: self.node(config) }, self.span(ms(200)..every));
            schedule.push(ScheduledFault { at, duration: Some(duration), fault });
            at += duration + self.span(ms(200)..every);
        }
    }

    /// Schedules pipelines, vanishing clients and hostile scripts. The intervals between them
    /// double, because a run may last from a fraction of a second to many seconds.
    fn client_faults(&mut self, config: &Config, schedule: &mut Vec<ScheduledFault>) {
        for step in 0..9 {
            let mut faults = vec![Fault::Vanish { node: self.node(config) }; 2];
            if step % 2 == 0 {
                faults.push(Fault::Pipeline);
            } else if let Some(body) = self.rng.pick(&HOSTILE) {
                faults.push(Fault::Script { node: self.node(config), body });
            }
            for fault in faults {
                let at = self.span(ms(20 << step)..ms(40 << step));
                schedule.push(ScheduledFault { at, duration: None, fault });
            }
        }
    }

    /// Gives a case tiny pages and their workload.
    fn tiny_pages(&mut self, case: &mut Case) {
        case.mix = case.mix.clone().asking(paged::next);
        case.config.groups = paged::groups(&mut Rng::new(self.seed, GROUPS_STREAM));
        // An operation on pages costs several times as much as one on a string.
        case.operations /= 2;
        // Transactions lock the keys, so a hostile script would often not run.
        case.schedule.retain(|scheduled| !matches!(scheduled.fault, Fault::Script { .. }));
        // Safety must not depend on the delay. The short ones make collections race with writes.
        case.config.tiny_pages = Some(ms(self.one_of(&[50, 300, 2_000])));
        if self.rng.chance(125) {
            // A run that is long enough for the real delay, and for collecting a tombstone.
            (case.clients, case.config.tombstone_grace) = (5, SHORT_GRACE);
            case.config.tiny_pages = Some(GARBAGE_DELAY);
            case.mix = case.mix.clone().think(ms(0)..ms(1_600));
            case.schedule.iter_mut().for_each(|scheduled| scheduled.at *= 3);
        }
    }

    /// Schedules clock offsets of several hours.
    fn wrong_clocks(&mut self, config: &Config, schedule: &mut Vec<ScheduledFault>) {
        const HOUR: i64 = 3_600_000;
        for _ in 0..=self.one_of(&[0, 1, 3]) {
            let hours = self.rng.pick(&[-9, -2, -1, 1, 2, 9]).copied().unwrap_or(1);
            let fault = Fault::Clock { node: self.node(config), millis: hours * HOUR };
            let at = self.span(ms(0)..FAULTS_END / 2);
            schedule.push(ScheduledFault { at, duration: None, fault });
        }
    }

    fn fault(&mut self, config: &Config) -> Fault {
        let kind = self.rng.below(KINDS);
        self.of_kind(kind, config)
    }

    fn of_kind(&mut self, kind: u64, config: &Config) -> Fault {
        let (node, other) = (self.node(config), self.node(config));
        match kind {
            0 | 1 => Fault::Crash { node },
            2 | 3 => {
                let (sent, tag) = (self.rng.chance(500), self.rng.pick(&STEPS).copied());
                Fault::CrashAt { node, sent, tag: tag.unwrap_or(1), nth: 1 + self.rng.below(8) }
            }
            4 => Fault::Pause { node },
            5 if node != other => Fault::Cut { from: node, to: other },
            6 => {
                let mut group = vec![node];
                if config.nodes.len() > 3 && node != other && self.rng.chance(400) {
                    group.push(other);
                }
                Fault::Partition { group, outward: self.rng.chance(400) }
            }
            7 => Fault::Wipe { node },
            8 => {
                let faults = [DiskFault::Lost, DiskFault::Torn, DiskFault::Torn, DiskFault::Full];
                let fault = self.rng.pick(&faults).copied().unwrap_or(DiskFault::Lost);
                Fault::Disk { node, fault }
            }
            9 => Fault::SlowDisk { node, max: ms(120) },
            10 => {
                Fault::Clock { node, millis: 1 + i64::try_from(self.rng.below(900)).unwrap_or(0) }
            }
            11 => {
                let tag = self.rng.pick(&STEPS).copied();
                let (from, to) = (Some(node), (node != other).then_some(other));
                let action = match self.rng.below(3) {
                    0 => LinkAction::DropFirst(1 + self.rng.below(3)),
                    1 => LinkAction::Drop(300),
                    _ => LinkAction::Delay(0..400_000),
                };
                Fault::Link { from, to, tag, action }
            }
            _ => Fault::Pause { node },
        }
    }
}

/// The number of fault kinds in [`CaseGenerator::of_kind`].
const KINDS: u64 = 12;

/// The message types at which a node may crash, or to which a link fault may apply.
const STEPS: [u16; 9] = [
    Accept::TAG,
    Accepted::TAG,
    Answer::TAG,
    Prepare::TAG,
    Promise::TAG,
    Query::TAG,
    Records::TAG,
    Request::TAG,
    State::TAG,
];

/// Maps a message type of the quorum protocol to its counterpart in chain replication.
fn in_chains(tag: u16) -> u16 {
    match tag {
        Accept::TAG => Forward::TAG,
        Accepted::TAG => Acked::TAG,
        Prepare::TAG => ConfigRound::TAG,
        Promise::TAG => Announce::TAG,
        Query::TAG => Confirm::TAG,
        State::TAG => Confirmed::TAG,
        tag => tag,
    }
}

impl std::fmt::Display for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let intensity = match self.intensity {
            Intensity::Quiet => "no node failures or lost messages",
            Intensity::Single => "one fault at a time",
            Intensity::Wild => "any fault at any time",
            Intensity::Slow(slowness) => &format!("no failures, but {slowness}"),
        };
        let (clients, operations) = self.load();
        let Config { seed, nodes, replication, request_timeout, deadline, workers, .. } =
            &self.config;
        let shards = match workers {
            0 => String::new(),
            workers => format!(" of {workers} shards"),
        };
        let pages = self.config.tiny_pages.map_or_else(String::new, |delay| {
            format!(", tiny pages with a garbage delay of {} ms", delay.as_millis())
        });
        let groups = if self.config.groups.is_empty() { "" } else { ", key groups" };
        let ring = if self.changes_ring() { ", ring changes" } else { "" };
        let slots = if has_slots() { " with slots" } else { "" };
        let reads =
            if self.config.reads == ReadMode::Coordinator { ", coordinator reads" } else { "" };
        let entities = if self.has_entities() { ", entities" } else { "" };
        write!(
            f,
            "seed {seed}: {}{slots}{reads}, {} nodes{shards}{pages}{groups}{entities}{ring}, {clients} clients, {operations} operations, timeout {} ms, \
             deadline {} ms; {intensity}; {} of {} faults",
            replication.name(),
            nodes.len(),
            request_timeout.as_millis(),
            deadline.as_millis(),
            self.selected().count(),
            self.schedule.len()
        )
    }
}

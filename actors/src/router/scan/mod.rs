//! Scans: the keys of the whole ring, a page at a time, each range by a quorum, or by its chain's tail.
//!
//! Any read quorum of a range's replicas holds every acknowledged write, so the union of their
//! listings misses no live key. Where two disagree on a key, the key is read through its coordinator.
//! Of a chain's members the tail alone answers, once its epoch was confirmed, as it does reads.
//! Per key, not a snapshot: a key written or deleted while a scan runs may be in it or not.
//!
//! A backup also needs what the keys hold: see `chosen`.
//!
//! Caveat: pages are cut at the leading 64 bits of positions. A key whose prefix is that of a node's
//! position (one in 2⁶¹ for five nodes) and that belongs to the range after it is not listed.

mod export;

use crate::{
    bridge::BridgeSender,
    common::{clock::Clock, shards::Shards},
    flow::Cause,
    messages::{Completed, CountKeys, Execute, FromNode, Page, ScanPage, Verdict},
    replica::Replica,
    transaction::{Maker, Transactions},
};
use actix::{Actor, Addr, AsyncContext, Context, Handler, Recipient, ResponseFuture};
use futures::{StreamExt, TryStreamExt, stream};
use simpledynamo_data::{frame::Frame, value::intent::ASK_PRESENT};
use simpledynamo_protocol::{
    command::{self, Command, Reply},
    message::{self, Ask, AskDigests, AskList, Digests, Listed, Reason, Row},
    record::{Key, ballot::Stamp},
    register::counts::{self, KeyCounts},
    ring::{NodeId, Position, RangeId, Ring},
    time::{Time, WallMillis},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::sync::oneshot;

/// How often it is looked which questions are over, and which to ask again.
const TICK: Duration = Duration::from_millis(100);

/// Silence after which replicas are asked again: a frame may be lost, and a chain may have changed.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// The same for the first time. The repetition tells a chain that its tail may be dead.
const ASK_AGAIN_FIRST: Duration = Duration::from_millis(200);

/// Keys on which replicas disagree that are read at once.
const DOUBTFUL_AT_ONCE: usize = 64;

/// To whom scans speak.
pub struct ScanDeps {
    /// The node.
    pub me: NodeId,
    /// Its clocks.
    pub clock: Clock,
    /// The own routers.
    pub routers: Shards<Recipient<Execute>>,
    /// The own replica.
    pub replica: Addr<Replica>,
    /// The peers.
    pub bridge: BridgeSender,
}

/// What a scan goes by.
pub struct Config {
    /// The ring.
    pub ring: Ring,
    /// Listings that make a page of keys.
    pub read_quorum: usize,
    /// Listings that show which state of a key is chosen.
    pub write_quorum: usize,
    /// When a page is given up.
    pub deadline: Duration,
}

struct Question {
    /// Answers that are enough.
    needed: usize,
    ends: Time,
    /// When to ask again.
    again: Time,
    range: RangeId,
    message: message::Message,
    answers: BTreeMap<NodeId, message::Message>,
    back: oneshot::Sender<Vec<message::Message>>,
}

/// The scans of one node.
pub struct Scan {
    ways: ScanDeps,
    config: Config,
    ask: Ask,
    questions: BTreeMap<Ask, Question>,
    transactions: Transactions,
}

impl Scan {
    /// `ask` names the questions.
    #[must_use]
    pub fn new(ways: ScanDeps, config: Config, ask: Ask) -> Scan {
        let (routers, clock) = (ways.routers.clone(), ways.clock.clone());
        let transactions = Transactions::new(ways.me, routers, clock, Maker::Recovery);
        Scan { ways, config, ask, questions: BTreeMap::new(), transactions }
    }

    /// Asks all replicas of a range; so many answers as are needed come back, or nothing.
    fn question(
        &mut self,
        range: RangeId,
        needed: usize,
        message: impl Fn(Ask) -> message::Message,
    ) -> oneshot::Receiver<Vec<message::Message>> {
        self.ask.n += 1;
        let ask = self.ask;
        let (back, answers) = oneshot::channel();
        let (now, message) = (self.ways.clock.mono(), message(ask));
        let (ends, again) = (now + self.config.deadline, now + ASK_AGAIN_FIRST);
        let answers_of = BTreeMap::new();
        let question = Question { needed, ends, again, range, message, answers: answers_of, back };
        self.send(&question);
        self.questions.insert(ask, question);
        answers
    }

    /// What is left of a range from a position on, and the range; none after the last position.
    fn segment(&self, from: u64) -> Option<(u64, u64, RangeId)> {
        let mut segments = self.config.ring.segments().into_iter();
        let (begins, to, range) = segments.find(|(_, to, _)| *to >= from)?;
        Some((from.max(begins), to, range))
    }

    /// Asks for so many listings of an interval.
    fn list(
        &mut self,
        range: RangeId,
        needed: usize,
        (from, to): (u64, u64),
        rows: u32,
    ) -> impl Future<Output = Result<Vec<Listed>, Reason>> + use<> {
        let ask = |ask| AskList { ask, range, from, to, rows }.into();
        let answers = self.question(range, needed, ask);
        async move {
            let answers = answers.await.map_err(|_| Reason::NoQuorum)?;
            let listings = answers.into_iter().filter_map(|answer| match answer {
                message::Message::Listed(listed) => Some(listed),
                _ => None,
            });
            Ok(listings.collect())
        }
    }

    /// Asks those replicas that have not answered.
    fn send(&self, question: &Question) {
        let silent = |node: &NodeId| !question.answers.contains_key(node);
        for to in self.config.ring.preference_list(question.range).into_iter().filter(silent) {
            let cause = Cause::NONE;
            if to == self.ways.me {
                let message = question.message.clone();
                self.ways.replica.do_send(FromNode { from: to, message, cause });
            } else {
                self.ways.bridge.send(to, &question.message, cause);
            }
        }
    }

    /// Questions that nobody waits for any more are dropped, the others asked again.
    fn tick(&mut self) {
        let now = self.ways.clock.mono();
        self.questions.retain(|_, question| question.ends > now && !question.back.is_closed());
        for question in self.questions.values().filter(|question| question.again <= now) {
            self.send(question);
        }
        for question in self.questions.values_mut().filter(|question| question.again <= now) {
            question.again = now + ASK_AGAIN;
        }
    }
}

impl Actor for Scan {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK, |scan, _| scan.tick());
    }
}

impl Handler<FromNode> for Scan {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, _: &mut Context<Self>) {
        let (ask, votes) = match &message {
            message::Message::Listed(Listed { ask, votes, .. })
            | message::Message::Digests(Digests { ask, votes, .. }) => (*ask, *votes),
            other => return log::debug!("from {from}: not for a scan: {other}"),
        };
        let Some(question) = self.questions.get_mut(&ask).filter(|_| votes) else { return };
        question.answers.insert(from, message);
        if question.answers.len() < question.needed {
            return;
        }
        if let Some(question) = self.questions.remove(&ask) {
            // Whoever asked may be gone.
            let _ = question.back.send(question.answers.into_values().collect());
        }
    }
}

impl Handler<ScanPage> for Scan {
    type Result = ResponseFuture<Result<Page, Reason>>;

    fn handle(&mut self, page: ScanPage, _: &mut Context<Self>) -> Self::Result {
        let Some((from, to, range)) = self.segment(page.from) else {
            return Box::pin(async { Ok(Page::default()) });
        };
        let listings = self.list(range, self.config.read_quorum, (from, to), page.rows);
        let (routers, wall) = (self.ways.routers.clone(), self.ways.clock.now().wall);
        let transactions = self.transactions.clone();
        Box::pin(async move {
            let merged = Merged::of(listings.await?, wall);
            let mut keys: Vec<Key> = merged.live.into_iter().map(|(key, _)| key).collect();
            let mut doubtful = stream::iter(merged.doubtful)
                .map(|key| exists(&routers, &transactions, key))
                .buffer_unordered(DOUBTFUL_AT_ONCE);
            while let Some(key) = doubtful.try_next().await? {
                keys.extend(key);
            }
            keys.sort_by_cached_key(|key| Position::of(key));
            let next = merged.next.or_else(|| to.checked_add(1));
            Ok(Page { keys, next })
        })
    }
}

impl Handler<CountKeys> for Scan {
    type Result = ResponseFuture<Result<KeyCounts, Reason>>;

    fn handle(&mut self, _: CountKeys, _: &mut Context<Self>) -> Self::Result {
        let needed = self.config.read_quorum;
        let questions: Vec<_> = self
            .config
            .ring
            .ranges()
            .map(|range| self.question(range, needed, |ask| AskDigests { ask, range }.into()))
            .collect();
        Box::pin(async move {
            let mut all = KeyCounts::default();
            for question in questions {
                let answers = question.await.map_err(|_| Reason::NoQuorum)?;
                let told = answers.iter().filter_map(|answer| match answer {
                    message::Message::Digests(digests) => {
                        Some(counts::read(digests.live, &digests.buckets))
                    }
                    _ => None,
                });
                all = counts::added(&all, &counts::merged(told));
            }
            Ok(all)
        })
    }
}

/// The key, if it lives, by its coordinator.
async fn exists(
    routers: &Shards<Recipient<Execute>>,
    transactions: &Transactions,
    key: Key,
) -> Result<Option<Key>, Reason> {
    let (reply, end) = oneshot::channel();
    routers.do_send(Execute { key: key.clone(), command: Command::Exists, keep: false, reply });
    let exists = match end.await {
        // An intent is in the way. Its transaction is waited for, and recovered if it stays.
        Ok(Completed { verdict: Verdict::Reply(Reply::Word(word)), .. }) => {
            // Only a script or another typed command would use the context.
            let unused = (command::Context::new(0, 0), false);
            let end = transactions.go_on(&key, &Command::Exists, *word, unused, |_| {}).await;
            // If the outcome stays unknown, a key too many is better than one too few.
            end.map_or(true, |end| end.reply == Frame::Int(1))
        }
        Ok(Completed { verdict: Verdict::Reply(reply), .. }) => reply == Reply::Int(1),
        Ok(Completed { verdict: Verdict::NotApplied(reason), .. }) => return Err(reason),
        Ok(Completed { verdict: Verdict::Unknown | Verdict::NoRoom(_), .. }) | Err(_) => {
            return Err(Reason::NoQuorum);
        }
    };
    Ok(exists.then_some(key))
}

/// Several replicas' listings of one interval, as one.
struct Merged {
    /// All agree that these live, in this state; in the order of the keys.
    live: Vec<(Key, Stamp)>,
    /// They disagree on these.
    doubtful: Vec<Key>,
    /// Where the shortest listing ends.
    next: Option<u64>,
}

impl Merged {
    fn of(listings: Vec<Listed>, wall: WallMillis) -> Merged {
        let next = listings.iter().filter_map(|listed| listed.next).min();
        let replicas = listings.len();
        let mut seen: BTreeMap<Key, Vec<(Stamp, Option<bool>)>> = BTreeMap::new();
        for row in listings.into_iter().flat_map(|listed| listed.rows) {
            if next.is_none_or(|next| Position::of(&row.key).prefix() < next) {
                let lives = lives(&row, wall);
                seen.entry(row.key).or_default().push((row.stamp, lives));
            }
        }
        let (mut live, mut doubtful) = (Vec::new(), Vec::new());
        for (key, held) in seen {
            let agreed =
                held.len() == replicas && held.windows(2).all(|two| two.first() == two.last());
            match held.first() {
                _ if held.iter().any(|(_, lives)| lives.is_none()) => doubtful.push(key),
                Some((stamp, Some(true))) if agreed => live.push((key, *stamp)),
                _ if agreed || held.iter().all(|(_, lives)| *lives == Some(false)) => {}
                _ => doubtful.push(key),
            }
        }
        Merged { live, doubtful, next }
    }
}

/// None where a transaction is at the key.
fn lives(row: &Row, wall: WallMillis) -> Option<bool> {
    let known = row.deleted_at.is_some() || row.expires_at.is_none_or(|at| at > ASK_PRESENT);
    known.then(|| row.deleted_at.is_none() && row.expires_at.is_none_or(|at| at > wall))
}

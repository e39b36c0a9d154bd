//! Scan actor: lists and counts the cluster's keys, with a quorum or the chain's tail for each
//! range.
//!
//! Every read quorum holds every acknowledged write, so the union of its listings misses no live
//! key. A key on which the listings disagree is read through the router. With chains only the tail
//! answers, after confirming its epoch. A scan is not a snapshot: it may or may not list a key that
//! is written or deleted meanwhile.
//!
//! Caveat: pages are cut at the leading 64 bits of ring positions. A key that shares this prefix
//! with a node's position (one in 2⁶¹ for five nodes), and belongs to the following range, is not
//! listed.

mod count;
mod export;
mod members;
mod page;

use crate::{
    bridge::BridgeSender,
    common::{context::NodeContext, peer_calls::PeerCalls},
    execution::Executor,
    flow::Cause,
    messages::{Completed, Entry, Execute, FromNode, Routers, Verdict},
    replica::Replica,
    transaction::Transactions,
};
use actix::{Actor, Addr, AsyncContext, Context, Handler, ResponseFuture};
use simpledynamo_data::frame::Frame;
use simpledynamo_protocol::{
    command::{self, Command, Reply},
    message::{
        self, AskCounts, AskList, AskLists, Digests, Listed, RangeCounts, RangeLists, Reason, Row,
        RpcId,
    },
    record::{Key, ballot::Stamp},
    register::group_rows::needs_record,
    register::scan_plan::{PagePart, ResendDelays, RowSpacing},
    ring::{
        NodeId, Position, RangeId, Ring,
        quorum::{Quorum, quorum_size},
    },
    time::{Time, WallMillis},
};
use std::{
    cell::Cell,
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
    rc::Rc,
    time::Duration,
};
use tokio::sync::oneshot;

/// How often queries are checked for expiry and resending.
const TICK: Duration = Duration::from_millis(100);

/// How often, and after which pause, a refused query is resent. The replica may be about to get this
/// node's ring map.
const QUICK_RESENDS: (u32, Duration) = (8, Duration::from_millis(10));
/// The most concurrent quorum reads of keys on which the listings disagree.
const DOUBTFUL_CONCURRENCY: usize = 64;

/// The most ranges that one message counts. Its response is then a few kilobytes.
const COUNTED_RANGES: usize = 128;

pub struct ScanDeps {
    pub node: NodeContext,
    pub routers: Routers,
    pub replica: Addr<Replica>,
    pub bridge: BridgeSender,
    pub transactions: Transactions,
}

pub struct Config {
    /// The number of replicas for which the quorums are given.
    pub replicas: usize,
    /// Listings needed for a page of keys.
    pub read_quorum: usize,
    /// Listings needed to prove that a state is chosen.
    pub write_quorum: usize,
    pub has_chains: bool,
    /// The timeout for one page.
    pub deadline: Duration,
}

struct PendingQuery {
    needed: usize,
    ends: Time,
    /// When to resend the query.
    again: Time,
    resend_every: Duration,
    is_resent: bool,
    quick_resends: u32,
    range: RangeId,
    message: message::Message,
    answers: BTreeMap<NodeId, message::Message>,
    back: oneshot::Sender<Result<Vec<message::Message>, Reason>>,
}

pub struct Scan {
    deps: ScanDeps,
    config: Config,
    ring: Ring,
    queries: PeerCalls<PendingQuery>,
    /// The queries that await a quick resend, each with the replica that refused it.
    refused: Vec<(RpcId, NodeId)>,
    /// The estimate from the last page of any scan.
    spacing: Rc<Cell<RowSpacing>>,
}

impl Scan {
    /// Creates the scan actor. `rpc` identifies its queries to the replicas.
    #[must_use]
    pub fn new(deps: ScanDeps, config: Config, rpc: RpcId) -> Scan {
        Scan {
            ring: deps.node.ring.get(),
            deps,
            config,
            queries: PeerCalls::new(rpc),
            refused: Vec::new(),
            spacing: Rc::new(Cell::new(RowSpacing::EMPTY_RING)),
        }
    }

    /// Switches to the current ring map, and fails the queries whose quorums have changed.
    fn refresh_ring(&mut self) {
        let Some(new) = self.deps.node.ring.newer_than(&self.ring) else { return };
        let old = std::mem::replace(&mut self.ring, new);
        let has_moved = |_: &RpcId, query: &mut PendingQuery| {
            self.ring.range(query.range).since != old.range(query.range).since
        };
        for (_, query) in self.queries.pending.extract_if(.., has_moved) {
            let _ = query.back.send(Err(Reason::NotReplica));
        }
    }

    /// Opens a query of a range's replicas, which the caller then sends. The receiver yields
    /// `needed` answers, or fails at the deadline.
    fn open_query(
        &mut self,
        range: RangeId,
        needed: usize,
        delays: ResendDelays,
        message: impl Fn(RpcId) -> message::Message,
    ) -> oneshot::Receiver<Result<Vec<message::Message>, Reason>> {
        let (back, answers) = oneshot::channel();
        let now = self.deps.node.clock.mono();
        let (ends, again) = (now + self.config.deadline, now + delays.first);
        self.queries.open(|rpc| PendingQuery {
            needed,
            quick_resends: 0,
            ends,
            again,
            resend_every: delays.later,
            is_resent: false,
            range,
            message: message(rpc),
            answers: BTreeMap::new(),
            back,
        });
        answers
    }

    /// Returns the positions from `from` to the end of its range, and that range. `None` past the
    /// last position.
    fn segment(&self, from: u64) -> Option<(u64, u64, RangeId)> {
        let mut segments = self.ring.segments().into_iter();
        let (begins, to, range) = segments.find(|(_, to, _)| *to >= from)?;
        Some((from.max(begins), to, range))
    }

    fn resend_delays(&self) -> ResendDelays {
        ResendDelays::new(self.deps.node.peer_times.slowest().0, self.config.deadline)
    }

    /// Opens a query for `needed` listings of a part, which the caller then sends.
    fn open_listing(
        &mut self,
        PagePart { range, from, to, rows }: PagePart,
        needed: usize,
        delays: ResendDelays,
    ) -> impl Future<Output = Result<Vec<Listed>, Reason>> + use<> {
        let message = |rpc| AskList { rpc, range, from, to, rows }.into();
        let answers = self.open_query(range, needed, delays, message);
        async move {
            let answers = answers.await.map_err(|_| Reason::NoQuorum)??;
            let listings = answers.into_iter().filter_map(|answer| match answer {
                message::Message::Listed(listed) => Some(listed),
                _ => None,
            });
            Ok(listings.collect())
        }
    }

    /// Requests `needed` listings of a part.
    fn list(
        &mut self,
        part: PagePart,
        needed: usize,
    ) -> impl Future<Output = Result<Vec<Listed>, Reason>> + use<> {
        let before = self.queries.last();
        let listings = self.open_listing(part, needed, self.resend_delays());
        self.send_opened_after(before);
        listings
    }

    /// Like [`Scan::list`], for several parts at once.
    fn list_all(
        &mut self,
        parts: &[PagePart],
        needed: usize,
    ) -> Vec<impl Future<Output = Result<Vec<Listed>, Reason>> + use<>> {
        let before = self.queries.last();
        let delays = self.resend_delays();
        let listings = parts.iter().map(|part| self.open_listing(*part, needed, delays)).collect();
        self.send_opened_after(before);
        listings
    }

    fn send_opened_after(&self, rpc: RpcId) {
        self.send_all(
            self.queries.pending.range((Excluded(rpc), Unbounded)).map(|(_, query)| query),
        );
    }

    /// Sends the query to the replicas that have not answered.
    fn send(&self, query: &PendingQuery) {
        let silent = |node: &NodeId| !query.answers.contains_key(node);
        let range = self.ring.range(query.range);
        for to in range.voters().filter(silent) {
            self.send_to(to, query.message.clone(), range.since);
        }
    }

    fn send_to(&self, to: NodeId, message: message::Message, epoch: u64) {
        if to == self.deps.node.me {
            self.deps.replica.do_send(FromNode { from: to, message, cause: Cause::NONE, epoch });
        } else {
            self.deps.bridge.send_stamped(to, &message, epoch, Cause::NONE);
        }
    }

    /// Like [`Scan::send`]. The requests to a node share messages, if its version reads those.
    fn send_all<'a>(&self, queries: impl Iterator<Item = &'a PendingQuery>) {
        let mut counts: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        let mut lists: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for query in queries {
            let range = self.ring.range(query.range);
            let silent = range.voters().filter(|node| !query.answers.contains_key(node));
            match &query.message {
                message::Message::AskDigests(request)
                    if self.ring.is_split() && !self.config.has_chains =>
                {
                    for node in silent {
                        counts.entry(node).or_default().push((request.clone(), range.since));
                    }
                }
                // A resend is not batched, because the peer may have skipped an unknown tag.
                message::Message::AskList(request) if !query.is_resent => {
                    for node in silent {
                        lists.entry(node).or_default().push((request.clone(), range.since));
                    }
                }
                _ => self.send(query),
            }
        }
        for (to, requests) in counts {
            for some in requests.chunks(COUNTED_RANGES) {
                self.send_to(to, AskCounts { requests: some.to_vec() }.into(), 0);
            }
        }
        for (to, requests) in lists {
            if requests.len() > 1 {
                self.send_to(to, AskLists { requests }.into(), 0);
            } else {
                for (request, epoch) in requests {
                    self.send_to(to, request.into(), epoch);
                }
            }
        }
    }

    /// Resends the refused queries that are still open, each to the replica that refused it.
    fn resend_refused(&mut self) {
        self.refresh_ring();
        for (rpc, to) in std::mem::take(&mut self.refused) {
            if let Some(query) = self.queries.pending.get(&rpc) {
                self.send_to(to, query.message.clone(), self.ring.range(query.range).since);
            }
        }
    }

    /// Drops expired and abandoned queries, and resends those that are due.
    fn tick(&mut self) {
        self.refresh_ring();
        let now = self.deps.node.clock.mono();
        self.queries.pending.retain(|_, query| query.ends > now && !query.back.is_closed());
        self.queries.pending.values_mut().for_each(|query| query.is_resent |= query.again <= now);
        self.send_all(self.queries.pending.values().filter(|query| query.again <= now));
        for query in self.queries.pending.values_mut().filter(|query| query.again <= now) {
            query.again = now + query.resend_every;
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

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, ctx: &mut Context<Self>) {
        match message {
            message::Message::RangeCounts(RangeCounts { responses }) => {
                responses.into_iter().for_each(|response| self.receive(from, response.into(), ctx));
            }
            message::Message::RangeLists(RangeLists { responses }) => {
                responses.into_iter().for_each(|listed| self.receive(from, listed.into(), ctx));
            }
            message => self.receive(from, message, ctx),
        }
    }
}

impl Scan {
    fn receive(&mut self, from: NodeId, message: message::Message, ctx: &mut Context<Self>) {
        let (rpc, votes) = match &message {
            message::Message::Listed(Listed { rpc, votes, .. })
            | message::Message::Digests(Digests { rpc, votes, .. }) => (*rpc, *votes),
            other => return log::debug!("from {from}: not for a scan: {other}"),
        };
        self.refresh_ring();
        let Some(query) = self.queries.pending.get_mut(&rpc) else { return };
        if !votes {
            if self.ring.epoch() > 0 && query.quick_resends < QUICK_RESENDS.0 {
                query.quick_resends += 1;
                if self.refused.is_empty() {
                    ctx.run_later(QUICK_RESENDS.1, |scan, _| scan.resend_refused());
                }
                self.refused.push((rpc, from));
            }
            return;
        }
        query.answers.insert(from, message);
        let range = self.ring.range(query.range);
        let size = quorum_size(query.needed, self.config.replicas, range.replicas.len());
        let quorum = Quorum::new(&range.replicas, size).joint(range.joint());
        // In a chain only the tail answers.
        if !self.config.has_chains && !quorum.is_met_by(query.answers.keys().copied()) {
            return;
        }
        if let Some(query) = self.queries.pending.remove(&rpc) {
            let _ = query.back.send(Ok(query.answers.into_values().collect()));
        }
    }
}

/// Returns the result of `work`, or handles `request` again if one of its ranges has changed.
fn repeated_after_move<M, T>(
    ctx: &Context<Scan>,
    request: M,
    work: impl Future<Output = Result<T, Reason>> + 'static,
) -> ResponseFuture<Result<T, Reason>>
where
    M: actix::Message<Result = Result<T, Reason>> + Send + 'static,
    T: Send + 'static,
    Scan: Handler<M>,
{
    let scan = ctx.address();
    Box::pin(async move {
        match work.await {
            Err(Reason::NotReplica) => scan.send(request).await.map_err(|_| Reason::NoQuorum)?,
            result => result,
        }
    })
}

/// Reads the key through the router, and returns it if it exists.
async fn exists(
    routers: &Routers,
    transactions: &Transactions,
    key: Key,
) -> Result<Option<Key>, Reason> {
    let (reply, end) = oneshot::channel();
    routers.submit(
        Execute { key: key.clone(), command: Command::Exists, keep: false, reply },
        Entry::Admitted,
    );
    let exists = match end.await {
        // A transaction has locked the key. Wait for that transaction, and recover it if necessary.
        Ok(Completed { verdict: Verdict::Reply(Reply::Txn(txn_reply)), .. }) => {
            // `resume` requires a command context, but `EXISTS` ignores it, so a dummy suffices.
            let executor = Executor::new(transactions, command::Context::new(0, 0));
            let end = executor.resume(&key, &Command::Exists, *txn_reply, &[]).await;
            // If the outcome stays unknown, listing an extra key is better than missing one.
            end.map_or(true, |reply| reply == Frame::Int(1))
        }
        Ok(Completed { verdict: Verdict::Reply(reply), .. }) => reply == Reply::Int(1),
        Ok(Completed { verdict: Verdict::NotApplied(reason), .. }) => return Err(reason),
        Ok(Completed { verdict: Verdict::Unknown | Verdict::DiskFull(_), .. }) | Err(_) => {
            return Err(Reason::NoQuorum);
        }
    };
    Ok(exists.then_some(key))
}

/// The merged listings of one interval from several replicas.
struct MergedListing {
    /// Live keys whose stamp (ballot and version) is the same in all listings, sorted by key.
    live: Vec<(Key, Stamp)>,
    /// Keys on which the listings disagree, or that a transaction has locked.
    needs_quorum_read: Vec<Key>,
    /// The ring position at which the shortest listing ends.
    next: Option<u64>,
}

impl MergedListing {
    fn of(listings: Vec<Listed>, wall: WallMillis) -> MergedListing {
        let next = listings.iter().filter_map(|listed| listed.next).min();
        let replicas = listings.len();
        let mut seen: BTreeMap<Key, Vec<(Stamp, Option<bool>)>> = BTreeMap::new();
        for row in listings.into_iter().flat_map(|listed| listed.rows) {
            if next.is_none_or(|next| Position::of(&row.key).prefix() < next) {
                let is_live = is_live(&row, wall);
                seen.entry(row.key).or_default().push((row.stamp, is_live));
            }
        }
        let (mut live, mut needs_quorum_read) = (Vec::new(), Vec::new());
        for (key, states) in seen {
            let agreed =
                states.len() == replicas && states.array_windows().all(|[one, next]| one == next);
            match states.first() {
                _ if states.iter().any(|(_, is_live)| is_live.is_none()) => {
                    needs_quorum_read.push(key)
                }
                Some((stamp, Some(true))) if agreed => live.push((key, *stamp)),
                _ if agreed || states.iter().all(|(_, is_live)| *is_live == Some(false)) => {}
                _ => needs_quorum_read.push(key),
            }
        }
        MergedListing { live, needs_quorum_read, next }
    }
}

/// Whether the row holds a live value. `None` if only its record can tell.
fn is_live(row: &Row, wall: WallMillis) -> Option<bool> {
    let known = row.deleted_at.is_some() || !needs_record(row);
    known.then(|| row.deleted_at.is_none() && row.expires_at.is_none_or(|at| at > wall))
}

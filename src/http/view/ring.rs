//! `/view/ring`: the verdict and the status of all nodes, as server-sent events.
//!
//! While at least one browser is connected, a single task polls every node's `/status` four times
//! per second and publishes one JSON document. A slow browser skips to the latest document, so it
//! costs no memory.
//!
//! A refused connection shows immediately, and a silent node after [`poll_timeout`]. A node
//! whose HTTP address in `cluster.toml` is unreachable shows as silent even if the cluster works.

use super::super::{
    ClusterVerdict, HttpState, QuorumRules, STATUS_TIMEOUT_MAX, STATUS_TIMEOUT_MIN, StatusAnswer,
    client, status::StatusPage,
};
use crate::{
    common::program_name,
    config::{Node, Secret},
};
use axum::{
    extract::State,
    http::{StatusCode, header},
    response::{
        IntoResponse, Response,
        sse::{Event, Sse},
    },
};
use futures::{
    StreamExt,
    stream::{self, FuturesUnordered},
};
use serde::Serialize;
use simpledynamo_protocol::ring::{NodeId, Ring, map::MovePhase};
use std::{
    io,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::{Instant, MissedTickBehavior, interval, timeout},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The round trips of a poll: one each for TCP, TLS and the request, and one to spare.
const POLL_ROUND_TRIPS: u32 = 4;
/// The limit on event streams: a quarter of all connections, so that other routes stay reachable.
pub(in crate::http) const STREAMS_MAX: usize = 16;
/// The browser's reconnect delay. It is short, so that a restarted node shows quickly.
const RETRY: Duration = Duration::from_millis(500);

/// The state shared by the poller and the event streams.
#[derive(Clone)]
pub(in crate::http) struct StatusFeed {
    latest: watch::Sender<Arc<str>>,
    arrived: Arc<Notify>,
    slots: Arc<Semaphore>,
}

impl Default for StatusFeed {
    fn default() -> StatusFeed {
        StatusFeed {
            latest: watch::Sender::new(Arc::from("")),
            arrived: Arc::default(),
            slots: Arc::new(Semaphore::new(STREAMS_MAX)),
        }
    }
}

impl StatusFeed {
    pub(in crate::http) fn streams(&self) -> usize {
        STREAMS_MAX - self.slots.available_permits()
    }
}

pub(super) async fn events(State(state): State<HttpState>) -> Response {
    let HttpState { feed: StatusFeed { latest, arrived, slots }, stop, .. } = state;
    let Ok(permit) = slots.try_acquire_owned() else {
        let what = format!(
            "{STREAMS_MAX} pages are already open on this node: close one, or use another node\n"
        );
        let wait = [(header::RETRY_AFTER, "5")];
        return (StatusCode::SERVICE_UNAVAILABLE, wait, what).into_response();
    };
    let mut tracked = latest.subscribe();
    tracked.mark_unchanged();
    arrived.notify_one();
    let events =
        stream::unfold((tracked, stop, permit), |(mut tracked, mut stop, permit)| async move {
            tokio::select! {
                changed = tracked.changed() => changed.ok()?,
                // The stream also ends if `stop` was dropped, so that the page sees the node stop.
                _ = stop.wait_for(|stop| *stop) => return None,
            }
            let text = Arc::clone(&tracked.borrow_and_update());
            let event = Event::default().event("ring").retry(RETRY).data(text);
            Some((Ok::<_, !>(event), (tracked, stop, permit)))
        });
    Sse::new(events).into_response()
}

/// The JSON of one server-sent event.
#[derive(Serialize)]
struct RingView<'a> {
    /// The node that serves the page.
    me: u32,
    /// Unix milliseconds, by that node's clock.
    at: u64,
    /// `None` until every node has been polled.
    verdict: Option<ClusterVerdict>,
    /// In ring order.
    nodes: Vec<NodeView<'a>>,
    /// The epoch of the ring map.
    epoch: u64,
    /// In ring order. Each begins where the one before it ends.
    ranges: Vec<RangeView>,
    /// `None` unless the ring is changing.
    change: Option<ChangeView<'a>>,
}

#[derive(Serialize)]
struct RangeView {
    /// The range's end as a fraction of the ring, 0 to 1.
    to: f64,
    /// The default coordinator.
    node: Option<NodeId>,
    /// A node that has yet to get a copy, and `planned`, `copying` or `joint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    moving: Option<(NodeId, &'static str)>,
}

#[derive(Serialize)]
struct ChangeView<'a> {
    title: &'a str,
    is_paused: bool,
    /// The copies of ranges that the change creates, and those that it has yet to create.
    copies: u64,
    copies_left: u64,
}

#[derive(Serialize)]
struct NodeView<'a> {
    id: u32,
    /// The position on the ring, as 40 hex digits.
    position: String,
    /// The position as a fraction of the ring, 0 to 1.
    angle: f64,
    /// The fraction of the ring that the node coordinates, 0 to 1.
    share: f64,
    client: String,
    peer: String,
    http: String,
    /// [`StatusPage::state`], `down` (connection refused), `no answer`, or `unknown` before the
    /// first poll.
    state: &'a str,
    /// Milliseconds in this state.
    since: u64,
    /// Why the node did not answer.
    error: Option<&'a str>,
    /// Response time in microseconds.
    took: Option<u64>,
    /// The last status received. It is stale if the node no longer answers.
    status: Option<&'a StatusPage>,
}

struct TrackedNode {
    node: Node,
    position: String,
    angle: f64,
    share: f64,
    state: String,
    since: Instant,
    error: Option<String>,
    failure: Option<StatusAnswer<'static>>,
    took: Option<Duration>,
    status: Option<StatusPage>,
    polling: bool,
}

struct PollResult {
    id: NodeId,
    took: Duration,
    answer: io::Result<StatusPage>,
}

/// Polls the nodes whenever a browser is connected. Never returns.
pub(in crate::http) async fn run(state: HttpState) {
    loop {
        state.feed.arrived.notified().await;
        watch_ring(&state).await;
    }
}

async fn watch_ring(state: &HttpState) {
    let (mut tracked, mut ring) = (Vec::new(), state.node.ring.get());
    let mut polls = FuturesUnordered::new();
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while state.feed.latest.receiver_count() > 0 {
        tokio::select! {
            _ = ticks.tick() => {
                state.node.ring.refresh(&mut ring);
                tracked = all_nodes(state, &ring, tracked);
                let is_overloaded = tracked.iter().any(TrackedNode::is_overloaded);
                let limit = poll_timeout(state.node.admission.round_trip().0, is_overloaded);
                for node in tracked.iter_mut().filter(|node| !node.polling) {
                    node.polling = true;
                    polls.push(poll(state, node.node, limit));
                }
                publish(state, &ring, &tracked);
            }
            Some(poll) = polls.next() => {
                let node = tracked.iter_mut().find(|it| it.node.id == poll.id);
                if node.is_some_and(|node| node.take(poll.took, poll.answer)) {
                    publish(state, &ring, &tracked);
                }
            }
        }
    }
}

/// The nodes of `ring` with their current addresses, and with what is `known` of them.
fn all_nodes(state: &HttpState, ring: &Ring, mut known: Vec<TrackedNode>) -> Vec<TrackedNode> {
    let node = |id| state.settings.nodes.borrow().iter().find(|node| node.id == id).copied();
    ring.nodes()
        .filter_map(|id| Some((node(id)?, ring.position(id)?)))
        .map(|(node, position)| TrackedNode {
            node,
            position: format!("{position:?}"),
            angle: ring_fraction(position.prefix()),
            share: ring.share(node.id),
            state: "unknown".to_owned(),
            since: Instant::now(),
            error: None,
            failure: None,
            took: None,
            status: None,
            polling: false,
        })
        .map(|new| match known.iter().position(|old| old.node.id == new.node.id) {
            Some(at) => TrackedNode { node: new.node, share: new.share, ..known.swap_remove(at) },
            None => new,
        })
        .collect()
}

/// A position's leading 64 bits as a fraction of the ring.
pub(super) fn ring_fraction(prefix: u64) -> f64 {
    prefix as f64 / 2_f64.powi(64)
}

/// The time-out of a status poll. The page shows an unresponsive node within a second, unless the
/// nodes are distant or one is overloaded.
fn poll_timeout(round_trip: Duration, is_overloaded: bool) -> Duration {
    if is_overloaded {
        return STATUS_TIMEOUT_MAX;
    }
    (STATUS_TIMEOUT_MIN + round_trip * POLL_ROUND_TRIPS).min(STATUS_TIMEOUT_MAX)
}

async fn poll(state: &HttpState, node: Node, limit: Duration) -> PollResult {
    let began = Instant::now();
    let answer = if node.id == state.settings.me {
        state
            .status_page()
            .await
            .ok_or_else(|| io::Error::other("this node's actors do not answer"))
    } else {
        let pending = timeout(limit, ask_peer(node, &state.settings.users.passwords())).await;
        pending.unwrap_or_else(|_| {
            let what = format!("no answer within {} ms", limit.as_millis());
            Err(io::Error::new(io::ErrorKind::TimedOut, what))
        })
    };
    PollResult { id: node.id, took: began.elapsed(), answer }
}

async fn ask_peer(node: Node, passwords: &[Secret]) -> io::Result<StatusPage> {
    if node.http.is_unspecified() {
        let what = "its http address in this node's cluster.toml is a wildcard address";
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, what));
    }
    client::status(&node, passwords).await
}

impl TrackedNode {
    /// Applies a poll result. Returns whether the node's state changed.
    fn take(&mut self, took: Duration, answer: io::Result<StatusPage>) -> bool {
        self.polling = false;
        self.failure = answer.as_ref().err().map(StatusAnswer::of_error);
        let state = match &answer {
            Ok(page) => page.state(),
            Err(error) => StatusAnswer::of_error(error).failed_state(),
        };
        let changed = self.state != state;
        if changed {
            state.clone_into(&mut self.state);
            self.since = Instant::now();
        }
        self.took = answer.is_ok().then_some(took);
        self.error = answer.as_ref().err().map(ToString::to_string);
        if let Ok(page) = answer {
            self.status = Some(page);
        }
        changed
    }

    fn is_overloaded(&self) -> bool {
        self.error.is_none() && self.status.as_ref().is_some_and(|page| page.overloaded.is_some())
    }

    /// The result of the last poll; `None` before the first.
    fn answer(&self) -> Option<(Node, StatusAnswer<'_>)> {
        let answer = self.failure.or(self.status.as_ref().map(StatusAnswer::Page))?;
        Some((self.node, answer))
    }

    fn view(&self) -> NodeView<'_> {
        NodeView {
            id: self.node.id.0,
            position: self.position.clone(),
            angle: self.angle,
            share: self.share,
            client: self.node.client.to_string(),
            peer: self.node.peer.to_string(),
            http: self.node.http.to_string(),
            state: &self.state,
            since: millis(self.since.elapsed()),
            error: self.error.as_deref(),
            took: self.took.map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)),
            status: self.status.as_ref(),
        }
    }
}

fn ranges(ring: &Ring) -> Vec<RangeView> {
    let views = ring.map().ranges.iter().map(|range| {
        let phase = match range.phase() {
            None => "planned",
            Some(MovePhase::Copying) => "copying",
            Some(MovePhase::Joint) => "joint",
        };
        let moving = range.newcomers().chain(range.missing()).next().map(|node| (node, phase));
        let node = range.replicas.first().copied();
        RangeView { to: ring_fraction(range.upto.prefix()), node, moving }
    });
    views.collect()
}

fn publish(state: &HttpState, ring: &Ring, tracked: &[TrackedNode]) {
    let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let nodes = tracked.iter().map(TrackedNode::view).collect();
    let answers: Option<Vec<_>> = tracked.iter().map(TrackedNode::answer).collect();
    let command = |command: &str| format!("{} {command}", program_name::get());
    let (rules, map) = (QuorumRules { ring: ring.clone(), ..state.settings.quorums }, ring.map());
    let verdict = answers.map(|all| ClusterVerdict::new(&rules, &all, &command));
    let change = map.change.as_ref().map(|change| ChangeView {
        title: &change.title,
        is_paused: map.is_paused,
        copies: change.copies.max(map.copies_left()),
        copies_left: map.copies_left(),
    });
    let (me, at, epoch) = (state.settings.me.0, millis(at), map.epoch);
    let view = RingView { me, at, verdict, nodes, epoch, ranges: ranges(ring), change };
    match serde_json::to_string(&view) {
        Ok(text) => {
            state.feed.latest.send_replace(Arc::from(text));
        }
        Err(error) => log::warn!("cannot serialize the cluster view: {error}"),
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distance_and_overload_extend_the_timeout() {
        let millis = |round_trip, is_overloaded| {
            poll_timeout(Duration::from_millis(round_trip), is_overloaded).as_millis()
        };
        assert_eq!([0, 200, 1_000].map(|it| millis(it, false)), [500, 1_300, 3_000]);
        assert_eq!(millis(0, true), 3_000);
    }
}

//! Page service: the actor that fetches pages from a key's replicas, and answers their requests.
//!
//! No single replica need have all pages of a key, so a fetch asks one after another. A late
//! answer still counts, because a slow link may deliver none in time.

use super::PageCache;
use crate::{
    bridge::BridgeSender,
    broken::{Rule, is_broken},
    common::{context::NodeContext, peer_calls::AwaitedCalls},
    flow::Cause,
    messages::{FetchPages, FromNode, KeepPages},
    replica::PendingWalks,
};
use actix::{Actor, Context, Handler, ResponseFuture};
use simpledynamo_protocol::{
    message::{AskPages, Message, Pages, PinPages, RpcId},
    pages::{FetchedPages, TreeNode},
    ring::{NodeId, map::Range},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// The most pages that one request names, and the size at which its answer ends.
const NAMES_MAX: usize = 512;
const ANSWER_BYTES: usize = 512 * 1024;

/// A request for more pages is answered on a blocking thread, because they may be on the disk.
const INLINE_NAMES_MAX: usize = 4;

/// More than a range has replicas. A dropped answer is requested again.
const UNREAD_ANSWERS_MAX: usize = 16;

/// No page is prefetched into an answer of this size.
const PREFETCH_BYTES: usize = 64 * 1024;

pub struct PageServiceDeps {
    pub node: NodeContext,
    pub request_timeout: Duration,
    pub deadline: Duration,
    pub bridge: BridgeSender,
    pub cache: Arc<PageCache>,
    pub walks: PendingWalks,
}

pub struct PageService(Rc<PageFetcher>);

struct PageFetcher {
    deps: PageServiceDeps,
    calls: AwaitedCalls<Pages>,
    /// When each peer last failed to answer or lacked a page. Such peers are asked last.
    failed: RefCell<BTreeMap<NodeId, Instant>>,
}

impl PageService {
    /// `rpc` is the first RPC id.
    #[must_use]
    pub fn new(deps: PageServiceDeps, rpc: RpcId) -> PageService {
        let calls = AwaitedCalls::new(rpc);
        PageService(Rc::new(PageFetcher { deps, calls, failed: RefCell::default() }))
    }
}

impl PageFetcher {
    /// Returns as soon as a replica has sent a requested page, or all have reported one as absent.
    async fn fetch(&self, mut request: FetchPages) -> Option<FetchedPages> {
        request.names.truncate(NAMES_MAX);
        let ring = self.deps.node.ring.get();
        let range = ring.locate(&request.key);
        let FetchedPages { pages, absent } = self.ask_in_turn(range, &request).await?;
        // The former replicas of a range that has moved meanwhile prove no absence.
        if pages.is_empty() && self.deps.node.ring.get().locate(&request.key).since != range.since {
            return Box::pin(self.fetch(FetchPages { names: absent, ..request })).await;
        }
        Some(FetchedPages { pages, absent })
    }

    async fn ask_in_turn(
        &self,
        range: &Range,
        FetchPages { key, names, prefetch }: &FetchPages,
    ) -> Option<FetchedPages> {
        let PageServiceDeps { node, request_timeout, deadline, bridge, .. } = &self.deps;
        let mut call = self.calls.open(UNREAD_ANSWERS_MAX);
        let mut peers: Vec<_> = range.voters().filter(|peer| *peer != node.me).collect();
        peers.sort_by_key(|peer| self.failed.borrow().get(peer).copied());
        let mut peers = VecDeque::from(peers);
        let mut names = names.clone();
        let mut timeouts = 0;
        let began = Instant::now();
        while let Some(peer) = peers.front().copied() {
            let request = AskPages {
                rpc: call.rpc,
                key: key.clone(),
                names: names.clone(),
                prefetch: *prefetch,
            };
            bridge.send(peer, &request.into(), Cause::NONE);
            let wait = node.peer_times.slowest().timeout(*request_timeout);
            let until = Instant::now() + wait * (1 << (timeouts / 2).min(4));
            while peers.contains(&peer)
                && let Ok(Some((from, answer))) = timeout_at(until, call.responses.recv()).await
            {
                if !answer.pages.is_empty() {
                    node.metrics.pages.fetched.add(answer.pages.len());
                    return Some(FetchedPages { pages: answer.pages, absent: Vec::new() });
                }
                let absent = BTreeSet::from_iter(answer.absent);
                names.retain(|name| absent.contains(name));
                peers.retain(|peer| *peer != from);
            }
            if peers.contains(&peer) {
                let is_overdue = began.elapsed() >= node.peer_times.slowest().deadline(*deadline);
                if is_overdue || is_broken(Rule::LateRepliesCount) {
                    return None;
                }
                timeouts += 1;
                peers.rotate_left(1);
            }
            self.failed.borrow_mut().insert(peer, Instant::now());
        }
        Some(FetchedPages { pages: Vec::new(), absent: names })
    }
}

fn answer(cache: &PageCache, AskPages { rpc, mut key, names, prefetch }: AskPages) -> Pages {
    key.cache_prefix();
    let (mut pages, mut absent, mut bytes) = (Vec::new(), Vec::new(), 0);
    let requested = BTreeSet::from_iter(names.iter().copied());
    let mut names: VecDeque<_> = names.into_iter().take(NAMES_MAX).collect();
    while let Some(name) = names.pop_front() {
        let is_requested = requested.contains(&name);
        if bytes >= if is_requested { ANSWER_BYTES } else { PREFETCH_BYTES } {
            break;
        }
        let Some(page) = cache.encoded(&key, name) else {
            absent.extend(is_requested.then_some(name));
            continue;
        };
        bytes += page.len();
        if prefetch && bytes < PREFETCH_BYTES && TreeNode::is_inner_page(&page) {
            names.extend(TreeNode::decode_page(&page).iter().flat_map(TreeNode::hot_pages));
        }
        pages.push((name, page));
    }
    Pages { rpc, pages, absent }
}

impl Actor for PageService {
    type Context = Context<Self>;
}

impl Handler<FetchPages> for PageService {
    type Result = ResponseFuture<Option<FetchedPages>>;

    fn handle(&mut self, request: FetchPages, _: &mut Context<Self>) -> Self::Result {
        let fetcher = Rc::clone(&self.0);
        Box::pin(async move { fetcher.fetch(request).await })
    }
}

impl Handler<KeepPages> for PageService {
    type Result = ();

    fn handle(&mut self, KeepPages { key, age }: KeepPages, _: &mut Context<Self>) {
        let PageServiceDeps { node: NodeContext { me, ring, clock, .. }, bridge, walks, .. } =
            &self.0.deps;
        for replica in ring.get().locate(&key).holders() {
            if replica == *me {
                walks.schedule().pin(clock.mono(), key.clone(), age);
            } else {
                let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                bridge.send(replica, &PinPages { key: key.clone(), age }.into(), Cause::NONE);
            }
        }
    }
}

impl Handler<FromNode> for PageService {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, _: &mut Context<Self>) {
        let PageServiceDeps {
            node: node @ NodeContext { clock, .. }, bridge, cache, walks, ..
        } = &self.0.deps;
        match message {
            Message::AskPages(request)
                if node.has_threads && request.names.len() > INLINE_NAMES_MAX =>
            {
                let (cache, bridge) = (Arc::clone(cache), bridge.clone());
                let pages = node.offload(move || answer(&cache, request));
                actix::spawn(async move {
                    if let Some(pages) = pages.await {
                        bridge.send(from, &pages.into(), Cause::NONE);
                    }
                });
            }
            Message::AskPages(request) => {
                bridge.send(from, &answer(cache, request).into(), Cause::NONE);
            }
            Message::Pages(pages) => self.0.calls.respond(from, pages.rpc, pages),
            Message::PinPages(PinPages { key, age }) => {
                walks.schedule().pin(clock.mono(), key, Duration::from_millis(age));
            }
            other => log::debug!("from {from}: not for the page service: {other}"),
        }
    }
}

//! Scatter-gather: sends queries about clients to the other nodes, and collects their results.
//!
//! A result covers only the peers that answer. [`PeerQueries`] decides which peers are awaited.

use super::{ClientIds, Shared};
use simpledynamo_actors::messages::SendToPeers;
use simpledynamo_data::value::Value;
use simpledynamo_protocol::{
    clients::queries::PeerQueries,
    message::{AskClients, ClientQuery, ClientsAnswer, QueryResult},
    ring::NodeId,
};
use std::{cell::RefCell, collections::BTreeMap};
use tokio::sync::oneshot;

/// The size at which a query or a page of its result is full, in bytes.
pub(crate) const QUERY_BYTES: usize = 64 * 1024;
/// The memory of a name in a query or a result, in addition to its bytes.
pub(crate) const ROW_OVERHEAD: usize = 16;

/// The results so far, and their receiver.
type OpenQuery = (Vec<QueryResult>, oneshot::Sender<Vec<QueryResult>>);

pub(crate) struct OpenQueries {
    pub(super) peers: RefCell<PeerQueries>,
    open: RefCell<BTreeMap<u64, OpenQuery>>,
    /// The incarnation in each peer's last status. `None` while the peer is unreachable.
    incarnations: RefCell<BTreeMap<NodeId, Option<u64>>>,
}

impl OpenQueries {
    pub(crate) fn new(peers: PeerQueries) -> OpenQueries {
        OpenQueries {
            peers: RefCell::new(peers),
            open: RefCell::default(),
            incarnations: RefCell::default(),
        }
    }

    pub(super) fn receive(&self, from: NodeId, ClientsAnswer { id, result }: ClientsAnswer) {
        let mut ended = Vec::new();
        if self.peers.borrow_mut().answered(from, id, &mut ended)
            && let Some((results, _)) = self.open.borrow_mut().get_mut(&id.n)
        {
            results.push(result);
        }
        self.finish(&ended);
    }

    fn finish(&self, ended: &[u64]) {
        let mut open = self.open.borrow_mut();
        for (results, receiver) in ended.iter().filter_map(|n| open.remove(n)) {
            // `Err`: the connection has closed.
            let _ = receiver.send(results);
        }
    }
}

impl Shared {
    /// Splits peers into those that answer queries and the others.
    pub(crate) fn split_by_response(&self, peers: Vec<NodeId>) -> (Vec<NodeId>, Vec<NodeId>) {
        let queries = self.queries.peers.borrow();
        peers.into_iter().partition(|peer| queries.is_responsive(*peer))
    }

    /// The node of a client id, unless it is this node.
    pub(crate) fn peer_of_client(&self, id: u64) -> Option<NodeId> {
        ClientIds::node_of(id, &self.ring()).filter(|node| *node != self.settings.me)
    }

    /// Sends a query now. The future returns the results of the peers that answer.
    pub(crate) fn ask_peers(
        &self,
        mut peers: Vec<NodeId>,
        query: ClientQuery,
    ) -> impl Future<Output = Vec<QueryResult>> + use<> {
        let (sender, results) = oneshot::channel();
        if let Some(id) = self.queries.peers.borrow_mut().begin(&mut peers) {
            self.queries.open.borrow_mut().insert(id.n, (Vec::new(), sender));
            self.node.clients.send.do_send(SendToPeers(peers, AskClients { id, query }.into()));
        }
        async { results.await.unwrap_or_default() }
    }

    /// Like [`Shared::ask_peers`], but returns the sum of the counts.
    pub(crate) fn count_at_peers(
        &self,
        peers: Vec<NodeId>,
        query: ClientQuery,
    ) -> impl Future<Output = u64> + use<> {
        let results = self.ask_peers(peers, query);
        async { results.await.iter().fold(0, |sum, result| result.count.saturating_add(sum)) }
    }

    /// Sends a query whose results are not needed.
    pub(crate) fn tell_peers(&self, peers: Vec<NodeId>, query: ClientQuery) {
        if !peers.is_empty() {
            let id = self.queries.peers.borrow().ping_id();
            self.node.clients.send.do_send(SendToPeers(peers, AskClients { id, query }.into()));
        }
    }

    /// Fetches a listing from each peer, page by page. `query` gets the last row of the previous
    /// page. The first error of a peer or of `add` ends all listings.
    pub(crate) async fn list_at_peers(
        &self,
        peers: Vec<NodeId>,
        query: impl Fn(Option<(Value, u64)>) -> ClientQuery,
        add: impl FnMut((Value, u64)) -> Result<(), String>,
    ) -> Result<(), String> {
        let (query, add) = (&query, &RefCell::new(add));
        let listings = peers.into_iter().map(|peer| async move {
            let mut last = None;
            while let Some(page) = self.ask_peers(vec![peer], query(last)).await.pop() {
                page.error.map_or(Ok(()), Err)?;
                last = page.rows.last().filter(|_| page.has_more).cloned();
                page.rows.into_iter().try_for_each(&mut *add.borrow_mut())?;
                if last.is_none() {
                    break;
                }
            }
            Ok(())
        });
        futures::future::try_join_all(listings).await.map(drop)
    }

    pub(super) fn tick_queries(&self) {
        let mut ended = Vec::new();
        self.queries.peers.borrow_mut().set_peers(self.topology.peer_ids(), &mut ended);
        let pings = self.queries.peers.borrow_mut().tick(&mut ended);
        self.queries.finish(&ended);
        self.tell_peers(pings, ClientQuery::Ping);
        // A peer that has died fails this query instead of a client's.
        let mut incarnations = self.queries.incarnations.borrow_mut();
        let has_changed = |peer: &NodeId| {
            let now = self.topology.reachable(*peer).map(|peer| peer.status.incarnation);
            incarnations.insert(*peer, now).flatten() != now
        };
        let changed: Vec<_> = self.topology.peer_ids().filter(has_changed).collect();
        changed.iter().for_each(|peer| self.pubsub.log.borrow_mut().acknowledge(*peer, None));
        drop(self.ask_peers(changed, ClientQuery::Ping));
    }
}

/// Takes rows until they reach `max` bytes.
pub(crate) fn page_of(mut rows: impl Iterator<Item = (Value, u64)>, max: usize) -> QueryResult {
    let (mut page, mut bytes) = (QueryResult::default(), 0);
    while bytes < max
        && let Some(row) = rows.next()
    {
        bytes += row.0.len() + ROW_OVERHEAD;
        page.rows.push(row);
    }
    QueryResult { has_more: rows.next().is_some(), ..page }
}

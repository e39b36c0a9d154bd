//! Messages from other nodes for the client front end, and this node's results of their queries.

use super::{
    Shared,
    peer_queries::{QUERY_BYTES, page_of},
    unblock::UnblockReason,
};
use simpledynamo_actors::messages::SendToPeers;
use simpledynamo_protocol::{
    clients::TICK,
    message::{
        AskClients, ClientFilter, ClientQuery, ClientsAnswer, Envelope, Message, News, QueryResult,
        Referral, Topic,
    },
    ring::NodeId,
};
use std::{ops::Bound, sync::Arc};
use tokio::{
    sync::broadcast::error::RecvError,
    time::{MissedTickBehavior, interval},
};

/// How many messages are handled before other tasks get a turn.
const MESSAGES_PER_TURN: usize = 1_024;

impl Shared {
    /// Runs until the node stops. A buffer that overflows loses its oldest messages, as a link may.
    pub(crate) async fn receive_peer_messages(&self) {
        tokio::join!(self.receive_envelopes(), self.receive_notifications(), self.run_ticks());
    }

    async fn receive_envelopes(&self) {
        let mut inbound = self.node.clients.inbound.subscribe();
        while let first @ (Ok(_) | Err(RecvError::Lagged(_))) = inbound.recv().await {
            let more = std::iter::from_fn(|| inbound.try_recv().ok());
            for envelope in first.into_iter().chain(more).take(MESSAGES_PER_TURN) {
                self.receive(Arc::unwrap_or_clone(envelope));
            }
            tokio::task::yield_now().await;
        }
    }

    async fn receive_notifications(&self) {
        let mut notifications = self.node.notifications.subscribe();
        while let news @ (Ok(_) | Err(RecvError::Lagged(_))) = notifications.recv().await {
            news.into_iter().for_each(|news| self.receive_news(news));
        }
    }

    async fn run_ticks(&self) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.tick_queries();
            self.tick_tracking();
        }
    }

    fn receive(&self, Envelope { from, message, .. }: Envelope) {
        match message {
            Message::Referral(referral) => {
                if let Referral::Primaries(host, read) = &referral {
                    self.topology.mark_stale(&self.clients, *host, read);
                }
                self.topology.note_referral(referral);
            }
            Message::Returns(report) => self.topology.note_returns(from, report),
            Message::News(news) => self.receive_news(news),
            Message::AskClients(AskClients { id, query }) => {
                self.queries.peers.borrow_mut().asked(from, id);
                let answer = ClientsAnswer { id, result: self.answer(from, query) };
                self.node.clients.send.do_send(SendToPeers(vec![from], answer.into()));
            }
            Message::ClientsAnswer(answer) => self.queries.receive(from, answer),
            Message::Changes(changes) => self.receive_changes(from, changes),
            _ => {}
        }
    }

    fn receive_news(&self, News { topic, name, body }: News) {
        match topic {
            Topic::Channel | Topic::Shard => {
                self.pubsub.deliver(&self.topology, topic == Topic::Shard, &name, Some(&body));
            }
            Topic::Written => self.waiters.wake(&name),
            Topic::Awaited => self.waiters.on_announcement(&name, &body),
        }
    }

    /// The asking node has checked the permissions of its client.
    fn answer(&self, from: NodeId, query: ClientQuery) -> QueryResult {
        let count = match query {
            ClientQuery::Ping => 0,
            ClientQuery::Publish { is_sharded, channel, body } => {
                self.pubsub.deliver(&self.topology, is_sharded, &channel, body.as_ref())
            }
            ClientQuery::CountSubscribers { kind, names } => {
                let counts = names.into_iter().map(|name| {
                    let count = self.pubsub.subscribers_of(kind, &name);
                    (name, count)
                });
                return page_of(counts.filter(|(_, count)| *count > 0), usize::MAX);
            }
            ClientQuery::ListSubscribed { kind, pattern, after } => {
                return self.pubsub.list(kind, pattern.as_deref(), after.as_deref(), QUERY_BYTES);
            }
            ClientQuery::List { filter, after } => {
                return self.list_clients(&filter, after, QUERY_BYTES);
            }
            ClientQuery::Kill(filter) => {
                self.close_connections(None, |session| session.matches(&filter)).0 as u64
            }
            ClientQuery::Unblock { id, with_error } => self.unblock_client(id, with_error).into(),
            ClientQuery::Invalidate { id, user, messages } => {
                self.deliver_redirected(id, user.as_deref(), &messages).into()
            }
            ClientQuery::FlushCaches => {
                self.flush_caches();
                0
            }
            ClientQuery::Filter(update) => {
                self.channel_filters.peers.borrow_mut().apply(from, update).into()
            }
        };
        QueryResult { count, ..QueryResult::default() }
    }

    /// Returns this node's lines of `CLIENT LIST` with ids above `after`, up to `max` bytes.
    pub(crate) fn list_clients(
        &self,
        filter: &ClientFilter,
        after: u64,
        max: usize,
    ) -> QueryResult {
        let clients = self.clients.borrow();
        let later = clients.range((Bound::Excluded(after), Bound::Unbounded));
        let shown = later.filter(|(_, session)| session.matches(filter));
        page_of(shown.map(|(id, session)| (session.describe().into_bytes().into(), *id)), max)
    }

    /// Returns whether this node has the client, and the client was blocked.
    pub(crate) fn unblock_client(&self, id: u64, with_error: bool) -> bool {
        let how = if with_error { UnblockReason::Error } else { UnblockReason::Timeout };
        self.clients.borrow().get(&id).is_some_and(|session| session.unblocker.unblock(how))
    }
}

//! Sends notifications for clients and job workers. In a large ring they go only to the nodes with
//! an [interest](simpledynamo_protocol::clients::interests) in them.

use super::Membership;
use crate::{
    flow::Cause,
    messages::{Broadcast, Liveness, Notify, SendToPeers},
};
use actix::{Context, Handler};
use simpledynamo_data::entity::jobs;
use simpledynamo_protocol::{
    message::{Message, News, Topic, status::FORMAT_RING},
    record::{Key, Value},
    ring::NodeId,
};

impl Membership {
    fn send_to(&self, nodes: impl IntoIterator<Item = NodeId>, message: &Message) {
        for peer in nodes.into_iter().filter(|node| *node != self.own.id) {
            self.deps.bridge.send(peer, message, Cause::NONE);
        }
    }

    /// Tells a peer for which jobs this node has functions. The body is this node's incarnation.
    pub(super) fn announce_jobs(&self, peer: NodeId) {
        for name in &self.own_jobs {
            let body = Value::from(&self.own.incarnation.to_le_bytes()[..]);
            self.send_to([peer], &News { topic: Topic::Awaited, name: name.clone(), body }.into());
        }
    }

    /// Notes the interest that an `Awaited` of this node or of a peer expresses.
    pub(super) fn note_interest(&mut self, from: NodeId, news: News) {
        if let Some((name, "")) = jobs::names(&news.name) {
            if let Ok(incarnation) = news.body[..].try_into() {
                self.interests.add_worker(name, from, u64::from_le_bytes(incarnation));
            }
            return;
        }
        let (key, now) = (Key::from(&news.name[..]), self.exchange.now());
        let range = self.ring.locate(&key);
        if !self.ring.is_large() || !range.is_voter(self.own.id) {
            return;
        }
        self.interests.watch(now, &key, from);
        self.deps.watched.watch(key.clone(), !news.body.is_empty());
        if !news.body.is_empty() && range.replicas.first() == Some(&self.own.id) {
            let others = self.interests.watchers(now, &key).into_iter();
            self.send_to(others.filter(|it| *it != from && !range.is_voter(*it)), &news.into());
        }
    }

    /// The nodes that need a notification of this node. `None` stands for all.
    fn recipients(&mut self, news: &News) -> Option<Vec<NodeId>> {
        let peers = self.exchange.peers();
        if !self.ring.is_large() || !peers.all_support(FORMAT_RING) {
            return None;
        }
        let key = Key::from(&news.name[..]);
        if news.topic == Topic::Awaited {
            return Some(self.ring.locate(&key).voters().collect());
        }
        let Some((name, _)) = jobs::names(&key) else {
            return Some(self.interests.watchers(self.exchange.now(), &key));
        };
        let is_running = |node, incarnation| {
            self.liveness.get(&node).is_none_or(|it| *it == Liveness::Trusted)
                && peers.of(node).is_some_and(|it| it.status.incarnation == incarnation)
        };
        self.interests.next_worker(name, is_running).map(|worker| vec![worker])
    }
}

impl Handler<Notify> for Membership {
    type Result = ();

    fn handle(&mut self, Notify(news): Notify, ctx: &mut Context<Self>) {
        self.refresh_ring(ctx);
        if news.topic == Topic::Awaited {
            if let Some((_, "")) = jobs::names(&news.name) {
                self.own_jobs.insert(news.name);
                return self.peers().for_each(|peer| self.announce_jobs(peer));
            }
            self.note_interest(self.own.id, news.clone());
        }
        let recipients = self.recipients(&news).unwrap_or_else(|| self.peers().collect());
        self.send_to(recipients, &news.into());
    }
}

impl Handler<Broadcast> for Membership {
    type Result = ();

    fn handle(&mut self, Broadcast(news): Broadcast, _: &mut Context<Self>) {
        self.send_to(self.peers(), &news.into());
    }
}

impl Handler<SendToPeers> for Membership {
    type Result = ();

    fn handle(&mut self, SendToPeers(peers, message): SendToPeers, _: &mut Context<Self>) {
        self.send_to(peers, &message);
    }
}

//! Sends notifications for clients and job workers. In a large ring they go only to the nodes with
//! an [interest](simpledynamo_protocol::clients::interests) in them.

use super::Membership;
use crate::{
    flow::Cause,
    messages::{AddJobWorker, Broadcast, Liveness, OfferJob, RouteNotification, SendToPeers},
};
use actix::{Context, Handler};
use simpledynamo_data::entity::jobs;
use simpledynamo_protocol::{
    clients::announcement::Announcement,
    message::{DataFormat, Message, News, Topic},
    record::{Key, Value},
    ring::NodeId,
};

fn news(topic: Topic, name: &[u8], body: Value) -> Message {
    News { topic, name: name.into(), body }.into()
}

impl Membership {
    fn send_to(&self, nodes: impl IntoIterator<Item = NodeId>, message: &Message) {
        for peer in nodes.into_iter().filter(|node| *node != self.own.id) {
            self.deps.bridge.send(peer, message, Cause::NONE);
        }
    }

    /// Whether notifications go only to the nodes that need them.
    fn routes_notifications(&self) -> bool {
        let peers = self.exchange.peers();
        self.ring.is_large() && peers.all_read_now(DataFormat::Ring)
    }

    fn is_trusted(&self, node: NodeId) -> bool {
        self.liveness.get(&node) != Some(&Liveness::Suspected)
    }

    /// Tells a peer for which jobs this node has functions. The body is this node's incarnation.
    pub(super) fn announce_jobs(&self, peer: NodeId) {
        for name in &self.own_jobs {
            let body = Value::from(&self.own.incarnation.to_le_bytes()[..]);
            self.send_to([peer], &news(Topic::Awaited, jobs::address(name).as_bytes(), body));
        }
    }

    /// Handles an `Awaited` of this node or of a peer.
    pub(super) fn note_interest(&mut self, from: NodeId, News { name, body, .. }: &News) {
        if let (Some((name, "")), Ok(incarnation)) = (jobs::names(name), body[..].try_into()) {
            return self.workers.add(name, from, u64::from_le_bytes(incarnation));
        }
        if !self.routes_notifications() {
            return;
        }
        let (key, now) = (Key::from(&name[..]), self.exchange.now());
        let (range, announcement) = (self.ring.locate(&key), Announcement::decode(body));
        let is_relayed = announcement.as_ref().is_some_and(|it| it.node != from);
        if is_relayed || !range.is_voter(self.own.id) {
            return;
        }
        let is_new = self.interests.note(now, &key, from, announcement.as_ref());
        if announcement.is_none() {
            return;
        }
        if is_new {
            self.deps.watched.add_awaited(key.clone());
            // The key may have been written before its watch began.
            self.send_to([from], &news(Topic::Written, name, "".into()));
        }
        if range.replicas.iter().find(|node| self.is_trusted(**node)) != Some(&self.own.id) {
            return;
        }
        // The replicas get all announcements directly.
        let others = self.interests.waiting_nodes(now, &key).into_iter();
        let others = others.filter(|node| *node != from && !range.is_voter(*node));
        self.send_to(others, &news(Topic::Awaited, name, body.clone()));
        if is_new && !range.is_voter(from) {
            for earlier in self.interests.announcements(now, &key).filter(|it| it.node != from) {
                self.send_to([from], &news(Topic::Awaited, name, earlier.encode()));
            }
        }
    }

    pub(super) fn sweep_interests(&mut self) {
        self.deps.watched.remove_awaited(&self.interests.sweep(self.exchange.now()));
    }
}

impl Handler<RouteNotification> for Membership {
    type Result = ();

    fn handle(&mut self, RouteNotification(news): RouteNotification, ctx: &mut Context<Self>) {
        self.refresh_ring(ctx);
        let key = Key::from(&news.name[..]);
        let recipients = if !self.routes_notifications() {
            self.peers().collect()
        } else if news.topic == Topic::Awaited {
            self.note_interest(self.own.id, &news);
            self.ring.locate(&key).voters().collect()
        } else {
            self.interests.waiting_nodes(self.exchange.now(), &key)
        };
        self.send_to(recipients, &news.into());
    }
}

impl Handler<AddJobWorker> for Membership {
    type Result = ();

    fn handle(&mut self, AddJobWorker(names): AddJobWorker, _: &mut Context<Self>) {
        self.own_jobs.extend(names);
        *self.deps.node.metrics.job_names.lock() = self.own_jobs.iter().cloned().collect();
        self.peers().for_each(|peer| self.announce_jobs(peer));
    }
}

impl Handler<OfferJob> for Membership {
    type Result = ();

    fn handle(&mut self, OfferJob(key): OfferJob, _: &mut Context<Self>) {
        let name = jobs::names(&key).filter(|_| self.routes_notifications());
        let is_running = |node, incarnation| {
            let status = self.exchange.peers().of(node);
            self.liveness.get(&node) != Some(&Liveness::Suspected)
                && status.is_some_and(|it| it.status.incarnation == incarnation)
        };
        let offer = news(Topic::Written, &key, "".into());
        match name.and_then(|(name, _)| self.workers.pick(name, is_running)) {
            Some(worker) => self.send_to([worker], &offer),
            None => self.send_to(self.peers(), &offer),
        }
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

//! Notifier: carries pub/sub messages, wake-ups and job offers to other nodes. In a large ring, a
//! notification goes only to the nodes with an [interest](Interests) in it.
//!
//! [`Broadcast`] and [`SendToPeers`] share this mailbox, which keeps them in order.

use crate::{
    bridge::BridgeHandle,
    common::{context::NodeContext, peer_status::PeerStatuses},
    flow::Cause,
    messages::{
        AddJobWorker, Broadcast, DECLINED_JOB, FromNode, Liveness, LivenessChanged, OfferJob,
        PeerConnected, RouteNotification, SendToPeers,
    },
    replica::{timer_index::TimerIndex, watchers::WatchedKeys},
};
use actix::{Actor, AsyncContext, Context, Handler};
use simpledynamo_data::entity::jobs;
use simpledynamo_protocol::{
    clients::{
        announcement::Announcement,
        interests::{Interests, JobWorkers, WorkersByName},
    },
    message::{Message, News, Topic},
    record::{Key, Value},
    ring::{NodeId, Ring},
};
use std::{collections::BTreeSet, time::Duration};
use tokio::sync::watch;

/// How often expired interests are removed.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// No node has this incarnation, so its announcement withdraws a worker.
const WITHDRAWN: u64 = 0;

pub(crate) struct Notifier {
    node: NodeContext,
    bridge: BridgeHandle,
    peers: PeerStatuses,
    watched: WatchedKeys,
    ring: Ring,
    /// The outbox reads them, too.
    suspected: watch::Sender<BTreeSet<NodeId>>,
    interests: Interests,
    workers: JobWorkers,
    running_workers: watch::Sender<WorkersByName>,
    due: TimerIndex,
    /// The names of the jobs for which this node has functions.
    own_jobs: BTreeSet<String>,
}

fn news(topic: Topic, name: &[u8], body: Value) -> Message {
    News { topic, name: name.into(), body }.into()
}

fn is_decline(name: &[u8], body: &[u8]) -> bool {
    jobs::is_job(name) && body == DECLINED_JOB.as_bytes()
}

impl Notifier {
    pub(crate) fn new(
        node: NodeContext,
        bridge: BridgeHandle,
        peers: PeerStatuses,
        watched: WatchedKeys,
        running_workers: watch::Sender<WorkersByName>,
        suspected: watch::Sender<BTreeSet<NodeId>>,
        due: TimerIndex,
    ) -> Notifier {
        Notifier {
            ring: node.ring.get(),
            node,
            bridge,
            peers,
            watched,
            suspected,
            interests: Interests::default(),
            workers: JobWorkers::default(),
            running_workers,
            due,
            own_jobs: BTreeSet::new(),
        }
    }

    fn refresh_ring(&mut self) {
        if self.node.ring.refresh(&mut self.ring) {
            // The membership actor may not have seen this map yet.
            self.bridge.add_peers(&self.ring);
        }
    }

    fn send_to(&self, nodes: impl IntoIterator<Item = NodeId>, message: &Message) {
        for peer in nodes.into_iter().filter(|node| *node != self.node.me) {
            self.bridge.send(peer, message, Cause::NONE);
        }
    }

    /// Whether notifications go only to the nodes that need them.
    fn routes_notifications(&self) -> bool {
        self.ring.is_large()
    }

    /// Tells a peer for which jobs this node has functions.
    fn announce_jobs(&self, peer: NodeId, incarnation: u64) {
        for name in &self.own_jobs {
            let body = Value::from(&incarnation.to_le_bytes()[..]);
            self.send_to([peer], &news(Topic::Awaited, jobs::address(name).as_bytes(), body));
        }
    }

    /// Passes the running workers to the outbox.
    fn publish_workers(&self) {
        let running = self.workers.running(|node, incarnation| {
            if node == self.node.me {
                return incarnation == self.node.incarnation;
            }
            let status = self.peers.of(node);
            !self.suspected.borrow().contains(&node)
                && status.is_some_and(|it| it.status.incarnation == incarnation)
        });
        if *self.running_workers.borrow() != running {
            self.running_workers.send_replace(running);
        }
    }

    /// Handles an `Awaited` of this node or of a peer.
    fn note_interest(&mut self, from: NodeId, News { name, body, .. }: &News) {
        if let (Some((name, "")), Ok(incarnation)) = (jobs::names(name), body[..].try_into()) {
            self.workers.add(name, from, u64::from_le_bytes(incarnation));
            return self.publish_workers();
        }
        if is_decline(name, body) {
            return self.due.decline(Key::from(&name[..]));
        }
        if !self.routes_notifications() {
            return;
        }
        let (key, now) = (Key::from(&name[..]), self.node.clock.mono());
        let (range, announcement) = (self.ring.locate_client_key(&key), Announcement::decode(body));
        let is_relayed = announcement.as_ref().is_some_and(|it| it.node != from);
        if is_relayed || !range.is_voter(self.node.me) {
            return;
        }
        let is_new = self.interests.note(now, &key, from, announcement.as_ref());
        if announcement.is_none() {
            return;
        }
        if is_new {
            self.watched.add_awaited(key.clone());
            // The key may have been written before its watch began.
            self.send_to([from], &news(Topic::Written, name, "".into()));
        }
        if range.replicas.iter().find(|node| !self.suspected.borrow().contains(node))
            != Some(&self.node.me)
        {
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
}

impl Actor for Notifier {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(SWEEP_EVERY, |notifier, _| {
            notifier.watched.remove_awaited(&notifier.interests.sweep(notifier.node.clock.mono()));
            // A peer's status may arrive after its announcement.
            notifier.publish_workers();
        });
    }
}

impl Handler<PeerConnected> for Notifier {
    type Result = ();

    fn handle(&mut self, PeerConnected(peer): PeerConnected, _: &mut Context<Self>) {
        self.announce_jobs(peer.id, self.node.incarnation);
    }
}

impl Handler<LivenessChanged> for Notifier {
    type Result = ();

    fn handle(&mut self, changed: LivenessChanged, _: &mut Context<Self>) {
        self.suspected.send_if_modified(|suspected| match changed.liveness {
            Liveness::Suspected => suspected.insert(changed.node),
            _ => suspected.remove(&changed.node),
        });
        self.publish_workers();
    }
}

impl Handler<FromNode> for Notifier {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, _: &mut Context<Self>) {
        self.refresh_ring();
        if let Message::News(news) = message {
            self.note_interest(from, &news);
        }
    }
}

impl Handler<RouteNotification> for Notifier {
    type Result = ();

    fn handle(&mut self, RouteNotification(news): RouteNotification, _: &mut Context<Self>) {
        self.refresh_ring();
        let key = Key::from(&news.name[..]);
        let recipients = if !self.routes_notifications() && !is_decline(&news.name, &news.body) {
            self.ring.nodes().collect()
        } else if news.topic == Topic::Awaited {
            self.note_interest(self.node.me, &news);
            self.ring.locate_client_key(&key).voters().collect()
        } else {
            self.interests.waiting_nodes(self.node.clock.mono(), &key)
        };
        self.send_to(recipients, &news.into());
    }
}

impl Handler<AddJobWorker> for Notifier {
    type Result = ();

    fn handle(&mut self, AddJobWorker(names): AddJobWorker, _: &mut Context<Self>) {
        self.refresh_ring();
        let is_withdrawal = names.is_empty();
        let incarnation = if is_withdrawal { WITHDRAWN } else { self.node.incarnation };
        self.own_jobs.extend(names);
        self.ring.nodes().for_each(|peer| self.announce_jobs(peer, incarnation));
        for name in &self.own_jobs {
            self.workers.add(name, self.node.me, incarnation);
        }
        if is_withdrawal {
            self.own_jobs.clear();
        } else {
            *self.node.metrics.job_names.lock() = self.own_jobs.iter().cloned().collect();
        }
        self.publish_workers();
    }
}

impl Handler<OfferJob> for Notifier {
    type Result = ();

    fn handle(&mut self, OfferJob(key): OfferJob, _: &mut Context<Self>) {
        self.refresh_ring();
        self.send_to(self.ring.nodes(), &news(Topic::Written, &key, "".into()));
    }
}

impl Handler<Broadcast> for Notifier {
    type Result = ();

    fn handle(&mut self, Broadcast(news): Broadcast, _: &mut Context<Self>) {
        self.refresh_ring();
        self.send_to(self.ring.nodes(), &news.into());
    }
}

impl Handler<SendToPeers> for Notifier {
    type Result = ();

    fn handle(&mut self, SendToPeers(peers, message): SendToPeers, _: &mut Context<Self>) {
        self.send_to(peers, &message);
    }
}

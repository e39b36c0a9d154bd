//! Lease supervision: executes the decisions of the [lease table](super::lease_table).

use super::{
    Outbox, Turn,
    lease_table::{Expiry, HolderStatus, LeaseAction, LeaseTable, Surroundings},
};
use crate::{
    broken::{Rule, is_broken},
    entity::lease_reminder::LeaseReminder,
    execution::Executor,
};
use futures::future::join;
use simpledynamo_data::entity::leases::{LeaseExpiry, LeaseReply, LeaseRequest, ObservedLease};
use simpledynamo_protocol::{record::Key, ring::NodeId};
use std::{cell::RefCell, rc::Rc, time::Duration};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

const TICK: Duration = Duration::from_millis(50);

impl Outbox {
    pub(super) async fn serve_leases(self: Rc<Self>) {
        join(self.supervise_leases(), self.forward_claims()).await;
    }

    async fn supervise_leases(self: &Rc<Self>) {
        let table = Rc::new(RefCell::new(LeaseTable::new(self.me)));
        loop {
            if table.borrow().is_empty() {
                self.due.leases().changed().await;
            }
            let began = Instant::now();
            sleep(TICK).await;
            let mut leases = table.borrow_mut();
            for (key, header) in self.due.leases().take_changes() {
                leases.update(key, header.as_ref().map(ObservedLease::all_of).unwrap_or_default());
            }
            // A longer tick is a pause of this node, in which it could see no renewal.
            for action in leases.tick(began.elapsed().min(2 * TICK), &**self) {
                match action {
                    LeaseAction::Probe(node) if self.replicas.ring.get().node(node).is_none() => {}
                    LeaseAction::Probe(node) => self.replicas.check(node),
                    LeaseAction::Remind(reminder) => self.remind(&reminder),
                    LeaseAction::Expire(expiry) => {
                        spawn_local(self.clone().expire(expiry, table.clone()));
                    }
                }
            }
        }
    }

    async fn expire(self: Rc<Self>, expiry: Expiry, table: Rc<RefCell<LeaseTable>>) {
        let Expiry { key, job, request, .. } = &expiry;
        let executor = Executor::new(&self.transactions, self.context(Turn::default())).admitted();
        let outcome = executor.execute_on_key(key, request.command(key, job)).await;
        if is_broken(Rule::ExpiryConditional)
            && let LeaseRequest::Revoke(seen) = *request
        {
            let renewed = LeaseRequest::Revoke(LeaseExpiry { renewals: seen.renewals + 1, ..seen });
            let _ = executor.execute_on_key(key, renewed.command(key, job)).await;
        }
        table.borrow_mut().end_expiry(&expiry, outcome.ok().and_then(LeaseReply::read).is_some());
    }

    async fn forward_claims(&self) {
        loop {
            for (key, id) in self.claims.next_foreign().await {
                self.remind(&LeaseReminder { key, id });
            }
        }
    }

    fn remind(&self, reminder: &LeaseReminder) {
        if !is_broken(Rule::HoldersReminded) {
            self.notifier.notify_node(reminder.to_news(), self.me, NodeId(reminder.id.node));
        }
    }
}

impl Surroundings for Outbox {
    fn holder(&self, node: NodeId) -> HolderStatus {
        if node == self.me {
            return HolderStatus { incarnation: self.incarnation, ..HolderStatus::default() };
        }
        HolderStatus {
            incarnation: self.peers.of(node).map_or(0, |peer| peer.status.incarnation),
            is_suspected: self.replicas.suspected.borrow().contains(&node),
            received: self.peers.received().get(&node).copied().unwrap_or(0),
        }
    }

    fn suspects_other_than(&self, node: NodeId) -> bool {
        self.replicas.suspected.borrow().iter().any(|other| *other != node)
    }

    fn delay(&self, key: &Key) -> Option<Duration> {
        Some(self.replicas.stagger() * self.replicas.rank(key)?)
    }
}

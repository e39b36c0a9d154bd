//! Delivery of invalidations: to the tracking connection, or to the one that it redirects to.

use super::client::{Invalidation, TrackingMode};
use crate::state::{Session, Shared, peer_queries::QUERY_BYTES};
use simpledynamo_data::{
    frame::{Frame, Protocol},
    value::Value,
};
use simpledynamo_protocol::{message::ClientQuery, ring::NodeId};
use std::{collections::BTreeMap, rc::Rc};

/// The channel that invalidations name in RESP2.
const CHANNEL: &str = "__redis__:invalidate";

/// The keys of one message. `None` stands for all keys.
type InvalidatedKeys = Option<Vec<Value>>;

/// As in Redis, a message has one key, or in broadcast mode the keys of one prefix.
fn messages(released: Vec<Invalidation>, mode: TrackingMode) -> Vec<InvalidatedKeys> {
    let keys = released.into_iter().map(|it| Some((it.name?, it.prefix_length)));
    let Some(keys) = keys.collect::<Option<Vec<_>>>() else { return vec![None] };
    if mode != TrackingMode::Broadcast {
        return keys.into_iter().map(|(name, _)| Some(vec![name])).collect();
    }
    let (mut messages, mut last) = (Vec::<Vec<Value>>::new(), (None, 0));
    for (name, length) in &BTreeMap::from_iter(keys) {
        let prefix = name.get(..*length);
        match messages.last_mut() {
            Some(names) if last.0 == prefix && last.1 < QUERY_BYTES => names.push(name.clone()),
            _ => {
                messages.push(vec![name.clone()]);
                last = (prefix, 0);
            }
        }
        last.1 += name.len();
    }
    messages.into_iter().map(Some).collect()
}

impl Session {
    /// The user that the target of this connection's redirection must have. A restricted user must
    /// not send messages to the connections of other users.
    pub(crate) fn redirect_user(&self) -> Option<Value> {
        (!self.user.is_unrestricted()).then(|| self.user.name()[..].into())
    }

    fn push_invalidations(&self, messages: &[InvalidatedKeys]) {
        for keys in messages {
            let keys = keys.as_ref().map(|keys| keys.iter().cloned().map(Frame::Bulk).collect());
            let parts = match self.protocol {
                Protocol::Resp3 => {
                    vec![Frame::text("invalidate"), keys.map_or(Frame::Nil, Frame::Array)]
                }
                Protocol::Resp2 if self.inbox.is_subscribed() => {
                    let keys = keys.map_or(Frame::NilArray, Frame::Array);
                    vec![Frame::text("message"), Frame::text(CHANNEL), keys]
                }
                // The client would mistake the message for a reply.
                Protocol::Resp2 => return,
            };
            self.inbox.put(Frame::Push(parts));
        }
    }

    fn report_broken_redirect(&self, target: u64) {
        if self.tracking.options.get().is_none_or(|options| options.redirect != Some(target)) {
            return;
        }
        self.tracking.is_redirect_broken.set(true);
        if self.protocol == Protocol::Resp3 {
            let parts = vec![Frame::text("tracking-redir-broken"), Frame::count(target)];
            self.inbox.put(Frame::Push(parts));
        }
    }
}

impl Shared {
    /// Delivers the invalidations that wait for at most `answered` commands of the connection.
    pub(crate) fn release_invalidations(self: &Rc<Self>, session: &Session, answered: u64) {
        let Some(options) = session.tracking.options.get() else { return };
        let released = self.tracking.accounting(&session.tracking, |it| it.release(answered));
        if released.is_empty() {
            return;
        }
        let messages = messages(released, options.mode);
        let Some(target) = options.redirect else {
            if session.protocol == Protocol::Resp3 {
                session.push_invalidations(&messages);
            }
            return;
        };
        if let Some(peer) = self.peer_of_client(target) {
            self.forward(session, (peer, target), messages);
        } else if !self.deliver_redirected(target, session.redirect_user().as_deref(), &messages) {
            session.report_broken_redirect(target);
        }
    }

    /// Returns whether this node has a connection with that id, and with `user` if one is given.
    pub(crate) fn deliver_redirected(
        &self,
        id: u64,
        user: Option<&[u8]>,
        messages: &[InvalidatedKeys],
    ) -> bool {
        let clients = self.clients.borrow();
        let target = clients.get(&id).filter(|it| user.is_none_or(|user| it.user.name() == user));
        target.map(|target| target.push_invalidations(messages)).is_some()
    }

    /// Sends invalidations to a connection of another node. If that node does not confirm them, a
    /// flush might not reach it either. The tracking connection is then closed, which makes its
    /// client flush the cache.
    fn forward(
        self: &Rc<Self>,
        session: &Session,
        (peer, target): (NodeId, u64),
        messages: Vec<InvalidatedKeys>,
    ) {
        let query = ClientQuery::Invalidate { id: target, user: session.redirect_user(), messages };
        let (results, shared, id) =
            (self.ask_peers(vec![peer], query), Rc::clone(self), session.id);
        tokio::task::spawn_local(async move {
            let result = results.await.pop();
            let clients = shared.clients.borrow();
            let Some(session) = clients.get(&id) else { return };
            match result {
                Some(result) if result.count > 0 => {}
                Some(_) => session.report_broken_redirect(target),
                None => {
                    let client = session.endpoints.peer;
                    shared.log_limits.closed.warn(|| {
                        format!("client {client} closed: node {peer} did not confirm invalidations")
                    });
                    session.inbox.close_gracefully();
                }
            }
        });
    }
}

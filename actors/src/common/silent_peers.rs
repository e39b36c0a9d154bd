//! Silent peers: a message may have stopped one, and its client may send it to this node next.
//!
//! No other node knows that message, so all messages need a dry run. A peer that answers again in
//! the same incarnation was not stopped.

use parking_lot::Mutex;
use simpledynamo_data::entity::{EntityTypes, Waiter};
use simpledynamo_protocol::ring::NodeId;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// How long a client may take to send a message again.
const RESEND_TIME: Duration = Duration::from_secs(10);

static SILENCES: Mutex<Silences> = Mutex::new(Silences(BTreeMap::new()));
/// Saves most messages the lock.
static IS_ANY_SILENT: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy)]
pub(crate) enum PeerEvent {
    Suspected,
    Answered,
    Restarted,
}

/// By the node of this process, and its peer.
struct Silences(BTreeMap<(NodeId, NodeId), Silence>);

struct Silence {
    until: Instant,
    /// Whether the peer has answered since.
    has_answered: bool,
    has_restarted: bool,
}

impl Silences {
    fn note(&mut self, now: Instant, link: (NodeId, NodeId), event: PeerEvent) {
        self.0.retain(|_, silence| silence.until > now);
        match (event, self.0.get_mut(&link)) {
            (PeerEvent::Suspected, earlier) => {
                let until = now + RESEND_TIME;
                let has_restarted = earlier.is_some_and(|it| it.has_restarted);
                self.0.insert(link, Silence { until, has_answered: false, has_restarted });
            }
            (PeerEvent::Answered, Some(silence)) => silence.has_answered = true,
            (PeerEvent::Restarted, Some(silence)) => silence.has_restarted = true,
            (PeerEvent::Answered | PeerEvent::Restarted, None) => {}
        }
    }

    fn is_wary(&self, now: Instant) -> bool {
        self.0.values().any(|it| it.until > now && (!it.has_answered || it.has_restarted))
    }
}

/// Handles an event on the `link` from a node of this process to its peer.
pub(crate) fn note(entities: EntityTypes, link: (NodeId, NodeId), event: PeerEvent) {
    // The suspicions of a simulated node must not make the real nodes of its process fork.
    if entities.waiter() == Waiter::Unlimited {
        return;
    }
    let mut silences = SILENCES.lock();
    silences.note(Instant::now(), link, event);
    IS_ANY_SILENT.store(true, Relaxed);
}

/// Whether all messages need a dry run.
pub(crate) fn is_wary(now: Instant) -> bool {
    IS_ANY_SILENT.load(Relaxed) && {
        let silences = SILENCES.lock();
        IS_ANY_SILENT.store(silences.is_wary(now), Relaxed);
        silences.is_wary(now)
    }
}

#[cfg(test)]
mod tests {
    use super::{PeerEvent::*, *};

    fn is_wary_after(events: &[(u32, PeerEvent)], wait: Duration) -> bool {
        let (mut silences, now) = (Silences(BTreeMap::new()), Instant::now());
        for (peer, event) in events {
            silences.note(now, (NodeId(1), NodeId(*peer)), *event);
        }
        silences.is_wary(now + wait)
    }

    #[test]
    fn only_a_peer_that_stays_silent_or_has_restarted_causes_dry_runs() {
        let soon = RESEND_TIME / 2;
        assert!(is_wary_after(&[(2, Suspected)], soon));
        assert!(!is_wary_after(&[(2, Suspected)], RESEND_TIME));
        assert!(!is_wary_after(&[(2, Suspected), (2, Answered)], Duration::ZERO));
        assert!(is_wary_after(&[(2, Suspected), (3, Suspected), (3, Answered)], soon));
        assert!(is_wary_after(&[(2, Suspected), (2, Restarted), (2, Answered)], soon));
        assert!(is_wary_after(&[(2, Suspected), (2, Answered), (2, Restarted)], soon));
        assert!(!is_wary_after(&[(2, Restarted)], Duration::ZERO));
    }
}

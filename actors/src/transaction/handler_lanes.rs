//! Back-pressure from the handler slots: batches of messages wait here before they read their keys.
//!
//! A batch that waited for a slot would hold a thread, a permit and perhaps a lease, and its reads
//! would go stale. So each *lane* starts only a window of batches, which grows while they get their
//! slots quickly, and shrinks otherwise. One slow type thus delays the others little.

use crate::common::handler_slots;
use simpledynamo_data::{entity, value::database::Database};
use simpledynamo_protocol::transaction::{TxnBody, TxnRequest};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};

/// A longer wait for a slot shrinks the window.
const SLOT_WAIT_MAX: Duration = Duration::from_millis(50);
/// The smallest window and that of a new lane, as multiples of the number of slots.
const WINDOW_MIN: usize = 2;
const WINDOW_FIRST: usize = 8;

/// A command, and an entity type.
type LaneName = (bytes::Bytes, String);

/// The lanes that have a batch.
#[derive(Default)]
pub(super) struct HandlerLanes(RefCell<BTreeMap<LaneName, Weak<Lane>>>);

pub(super) struct Lane {
    window: Cell<usize>,
    free: Arc<Semaphore>,
}

/// A batch's place in its window.
pub(super) struct LanePermit {
    lane: Rc<Lane>,
    permit: Option<OwnedSemaphorePermit>,
    pub(super) has_waited: bool,
    pub(super) slot_wait: Duration,
}

impl HandlerLanes {
    /// `None` unless the request runs supervised handlers.
    pub(super) fn of(&self, request: &TxnRequest) -> Option<Rc<Lane>> {
        let TxnBody::Args(args) = &request.body else { return None };
        if request.context.entities.waiter() == entity::Waiter::Unlimited
            || !request.is_for_entity()
        {
            return None;
        }
        // A delivery names its sender first.
        let names = request.keys.last().and_then(|key| entity::names(Database::of(key).1));
        let command = bytes::Bytes::copy_from_slice(args.first()?);
        Some(self.named((command, names.map(|(kind, _)| kind.to_owned()).unwrap_or_default())))
    }

    fn named(&self, name: LaneName) -> Rc<Lane> {
        let mut lanes = self.0.borrow_mut();
        lanes.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let window = WINDOW_FIRST * *handler_slots::COUNT;
            let lane = Rc::new(Lane { window: window.into(), free: Semaphore::new(window).into() });
            lanes.retain(|_, lane| lane.strong_count() > 0);
            lanes.insert(name, Rc::downgrade(&lane));
            lane
        })
    }
}

impl Lane {
    /// Waits in order of arrival. Returns `None` at the deadline.
    pub(super) async fn enter(self: Rc<Self>, deadline: Instant) -> Option<LanePermit> {
        let has_waited = self.free.available_permits() == 0;
        let permit = timeout_at(deadline, Arc::clone(&self.free).acquire_owned()).await.ok()?.ok();
        Some(LanePermit { lane: self, permit, has_waited, slot_wait: Duration::ZERO })
    }
}

impl Drop for LanePermit {
    fn drop(&mut self) {
        let Lane { window, free } = &*self.lane;
        if self.slot_wait <= SLOT_WAIT_MAX {
            if free.available_permits() == 0 {
                window.update(|it| it + 1);
                free.add_permits(1);
            }
        } else if window.get() > WINDOW_MIN * *handler_slots::COUNT
            && let Some(permit) = self.permit.take()
        {
            window.update(|it| it - 1);
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// Fills a lane's window, and ends these batches after they have waited so long for their slots.
    fn fill(lane: &Rc<Lane>, slot_wait: Duration) -> usize {
        let enter = || Rc::clone(lane).enter(Instant::now() + SLOT_WAIT_MAX);
        let enter = || tokio::task::unconstrained(enter()).now_or_never().flatten();
        let mut permits = Vec::from_iter(std::iter::from_fn(enter));
        permits.iter_mut().for_each(|it| it.slot_wait = slot_wait);
        permits.len()
    }

    #[tokio::test]
    async fn a_window_follows_the_waits_of_its_own_lane() {
        let lanes = HandlerLanes::default();
        let lane = |kind: &str| lanes.named(("entity|ask".into(), kind.to_owned()));
        let (slow, quick) = (lane("report"), lane("cart"));
        let first = WINDOW_FIRST * *handler_slots::COUNT;
        let windows = [(); 3].map(|()| fill(&slow, 2 * SLOT_WAIT_MAX));
        assert_eq!(
            windows,
            [first, WINDOW_MIN * *handler_slots::COUNT, WINDOW_MIN * *handler_slots::COUNT]
        );
        assert_eq!([(); 2].map(|()| fill(&quick, Duration::ZERO)), [first, first + 1]);
        drop(slow);
        assert_eq!(fill(&lane("report"), Duration::ZERO), first);
    }
}

//! The coordinators of a router, and which key each of them has.
//!
//! Most writes are for a key that has no coordinator, and to start and end an actor costs as much as a round. So once there
//! are as many coordinators as the limit says, such a key goes to an idle one that was not used lately. If all are at work,
//! a further one starts, and ends soon after the work has.

use crate::{
    common::maps::QuickMap,
    coordinator::{Coordinator, CoordinatorDeps, CoordinatorShared, DoorSign},
    messages::{FromNode, Retire, Wake},
};
use actix::{Actor, Addr};
use simpledynamo_protocol::{message::Message, record::Key, time::Time};
use std::{rc::Rc, time::Duration};

/// A coordinator ends when it was unused for this time: while it lives, it keeps its value in memory.
const IDLE_FOR: Duration = Duration::from_secs(2);
/// Coordinators among which an idle one is sought for a key.
const LOOKS: usize = 16;
/// Ticks in which all coordinators are considered for their end. If thousands ended at once, every request would wait for
/// some 6 to 20 ms.
const PASS_TICKS: usize = 256;

struct Desk {
    key: Key,
    coordinator: Addr<Coordinator>,
    sign: Rc<DoorSign>,
    /// When its last request came.
    asked: Time,
    /// It got a further request since it was last considered for another key.
    is_wanted: bool,
}

impl Desk {
    #[inline]
    fn send(&self, message: FromNode) {
        self.sign.unread.update(|unread| unread + 1);
        self.coordinator.do_send(message);
    }
}

pub(super) struct CoordinatorPool {
    ways: Rc<CoordinatorDeps>,
    pub(super) office: Rc<CoordinatorShared>,
    limit: usize,
    desks: Vec<Desk>,
    /// Each key's place among the desks.
    places: QuickMap<Key, usize>,
    /// The desk that was last considered for another key.
    reusing: usize,
    /// The desk that was last considered for its end.
    retiring: usize,
}

impl CoordinatorPool {
    pub(super) fn new(
        ways: Rc<CoordinatorDeps>,
        office: CoordinatorShared,
        limit: usize,
    ) -> CoordinatorPool {
        let (desks, places) = Default::default();
        CoordinatorPool {
            ways,
            office: Rc::new(office),
            limit,
            desks,
            places,
            reusing: 0,
            retiring: 0,
        }
    }

    /// Coordinators alive.
    pub(super) fn len(&self) -> usize {
        self.desks.len()
    }

    /// The coordinators that have something to do. The others wait for nobody and have counted no vote.
    pub(super) fn at_work(&self) -> impl Iterator<Item = &Addr<Coordinator>> {
        self.desks.iter().filter(|desk| !desk.sign.is_idle()).map(|desk| &desk.coordinator)
    }

    /// [Places](Key::place) the key, without hashing it if it has or had a coordinator.
    pub(super) fn place(&self, key: &mut Key) {
        match self.places.get_key_value(key) {
            Some((placed, _)) => key.place_at(placed.prefix()),
            None => self.office.known.borrow().place(key),
        }
    }

    /// Hands a request to the coordinator of its key. A key without a coordinator gets one.
    #[inline]
    pub(super) fn request(&mut self, now: Time, request: FromNode) {
        let Some(key) = request.message.key() else { return };
        let known = self.places.get(key).copied();
        let at = known.unwrap_or_else(|| self.appoint(key));
        if let Some(desk) = self.desks.get_mut(at) {
            (desk.asked, desk.is_wanted) = (now, known.is_some());
            desk.send(request);
        }
    }

    /// Hands a replica's answer to the coordinator of its key, unless the answer comes too late to matter.
    #[inline]
    pub(super) fn answer(&self, answer: FromNode) {
        let desk = answer.message.key().and_then(|key| self.desks.get(*self.places.get(key)?));
        let is_vote = matches!(answer.message, Message::Accepted(_));
        match desk.filter(|desk| !(is_vote && desk.sign.is_idle())) {
            Some(desk) => desk.send(answer),
            None => self.ways.recorder.put_aside(answer.from, &answer.message, answer.cause),
        }
    }

    /// Gives the key a coordinator, and returns its place.
    fn appoint(&mut self, key: &Key) -> usize {
        let at = self.reuse(key).unwrap_or_else(|| {
            let (ways, office, sign) = (self.ways.clone(), self.office.clone(), Rc::default());
            let coordinator = Coordinator::new(key.clone(), ways, office, Rc::clone(&sign)).start();
            let (key, asked) = (key.clone(), Time::default());
            self.desks.push(Desk { key, coordinator, sign, asked, is_wanted: false });
            self.desks.len() - 1
        });
        self.places.insert(key.clone(), at);
        at
    }

    fn reuse(&mut self, key: &Key) -> Option<usize> {
        if self.desks.len() < self.limit {
            return None;
        }
        let mut idle = None;
        for _ in 0..LOOKS {
            self.reusing = (self.reusing + 1).checked_rem(self.desks.len())?;
            let desk = self.desks.get_mut(self.reusing)?;
            if desk.sign.is_idle() {
                idle = Some(self.reusing);
                if !std::mem::take(&mut desk.is_wanted) {
                    break;
                }
            }
        }
        let left = std::mem::replace(&mut self.desks.get_mut(idle?)?.key, key.clone());
        self.places.remove(&left);
        idle
    }

    /// Wakes the coordinators whose time has come. Each of them says anew when it wants to be woken.
    pub(super) fn wake(&self, now: Time) {
        if self.office.first_wake.get().is_none_or(|first| first > now) {
            return;
        }
        self.office.first_wake.set(None);
        for desk in &self.desks {
            match desk.sign.wake_at.get() {
                Some(at) if at <= now => desk.coordinator.do_send(Wake),
                Some(at) => self.office.wake_by(at),
                None => {}
            }
        }
    }

    /// Ends some idle coordinators: those above the limit, and those that nobody has used for a while.
    pub(super) fn retire(&mut self, now: Time) {
        for _ in 0..self.desks.len().div_ceil(PASS_TICKS) {
            let at = (self.retiring + 1) % self.desks.len();
            self.retiring = at;
            let is_over = self.desks.len() > self.limit;
            let ends =
                |desk: &Desk| (is_over || now.since(desk.asked) >= IDLE_FOR) && desk.sign.is_idle();
            if self.desks.get(at).is_some_and(ends) {
                let desk = self.desks.swap_remove(at);
                self.places.remove(&desk.key);
                desk.coordinator.do_send(Retire);
                if let Some(moved) = self.desks.get(at) {
                    self.places.insert(moved.key.clone(), at);
                }
            }
        }
    }
}

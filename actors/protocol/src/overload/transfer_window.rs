//! Transfer window: delay-based congestion control for the requests that copy data from peers.
//!
//! Replies share a connection with the clients' messages, so they should fill the link but not its
//! queue. The window limits the expected bytes of all awaited replies. It grows while replies are
//! prompt, and halves when they wait.

use crate::time::Time;
use std::time::Duration;

/// The smallest window takes 170 ms at 6 Mbit/s, and carries 1.8 MB/s at a round trip of 70 ms.
const BYTES_MIN: usize = 128 * 1024;
/// A quarter of the default limit of a peer's send buffer.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// A peer ends a reply at about this size, but always sends one item.
const REPLY_BYTES_MAX: usize = 512 * 1024;
/// Smaller items count as this size, because each also takes time to store.
const ITEM_BYTES_MIN: usize = 128;
/// A reply is prompt if it waits no longer than this, or than a round trip.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub struct TransferWindow {
    bytes: usize,
    /// The replies to earlier requests were sized by a larger window, and do not change it again.
    halved_at: Time,
    /// The expected size of a record or page. It rises at once, and falls by half at most.
    item_bytes: Option<usize>,
}

impl Default for TransferWindow {
    fn default() -> TransferWindow {
        TransferWindow { bytes: 2 * BYTES_MIN, halved_at: Time::default(), item_bytes: None }
    }
}

impl TransferWindow {
    /// The size at which each reply should aim if `users` share the window. In a small window they
    /// take turns instead, because each request has its own cost.
    #[must_use]
    pub fn share(&self, users: usize) -> usize {
        (self.bytes / users).max(BYTES_MIN / 2)
    }

    /// Whether a request for `bytes` may be sent. One that exceeds the window is sent alone.
    #[must_use]
    pub fn has_room(&self, in_flight: usize, bytes: usize) -> bool {
        in_flight == 0 || in_flight + bytes <= self.bytes
    }

    /// How many items a reply of `bytes` is expected to have.
    #[must_use]
    pub fn items_in(&self, bytes: usize) -> usize {
        (bytes / self.item_bytes.unwrap_or(ITEM_BYTES_MIN)).max(1)
    }

    /// The expected size of the reply to a request for `items`. The first one may be of any size.
    #[must_use]
    pub fn bytes_of(&self, items: usize) -> usize {
        let item_bytes = self.item_bytes.unwrap_or(REPLY_BYTES_MAX);
        item_bytes.saturating_mul(items).min(item_bytes.max(REPLY_BYTES_MAX))
    }

    /// Notes the contents of a reply.
    pub fn add_items(&mut self, items: usize, bytes: usize) {
        let Some(mean) = bytes.checked_div(items) else { return };
        self.item_bytes = Some(mean.max(self.item_bytes.unwrap_or(0) / 2).max(ITEM_BYTES_MIN));
    }

    /// Notes the end of a request for `bytes`. An unloaded link answers within `round_trip`.
    pub fn add_reply(&mut self, now: Time, sent: Time, round_trip: Duration, bytes: usize) {
        if sent < self.halved_at {
            return;
        }
        if now.since(sent) <= round_trip + round_trip.max(QUEUE_TIME_MAX) {
            self.bytes = (self.bytes + bytes).min(BYTES_MAX);
        } else {
            self.bytes = (self.bytes / 2).max(BYTES_MIN);
            self.halved_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_replies_open_the_window_and_late_ones_halve_it_once_per_round_trip() {
        let (mut window, trip) = (TransferWindow::default(), Duration::from_millis(70));
        for _ in 0..100 {
            window.add_reply(Time(150_000), Time(1), trip, 64 * 1024);
        }
        assert_eq!(window.share(1), BYTES_MAX);
        for now in [400_000, 500_000] {
            window.add_reply(Time(now), Time(1), trip, 64 * 1024);
        }
        assert_eq!(window.share(1), BYTES_MAX / 2);
    }

    #[test]
    fn large_or_unknown_items_are_requested_alone() {
        let mut window = TransferWindow::default();
        assert!(window.has_room(0, window.bytes_of(1)) && !window.has_room(1, window.bytes_of(1)));
        window.add_items(100, 5_000);
        assert!(window.has_room(BYTES_MIN, window.bytes_of(512)));
        window.add_items(1, 1_000_000);
        assert_eq!((window.items_in(BYTES_MIN), window.bytes_of(9)), (1, 1_000_000));
    }
}

//! A watch channel whose waiters wake in a fixed order. Tokio's own order is random, which would make
//! a simulation irreproducible.

use tokio::sync::{Mutex, watch};

pub(crate) struct OrderedWatch<T> {
    receiver: watch::Receiver<T>,
    /// Only the holder of this fair lock waits on the channel.
    turn: Mutex<()>,
}

impl<T> OrderedWatch<T> {
    pub(crate) fn new(receiver: watch::Receiver<T>) -> OrderedWatch<T> {
        OrderedWatch { receiver, turn: Mutex::default() }
    }

    pub(crate) fn borrow(&self) -> watch::Ref<'_, T> {
        self.receiver.borrow()
    }

    /// Waits until the condition holds, or the sender is gone.
    pub(crate) async fn wait_for(&self, condition: impl Fn(&T) -> bool) {
        let mut receiver = self.receiver.clone();
        while !condition(&receiver.borrow_and_update()) {
            let _turn = self.turn.lock().await;
            if receiver.changed().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, StreamExt, stream::FuturesUnordered};

    #[test]
    fn waiters_wake_in_their_order_and_pass_those_that_go_on_waiting() {
        let (sender, receiver) = watch::channel(None);
        let watch = &OrderedWatch::new(receiver);
        let wait =
            |number: u32| watch.wait_for(move |it| *it == Some(number % 2)).map(move |()| number);
        let mut waiters: FuturesUnordered<_> = (0..40).map(wait).collect();
        let mut woken = || Vec::from_iter((0..200).filter_map(|_| waiters.next().now_or_never()?));
        assert_eq!(woken(), [0; 0]);
        for parity in [1, 0] {
            sender.send_replace(Some(parity));
            assert_eq!(woken(), Vec::from_iter((parity..40).step_by(2)));
        }
    }
}

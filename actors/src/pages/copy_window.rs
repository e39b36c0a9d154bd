//! Copy window: limits the pages that all walks of a node await, by a [`TransferWindow`].

use crate::common::context::NodeContext;
use simpledynamo_protocol::{
    overload::transfer_window::TransferWindow,
    pages::{FetchedPages, PageName},
};
use std::cell::Cell;
use tokio::sync::{Mutex, Notify};

#[derive(Default)]
pub(crate) struct CopyWindow {
    window: Cell<TransferWindow>,
    in_flight: Cell<usize>,
    /// Walks take turns, so that a large request is not overtaken for ever.
    turn: Mutex<()>,
    freed: Notify,
}

impl CopyWindow {
    /// Waits for room, and then calls `fetch` with as many of `names` as suit the link. The future
    /// must run to its end, or its room is lost.
    pub(super) async fn run(
        &self,
        node: &NodeContext,
        mut names: Vec<PageName>,
        fetch: impl AsyncFnOnce(Vec<PageName>) -> Option<FetchedPages>,
    ) -> Option<FetchedPages> {
        let turn = self.turn.lock().await;
        let bytes = loop {
            let window = self.window.get();
            // Two requests keep the link busy while the pages of one are stored.
            names.truncate(window.items_in(window.share(2)));
            let bytes = window.bytes_of(names.len());
            if window.has_room(self.in_flight.get(), bytes) {
                break bytes;
            }
            self.freed.notified().await;
        };
        self.in_flight.update(|sum| sum + bytes);
        drop(turn);
        let sent = node.clock.mono();
        let fetched = fetch(names).await;
        let mut window = self.window.get();
        window.add_reply(node.clock.mono(), sent, node.peer_times.unloaded(), bytes);
        if let Some(FetchedPages { pages, .. }) = &fetched {
            window.add_items(pages.len(), pages.iter().map(|(_, page)| page.len()).sum());
        }
        self.window.set(window);
        self.in_flight.update(|sum| sum - bytes);
        self.freed.notify_one();
        fetched
    }
}

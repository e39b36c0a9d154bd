//! Watchdog: logs handlers that block a node's thread, which cannot log that itself.

use parking_lot::Mutex;
use std::{
    cell::OnceCell,
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};

const CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct RunningHandler {
    since: Instant,
    type_name: &'static str,
    message: &'static str,
}

type HandlerSlot = Mutex<Option<RunningHandler>>;

/// One slot per thread that runs handlers. `None` until the watchdog has started.
static SLOTS: Mutex<Option<Vec<Weak<HandlerSlot>>>> = Mutex::new(None);

thread_local! {
    static OWN: OnceCell<Arc<HandlerSlot>> = const { OnceCell::new() };
}

/// Marks the current thread as running a handler, until it is dropped.
pub(super) struct WatchedHandler;

impl WatchedHandler {
    pub(super) fn begin(
        since: Instant,
        type_name: &'static str,
        message: &'static str,
    ) -> WatchedHandler {
        OWN.with(|own| {
            *own.get_or_init(register).lock() = Some(RunningHandler { since, type_name, message })
        });
        WatchedHandler
    }
}

impl Drop for WatchedHandler {
    fn drop(&mut self) {
        OWN.with(|own| own.get().map(|slot| slot.lock().take()));
    }
}

fn register() -> Arc<HandlerSlot> {
    let slot = Arc::new(HandlerSlot::default());
    let mut slots = SLOTS.lock();
    if slots.is_none() {
        // Best effort: without the watchdog only its log lines are missing.
        let _ = thread::Builder::new().name("handler watch".to_owned()).spawn(watch);
    }
    let slots = slots.get_or_insert_default();
    slots.retain(|slot| slot.strong_count() > 0);
    slots.push(Arc::downgrade(&slot));
    slot
}

/// Logs each blocked handler after 1, 2, 4, … seconds.
fn watch() {
    loop {
        thread::sleep(CHECK_EVERY);
        let slots = SLOTS.lock().iter().flatten().filter_map(Weak::upgrade).collect::<Vec<_>>();
        for RunningHandler { since, type_name, message } in
            slots.iter().filter_map(|slot| *slot.lock())
        {
            let seconds = since.elapsed().as_secs();
            if seconds.is_power_of_two() {
                log::error!(
                    "{type_name}: a handler of {message} has not returned for {seconds} s, and blocks this node; if it does not return, restart the node"
                );
            }
        }
    }
}

//! Says in the log that a handler holds up a node's thread. The thread itself cannot, until the handler has ended.

use parking_lot::Mutex;
use std::{
    cell::OnceCell,
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};

/// How often threads are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What a thread handles just now.
#[derive(Clone, Copy)]
struct RunningHandler {
    since: Instant,
    type_name: &'static str,
    message: &'static str,
}

type Place = Mutex<Option<RunningHandler>>;

/// The threads that handle messages; none before the first one does.
static PLACES: Mutex<Option<Vec<Weak<Place>>>> = Mutex::new(None);

thread_local! {
    static OWN: OnceCell<Arc<Place>> = const { OnceCell::new() };
}

/// This thread handles a message, until this is dropped.
pub(super) struct WatchedHandler;

impl WatchedHandler {
    pub(super) fn begin(
        since: Instant,
        type_name: &'static str,
        message: &'static str,
    ) -> WatchedHandler {
        OWN.with(|own| {
            *own.get_or_init(announce).lock() = Some(RunningHandler { since, type_name, message })
        });
        WatchedHandler
    }
}

impl Drop for WatchedHandler {
    fn drop(&mut self) {
        OWN.with(|own| own.get().map(|place| place.lock().take()));
    }
}

fn announce() -> Arc<Place> {
    let place = Arc::new(Place::default());
    let mut places = PLACES.lock();
    if places.is_none() {
        // Err: without it the log says less.
        let _ = thread::Builder::new().name("handler watch".to_owned()).spawn(watch);
    }
    let places = places.get_or_insert_default();
    places.retain(|place| place.strong_count() > 0);
    places.push(Arc::downgrade(&place));
    place
}

/// Tells of each handler after one second, two, four and so on.
fn watch() {
    loop {
        thread::sleep(LOOK_EVERY);
        let places = PLACES.lock().iter().flatten().filter_map(Weak::upgrade).collect::<Vec<_>>();
        for RunningHandler { since, type_name, message } in
            places.iter().filter_map(|place| *place.lock())
        {
            let seconds = since.elapsed().as_secs();
            if seconds.is_power_of_two() {
                log::error!(
                    "{type_name}: a handler of {message} has not returned for {seconds} s, and this node waits for it; if it never does, start the node again"
                );
            }
        }
    }
}

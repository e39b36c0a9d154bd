//! Panics of remote actors in a program with `panic = "abort"`.
//!
//! The process aborts when the panic hook returns. On an actor's thread, the hook therefore closes
//! the inbox and never returns. The actor does not restart, because each panic would leak a thread.

use super::supervisor::Supervisor;
use simpledynamo_actors::{entity::catch_panic, messages::RemoteActorState};
use std::{cell::Cell, panic, rc::Rc, sync::Once, thread};

thread_local! {
    static SUPERVISOR: Cell<Option<Rc<Supervisor>>> = const { Cell::new(None) };
}

/// Makes a panic stop only the current thread, which runs this supervisor's actor.
pub(super) fn park_on_panic(supervisor: Rc<Supervisor>) {
    static HOOK: Once = Once::new();
    SUPERVISOR.set(Some(supervisor));
    HOOK.call_once(|| {
        // This installs the hook for entities, which is impossible once a thread is parked.
        let _ = catch_panic(|| ());
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            previous(info);
            let Ok(Some(supervisor)) = SUPERVISOR.try_with(Cell::take) else { return };
            supervisor.inbox.try_borrow_mut().iter_mut().for_each(|inbox| inbox.close());
            supervisor.set_state(RemoteActorState::Stopped);
            let name = &supervisor.name;
            log::error!("the remote actor {name} panicked; it restarts only with the process");
            loop {
                thread::park();
            }
        }));
    });
}

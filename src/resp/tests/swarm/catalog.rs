//! Changes of the catalog beside a node that does not confirm them.

use super::scene::{BUSY_NODE, IDLE_NODE, Scene, play_with};
use simpledynamo_actors::harness::{Failure, Faults, Sim, ms};
use simpledynamo_protocol::node::catalog_lease::{EXPIRY_MILLIS, LEASE_MILLIS};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time from the start of a script to the fault.
const FAULT_AT: Duration = Duration::from_secs(1);
/// The duration of a fault that outlasts the change.
const FAULT_TIME: Duration = Duration::from_secs(8);
/// The time from the fault to a late change.
const LATE: Duration = Duration::from_secs(4);

fn isolate(t: &mut Sim) {
    t.after(FAULT_AT, |t| drop(t.partition(&[BUSY_NODE])));
    t.after(FAULT_AT + FAULT_TIME, |t| t.heal());
}

fn pause(t: &mut Sim) {
    t.after(FAULT_AT, |t| t.pause(BUSY_NODE, FAULT_TIME));
}

fn cut_from_writer(t: &mut Sim) {
    t.after(FAULT_AT, |t| {
        Faults::cut(t, BUSY_NODE, IDLE_NODE, true);
        Faults::cut(t, IDLE_NODE, BUSY_NODE, true);
    });
    t.after(FAULT_AT + FAULT_TIME, |t| t.heal());
}

/// Deletes a user at `delay` after the fault, and returns how long that took. The busy node must
/// serve that user no more.
async fn revoke_after(mut scene: Scene, delay: Duration) -> Duration {
    let due = sleep(FAULT_AT + delay);
    let healed = sleep(FAULT_AT + FAULT_TIME + LATE);
    let mut user = scene.user().await;
    due.await;
    let began = Instant::now();
    assert_eq!(scene.admin.call("ACL DELUSER app").await.unwrap(), "1");
    let took = began.elapsed();
    assert_ne!(user.ask("ACL WHOAMI").await.as_deref(), Some("app"));
    healed.await;
    took
}

#[test]
fn a_change_does_not_wait_for_a_node_that_has_long_been_silent() -> Result<(), Failure> {
    [isolate, pause].into_iter().try_for_each(|fault| {
        play_with(fault, async |scene| {
            let took = revoke_after(scene, LATE).await;
            assert!(took < ms(LEASE_MILLIS / 2), "{took:?}");
        })
    })
}

#[test]
fn a_change_waits_for_the_lease_of_a_node_that_has_just_fallen_silent() -> Result<(), Failure> {
    play_with(isolate, async |scene| {
        let delay = ms(100);
        let took = revoke_after(scene, delay).await;
        assert!(delay + took >= ms(LEASE_MILLIS), "{took:?}");
    })
}

#[test]
fn a_change_waits_for_a_node_that_still_reaches_another_peer() -> Result<(), Failure> {
    play_with(cut_from_writer, async |scene| {
        let took = revoke_after(scene, LATE).await;
        assert!(took >= ms(EXPIRY_MILLIS), "{took:?}");
    })
}

//! The placement of simulated clusters. It is a setting of the process, and not of a
//! [`Config`](super::Config), because every key computes its own position.

use simpledynamo_data::value::placement::Placement;

/// Whether simulated clusters have slot placement. The environment variable `PLACEMENT` decides,
/// unless the process has activated a placement.
///
/// # Panics
/// If the variable names no placement.
pub(super) fn has_slots() -> bool {
    if Placement::active().is_none() {
        match std::env::var("PLACEMENT").as_deref() {
            // After an error, another thread's placement holds.
            Ok("slots") => _ = Placement::Slots.activate(),
            Ok("sha1" | "") | Err(_) => {}
            Ok(other) => panic!("PLACEMENT={other} is unknown: write sha1 or slots"),
        }
    }
    Placement::active() == Some(Placement::Slots)
}

//! The paths that types of the documented interface had in releases 0.1.0 and 0.2.0. New code uses
//! the current paths. `tests/released/paths.rs` lists them all.

#[doc(hidden)]
pub mod ballot {
    pub use crate::record::ballot::{Ballot, Stamp};
}

#[doc(hidden)]
pub mod condition {
    pub use crate::message::status::{AskCondition, ClockOffset, Condition, Disk};
}

#[doc(hidden)]
pub mod history {
    pub use crate::checker::history::{History, Operation, Outcome};
}

#[doc(hidden)]
pub mod recent {
    pub use crate::record::dedup::{DedupStatus as Seen, DedupTable as Recent, OpId};
}

#[doc(hidden)]
pub mod service {
    pub use crate::ring::availability::Unserved;
}

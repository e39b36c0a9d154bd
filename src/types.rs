//! The types that the [harness](crate::harness) takes and returns, so that a program needs no other
//! package of this project.
//!
//! ```
//! use simpledynamo::{
//!     harness::sim,
//!     types::{Outcome, Reply},
//! };
//!
//! assert_eq!(sim(7).client("5554").incr("n")?, Outcome::Reply(Reply::Int(1)));
//! # Ok::<(), simpledynamo::harness::Failure>(())
//! ```

#[doc(inline)]
pub use simpledynamo_actors::settings::Replication;
#[doc(inline)]
pub use simpledynamo_data::{
    operation::{Command, Condition, ExpireIf, Expiry, Reply, TtlUnit, TypedCommand},
    value::{Key, Value, WallMillis},
};
#[doc(inline)]
pub use simpledynamo_protocol::{
    checker::{
        Report, Violation,
        history::{History, Operation, Outcome},
    },
    record::ballot::Stamp,
    ring::{
        NodeId, Position, RangeId, Ring,
        map::{Move, MovePhase, NodeAddresses, NodeState, Range, RingMap, RingNode},
    },
};

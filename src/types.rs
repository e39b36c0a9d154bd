//! The types that the [harness](crate::harness) and the functions of [`entity`](mod@crate::entity)
//! take and return, so that a program needs no other package of this project.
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
    entity::{BodyForm, EntitySnapshot, EntitySummary, Handler, MessageStats, Waiter},
    operation::{
        Command, Condition, ExpireIf, Expiry, Reply, TtlUnit, TxnReply, TxnStep, TypedCommand,
    },
    value::{CollectionType, Datum, Key, Value, WallMillis, placement::Placement},
};
#[doc(inline)]
pub use simpledynamo_protocol::{
    checker::{
        Report, Violation,
        history::{History, Operation, Outcome},
    },
    record::{
        Record,
        ballot::{Ballot, Stamp},
    },
    ring::{
        NodeId, Position, RangeId, Ring,
        map::{Move, MovePhase, NodeAddresses, NodeState, Range, RingMap, RingNode},
    },
};

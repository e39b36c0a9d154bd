//! The interface of a node for custom actix actors, which [`Config::beside`] starts in the simulator.
//! In production, they start after [`start`].
//!
//! [`Config::beside`]: crate::harness::Config::beside

#[doc(inline)]
pub use simpledynamo_actors::{
    bridge::{
        BridgeHandle,
        net::{Net, Tcp},
    },
    common::{clock::Clock, metrics::Metrics, peer_status::PeerStatuses, shards::Shards},
    flow::{Reader, delivery::observe},
    messages,
    node::{StartError, Stopper, start},
    settings,
    storage::StoreError,
};
#[doc(inline)]
pub use simpledynamo_data::value::field_expiry::Expiration;
#[doc(inline)]
pub use simpledynamo_protocol::{
    record::dedup::OpId,
    ring::availability::Unserved,
    time::{Now, Time},
};

//! The paths that types of the documented interface had in releases 0.1.0 and 0.2.0. New code uses
//! the current paths. `tests/released/paths.rs` lists them all.

#[doc(hidden)]
pub mod address {
    pub use crate::settings::address::{Address, Host};
}

#[doc(hidden)]
pub mod clock {
    pub use crate::common::clock::Clock;
}

#[doc(hidden)]
pub mod conditions {
    pub use crate::common::peer_status::{
        PeerStatus as PeerCondition, PeerStatuses as PeerConditions,
    };
}

#[doc(hidden)]
pub mod hidden {
    pub use crate::settings::secret::Secret as Hidden;
}

#[doc(hidden)]
pub mod metrics {
    pub use crate::common::metrics::{
        CommandKind, Counter, Histogram, HistogramSnapshot as Reading, Metrics,
    };
}

#[doc(hidden)]
pub mod shards {
    pub use crate::common::shards::Shards;
}

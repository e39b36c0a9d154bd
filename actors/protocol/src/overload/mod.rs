//! Overload control: the rules that keep a busy or distant cluster available.
//!
//! Safety depends on none of them. They decide when work starts, and how long a node waits before
//! it takes slowness for a failure.

pub mod admission;
pub mod backlog;
pub mod batch_limit;
pub mod fair_share;
pub mod handler_queue;
pub mod hold;
mod lane;
pub mod pacing;
pub mod proximity;
pub mod queue_delay;
pub mod round_trip;
pub mod transfer_window;
pub mod window;

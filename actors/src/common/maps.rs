//! Maps whose hash is quick.
//!
//! A write looks a dozen times for its key, and SipHash took a twentieth of all instructions. Clients choose the keys:
//! each map has a random seed, so that they do not choose the places, too.

use foldhash::quality::RandomState;
use std::collections::HashMap;

/// A map whose order means nothing.
pub(crate) type QuickMap<K, V> = HashMap<K, V, RandomState>;

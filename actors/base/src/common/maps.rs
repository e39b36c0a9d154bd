//! Hash maps with a fast hasher.
//!
//! A write looks its key up a dozen times, and SipHash would cost 5 % of all instructions. Clients
//! choose the keys, so each map has a random seed against hash flooding.

use foldhash::quality::RandomState;
use std::collections::HashMap;

pub type FastMap<K, V> = HashMap<K, V, RandomState>;

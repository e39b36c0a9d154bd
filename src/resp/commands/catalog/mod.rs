//! Catalog replication: keeps users, settings, scripts and functions equal at all nodes.
//!
//! | module | responsibility |
//! |---|---|
//! | `admission` | defers commands while the node has no lease |
//! | `renewal` | renews the lease, and applies newer versions |
//! | `change` | commits a change, and waits until it is in effect at all nodes |
//! | `users` | changes of users, by command or from the users file |
//! | `scripts` | stores loaded scripts, and fetches them on demand |
//! | `repair` | completes interrupted changes |
//! | `backup` | `DYNAMO CATALOG` |
//! | `store` | reads and writes the reserved keys |
//!
//! docs/protocol/catalog.md has the rules.

pub(crate) mod admission;
pub(super) mod backup;
pub(super) mod change;
pub(crate) mod renewal;
mod repair;
pub(crate) mod scripts;
mod store;
pub(super) mod users;

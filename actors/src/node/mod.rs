//! Node startup: opens the data directory, then starts and connects the actors.
//!
//! All contexts are created first, so every actor is given the others' addresses without a
//! registry. A node runs on one thread, apart from the replica's writer thread and any configured
//! `workers`.

mod actors;
mod addresses;
mod claims;
mod dispatcher;
mod first_ring;
pub mod preload;
mod state;
mod stop;
mod wiring;
mod workers;

pub use stop::Stopper;
pub(crate) use wiring::wire;
pub(crate) use workers::ShardMode;

use crate::{
    bridge::net::Net,
    common::{clock::Clock, threads::claim_thread},
    messages::NodeHandle,
    replica::Writer,
    settings::Settings,
    storage::{
        CachedStore, ExpectedIdentity, Identity, NodeStore, RecordCache, Store, StoreError, boot_id,
    },
};
use simpledynamo_protocol::{pages::schedule::GARBAGE_DELAY, ring::map::SLOT_BITS_MAX};
use std::{fmt, io, sync::Arc, time::Duration};

/// How long the only node of a ring waits before it serves. If the ring has grown and the node has
/// lost its map, the other nodes dial it within this time.
const SOLE_FOUNDER_WAIT: Duration = crate::bridge::link::BACK_OFF_MAX.saturating_mul(2);

/// Why a node cannot start. `Display` includes advice.
#[derive(Debug)]
pub enum StartError {
    Store(StoreError),
    /// A socket or thread could not be created.
    Io(io::Error),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Store(error) => error.fmt(f),
            StartError::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for StartError {}

impl From<StoreError> for StartError {
    fn from(error: StoreError) -> StartError {
        StartError::Store(error)
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> StartError {
        StartError::Io(error)
    }
}

/// Starts a node. Must be called inside an actix system.
///
/// # Errors
/// If the data directory is unusable, or the peer address cannot be bound.
pub async fn start<N: Net>(
    net: N,
    settings: Settings,
) -> Result<(NodeHandle, Stopper), StartError> {
    claim_thread();
    first_ring::activate_placement(&settings)?;
    let clock = Clock::system();
    let expected =
        expected(&settings, boot_id(), &clock, getrandom::u64().map_err(io::Error::other)?);
    let NodeStore { identity, store } =
        NodeStore::open_with(&settings.data_dir, &expected, (&settings).into())?;
    let store: Arc<dyn Store> = Arc::new(store);
    let cache = RecordCache::new(settings.limits.cache_bytes);
    let store = Arc::new(CachedStore::new(store, cache));
    let parts = OpenedNode {
        settings,
        identity,
        store,
        clock,
        garbage_delay: GARBAGE_DELAY,
        slot_bits: SLOT_BITS_MAX,
    };
    let drive = |writer: Writer, replica| writer.spawn(replica).map(Some);
    let (handle, mut stopper) = wire(net, parts, ShardMode::Threads, drive).await?;
    if handle.ring.current.get().has_sole_founder()
        && let Ok(why) = tokio::time::timeout(SOLE_FOUNDER_WAIT, stopper.failed()).await
        && !stopper.may_start_again()
    {
        stopper.stop().await;
        return Err(StartError::Io(io::Error::other(why)));
    }
    Ok((handle, stopper))
}

/// Returns the identity that the data directory must match.
pub(crate) fn expected(
    settings: &Settings,
    boot: String,
    clock: &Clock,
    salt: u64,
) -> ExpectedIdentity {
    ExpectedIdentity {
        node: settings.me,
        cluster: settings.seed_ring.as_ref().map_or(settings.cluster_id, |ring| ring.map().birth),
        strategy: settings.strategy.clone(),
        durability: settings.durability,
        boot,
        now: clock.now().wall.saturating_mul(1_000),
        salt,
    }
}

pub(crate) struct OpenedNode {
    pub(crate) settings: Settings,
    pub(crate) identity: Identity,
    pub(crate) store: Arc<CachedStore<Arc<dyn Store>>>,
    pub(crate) clock: Clock,
    /// [`GARBAGE_DELAY`], unless a simulation shortens it.
    pub(crate) garbage_delay: Duration,
    /// [`SLOT_BITS_MAX`], unless a simulation lowers it.
    pub(crate) slot_bits: u32,
}

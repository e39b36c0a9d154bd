//! The library interface for entities: [`Ring`], [`EntityRef`], jobs and watches.

mod atomic;
mod client;
mod components;
mod entity_ref;
mod errors;
#[cfg(test)]
mod failure_tests;
mod jobs;
mod joining;
mod life_cycle;
mod list;
pub(crate) mod node;
mod own_tasks;
mod recorder;
pub(crate) mod remote;
mod replies;
pub(crate) mod requests;
mod retries;
mod ring;
mod run_ref;
mod tells;
#[cfg(test)]
mod tests;
mod topic;
pub(crate) mod user_code;
mod watch;

pub use atomic::{EntityCall, EntityCalls};
pub use components::Components;
pub(crate) use components::registration_methods;
pub use entity_ref::EntityRef;
pub use errors::{Failed, JoinError};
pub(crate) use jobs::JobFunctions;
pub use jobs::{JobCx, JobError, RetryPolicy};
pub use joining::Joining;
pub(crate) use joining::Registrations;
pub use list::EntityNames;
pub use own_tasks::Stopping;
pub(crate) use recorder::{CommandRecorder, OneWayReceivers};
pub use ring::Ring;
pub use run_ref::RunRef;
pub(crate) use run_ref::{START_WAIT, awaited_outputs};
pub use tells::{FlushReport, UndeliveredTells};
pub use topic::{Subscription, SubscriptionError, TopicRef};
pub use watch::EntityWatch;

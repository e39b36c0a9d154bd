//! Remote actor status: a node's actors in `/status` and `/metrics`.
//!
//! A panic's text stays in the log, because these routes need no permission to read data.

use super::exposition::Exposition;
use crate::common::plural::plural;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::messages::{RemoteActorState, RemoteInbox, RemoteInboxes, SingletonEvent};
use simpledynamo_protocol::singleton::SingletonCause;
use std::collections::BTreeMap;

/// A part of `/status`. Fields may only be added. The counts start with the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RemoteActorRow {
    pub name: String,
    /// The name of a [`RemoteActorState`].
    pub state: String,
    pub restarts: u64,
    /// Messages that wait, or whose handlers still run.
    pub inbox: u64,
    pub received: u64,
    /// Messages that found the inbox full or closed.
    pub rejected: u64,
    pub warning: Option<String>,
    /// A singleton's last starts and stops at this node, the latest last.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<SingletonEventRow>,
    /// The number of a singleton's starts and stops, for each cause.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub causes: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SingletonEventRow {
    /// Unix milliseconds.
    pub at: u64,
    pub token: u64,
    /// `start` or `stop`.
    pub event: String,
    /// The name of a [`SingletonCause`].
    pub cause: String,
}

pub(super) fn rows(inboxes: &RemoteInboxes) -> Vec<RemoteActorRow> {
    inboxes.get().into_iter().flatten().map(|(name, inbox)| row(name, inbox)).collect()
}

fn row(name: &[u8], RemoteInbox { capacity, stats, .. }: &RemoteInbox) -> RemoteActorRow {
    let name = String::from_utf8_lossy(name).into_owned();
    let state = *stats.state.lock();
    let restarts = stats.restarts.get();
    let warning = match state {
        RemoteActorState::Running | RemoteActorState::Standby => None,
        RemoteActorState::Restarting => Some(format!(
            "the remote actor {name} has panicked or stopped after {}; see the node's log",
            plural(restarts, "restart")
        )),
        RemoteActorState::Stopped => Some(format!(
            "the remote actor {name} has panicked, and restarts only with the process because of \
             panic = \"abort\""
        )),
    };
    let history = stats.singleton.lock().clone();
    let event_row = |&SingletonEvent { at, token, cause }: &SingletonEvent| SingletonEventRow {
        at,
        token,
        event: cause.event().to_owned(),
        cause: cause.name().to_owned(),
    };
    // A count of 0 lets an alert see the first increase.
    let causes = history.iter().flat_map(|history| {
        let count = |cause| history.counts.get(cause).copied().unwrap_or(0);
        SingletonCause::ALL.iter().map(move |cause| (cause.name().to_owned(), count(cause)))
    });
    RemoteActorRow {
        causes: causes.collect(),
        events: history.iter().flat_map(|history| &history.recent).map(event_row).collect(),
        name,
        state: state.name().to_owned(),
        restarts,
        inbox: capacity.messages() as u64,
        received: stats.received.get(),
        rejected: stats.rejected.get(),
        warning,
    }
}

pub(super) fn metrics(out: &mut Exposition, actors: &[RemoteActorRow]) {
    if actors.is_empty() {
        return;
    }
    let help = "1 for the state that a remote actor is in, 0 for the others.";
    let mut states = out.gauges("dynamo_remote_actor_state", help);
    for actor in actors {
        for state in RemoteActorState::ALL.iter().map(|state| state.name()) {
            let value = u8::from(actor.state == state);
            states.sample(&[("actor", &actor.name), ("state", &state)], value);
        }
    }
    let help = "Restarts of a remote actor after a panic or a stop.";
    let mut restarts = out.counters("dynamo_remote_actor_restarts_total", help);
    for actor in actors {
        restarts.sample(&[("actor", &actor.name)], actor.restarts);
    }
    let help = "Messages that wait for a remote actor, or whose handlers still run.";
    let mut inboxes = out.gauges("dynamo_remote_actor_inbox_messages", help);
    for actor in actors {
        inboxes.sample(&[("actor", &actor.name)], actor.inbox);
    }
    let help = "Messages that the inbox of a remote actor has received or rejected.";
    let mut messages = out.counters("dynamo_remote_actor_messages_total", help);
    for actor in actors {
        for (outcome, count) in [("received", actor.received), ("rejected", actor.rejected)] {
            messages.sample(&[("actor", &actor.name), ("outcome", &outcome)], count);
        }
    }
    if actors.iter().all(|actor| actor.causes.is_empty()) {
        return;
    }
    let help = "Starts and stops of a singleton's instances at this node.";
    let mut events = out.counters("dynamo_singleton_events_total", help);
    for actor in actors {
        for (cause, count) in &actor.causes {
            let event = cause.parse().map_or("stop", SingletonCause::event);
            events.sample(&[("actor", &actor.name), ("event", &event), ("cause", cause)], count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_actor_has_a_warning_and_keeps_its_inbox() {
        let inbox = RemoteInbox {
            messages: Vec::new(),
            capacity: Default::default(),
            queue: tokio::sync::mpsc::unbounded_channel().0,
            stats: Default::default(),
        };
        assert_eq!(row(b"a", &inbox).warning, None);
        let permits = [1, 100_000].map(|bytes| inbox.capacity.reserve(bytes).unwrap());
        *inbox.stats.state.lock() = RemoteActorState::Stopped;
        let stopped = row(b"a", &inbox);
        assert_eq!((stopped.state.as_str(), stopped.inbox), ("stopped", 2));
        assert!(stopped.warning.unwrap().contains("restarts only with the process"));
        drop(permits);
        assert_eq!(row(b"a", &inbox).inbox, 0);
    }
}

//! Entity status: what one node reports about entities, and the sum over all nodes.
//!
//! A node's report has only type names and counts, because `/status` needs no permission to read
//! keys. It counts dead letters in its own replica, so a cluster without any makes no request.

use super::{
    HttpState, RESPONSE_TIMEOUT, StatusPage,
    backlogs::{self, Backlogs, JobFigures},
    run_counts::{self, CountsByWorkflow},
    view::elements,
};
use crate::{
    client::supervision::EntityFaults,
    config::{Node, Secret},
};
use serde::{Deserialize, Serialize};
use simpledynamo_actors::messages::LocalGet;
use simpledynamo_data::entity::{
    DEAD_LETTERS, EntityTypes, QUARANTINE, pause::RESTORE_KEY, subscriptions::SubscriberLag,
};
use std::{collections::BTreeMap, time::UNIX_EPOCH};
use tokio::time::timeout;

/// A part of `/status`. Fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EntityStatus {
    /// The entity types of the node's program, each with its messages.
    pub types: BTreeMap<String, Vec<String>>,
    /// By type, the keys in this replica with a due message, timer or job.
    pub waiting: BTreeMap<String, u64>,
    /// The jobs for which the node has functions.
    pub jobs: Vec<String>,
    /// 0 unless the node is a replica of the dead letters.
    pub dead_letters: u64,
    /// Message types in quarantine. 0 unless the node is a replica of their list.
    pub quarantined: u64,
    /// Whether a restore has paused entities. False unless the node is a replica of its key.
    pub paused: bool,
    /// By `TYPE/MESSAGE`, the field, variant or version that the node's program has recently lacked.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unreadable: BTreeMap<String, String>,
    /// The stored messages that no running node can handle, each as `TYPE/MESSAGE`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub awaited: Vec<String>,
    /// By name, the jobs that wait in this replica, or for which the node has a function.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub job_figures: BTreeMap<String, JobFigures>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subscriber_lags: Vec<SubscriberLag>,
    /// The failed and the stuck runs by workflow. 0 unless the node is a replica of their counts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub workflows: CountsByWorkflow,
}

impl EntityStatus {
    pub(super) async fn read(state: &HttpState) -> EntityStatus {
        let read = async |key: &str| {
            if !state.node.ring.get().replicas_of(key.as_bytes()).contains(&state.settings.me) {
                return None;
            }
            let record = state.node.local_get.send(LocalGet { key: key.into() });
            timeout(RESPONSE_TIMEOUT, record).await.ok()?.ok()?
        };
        let count = async |key: &str| elements(&read(key).await?.datum).map(|count| count as u64);
        let types = state.settings.entities.iter().map(|entity| {
            let messages = entity.messages.iter().map(|message| message.name.to_owned());
            (entity.name.to_owned(), messages.collect())
        });
        let jobs = state.node.metrics.job_names.lock().clone();
        let waiting = (state.node.waiting)();
        let subscriber_lags = state.node.metrics.subscriber_lags.lock().clone();
        let runs = read(&run_counts::key()).await;
        EntityStatus {
            workflows: run_counts::of_node(
                state.settings.entities,
                runs.as_ref().map(|it| &it.datum),
            ),
            types: types.collect(),
            jobs,
            job_figures: backlogs::job_figures(state, &waiting),
            subscriber_lags,
            waiting,
            dead_letters: count(DEAD_LETTERS).await.unwrap_or(0),
            quarantined: count(QUARANTINE).await.unwrap_or(0),
            paused: read(RESTORE_KEY).await.is_some_and(|record| record.datum.value().is_some()),
            unreadable: unreadable(state.settings.entities),
            awaited: state.node.metrics.awaited_messages.current().into_keys().collect(),
        }
    }
}

fn unreadable(types: EntityTypes) -> BTreeMap<String, String> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() * 1_000;
    let causes = types.iter().flat_map(|entity| {
        entity.messages.iter().filter_map(move |message| {
            let lacking = message.figures.unreadable(now)?;
            Some((format!("{}/{}", entity.name, message.name), lacking))
        })
    });
    causes.collect()
}

/// The entities of the nodes that answered.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct EntityOverview {
    /// Also has the types that no node knows, if their messages wait.
    pub(crate) types: BTreeMap<String, EntityTypeRow>,
    /// By node, the types that other nodes have and it lacks.
    pub(crate) missing: BTreeMap<u32, Vec<String>>,
    #[serde(flatten)]
    pub(crate) backlogs: Backlogs,
    #[serde(skip)]
    dead_letters: u64,
    #[serde(skip)]
    quarantined: u64,
}

#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct EntityTypeRow {
    pub(crate) messages: Vec<String>,
    /// The nodes that know the type.
    pub(crate) nodes: Vec<u32>,
    pub(crate) handled_per_second: f64,
    pub(crate) refused_per_second: f64,
    /// Too low while some replicas do not answer.
    pub(crate) waiting: u64,
}

impl EntityOverview {
    /// `replicas` is the number of nodes that count each waiting key.
    pub(crate) fn of<'a>(
        pages: impl Iterator<Item = &'a StatusPage> + Clone,
        replicas: usize,
    ) -> EntityOverview {
        let backlogs = Backlogs::of(pages.clone(), replicas);
        let mut all = EntityOverview { backlogs, ..EntityOverview::default() };
        for page in pages.clone() {
            let status = &page.entities;
            for (name, messages) in &status.types {
                let row = all.types.entry(name.clone()).or_default();
                let load = page.load.entities.get(name).copied().unwrap_or_default();
                row.messages.extend(messages.iter().cloned());
                row.nodes.push(page.id);
                row.handled_per_second += load.handled_per_second;
                row.refused_per_second += load.refused_per_second;
            }
            for (name, waiting) in &status.waiting {
                all.types.entry(name.clone()).or_default().waiting += waiting;
            }
            all.dead_letters = all.dead_letters.max(status.dead_letters);
            all.quarantined = all.quarantined.max(status.quarantined);
        }
        for (name, row) in &mut all.types {
            row.messages.sort();
            row.messages.dedup();
            row.nodes.sort_unstable();
            row.waiting = row.waiting.div_ceil(replicas.max(1) as u64);
            for page in pages.clone() {
                if !row.nodes.is_empty() && !row.nodes.contains(&page.id) {
                    all.missing.entry(page.id).or_default().push(name.clone());
                }
            }
        }
        all
    }

    /// Reads the dead letters and the quarantine, if a node has reported any.
    pub(crate) async fn faults(
        &self,
        nodes: &[Node],
        passwords: &[Secret],
    ) -> Option<EntityFaults> {
        if self.dead_letters == 0 && self.quarantined == 0 {
            return None;
        }
        let unread = |error: std::io::Error| EntityFaults {
            dead_letter_count: self.dead_letters,
            quarantine_count: self.quarantined,
            error: Some(error.to_string()),
            ..EntityFaults::default()
        };
        let faults = EntityFaults::read(nodes, passwords).await.unwrap_or_else(unread);
        Some(faults).filter(|it| it.dead_letter_count > 0 || it.quarantine_count > 0)
    }
}

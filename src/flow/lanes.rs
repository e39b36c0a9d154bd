//! Lanes: assigns the participants of an entity diagram to a bounded number of columns.
//!
//! If there are too many participants, the last to appear share one lane for each entity type.

use super::wrap::cut;
use crate::common::printable::printable;
use simpledynamo_actors::flow::ActorKey;
use simpledynamo_data::{entity::jobs, value::Key};
use std::collections::{BTreeMap, BTreeSet};

/// The most lanes that are readable in a terminal of 100 columns.
const LANES_MAX: usize = 10;
const LABEL_CHARS_MAX: usize = 60;
const CLIENT: &str = "client";

pub(super) struct Lanes {
    /// Each lane's label, and whether several participants share it.
    lanes: Vec<(String, bool)>,
    by_participant: BTreeMap<String, usize>,
}

/// The name of a span's sender or receiver for display: `client`, `job mail` or `seat/12`.
#[must_use]
pub fn participant(key: &str) -> String {
    cut(&printable(&identity(key)), LABEL_CHARS_MAX)
}

fn identity(key: &str) -> String {
    if let Some(ActorKey { node, name }) = ActorKey::parse(key) {
        return format!("{node}/{name}");
    }
    match jobs::names(&Key::from(key)) {
        Some((name, _)) => format!("job {name}"),
        None if key.is_empty() => CLIENT.to_owned(),
        None => key.to_owned(),
    }
}

fn type_of(identity: &str) -> &str {
    identity.split_once('/').map_or(identity, |(type_name, _)| type_name)
}

impl Lanes {
    /// `keys` are the senders and receivers in the order of their appearance.
    pub(super) fn new<'a>(keys: impl Iterator<Item = &'a str>) -> Lanes {
        let mut seen = BTreeSet::new();
        let mut all: Vec<_> = keys.map(identity).filter(|it| seen.insert(it.clone())).collect();
        all.sort_by_key(|it| it != CLIENT);
        let types_after = |own| all.iter().skip(own).map(|it| type_of(it)).collect::<BTreeSet<_>>();
        let fits = |own: &usize| own + types_after(*own).len() <= LANES_MAX;
        let own = (0..=LANES_MAX).rev().find(fits).unwrap_or(0);

        let mut groups: Vec<Vec<&String>> = all.iter().take(own).map(|it| vec![it]).collect();
        let mut by_type = BTreeMap::new();
        for it in all.iter().skip(own) {
            let next = groups.len().min(LANES_MAX - 1);
            match groups.get_mut(*by_type.entry(type_of(it)).or_insert(next)) {
                Some(group) => group.push(it),
                None => groups.push(vec![it]),
            }
        }
        let mut lanes = Lanes { lanes: Vec::new(), by_participant: BTreeMap::new() };
        for (at, group) in groups.iter().enumerate() {
            let label = match group.as_slice() {
                [only] => (*only).clone(),
                [first, ..] if group.iter().all(|it| type_of(it) == type_of(first)) => {
                    format!("{}/* ({})", type_of(first), group.len())
                }
                _ => format!("others ({})", group.len()),
            };
            lanes.lanes.push((cut(&printable(&label), LABEL_CHARS_MAX), group.len() > 1));
            lanes.by_participant.extend(group.iter().map(|it| ((*it).clone(), at)));
        }
        lanes
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = String> {
        self.lanes.iter().map(|(label, _)| label.clone())
    }

    pub(super) fn of(&self, key: &str) -> usize {
        self.by_participant.get(&identity(key)).copied().unwrap_or(0)
    }

    pub(super) fn is_shared(&self, lane: usize) -> bool {
        self.lanes.get(lane).is_some_and(|(_, is_shared)| *is_shared)
    }
}

//! Key lookup for the web page: a key's replicas, and the record that each one stores.
//!
//! Keys and values are arbitrary bytes, so paths and JSON carry them as hex.
//!
//! This is not a quorum read. A replica may be behind, or hold a write that was not chosen.

use super::{
    super::{HttpState, RESPONSE_TIMEOUT, client, unavailable},
    hex,
    ring::ring_fraction,
};
use axum::{
    Json,
    extract::{Path, Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::messages::LocalGet;
use simpledynamo_data::{
    entity::{EntitySummary, EntityTypes},
    types::{
        Hash, KeyData, List, Set, SortedSet, Stream,
        tree::{Pager, Paging},
    },
    value::{
        CollectionType,
        database::{Database, PREFIX_BYTES, is_reserved},
    },
};
use simpledynamo_protocol::{
    record::{Datum, Key, Record},
    ring::{NodeId, Position},
};
use std::time::Duration;
use tokio::time::timeout;

/// Longest key that can be looked up. It is far below URL length limits.
const KEY_BYTES_MAX: usize = 1024;
/// The maximum number of a value's bytes that the page shows.
const SHOWN_BYTES_MAX: usize = 1024;
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The response of `/view/key`.
#[derive(Serialize)]
struct KeyLookup {
    hex: String,
    /// The position on the ring, as 40 hex digits.
    position: String,
    /// The position as a fraction of the ring, 0 to 1.
    angle: f64,
    /// In preference order.
    replicas: Vec<ReplicaView>,
    /// Whether all replicas hold the same version and ballot; `None` if one did not answer.
    agree: Option<bool>,
}

#[derive(Serialize)]
struct ReplicaView {
    node: u32,
    /// Why the replica did not answer.
    error: Option<String>,
    /// `None` if the replica has no record or did not answer.
    stored: Option<RecordView>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct RecordView {
    version: u64,
    ballot: String,
    deleted: bool,
    /// Unix milliseconds.
    expires_at: Option<u64>,
    /// The value's size, with all its pages.
    bytes: usize,
    /// The start of the value, in hex. Empty for a paged collection.
    value: String,
    /// The name that `TYPE` returns.
    #[serde(rename = "type")]
    kind: Option<String>,
    /// Set if the value is a collection.
    elements: Option<usize>,
    paged: bool,
    /// Set if the value is an entity.
    entity: Option<EntityView>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct EntityView {
    /// The state as JSON, if the node knows the entity's type.
    state: Option<String>,
    /// Messages in the outbox.
    letters: usize,
    timers: usize,
}

impl RecordView {
    fn new(key: &[u8], record: &Record, entities: EntityTypes) -> RecordView {
        let paged = record.datum.root().is_some();
        let value = record.datum.value().filter(|_| !paged);
        let value = value.map(|value| &**value).unwrap_or_default();
        let expires_at = record.datum.expires_at();
        RecordView {
            version: record.stamp.version,
            ballot: record.stamp.ballot.to_string(),
            deleted: record.datum.value().is_none(),
            expires_at,
            bytes: record.datum.logical_bytes(),
            value: hex::encode(value.get(..SHOWN_BYTES_MAX).unwrap_or(value)),
            kind: Some(record.datum.kind_name().to_owned()),
            elements: elements(&record.datum),
            paged,
            entity: entities.show(key, &record.datum).map(EntityView::from),
        }
    }
}

/// Counts the stored elements of a collection, without reading a page.
pub(crate) fn elements(datum: &Datum) -> Option<usize> {
    let mut data = match datum.committed().clone() {
        Datum::Packed { kind, value, .. } => KeyData::Packed(kind, value),
        Datum::Paged { kind, root, .. } => {
            KeyData::Paged(kind, root, Pager::detached(Paging::DEFAULT))
        }
        Datum::Live { .. } | Datum::Tombstone { .. } | Datum::Locked(_) => return None,
    };
    Some(match data.kind()? {
        CollectionType::List => data.collection::<List>()?.len(),
        CollectionType::Set => data.collection::<Set>()?.len(),
        CollectionType::SortedSet => data.collection::<SortedSet>()?.len(),
        CollectionType::Hash => data.collection::<Hash>()?.len(),
        CollectionType::Stream => data.collection::<Stream>()?.len(),
        CollectionType::Entity => return None,
    })
}

impl From<EntitySummary> for EntityView {
    fn from(EntitySummary { state, outbox: letters, timers }: EntitySummary) -> EntityView {
        let short = |mut state: String| {
            let end = state.char_indices().nth(SHOWN_BYTES_MAX).map(|(at, _)| at);
            if let Some(end) = end {
                state.truncate(end);
                state.push('…');
            }
            state
        };
        EntityView { state: state.map(short), letters, timers }
    }
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct KeyQuery {
    db: Option<String>,
}

/// Serves `/view/key/HEX?db=N`: the record of the key at each of its replicas.
pub(super) async fn key(
    State(state): State<HttpState>,
    Path(hex): Path<String>,
    Query(KeyQuery { db }): Query<KeyQuery>,
) -> Response {
    let database: Result<Database, String> = db.map_or(Ok(Database::ZERO), |db| db.parse());
    let database = match database {
        Ok(database) => database,
        Err(text) => return (StatusCode::BAD_REQUEST, text + "\n").into_response(),
    };
    let name = from_hex(&hex).filter(|name| name.len() <= KEY_BYTES_MAX);
    let Some(name) = name else { return no_key() };
    let key = database.stored(&name).into_owned();
    let stored_hex = hex::encode(&key);
    let position = Position::of(&state.node.ring.get().groups().resolve(key.as_slice()));
    let replicas = state.node.ring.get().replicas_of(&key);
    let pending = replicas.into_iter().map(|node| replica(&state, node, &stored_hex, &key));
    let replicas = join_all(pending).await;
    let agree = replicas.iter().all(|replica| replica.error.is_none()).then(|| {
        let stamp = |replica: &ReplicaView| {
            replica.stored.as_ref().map(|stored| (stored.version, stored.ballot.clone()))
        };
        replicas.array_windows().all(|[one, next]| stamp(one) == stamp(next))
    });
    let angle = ring_fraction(position.prefix());
    let position = format!("{position:?}");
    Json(KeyLookup { hex, position, angle, replicas, agree }).into_response()
}

/// `/view/stored/HEX`: this node's record. `HEX` is the stored key, with its database prefix.
pub(super) async fn stored(State(state): State<HttpState>, Path(hex): Path<String>) -> Response {
    // Reserved keys hold password hashes.
    let Some(key) = from_hex(&hex).filter(|key| !is_reserved(key)) else { return no_key() };
    match local_record(&state, &key).await {
        Ok(stored) => Json(stored).into_response(),
        Err(_) => unavailable(),
    }
}

async fn replica(state: &HttpState, node: NodeId, hex: &str, key: &[u8]) -> ReplicaView {
    let stored = if node == state.settings.me {
        local_record(state, key).await
    } else {
        let pending = timeout(PEER_TIMEOUT, peer(state, node, hex)).await;
        pending.unwrap_or_else(|_| Err(format!("no answer within {} ms", PEER_TIMEOUT.as_millis())))
    };
    match stored {
        Ok(stored) => ReplicaView { node: node.0, error: None, stored },
        Err(error) => ReplicaView { node: node.0, error: Some(error), stored: None },
    }
}

async fn local_record(state: &HttpState, key: &[u8]) -> Result<Option<RecordView>, String> {
    let pending = state.node.local_get.send(LocalGet { key: Key::from(key) });
    match timeout(RESPONSE_TIMEOUT, pending).await {
        Ok(Ok(record)) => {
            let entities = state.settings.entities;
            Ok(record.as_ref().map(|record| RecordView::new(key, record, entities)))
        }
        _ => Err("this node's store does not answer".to_owned()),
    }
}

async fn peer(state: &HttpState, node: NodeId, hex: &str) -> Result<Option<RecordView>, String> {
    let known = state.settings.nodes.borrow().iter().find(|known| known.id == node).copied();
    let known = known.ok_or_else(|| "its http address is not known".to_owned())?;
    let passwords = &state.settings.users.passwords();
    let text = client::get(&known, &format!("/view/stored/{hex}"), passwords).await;
    let text = text.map_err(|error| error.to_string())?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

fn no_key() -> Response {
    let what = format!("a key is 1 to {KEY_BYTES_MAX} bytes, written as hex digits\n");
    (StatusCode::BAD_REQUEST, what).into_response()
}

/// Decodes a key from hex. Returns `None` if the input is empty, too long or not hex.
fn from_hex(hex: &str) -> Option<Vec<u8>> {
    let lengths = 1..=2 * (KEY_BYTES_MAX + PREFIX_BYTES);
    Some(hex).filter(|hex| lengths.contains(&hex.len())).and_then(hex::decode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_actors::entity::{Cx, Entity, Handle};
    use simpledynamo_data::types::StoredEntity;
    use simpledynamo_protocol::record::{ballot::Stamp, dedup::DedupTable};
    use std::rc::Rc;

    #[derive(Default, Serialize, Deserialize)]
    struct Stock {
        cups: u32,
    }
    #[derive(Serialize, Deserialize)]
    struct Fill(u32);

    impl Handle<Fill> for Stock {
        type Reply = ();
        fn handle(&mut self, Fill(cups): Fill, _: &mut Cx<Self>) {
            self.cups += cups;
        }
    }

    simpledynamo_actors::entity!(Stock as "stock": Fill);

    #[test]
    fn entity_state_is_shown_if_its_type_is_known() {
        let entity = StoredEntity { version: 1, state: vec![7].into(), ..StoredEntity::default() };
        let datum = KeyData::Entity(Rc::new(entity)).store(None);
        let record =
            Record { stamp: Stamp::default(), datum, dedup: DedupTable::default(), pages: None };
        let shown = |types| RecordView::new(b"stock/shelf", &record, types).entity.unwrap();
        let known = EntityTypes::new([Stock::entity_type()]).unwrap();
        assert_eq!(shown(known).state.as_deref(), Some("{\n  \"cups\": 7\n}"));
        assert_eq!(shown(EntityTypes::NONE), EntityView { state: None, letters: 0, timers: 0 });
        let text = Record { datum: KeyData::Text("7".into()).store(None), ..record.clone() };
        assert_eq!(RecordView::new(b"stock/shelf", &text, known).entity, None);
    }

    #[test]
    fn hex_round_trips_and_rejects_invalid_input() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(from_hex(&hex::encode(&all)), Some(all));
        assert_eq!(from_hex("3C69"), Some(b"<i".to_vec()));
        let long = "00".repeat(KEY_BYTES_MAX + PREFIX_BYTES + 1);
        for none in ["", "0", "0g", "+1", "é", "%20", long.as_str()] {
            assert_eq!(from_hex(none), None, "{none}");
        }
    }
}

//! The journals of release 0.7.0: their rows, and their hash of an input.

use super::{
    WorkflowError,
    input::InputDigest,
    journal::WaitingSignal,
    step_record::{
        Arrival, Matching, Release, ReleaseKind, StepEnd, StepKind, StepRecord, Stop, StopReason,
    },
};
use crate::entity::encoding::decode_exactly;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::time::WallMillis;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The time of a signal that release 0.7.0 has stored. It thus precedes all deadlines.
pub(super) const SIGNAL_TIME: WallMillis = 0;

#[derive(Deserialize)]
struct StepRecordV1 {
    name: String,
    kind: StepKind,
    target: String,
    cause: u64,
    digest: u64,
    began: WallMillis,
    deadline: Option<WallMillis>,
    stop: Option<StopReasonV1>,
    end: Option<StepEndV1>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
enum StopReasonV1 {
    Dropped,
    TimedOut,
    Cancelled,
    Detached,
}

#[derive(Deserialize)]
struct StepEndV1 {
    order: u64,
    at: WallMillis,
    result: Result<Bytes, WorkflowError>,
}

#[derive(Deserialize)]
struct WaitingSignalV1 {
    name: String,
    json: String,
}

/// The row does not tell whether its result was taken. The first replay finds that out.
pub(super) fn step(_: u64, row: &[u8]) -> Option<StepRecord> {
    let old: StepRecordV1 = decode_exactly(row).ok()?;
    let reason = match old.stop {
        Some(StopReasonV1::Dropped) => Some(StopReason::Dropped),
        Some(StopReasonV1::TimedOut) => Some(StopReason::TimedOut),
        Some(StopReasonV1::Cancelled) => Some(StopReason::Cancelled),
        Some(StopReasonV1::Detached) | None => None,
    };
    let is_detached = old.stop == Some(StopReasonV1::Detached);
    let end = old.end.map(|StepEndV1 { order, at, result }| StepEnd {
        arrival: Arrival { at, number: order },
        result,
        version: 0,
        tries: None,
    });
    Some(StepRecord {
        name: old.name,
        kind: old.kind,
        target: old.target,
        input: InputDigest { legacy: Some(old.digest), ..InputDigest::default() },
        former_input: None,
        after: 0,
        matching: Matching::Legacy { cause: old.cause },
        began: old.began,
        deadline: old.deadline,
        is_unsent: false,
        has_run_before: false,
        meets_cancellation: false,
        stop: reason.map(|reason| Stop { reason, after: 0, at: old.began, is_given_up: false }),
        release: is_detached.then_some(Release { kind: ReleaseKind::Detached, after: 0 }),
        end,
        taken: None,
    })
}

pub(super) fn signal(_: u64, row: &[u8]) -> Option<WaitingSignal> {
    let WaitingSignalV1 { name, json } = decode_exactly(row).ok()?;
    Some(WaitingSignal { name, json, at: SIGNAL_TIME, version: 0, is_skipped: false })
}

/// A hash of a value that is the same for each order of a map or a list.
pub(super) fn hash_of(value: &impl Serialize) -> u64 {
    unordered_hash(&serde_json::to_value(value).unwrap_or_default())
}

fn unordered_hash(value: &Value) -> u64 {
    let sum =
        |parts: &mut dyn Iterator<Item = u64>| splitmix::nth(parts.fold(0, u64::wrapping_add), 1);
    match value {
        Value::Array(items) => sum(&mut items.iter().map(unordered_hash)),
        Value::Object(fields) => sum(&mut fields
            .iter()
            .map(|(name, value)| xxh3_64_with_seed(name.as_bytes(), unordered_hash(value)))),
        Value::String(text) => xxh3_64(text.as_bytes()),
        scalar => xxh3_64_with_seed(scalar.to_string().as_bytes(), 1),
    }
}

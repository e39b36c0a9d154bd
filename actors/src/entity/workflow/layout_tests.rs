//! The stored bytes of a run, which have no field names. An edit that changes them needs a new
//! version of the entity or the table, and a migration.

use super::{
    RunState, StepKind, WorkflowError, WorkflowErrorKind,
    journal::{StepEnd, StepRecord, StopReason},
    messages::{Await, StepId},
    replay::Cancellation,
    run::{RunEnd, Stuck},
};
use crate::entity::{
    JobId, check_decoding, decode_without,
    encoding::{decode_exactly, encode_fixed, encode_with_defaults},
};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::schema::append_to;
use std::fmt::Debug;

fn error() -> WorkflowError {
    let error = WorkflowError::of_kind(WorkflowErrorKind::TimedOut, "r");
    WorkflowError { step: "s".into(), may_have_run: true, job: Some(JobId("j".into())), ..error }
}

fn step(result: Result<Vec<u8>, WorkflowError>) -> StepRecord {
    StepRecord {
        name: "n".into(),
        kind: StepKind::Workflow,
        target: "t".into(),
        cause: 1,
        digest: 2,
        began: 3,
        deadline: Some(4),
        stop: Some(StopReason::Detached),
        end: Some(StepEnd { order: 5, at: 6, result: result.map(Into::into) }),
    }
}

/// Also checks that the form with field names is readable.
fn assert_stored_as<T: Serialize + DeserializeOwned + Debug>(value: &T, bytes: &[u8]) {
    assert_eq!(encode_fixed(value).unwrap(), bytes);
    let named = encode_with_defaults(value, check_decoding::<T>, decode_without::<T>).unwrap();
    for stored in [bytes, &named] {
        assert_eq!(format!("{:?}", decode_exactly::<T>(stored).unwrap()), format!("{value:?}"));
    }
}

#[test]
fn a_step_has_golden_bytes() {
    let head = b"\x01n\x05\x01t\x01\x02\x03\x01\x04\x01\x03\x01\x05\x06";
    assert_stored_as(&step(Ok(vec![7])), &[head, &b"\x00\x01\x07"[..]].concat());
    let failure = b"\x01\x02\x01s\x01r\x01\x01\x01j";
    assert_stored_as(&step(Err(error())), &[head, &failure[..]].concat());
}

#[test]
fn a_state_has_golden_bytes() {
    let step = Some(StepId { generation: 6, index: 7 });
    let state = RunState {
        input: Some("i".into()),
        generation: 1,
        began: 2,
        first_version: 3,
        version: 4,
        first_unseen: 5,
        cancellation: Cancellation::Repeated,
        waiters: vec![Await { entity: "e".into(), message: "m".into(), step }],
        stuck: Some(Stuck { cause: "c".into(), since: 8, counted_until: 9 }),
        end: Some(RunEnd { at: 10, result: Ok("o".into()) }),
    };
    let bytes = b"\x01\x01i\x01\x02\x03\x04\x05\x03\x01\x01e\x01m\x01\x06\x07\x01\x01c\x08\x09\x01\x0a\x00\x01o";
    assert_stored_as(&state, bytes);
}

#[test]
fn a_result_that_looks_like_the_schema_of_its_row_is_read_back() {
    let mut row = encode_fixed(&step(Ok(Vec::new()))).unwrap();
    let before_result = row.len();
    append_to(&mut row, b"").unwrap();
    let step = step(Ok(row[before_result..].to_vec()));
    let read: StepRecord = decode_exactly(&encode_fixed(&step).unwrap()).unwrap();
    assert_eq!(read.end.unwrap().result, step.end.unwrap().result);
}

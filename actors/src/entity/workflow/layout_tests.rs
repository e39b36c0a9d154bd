//! The stored bytes of a run, which have no field names. An edit that changes them needs a new
//! version of the entity or the table, and a migration.

use super::{
    RunState, StepKind, WorkflowError, WorkflowErrorKind,
    events::CancellationState,
    header::{Generation, Header, Ownership, Told},
    input::{Encodable, Input, InputDigest},
    journal::WaitingSignal,
    legacy,
    messages::{Await, StepId},
    run::{RunEnd, Stuck},
    step_record::{
        Arrival, Matching, Release, ReleaseKind, StepEnd, StepRecord, Stop, StopReason, Taken,
        Tries,
    },
};
use crate::entity::{
    JobId, check_decoding, decode_without,
    encoding::{decode_exactly, encode_fixed, encode_with_defaults},
};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{field_digest::FieldDigest, schema::append_to};
use std::fmt::Debug;

fn error() -> WorkflowError {
    let error = WorkflowError::of_kind(WorkflowErrorKind::TimedOut, "r");
    WorkflowError { step: "s".into(), may_have_run: true, job: Some(JobId("j".into())), ..error }
}

fn digest() -> InputDigest {
    let mut fields = FieldDigest::default();
    fields.add(2 << 32, 3 << 32, true);
    InputDigest { exact: 1, fields: Some(fields), legacy: Some(4) }
}

const DIGEST: &[u8] = b"\x01\x01\x01\x02\x03\x01\x00\x00\x00\x01\x04";

fn step(result: Result<Vec<u8>, WorkflowError>) -> StepRecord {
    StepRecord {
        name: "n".into(),
        kind: StepKind::Look,
        target: "t".into(),
        input: digest(),
        former_input: None,
        after: 5,
        matching: Matching::Legacy { cause: 6 },
        began: 7,
        deadline: Some(8),
        is_unsent: true,
        has_run_before: false,
        meets_cancellation: true,
        stop: Some(Stop { reason: StopReason::Cancelled, after: 9, at: 10, is_given_up: false }),
        release: Some(Release { kind: ReleaseKind::Detached, after: 11 }),
        end: Some(StepEnd {
            arrival: Arrival { at: 12, number: 13 },
            result: result.map(Into::into),
            version: 17,
            tries: Some(Tries { count: 14, last_error: "l".into() }),
        }),
        taken: Some(Taken { place: 15, at: 16, is_immediate: true }),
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
    let middle =
        b"\x00\x05\x02\x06\x07\x01\x08\x01\x00\x01\x01\x02\x09\x0a\x00\x01\x01\x0b\x01\x0c\x0d";
    let row = |result: &[u8]| {
        [b"\x01n\x06\x01t", DIGEST, middle, result, b"\x11\x01\x0e\x01l\x01\x0f\x10\x01"].concat()
    };
    assert_stored_as(&step(Ok(vec![7])), &row(b"\x00\x01\x07"));
    assert_stored_as(&step(Err(error())), &row(b"\x01\x02\x01s\x01r\x01\x01\x01j"));
}

#[test]
fn a_step_of_release_0_7_is_read() {
    let row = b"\x01n\x05\x01t\x01\x02\x03\x01\x04\x01\x03\x01\x05\x06\x00\x01\x07";
    let step = legacy::step(1, row).unwrap();
    assert_eq!((step.kind, step.matching), (StepKind::Workflow, Matching::Legacy { cause: 1 }));
    assert_eq!((step.input.legacy, step.began, step.deadline), (Some(2), 3, Some(4)));
    assert!(step.is_released_as(ReleaseKind::Detached) && step.stop.is_none());
    let end = step.end.unwrap();
    assert_eq!((end.arrival, end.result), (Arrival { at: 6, number: 5 }, Ok(vec![7].into())));
}

#[test]
fn a_header_and_a_signal_have_golden_bytes() {
    let header = Header {
        token: 1,
        clock: 2,
        last_arrival: 3,
        first_input: Some(digest()),
        ownership: Ownership::Abandoned,
        is_cancelled_again: true,
        is_cancelled_directly: false,
        generation: Generation {
            id: 4,
            input_version: 5,
            first_now: Some(6),
            restart_hint: Some(7),
            is_ending: true,
        },
        passed_on_at: Some(8),
        full_since: Some(9),
        told: Told::Several,
        retries: 10,
        progress: Some("p".into()),
    };
    let rest = b"\x02\x01\x00\x04\x05\x01\x06\x01\x07\x01\x01\x08\x01\x09\x02\x0a\x01\x01p";
    assert_stored_as(&header, &[b"\x01\x02\x03\x01", DIGEST, rest].concat());
    let signal =
        WaitingSignal { name: "n".into(), json: "j".into(), at: 1, version: 2, is_skipped: true };
    assert_stored_as(&signal, b"\x01n\x01j\x01\x02\x01");
}

/// With another hash, every stored run would be stuck.
#[test]
fn an_input_has_a_golden_digest() {
    let value = (7_u64, "text".to_owned());
    let value = Encodable::new(&value);
    let digest = Input::of_value(["ask", "t", "m"], &value).unwrap().digest(true).unwrap();
    let bytes = encode_fixed(&digest).unwrap();
    let golden = "88b68587cc98d4e703010100b2afb0e4020100000001bca4a88dc491bbd6c401";
    assert_eq!(format!("{:x}", bytes::Bytes::from(bytes)), golden);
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
        cancellation: CancellationState::Repeated,
        waiters: vec![Await { entity: "e".into(), message: "m".into(), step }],
        stuck: Some(Stuck { cause: "c".into(), since: 8, counted_until: 9 }),
        end: Some(RunEnd { at: 10, result: Ok("o".into()) }),
    };
    let bytes = b"\x01\x01i\x01\x02\x03\x04\x05\x03\x01\x01e\x01m\x01\x06\x07\x01\x01c\x08\x09\x01\x0a\x00\x01o";
    assert_stored_as(&state, bytes);
}

#[test]
fn a_value_that_ends_like_a_schema_is_read_back() {
    let mut row = encode_fixed(&bytes::Bytes::new()).unwrap();
    let before = row.len();
    append_to(&mut row, b"").unwrap();
    let value = bytes::Bytes::copy_from_slice(&row[before..]);
    assert_eq!(decode_exactly::<bytes::Bytes>(&encode_fixed(&value).unwrap()).unwrap(), value);
}

//! `Datum` is a recursive type, so its decoder must limit the depth of untrusted bytes.

use simpledynamo_data::value::intent::LockedKey;
use simpledynamo_protocol::record::Datum;

#[test]
fn deeply_nested_locks_are_refused_without_a_stack_overflow() {
    let datum = Datum::Live { value: "v".into(), expires_at: None };
    let key = LockedKey { datum, written: 1, intents: Vec::new(), refused: Vec::new() };
    let locked = Datum::Locked(key.into());
    let bytes = postcard::to_vec(&locked).unwrap();
    // The variant's tag is followed by the inner datum.
    assert!(postcard::from_bytes::<Datum>(&vec![bytes[0]; 1 << 20]).is_err());
    assert_eq!(postcard::from_bytes(&bytes), Ok(locked));
}

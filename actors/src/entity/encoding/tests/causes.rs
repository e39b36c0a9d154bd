//! Tests of the cause of a decoding error, in each carrier.

use super::*;
use crate::entity::Published;
use simpledynamo_data::entity::{HandlerInput::Message, RefusalCause};
use std::num::{NonZeroU8, NonZeroU64};

const UNDECODABLE: RefusalCause = RefusalCause::Undecodable(Message);

types! {
    struct Cart<T> { coupon: T }
    #[serde(tag = "kind")] enum Buffered<T> { Cart { coupon: T } }
    #[serde(try_from = "String")] struct Currency(String);
}

impl TryFrom<String> for Currency {
    type Error = String;
    fn try_from(text: String) -> Result<Currency, String> {
        Err(text)
    }
}

fn message_pack<T: Serialize>(value: &T) -> Vec<u8> {
    schema::named(&named(value).unwrap(), &[]).unwrap()
}

/// The errors of reading `value` as an `Old` from postcard and from MessagePack.
fn errors<Old: DeserializeOwned + Debug>(
    value: impl Serialize + DeserializeOwned,
) -> [DecodeError; 2] {
    [stored(&value), message_pack(&value)].map(|it| decode_exactly::<Old>(&it).unwrap_err())
}

#[track_caller]
fn lacks<Old: DeserializeOwned + Debug>(value: impl Serialize + DeserializeOwned, text: &str) {
    for why in errors::<Old>(value) {
        assert!(why.cause(Message) != UNDECODABLE && why.text.contains(text), "{why:?}");
    }
}

fn cause_in_topic<M: Serialize + DeserializeOwned + Debug>(json: &str) -> RefusalCause {
    let published = postcard::to_vec(&(Ok::<_, ()>(json), "", "", 1_u64)).unwrap();
    let cause = decode_exactly::<Published<M>>(&published).unwrap_err().cause(Message);
    assert_eq!(read_json_exactly::<M>(json.as_bytes()).unwrap_err().cause(Message), cause);
    cause
}

#[test]
fn an_added_or_renamed_name_needs_another_program() {
    types! {
        struct Renamed { #[serde(default, alias = "coupon")] voucher: u8 }
        struct Empty;
        enum Order { Open }
        enum NewOrder { Open { note: u8 } }
    }
    lacks::<Cart<OldRole>>(Cart { coupon: Role::Moderator }, "variant `Moderator`");
    lacks::<Cart<u8>>(Renamed { voucher: 1 }, "field `voucher`");
    lacks::<Cart<u8>>(Renamed { voucher: 0 }, "field `voucher`");
    lacks::<Empty>(Cart { coupon: 1_u8 }, "field `coupon`");
    lacks::<Order>(NewOrder::Open { note: 1 }, "lacks the stored field");
    lacks::<(u8, u8)>((1_u8, 2_u8, 3_u8), "element `2`");
    lacks::<Buffered<OldRole>>(Buffered::Cart { coupon: Role::Moderator }, "variant `Moderator`");
    assert_ne!(cause_in_topic::<Cart<OldRole>>(r#"{"coupon": "Moderator"}"#), UNDECODABLE);
    let tagged = r#"{"kind": "Cart", "coupon": "Moderator"}"#;
    assert_ne!(cause_in_topic::<Buffered<OldRole>>(tagged), UNDECODABLE);
}

#[test]
fn an_option_in_place_of_a_value_needs_another_program() {
    fn check<T: Serialize + DeserializeOwned + Debug>() {
        lacks::<Cart<T>>(Cart { coupon: None::<T> }, "lacks an Option in `coupon`: ");
        lacks::<T>(None::<T>, "lacks an Option: ");
    }
    check::<u64>();
    check::<u128>();
    check::<f32>();
    check::<String>();
    check::<Vec<u8>>();
    check::<Role>();
    check::<Old>();
    lacks::<Buffered<u8>>(Buffered::Cart { coupon: None::<u8> }, "lacks an Option: ");
    let some = decode_exactly::<Cart<u8>>(&stored(&Cart { coupon: Some(1_u8) }));
    assert_ne!(some.unwrap_err().cause(Message), UNDECODABLE);

    types! { struct Skipping { #[serde(skip_serializing_if = "Option::is_none")] coupon: Option<u8> } }
    lacks::<Cart<u8>>(Skipping { coupon: None }, "lacks an Option in `coupon`: ");
}

#[test]
fn a_widened_integer_needs_another_program_unless_it_fits() {
    let text = "lacks a wider integer in `coupon`: ";
    lacks::<Cart<u8>>(Cart { coupon: 256_u16 }, text);
    lacks::<Cart<usize>>(Cart { coupon: -1_i64 }, text);
    lacks::<Cart<u64>>(Cart { coupon: u128::MAX }, text);
    lacks::<Cart<i64>>(Cart { coupon: i128::MIN }, text);
    lacks::<Cart<NonZeroU8>>(Cart { coupon: NonZeroU64::MAX }, text);
    lacks::<Buffered<u8>>(Buffered::Cart { coupon: 256_u16 }, "lacks a wider integer: ");
    for bytes in [stored(&7_u128), message_pack(&7_i128)] {
        assert_eq!(decode_exactly::<u8>(&bytes).unwrap(), 7);
    }
}

#[test]
fn the_key_of_a_map_is_not_named_as_a_field() {
    let secrets = Cart { coupon: BTreeMap::from([("secret".to_owned(), None::<u8>)]) };
    lacks::<Cart<BTreeMap<String, u8>>>(secrets, "lacks an Option in `coupon`: ");
}

#[test]
fn the_cause_names_what_the_type_lacks() {
    let lacking =
        |lacked: &str| RefusalCause::UnknownName { input: Message, lacked: lacked.into() };
    for why in errors::<Cart<u8>>(Cart { coupon: 256_u16 }) {
        assert_eq!(why.cause(Message), lacking("a wider integer in `coupon`"));
    }
    let json = format!(r#"{{"kind": "{}"}}"#, "x".repeat(100));
    let cause = read_json::<Buffered<u8>>(json.as_bytes()).unwrap_err().cause(Message);
    assert_eq!(cause, lacking(&format!("the field or variant `{}`", "x".repeat(64))));
}

#[test]
fn the_wording_of_an_error_decides_nothing() {
    for text in ["unknown variant `x`", "unknown currency", "the type lacks an Option"] {
        let plain = errors::<Cart<Currency>>(Cart { coupon: text.to_owned() });
        let buffered = errors::<Buffered<Currency>>(Buffered::Cart { coupon: text.to_owned() });
        for why in plain.iter().chain(&buffered) {
            assert!(why.cause(Message) == UNDECODABLE && why.text.contains(text), "{why:?}");
        }
        assert_eq!(cause_in_topic::<Currency>(&format!("{text:?}")), UNDECODABLE);
    }
}

#[test]
fn garbage_needs_no_other_program() {
    let retyped = errors::<Cart<u8>>(Cart { coupon: "7".to_owned() });
    for why in retyped.iter().chain(&errors::<NonZeroU8>(0_u8)) {
        assert_eq!(why.cause(Message), UNDECODABLE, "{why:?}");
    }
    let values = ["\"7\"", "null", "256", "-1", "[", "1} 2"];
    for json in values.map(|value| format!(r#"{{"kind": "Cart", "coupon": {value}}}"#)) {
        assert_eq!(cause_in_topic::<Cart<u8>>(&json), UNDECODABLE, "{json}");
        assert_eq!(cause_in_topic::<Buffered<u8>>(&json), UNDECODABLE, "{json}");
    }
    for json in ["{}", "null", "[1, 2]"] {
        assert_eq!(cause_in_topic::<Cart<u8>>(json), UNDECODABLE, "{json}");
    }
}

#[test]
fn a_stored_publication_keeps_the_cause_of_its_message() {
    let (topic, name) = (String::new(), String::new());
    let published = Published { message: Ok(Role::Moderator), topic, name, position: 1 };
    lacks::<Published<OldRole>>(published, "variant `Moderator`");
}

#[test]
fn an_error_in_json_has_its_position() {
    let why = read_json::<Vec<Cart<u8>>>(b"[{}]").unwrap_err();
    assert_eq!(why.text, "missing field `coupon` at line 1 column 3");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn the_adapter_accepts_no_more_json_than_its_format(changes: [(usize, u8); 2]) {
        type Value = (Tagged, Flat, Tree, u128);
        let flat = Flat { id: 1, rest: [("a".to_owned(), -1)].into() };
        let mut json = serde_json::to_vec(&(Tagged::New, flat, tree(1), 7)).unwrap();
        let mut bytes = message_pack(&read_json::<Value>(&json).unwrap());
        for (at, byte) in changes {
            let (json_at, bytes_at) = (at % json.len(), at % bytes.len());
            json[json_at] = byte % 128;
            bytes[bytes_at] = byte;
            assert_eq!(read_json::<Value>(&json).ok(), serde_json::from_slice(&json).ok());
            let _ = decode_exactly::<Value>(&bytes);
        }
    }
}

//! Tests of the detection of dropped fields.

use super::{error::Fault, *};
use serde_json::{Value, json};
use std::collections::HashSet;

/// The name in the error of a type that lacks a field.
#[track_caller]
fn lacked<T>(result: Result<T, DecodeError>) -> Option<String> {
    let why = result.err()?;
    assert!(matches!(why.fault, Fault::NeedsOtherProgram(_)), "{why:?}");
    Some(why.text.split('`').nth(1).unwrap().to_owned())
}

/// The field that `T` would drop from `json`. It is the same if `T` lacks `Serialize`.
#[track_caller]
fn dropped<T: Serialize + DeserializeOwned>(json: &Value) -> Option<String> {
    let json = json.to_string();
    let name = lacked(read_json_exactly::<T>(json.as_bytes()));
    assert_eq!(lacked(read_json_with::<T>(json.as_bytes(), no_reencode)), name, "{json}");
    name
}

fn with(mut object: Value, name: &str, value: &Value) -> Value {
    object[name] = value.clone();
    object
}

fn ten() -> u8 {
    10
}

types! {
    struct Plain { cents: u8 }
    #[serde(tag = "kind")] enum Stage { Empty, Open { cents: u8 }, Noted { cents: u8, note: u8 }, Boxed(Plain) }
    #[serde(tag = "kind", content = "data")] enum Adjacent { Open { cents: u8 } }
    #[serde(untagged)] enum Recipient { Home { cents: u8, street: u8, city: u8 }, Pickup { cents: u8 } }
    struct Flattened { #[serde(flatten)] plain: Plain }
    struct Subset { cents: u8, stage: Option<Stage>, #[serde(flatten)] rest: IgnoredFields }
}

#[test]
fn only_a_used_field_is_declined_wherever_it_is() {
    let unused = [json!(null), json!(0), json!(0.0), json!(false), json!(""), json!([]), json!({})];
    let used = [json!(-1), json!(0.5), json!(true), json!("\n"), json!([0]), json!({ "": 0 })];
    for value in unused.iter().chain(&used) {
        let plain = with(json!({ "cents": 1 }), "new", value);
        let tagged = |kind| with(plain.clone(), "kind", &json!(kind));
        let names = [
            dropped::<Plain>(&plain),
            dropped::<Recipient>(&plain),
            dropped::<Flattened>(&plain),
            dropped::<Stage>(&tagged("Open")),
            dropped::<Stage>(&tagged("Boxed")),
            dropped::<Stage>(&with(json!({ "kind": "Empty" }), "new", value)),
            dropped::<Adjacent>(&json!({ "kind": "Open", "data": plain })),
            dropped::<BTreeMap<u8, Vec<Stage>>>(&json!({ "7": [tagged("Open")] })),
        ];
        for name in names {
            assert_eq!(name.as_deref(), used.contains(value).then_some("new"), "{value}");
        }
    }
}

#[test]
fn a_field_that_is_read_but_not_written_is_accepted() {
    types! {
        struct Limit(Option<u8>);
        #[serde(tag = "kind")]
        enum Login {
            Password {
                #[serde(alias = "login")] user: Plain,
                #[serde(default, skip_serializing)] secret: Option<Limit>,
                #[serde(default = "ten", skip_serializing_if = "is_ten")] tries: u8,
                #[serde(default, skip_serializing)] extra: Value,
            },
        }
    }
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_ten(tries: &u8) -> bool {
        *tries == ten()
    }
    let mut login = json!({
        "kind": "Password", "login": { "cents": 1 }, "secret": 1, "tries": 10, "extra": { "a": [1] }
    });
    assert_eq!(dropped::<Login>(&login), None);
    login["login"]["new"] = json!(1);
    assert_eq!(dropped::<Login>(&login).unwrap(), "new");
}

#[test]
fn a_field_of_another_variant_is_not_known() {
    let home = json!({ "cents": 1, "street": 1, "city": 1 });
    assert_eq!(dropped::<Recipient>(&home), None);
    assert_eq!(dropped::<Recipient>(&json!({ "cents": 1, "street": 1 })).unwrap(), "street");
    let stages = ["Noted", "Open"].map(|kind| json!({ "kind": kind, "cents": 1, "note": 1 }));
    assert_eq!(dropped::<Vec<Stage>>(&json!(stages)).unwrap(), "note");
}

#[test]
fn one_dropped_field_is_found_among_thousands_of_its_name() {
    let stage =
        |at| json!({ "kind": if at == 2_500 { "Open" } else { "Noted" }, "cents": 1, "note": 1 });
    let list = Value::from_iter((0..3_000).map(stage)).to_string();
    assert_eq!(lacked(read_json_exactly::<Vec<Stage>>(list.as_bytes())).unwrap(), "note");
    let map = Value::from_iter((0..3_000).map(|at| (at.to_string(), stage(at)))).to_string();
    assert_eq!(lacked(read_json_exactly::<BTreeMap<u32, Stage>>(map.as_bytes())).unwrap(), "note");
}

#[test]
fn a_misspelled_required_field_is_named() {
    let why = read_json_exactly::<Plain>(br#"{"cent": 1}"#).unwrap_err().text;
    assert!(
        why.contains("lacks the field `cent`") && why.contains("missing field `cents`"),
        "{why}"
    );
}

#[test]
fn a_type_can_declare_that_it_ignores_further_fields() {
    let mut sale = json!({ "cents": 1, "shop": { "id": [{ "a": 7 }] }, "escaped\n": 1 });
    assert_eq!(dropped::<Subset>(&sale), None);
    sale["stage"] = json!({ "kind": "Open", "cents": 1, "shop": 1 });
    assert_eq!(dropped::<Subset>(&sale).unwrap(), "shop");

    types! { #[serde(tag = "kind")] enum Event { Paid, #[serde(untagged)] Other(IgnoredFields) } }
    assert_eq!(dropped::<Event>(&json!({ "kind": "Refunded", "cents": 1 })), None);
}

#[test]
fn the_passes_over_a_value_do_not_grow_with_its_fields() {
    types! {
        #[serde(tag = "kind")]
        enum Event { Seen { count: Counted, #[serde(flatten)] rest: IgnoredFields } }
    }
    fn passes<T: Serialize + DeserializeOwned>(json: &Value) -> usize {
        PASSES.set(0);
        assert!(read_json_exactly::<T>(json.to_string().as_bytes()).is_ok());
        PASSES.get()
    }
    assert_eq!(passes::<(Counted, Plain, Value)>(&json!([1, { "cents": 1 }, { "a": 1 }])), 1);
    let event = json!({ "kind": "Seen", "count": 1 });
    assert_eq!(passes::<Event>(&event), 2);
    let wide = (0..100).fold(event, |event, at| with(event, &format!("f{at}"), &json!({ "a": 1 })));
    assert_eq!(passes::<Event>(&wide), 4);
}

#[test]
fn a_field_that_the_type_only_writes_is_not_unknown() {
    types! {
        #[serde(tag = "type")] struct Receipt { cents: u8, #[serde(skip_deserializing)] total: u8 }
        #[serde(tag = "kind")]
        enum Cache {
            Warm { #[serde(skip_deserializing)] hits: BTreeMap<String, u8> },
            Sparse { #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")] hit: Option<u8> },
        }
    }
    let warm = || Cache::Warm { hits: [("a".to_owned(), 1)].into() };
    let json = checked_json(&(Receipt { cents: 1, total: 2 }, warm())).unwrap();
    assert_eq!(lacked(read_json_exactly::<(Receipt, Cache)>(json.as_bytes())), None);
    let json = json.replace("cents", r#"new":1,"cents"#);
    assert_eq!(lacked(read_json_exactly::<(Receipt, Cache)>(json.as_bytes())).unwrap(), "new");
    for state in [warm(), Cache::Sparse { hit: Some(1) }] {
        assert_eq!(dropped_from_stored::<Cache>(&state), None);
    }
}

/// The field that `Old` would drop from a state. It is the same if `Old` lacks `Serialize`.
#[track_caller]
fn dropped_from_stored<Old: Serialize + DeserializeOwned>(
    state: &(impl Serialize + DeserializeOwned),
) -> Option<String> {
    let bytes = stored(state);
    // The second write has the verdicts of the first.
    for _ in 0..2 {
        assert_eq!(encode_state(state, Some(&bytes)).unwrap(), bytes);
    }
    let name = lacked(decode_with::<Old>(&bytes, reencode));
    assert_eq!(lacked(decode_exactly::<Old>(&bytes)), name);
    name
}

types! {
    #[serde(tag = "kind")]
    enum NewStage {
        Open { cents: u8, #[serde(default = "ten")] limit: u8 },
        Boxed { cents: u8, #[serde(default)] limit: u8, address: Option<u8> },
    }
}

#[test]
fn a_stored_field_is_dropped_only_if_it_has_a_default_of_zero() {
    let boxed = |limit, address| NewStage::Boxed { cents: 1, limit, address };
    assert_eq!(dropped_from_stored::<Stage>(&boxed(0, None)), None);
    assert_eq!(dropped_from_stored::<Stage>(&boxed(1, None)).unwrap(), "limit");
    let zeros = vec![boxed(0, None), boxed(0, Some(0))];
    assert_eq!(dropped_from_stored::<Vec<Stage>>(&zeros).unwrap(), "address");
    let unlimited = NewStage::Open { cents: 1, limit: 0 };
    assert_eq!(dropped_from_stored::<Stage>(&unlimited).unwrap(), "limit");

    types! { struct NewFlattened { #[serde(flatten)] plain: Plain, note: Option<u8> } }
    for note in [None, Some(0)] {
        let flattened = NewFlattened { plain: Plain { cents: 1 }, note };
        assert_eq!(dropped_from_stored::<Flattened>(&flattened).is_some(), note.is_some());
        assert_eq!(dropped_from_stored::<Plain>(&flattened).is_some(), note.is_some());
    }
}

#[test]
fn variants_with_the_same_fields_have_their_own_defaults() {
    types! {
        #[serde(tag = "kind")]
        enum Limited {
            Open { cents: u8, #[serde(default)] limit: u8 },
            Boxed { cents: u8, #[serde(default = "ten")] limit: u8 },
        }
    }
    assert_eq!(dropped_from_stored::<Stage>(&Limited::Open { cents: 1, limit: 0 }), None);
    assert!(dropped_from_stored::<Stage>(&Limited::Boxed { cents: 1, limit: 0 }).is_some());
}

#[test]
fn a_state_of_release_0_7_opens_without_a_removed_field() {
    let stored = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xffMP1\
        \x83\xa4kind\xa4Open\xa5cents\x01\xa5limit\x07\x26\0\0\0\0\x01\0\0\0S\xff";
    assert!(has_schema(stored));
    assert_eq!(decode_with::<Stage>(stored, reencode).unwrap(), Stage::Open { cents: 1 });
}

#[test]
fn a_migration_may_drop_fields() {
    let bytes = stored(&NewStage::Open { cents: 1, limit: 7 });
    assert_eq!(decode(&bytes), Ok(Stage::Open { cents: 1 }));
}

#[test]
fn a_declared_subset_reads_postcard_too() {
    types! { struct Wide { role: Role, cents: u8, tree: Tree, ratios: BTreeMap<u8, Option<f32>> } }
    let ratios = [(1, Some(0.5))].into();
    let bytes = stored(&Wide { role: Role::Banned, cents: 7, tree: tree(1), ratios });
    assert!(!bytes.starts_with(MARKER));
    assert_eq!(decode_exactly::<Subset>(&bytes).unwrap().cents, 7);
}

#[test]
fn an_untyped_job_is_refused_if_its_own_type_reads_another_variant() {
    types! { #[serde(untagged)] enum To { Pickup { name: u8 }, Home { name: u8, address: u8 } } }
    register_job::<To>("ship");
    let pickup = To::Pickup { name: 1 };
    assert_eq!(decode_job::<To>(&encode_job("ship", &pickup).unwrap()).unwrap(), pickup);
    for address in [0, 1] {
        let why = encode_job("ship", &To::Home { name: 1, address }).unwrap_err();
        assert!(why.contains("`address`") && why.contains("more specific variant"), "{why}");
    }
}

#[test]
fn an_older_function_declines_an_untyped_job() {
    types! { struct Noted { cents: u8, note: u8 } }
    register_job::<Plain>("older");
    let job =
        |name, note| decode_job::<Plain>(&encode_job(name, &Noted { cents: 1, note }).unwrap());
    assert_eq!(lacked(job("older", 1)).unwrap(), "note");
    assert_eq!(job("elsewhere", 1).unwrap_err().text, "the value has more fields than the type");
    assert_eq!(job("elsewhere", 0).unwrap(), Plain { cents: 1 });
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn an_older_tagged_type_loses_nothing_or_declines(
        parts in proptest::collection::vec((0..2_u8, 0..2_u8, proptest::option::of(0..2_u8)), 1..4),
    ) {
        let boxed = |&(cents, limit, address)| NewStage::Boxed { cents, limit, address };
        let stages = Vec::from_iter(parts.iter().map(boxed));
        let older = decode_with::<Vec<Stage>>(&stored(&stages), reencode);
        assert_eq!(older.is_ok(), parts.iter().all(|part| part.1 == 0 && part.2.is_none()));
        if let Ok(older) = older {
            assert_eq!(decode_exactly::<Vec<NewStage>>(&stored(&older)).unwrap(), stages);
        }
    }

    #[test]
    fn damaged_input_never_panics(changes: [(usize, u8); 2]) {
        let stages = vec![NewStage::Boxed { cents: 1, limit: 0, address: None }];
        for mut bytes in [stored(&stages), serde_json::to_vec(&stages).unwrap()] {
            for (at, byte) in changes {
                let at = at % bytes.len();
                bytes[at] = byte;
            }
            let _ = decode_with::<Vec<Stage>>(&bytes, reencode);
            let _ = read_json_exactly::<Vec<Subset>>(&bytes);
        }
    }

    /// Each element is a variant, its `cents`, and its `note` if it has one.
    #[test]
    fn a_set_is_declined_exactly_if_it_loses_a_used_field(
        elements in proptest::collection::vec((0..3_usize, 0..3_u8, proptest::option::of(0..2_u8)), 0..6),
    ) {
        types! {
            #[derive(Eq, Hash)]
            #[serde(tag = "kind")]
            enum Item {
                Old { cents: u8 },
                Noted { cents: u8, #[serde(default)] note: u8 },
                Renamed { cents: u8, #[serde(default, alias = "note")] remark: u8 },
            }
        }
        let items = elements.iter().zip(0..).map(|(&(variant, cents, note), at)| {
            let kind = ["Old", "Noted", "Renamed"][variant];
            let item = json!({ "kind": kind, "cents": cents * at });
            note.map_or_else(|| item.clone(), |note| with(item.clone(), "note", &json!(note)))
        });
        let loses = elements.iter().any(|&(variant, _, note)| variant == 0 && note == Some(1));
        assert_eq!(dropped::<HashSet<Item>>(&Value::from_iter(items)).is_some(), loses);
    }
}

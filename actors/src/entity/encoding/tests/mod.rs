//! Tests of the encodings, and of stored values whose types are edited.

use super::*;
use proptest::{prelude::ProptestConfig, proptest, test_runner::RngSeed};
use serde::Deserialize;
use std::{fmt::Debug, net::Ipv4Addr};

/// Returns whether the value needed field names.
fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T) -> bool {
    let bytes = encode_checked(&value).unwrap();
    assert_eq!(decode::<T>(&bytes).unwrap(), value);
    bytes.starts_with(MARKER)
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Sparse {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    first: Vec<u8>,
    second: u8,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    third: Vec<u8>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    New,
    Seen { from: Ipv4Addr, visits: u64 },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Flat {
    id: u32,
    #[serde(flatten)]
    rest: BTreeMap<String, i64>,
}

#[test]
fn plain_types_stay_postcard() {
    let value = (7_u64, Some("a".to_owned()), BTreeMap::from([(1_u8, 2.5_f64)]));
    assert_eq!(encode_checked(&value).unwrap(), postcard::to_vec(&value).unwrap());
    assert!(!round_trip(Sparse { first: vec![1], second: 2, third: vec![3] }));
}

#[test]
fn ordinary_serde_attributes_work() {
    assert!(round_trip(Tagged::New));
    assert!(round_trip(vec![Tagged::Seen { from: Ipv4Addr::LOCALHOST, visits: u64::MAX }]));
    assert!(round_trip(Flat { id: 1, rest: [("a".to_owned(), -1)].into() }));
    assert!(round_trip(serde_json::json!({ "a": [1, null, 2.5] })));
}

#[test]
fn a_map_has_keys_of_any_type_beside_a_skipped_field() {
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Point {
        x: u8,
    }
    let sparse = || Sparse { first: Vec::new(), second: 1, third: Vec::new() };
    assert!(round_trip((sparse(), BTreeMap::from([((3_u8, 4_u8), true)]))));
    assert!(round_trip((sparse(), BTreeMap::from([(Point { x: 1 }, vec![Tagged::New])]))));
    assert!(round_trip((sparse(), BTreeMap::from([(Some(vec![1_u8]), ()), (None, ())]))));
}

/// postcard would decode these bytes without an error, as another value.
#[test]
fn a_skipped_field_never_shifts_the_others() {
    assert!(round_trip(Some([Sparse { first: Vec::new(), second: 1, third: vec![7, 0] }])));
}

#[test]
fn a_job_is_encoded_for_its_function() {
    register_job::<Tagged>("tagged");
    assert_eq!(decode(&encode_job("tagged", &Tagged::New).unwrap()), Ok(Tagged::New));
}

#[test]
fn a_value_that_starts_like_the_marker_is_not_misread() {
    assert!(round_trip(<[u8; 13]>::try_from(MARKER).unwrap()));
}

#[test]
fn a_value_that_cannot_be_read_back_is_refused_with_the_cause() {
    #[derive(Serialize, Deserialize)]
    struct Lossy {
        #[serde(skip_serializing)]
        _secret: String,
    }
    let why = encode_checked(&Lossy { _secret: String::new() }).unwrap_err();
    assert!(why.contains("missing field `_secret`"), "{why}");
}

fn encode_checked<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, String> {
    encode(value, check_decoding::<T>)
}

fn stored<T: Serialize + DeserializeOwned>(value: &T) -> Vec<u8> {
    let bytes = encode_with_defaults(value, check_decoding::<T>, decode_without::<T>).unwrap();
    assert!(has_schema(&bytes));
    bytes
}

macro_rules! types {
    ($($item:item)+) => { $(#[derive(Debug, PartialEq, Serialize, Deserialize)] $item)+ };
}

mod causes;
mod digests;
mod dropped;

types! {
    enum OldRole { Guest, Banned }
    enum Role { Guest, Moderator, Banned }
    struct Old { role: OldRole, karma: u64, mail: Option<String> }
    enum Tree { Leaf(Ipv4Addr, char), Fork { left: Box<Tree>, right: Option<Box<Tree>> } }
}

fn old() -> Vec<u8> {
    stored(&Old { role: OldRole::Banned, karma: 300, mail: Some("a".to_owned()) })
}

fn tree(depth: u8) -> Tree {
    match depth.checked_sub(1) {
        None => Tree::Leaf(Ipv4Addr::LOCALHOST, 'é'),
        Some(depth) => Tree::Fork { left: tree(depth).into(), right: Some(tree(depth).into()) },
    }
}

#[test]
fn compatible_edits_keep_every_value() {
    types! {
        struct New {
            #[serde(default)] coins: u8, #[serde(alias = "mail")] address: Option<String>,
            karma: Option<i16>, role: Role,
        }
    }
    let new = New { coins: 0, address: Some("a".to_owned()), karma: Some(300), role: Role::Banned };
    assert_eq!(decode_exactly::<New>(&old()).unwrap(), new);
}

#[test]
fn other_edits_are_refused_with_the_cause() {
    #[track_caller]
    fn refused<T: DeserializeOwned + Debug>(bytes: &[u8], cause: &str) {
        let why = decode_exactly::<T>(bytes).unwrap_err().text;
        assert!(why.contains(cause), "{why}");
    }
    types! {
        struct Renamed { role: OldRole, karma: u64, address: Option<String> }
        struct Added { role: OldRole, karma: u64, mail: Option<String>, coins: u8 }
        struct Retyped<K> { role: OldRole, karma: K, mail: Option<String> }
        struct Second { second: u8 }
    }
    refused::<Renamed>(&old(), "lacks the stored field `mail`");
    refused::<Added>(&old(), "`coins` is not stored");
    refused::<Retyped<u8>>(&old(), "in `karma`: invalid value: integer `300`");
    refused::<Retyped<f32>>(&old(), "the stored u64 cannot become an f32");
    refused::<OldRole>(&stored(&Role::Moderator), "variant `Moderator`");
    refused::<(u8, u8)>(&stored(&(1_u8, 2_u8, 3_u8)), "element `2`");
    refused::<Second>(&stored(&(1_u8,)), "tuple cannot become a struct");
    refused::<Second>(
        &stored(&Sparse { first: vec![], second: 1, third: vec![2] }),
        "field `third`",
    );
}

#[test]
fn migrations_and_older_versions_read_by_position() {
    let fields = (1_u8, 300_u64, Some("a".to_owned()));
    assert_eq!(postcard::from_bytes(&old()), Ok(fields.clone()));
    assert_eq!(decode(&old()), Ok(fields));
    types! { struct Moved { karma: u64 } }
    assert!(decode::<Moved>(&old()).is_err() && decode::<u64>(&stored(&-3_i64)).is_err());
}

#[test]
fn a_failed_read_by_position_gives_its_reason_in_words() {
    assert_eq!(decode::<(u8, u8)>(&[1]).unwrap_err(), "the bytes end before the value does");
    assert_eq!(decode::<bool>(&[2]).unwrap_err(), "a `bool` is neither 0 nor 1");
    let untyped = decode::<serde_json::Value>(&[1]).unwrap_err();
    assert_eq!(untyped, "the type needs field names, and the value has none");
}

#[test]
fn a_schema_does_not_grow_with_its_value() {
    let length = |depth| schema::split(&stored(&vec![tree(depth), tree(0)])).unwrap().1.len();
    assert_eq!(length(10), length(4));
    assert_eq!(decode_exactly::<Tree>(&stored(&tree(5))).unwrap(), tree(5));
}

#[test]
fn bytes_that_end_like_a_schema_are_not_misread() {
    round_trip(<[u8; 14]>::try_from(stored(&7_u8)).unwrap());
    round_trip(old());
}

#[test]
fn damaged_values_and_schemas_never_panic() {
    let bytes = stored(&BTreeMap::from([(1_i128, (vec![()], tree(1)))]));
    let mut refused = 0;
    for (at, byte) in (0..bytes.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
        let mut damaged = bytes.clone();
        damaged[at] = byte;
        refused +=
            usize::from(decode_exactly::<BTreeMap<i128, (Vec<()>, Tree)>>(&damaged).is_err());
    }
    assert!(refused > 128 * bytes.len());
}

types! {
    struct OldLine { pieces: u8 }
    struct Line { coupon: Option<String>, pieces: u8, #[serde(default)] tags: BTreeMap<u8, Role> }
}

fn line(pieces: u8, has_coupon: bool) -> Line {
    Line { coupon: has_coupon.then(String::new), pieces, tags: BTreeMap::new() }
}

#[test]
fn an_unknown_field_with_its_default_value_is_dropped() {
    let bytes = stored(&vec![line(0, false), line(7, false)]);
    let lines: Vec<OldLine> = decode_exactly(&bytes).unwrap();
    assert_eq!(lines, [OldLine { pieces: 0 }, OldLine { pieces: 7 }]);

    types! { struct OldGet; struct Get { limit: Option<u8> } }
    assert_eq!(decode_exactly::<OldGet>(&stored(&Get { limit: None })).unwrap(), OldGet);
    assert!(decode_exactly::<OldGet>(&stored(&Get { limit: Some(0) })).is_err());
}

#[test]
fn a_zero_that_is_not_the_default_is_never_dropped() {
    fn ten() -> u8 {
        10
    }
    types! {
        struct Limited { pieces: u8, #[serde(default = "ten")] limit: u8 }
        struct Required { pieces: u8, limit: u8 }
    }
    for bytes in
        [stored(&Limited { pieces: 1, limit: 0 }), stored(&Required { pieces: 1, limit: 0 })]
    {
        assert!(decode_exactly::<OldLine>(&bytes).unwrap_err().text.contains("field `limit`"));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn an_older_type_loses_nothing_or_refuses(parts: [(u8, bool); 2]) {
        let lines = parts.map(|(pieces, has_coupon)| line(pieces, has_coupon));
        let older = decode_exactly::<[OldLine; 2]>(&stored(&lines));
        assert_eq!(older.is_err(), parts.iter().any(|part| part.1));
        if let Ok(older) = older {
            assert_eq!(decode_exactly::<[Line; 2]>(&stored(&older)).unwrap(), lines);
        }
    }

    #[test]
    fn damaged_values_with_defaults_never_panic(damage: Vec<[(usize, u8); 2]>) {
        let bytes = stored(&(vec![line(0, false), line(1, false)], tree(1)));
        for changes in damage {
            let mut damaged = bytes.clone();
            for (at, byte) in changes {
                // Small numbers are valid kinds, positions and lengths.
                damaged[at % bytes.len()] = if byte < 192 { byte % 24 } else { byte };
            }
            let _ = decode_exactly::<(Vec<OldLine>, Tree)>(&damaged);
            let _ = decode_without::<(Vec<Line>, Tree)>(&damaged, 0, "coupon");
            assert!(to_json(&damaged, 100).is_none_or(|json| json.len() < 1_000));
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Chain(Option<Box<Chain>>);

impl Drop for Chain {
    fn drop(&mut self) {
        while let Some(mut next) = self.0.take() {
            self.0 = next.0.take();
        }
    }
}

#[test]
fn a_value_that_is_written_can_be_read_in_a_dry_run() {
    fn on_stack<T: Send>(bytes: usize, work: impl FnOnce() -> T + Send) -> T {
        let thread = std::thread::Builder::new().stack_size(bytes);
        std::thread::scope(|scope| thread.spawn_scoped(scope, work).unwrap().join().unwrap())
    }
    let (mut levels, mut chain) = (0, Chain::default());
    let refusal = loop {
        let more = 1_000 + levels / 2;
        chain = (0..more).fold(chain, |chain, _| Chain(Some(chain.into())));
        levels += more;
        let write = || encode_with_defaults(&chain, check_decoding::<Chain>, decode_without);
        match on_stack(crate::entity::supervision::STACK_BYTES, write) {
            Ok(bytes) => drop(on_stack(2 * VALUE_STACK_BYTES, || decode::<Chain>(&bytes).unwrap())),
            Err(why) => break why,
        }
    };
    assert!(levels > 5_000 && refusal == TOO_DEEP, "{levels}: {refusal}");
}

#[test]
fn a_value_is_shown_without_its_type() {
    let value =
        (Old { role: OldRole::Banned, karma: 3, mail: None }, tree(0), [(1_u8, "\"".to_owned())]);
    let json = r#"[{"role": "Banned", "karma": 3, "mail": null}, {"Leaf": [[127, 0, 0, 1], "é"]}, [[1, "\""]]]"#;
    assert_eq!(to_json(&stored(&value), 1_000).unwrap(), json);
    assert_eq!(to_json(&stored(&value), 8).unwrap(), "[{\"role\": …");
    assert_eq!(to_json(&stored(&vec![Tagged::New]), 100).unwrap(), r#"[{"kind": "New"}]"#);
}

thread_local!(static PASSES: Cell<usize> = const { Cell::new(0) });

/// Counts how often it is encoded or decoded.
#[derive(Debug, PartialEq)]
struct Counted;

impl Serialize for Counted {
    fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        PASSES.set(PASSES.get() + 1);
        output.serialize_u8(1)
    }
}

impl<'de> Deserialize<'de> for Counted {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Counted, D::Error> {
        PASSES.set(PASSES.get() + 1);
        u8::deserialize(input).map(|_| Counted)
    }
}

#[test]
fn a_message_takes_four_to_six_passes_over_a_state_of_a_known_shape() {
    fn fewest_passes<T: Serialize + DeserializeOwned>(state: T) -> Option<usize> {
        let old = stored(&state);
        // Another test may hold the lock of the cache.
        let messages = (0..20).map(|_| {
            PASSES.set(0);
            let new = encode_state(&decode_with::<T>(&old, reencode).unwrap(), Some(&old));
            assert_eq!(new.unwrap(), old, "a verdict has changed the encoding");
            PASSES.get()
        });
        messages.min()
    }
    assert_eq!(fewest_passes((Counted, vec![line(0, false)])), Some(4));
    assert_eq!(fewest_passes((Counted, vec![Tagged::New])), Some(6));
    assert_eq!(
        fewest_passes((Counted, Sparse { first: vec![], second: 1, third: vec![] })),
        Some(5)
    );
}

/// An older program can drop a field only from postcard.
#[test]
fn a_state_returns_to_postcard_when_it_can() {
    let named = stored(&vec![Tagged::New]);
    for (state, is_named) in [(vec![Tagged::New], true), (vec![], false)].iter().cycle().take(4) {
        assert_eq!(encode_state(state, Some(&named)).unwrap().starts_with(MARKER), *is_named);
    }
    let ambiguous = |inner| (Tagged::New, Some::<Option<u8>>(inner));
    assert!(encode_state(&ambiguous(Some(1)), Some(&named)).is_ok());
    assert!(encode_state(&ambiguous(None), Some(&named)).is_err());
}

#[test]
fn fields_of_zeros_are_those_of_postcard() {
    types! {
        struct All {
            a: i8, b: f32, c: bool, d: String, e: Option<u8>, f: Vec<u8>, g: Role, h: (u8, ()),
            i: BTreeMap<u8, u8>, j: Result<u8, u8>,
        }
    }
    let zeros = |value: &All| tracer::trace(value).unwrap().zero_fields.len();
    assert_eq!(zeros(&postcard::from_bytes(&[0; 14]).unwrap()), 10);
    let (d, f, i) = ("\0".to_owned(), vec![0], [(0, 0)].into());
    let all = All {
        a: -1,
        b: -0.0,
        c: true,
        d,
        e: Some(0),
        f,
        g: Role::Banned,
        h: (1, ()),
        i,
        j: Err(0),
    };
    assert_eq!(zeros(&all), 0);
}

#[test]
fn a_default_that_depends_on_other_fields_is_tried_for_each_value() {
    types! {
        struct Stored { total: u8, #[serde(default = "unknown")] open: u8 }
        #[serde(from = "Stored")] struct Account { total: u8, open: u8 }
        struct OldAccount { total: u8 }
    }
    fn unknown() -> u8 {
        u8::MAX
    }
    impl From<Stored> for Account {
        fn from(Stored { total, open }: Stored) -> Account {
            Account { total, open: if open == unknown() { total } else { open } }
        }
    }
    for total in [0, 5, 0] {
        let older = decode_exactly::<OldAccount>(&stored(&Account { total, open: 0 }));
        assert_eq!(older.is_ok(), total == 0);
    }
}

#[test]
fn the_order_of_variants_does_not_change_a_shape() {
    let shape = |roles: &[Role]| Question::new(tracer::trace(roles).unwrap().canonical());
    assert!(shape(&[Role::Guest, Role::Banned]) == shape(&[Role::Banned, Role::Guest]));
    assert!(shape(&[Role::Guest, Role::Banned]) != shape(&[Role::Guest, Role::Moderator]));
}

#[test]
fn a_job_is_encoded_the_same_after_other_jobs() {
    register_job::<u8>("narrow");
    let [first, _, again] = [200_u32, 5, 200].map(|job| encode_job("narrow", &job));
    assert_eq!(first, again);
}

#[test]
fn a_field_that_inspects_its_input_needs_names_only_while_it_has_a_value() {
    fn any<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
        Ok(Option::<serde_json::Value>::deserialize(input)?.and_then(|id| id.as_u64()))
    }
    types! { struct Lenient { count: u64, #[serde(deserialize_with = "any")] id: Option<u64> } }
    for id in [Some(1), Some(1), None] {
        let bytes = encode_state(&Lenient { count: 1, id }, Some(MARKER)).unwrap();
        assert_eq!(bytes.starts_with(MARKER), id.is_some());
    }
}

#[test]
fn a_migration_takes_no_string_for_a_number() {
    types! { struct Entry<T> { cents: T } }
    assert!(decode::<Entry<i64>>(&stored(&Entry { cents: "3".to_owned() })).is_err());
    assert!(decode::<Entry<String>>(&stored(&Entry { cents: 0_u8 })).is_err());
}

#[test]
fn an_untagged_enum_that_reads_back_as_another_variant_is_refused() {
    types! {
        #[serde(untagged)] enum Contact { Short { name: u8 }, Full { name: u8, address: u8 } }
        #[serde(untagged)] enum Host { Address(Ipv4Addr), Name(String), Ratio(f64), Port(u16) }
        #[serde(tag = "kind")] enum Entry { Known { contact: Contact } }
    }
    #[track_caller]
    fn check<T: Serialize + DeserializeOwned + Debug>(kept: T, changed: T) {
        let topic = crate::entity::Topic::<T>::new("t");
        // The second write has the verdict of the first.
        let old = encode_state(&kept, Some(&stored(&kept))).unwrap();
        assert_eq!(encode_state(&kept, Some(&old)), Ok(old.clone()));
        topic.encode(&kept).unwrap();
        let refusals = [
            encode_state(&changed, Some(&old)).unwrap_err(),
            encode_with_defaults(&changed, check_decoding::<T>, decode_without).unwrap_err(),
            topic.encode(&changed).unwrap_err().0,
        ];
        assert!(refusals.iter().all(|why| why.contains("another variant")), "{refusals:?}");
    }
    let short = || Contact::Short { name: 1 };
    let full = || Contact::Full { name: 1, address: 2 };
    check(short(), full());
    check(vec![short(), short()], vec![short(), full()]);
    check(Entry::Known { contact: short() }, Entry::Known { contact: full() });
    check(vec![Host::Name("a".to_owned()), Host::Ratio(1.0)], vec![Host::Port(80)]);
}

#[test]
fn a_type_may_normalize_its_contents() {
    types! { #[serde(from = "Vec<Option<u8>>")] struct Compacted(Vec<Option<u8>>); }
    impl From<Vec<Option<u8>>> for Compacted {
        fn from(all: Vec<Option<u8>>) -> Compacted {
            Compacted(all.into_iter().filter(Option::is_some).collect())
        }
    }
    let state = (Tagged::New, Compacted(vec![None, Some(1)]));
    for _ in 0..2 {
        assert!(encode_state(&state, Some(MARKER)).is_ok());
    }
}

#[test]
fn message_pack_is_read_back_within_the_stack_limit() {
    types! { enum Link { End, Next(Box<Link>) } }
    let links = b"\x81\xa4Next".repeat(1_000_000);
    let bytes = [MARKER, &links, b"\xa3End"].concat();
    let thread = std::thread::Builder::new().stack_size(crate::entity::supervision::STACK_BYTES);
    let checked = thread.spawn(move || check_decoding::<Link>(&bytes)).unwrap().join().unwrap();
    assert_eq!(checked, Err(TOO_DEEP.to_owned()));
}

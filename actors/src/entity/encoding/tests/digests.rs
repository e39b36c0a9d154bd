//! Tests of field digests: compatible edits keep them, and other values change them.

use super::*;
use simpledynamo_data::entity::field_digest::FieldDigest;
use std::collections::{HashMap, HashSet};

fn digest<T: Serialize + DeserializeOwned>(message: &T) -> FieldDigest {
    hasher::digest(message, &stored(message), decode_without::<T>).unwrap()
}

fn is_same(old: impl Serialize + DeserializeOwned, new: impl Serialize + DeserializeOwned) -> bool {
    digest(&old).matches(&digest(&new))
}

fn yes() -> bool {
    true
}

types! {
    struct Pay<C = u64> { cents: C }
    struct Extended<T: Default> { #[serde(default)] added: T, cents: u64 }
    struct Notified<C> { cents: C, #[serde(default = "yes")] notifies: bool }
    struct Skipping<T> { cents: u64, #[serde(skip_serializing_if = "Option::is_none")] added: Option<T> }
}

const PAY: Pay = Pay { cents: 5 };

#[test]
fn an_added_field_counts_only_while_it_is_used() {
    #[track_caller]
    fn check<T: Default + Serialize + DeserializeOwned>(used: T) {
        assert!(is_same(PAY, Extended { added: T::default(), cents: 5 }));
        assert!(!is_same(PAY, Extended { added: T::default(), cents: 6 }));
        assert!(!is_same(PAY, Extended { added: used, cents: 5 }));
    }
    types! {
        #[derive(Default)] struct Address { cents: u8, lines: Vec<String> }
        #[derive(Default)] enum Speed { Fast, #[default] Slow }
    }
    check(Some(0_u8));
    check(Some(()));
    check(-1_i8);
    check("a".to_owned());
    check(vec![0_u8]);
    check(HashMap::from([(0_u8, 0_u8)]));
    check(HashSet::from([0_u8]));
    check(Address { cents: 1, lines: Vec::new() });
    check(Speed::Fast);
}

#[test]
fn a_default_need_not_be_zero() {
    for notifies in [true, false, true] {
        assert_eq!(is_same(PAY, Notified { cents: 5, notifies }), notifies);
        let named = Notified { cents: Tagged::New, notifies };
        assert_eq!(is_same(Pay { cents: Tagged::New }, named), notifies);
    }
}

#[test]
fn a_field_is_added_at_any_place() {
    types! {
        struct Get;
        struct Limited { limit: Option<u8> }
        struct Pair(u8, u8);
        struct Triple(u8, u8, #[serde(default)] u8);
        struct Flattened<T> { id: u8, #[serde(flatten)] rest: T }
    }
    let extended = |added: u8| Extended { added, cents: 5 };
    for added in [0, 1] {
        let results = [
            is_same(Get, Limited { limit: (added > 0).then_some(0) }),
            is_same(Pair(1, 2), Triple(1, 2, added)),
            is_same(vec![PAY, PAY], vec![extended(0), extended(added)]),
            is_same(HashMap::from([(1, PAY)]), HashMap::from([(1, extended(added))])),
            is_same(Ok::<_, ()>(PAY), Ok::<_, ()>(extended(added))),
            is_same(Flattened { id: 1, rest: PAY }, Flattened { id: 1, rest: extended(added) }),
            is_same(PAY, Skipping { cents: 5, added: (added > 0).then_some(0) }),
        ];
        assert_eq!(results, [added == 0; 7]);
    }
}

#[test]
fn variants_without_a_tag_differ_although_they_are_zero() {
    types! {
        enum Action { Freeze, Unfreeze, Reset {}, Clear {} }
        struct Switch<T> { id: u8, #[serde(flatten)] action: T }
        #[derive(Eq, Hash)] #[serde(untagged)]
        enum Query { Tail { from: u8 }, Last { count: u8 } }
    }
    fn list<const N: usize>(actions: [Action; N]) -> Vec<Switch<Action>> {
        actions.map(|action| Switch { id: 1, action }).into()
    }
    use {Action::*, Query::*};
    let matches = [
        is_same(list([Freeze]), list([Unfreeze])),
        is_same(list([Freeze, Unfreeze]), list([Unfreeze, Freeze])),
        is_same(list([Reset {}, Clear {}]), list([Clear {}, Reset {}])),
        is_same(Switch { id: 1, action: None::<Action> }, Switch { id: 1, action: Some(Freeze) }),
        is_same(Tail { from: 0 }, Last { count: 0 }),
        is_same(HashSet::from([Tail { from: 0 }]), HashSet::from([Last { count: 0 }])),
    ];
    assert_eq!(matches, [false; 6]);
}

#[test]
fn a_skipped_field_has_its_default() {
    fn is_true(flag: &bool) -> bool {
        *flag
    }
    types! {
        struct Tags { cents: u64, #[serde(default, skip_serializing_if = "Vec::is_empty")] added: Vec<u8> }
        struct Quiet {
            #[serde(default = "yes", skip_serializing_if = "is_true")] notifies: bool,
            cents: u64,
            text: String,
        }
        #[serde(tag = "kind")] enum Order { Place(Quiet) }
    }
    // Only the last two fields of the longer message are tried.
    for length in [1, 200_000] {
        let quiet = |notifies| Quiet { notifies, cents: 5, text: "a".repeat(length) };
        assert!(is_same(quiet(true), quiet(true)));
        assert!(!is_same(quiet(true), quiet(false)));
        assert!(!is_same(Order::Place(quiet(true)), Order::Place(quiet(false))));
    }
    let skipped = || Tags { cents: 5, added: Vec::new() };
    assert!(is_same(skipped(), Extended { added: Vec::<u8>::new(), cents: 5 }));
    assert!(!is_same(skipped(), Extended { added: vec![0_u8], cents: 5 }));
}

#[test]
fn order_options_and_widths_do_not_count() {
    types! { struct New { mail: Option<Option<String>>, karma: Option<i128>, role: Role } }
    for karma in [0, 300] {
        let old = || Old { role: OldRole::Banned, karma, mail: Some("a".to_owned()) };
        let new = |role| New { mail: Some(Some("a".to_owned())), karma: Some(karma.into()), role };
        assert!(is_same(old(), new(Role::Banned)));
        assert!(!is_same(old(), new(Role::Moderator)));
    }
}

#[test]
fn only_hash_tables_have_no_order() {
    let tables = |shift: u32| {
        let map: HashMap<u32, u32> = (0..20).map(|key| (key, (key + shift) % 20)).collect();
        (map.clone(), map.into_iter().collect::<HashSet<_>>())
    };
    assert!(is_same(tables(0), tables(0)));
    assert!(!is_same(tables(0).0, tables(1).0) && !is_same(tables(0).1, tables(1).1));
    assert!(!is_same(vec![tables(0).1, tables(1).1], vec![tables(1).1, tables(0).1]));
}

#[test]
fn aliases_are_found() {
    types! {
        struct Renamed { #[serde(alias = "cents")] amount: u8 }
        enum Change { Open, #[serde(alias = "Deposit")] Credit(u8) }
    }
    assert!(digest(&vec![Renamed { amount: 1 }]).has_aliases);
    assert!(digest(&(Role::Guest, Change::Credit(1))).has_aliases);
    assert!(!digest(&(Role::Guest, tree(2), PAY)).has_aliases);
}

#[test]
fn a_digest_does_not_grow_with_its_message() {
    let length = |depth| digest(&tree(depth)).appended_to(&old()).unwrap().len();
    assert_eq!(length(8), length(3));
}

/// Idempotency records contain these bytes.
#[test]
fn a_digest_never_changes() {
    let message = (tree(1), HashSet::from([-1_i8]), BTreeMap::from([(true, 2.5_f32)]), None::<u8>);
    let bytes = encode_with_digest(&message, check_decoding_of(&message), decode_without).unwrap();
    assert_eq!(xxhash_rust::xxh3::xxh3_64(&bytes), 15_240_672_620_110_988_618);
    assert_eq!(decode_exactly(&bytes).ok(), Some(message));
}

fn check_decoding_of<T: DeserializeOwned>(_: &T) -> DecodeCheck {
    check_decoding::<T>
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn two_values_of_a_type_match_only_if_they_are_equal(bits: u16, flipped in 0..20_u32) {
        let message = |bits: u16| {
            let bit = |at: u16| bits >> at & 1 == 1;
            let option = |at| bit(at).then(|| u8::from(bit(at + 1)));
            let lines = Vec::from_iter((0..3).filter(|at| bit(*at)).map(|at| line(0, bit(at + 3))));
            let nested = bit(6).then(|| option(7));
            let role = if bit(9) { Role::Guest } else { Role::Banned };
            let map = BTreeMap::from_iter(option(10).map(|key| (key, Pay { cents: option(12) })));
            (lines, Extended { added: nested, cents: 0 }, role, map, Notified { cents: 0, notifies: bit(14) })
        };
        let other = bits ^ 1_u16.checked_shl(flipped).unwrap_or(0);
        assert_eq!(is_same(message(bits), message(other)), message(bits) == message(other));
    }
}

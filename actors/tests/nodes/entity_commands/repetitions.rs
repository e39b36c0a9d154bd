//! Repetitions of a message with an idempotency key by another version of its type.

use super::{Keys, args_of};
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::{self, Cx, Entity, EntityTypes, Handle, Takes};
use simpledynamo_data::{
    entity::{self as commands, field_digest::FieldDigest},
    frame::Frame,
    types::{KeyData, StoredEntity},
};
use std::collections::{BTreeSet, HashSet};

/// Declares a version of the entity type for each message type.
macro_rules! versions {
    ($($account:ident: $message:ident = $item:item)+) => {$(
        #[derive(Serialize, Deserialize)]
        $item
        #[derive(Default, Serialize, Deserialize)]
        struct $account(u64);

        impl Handle<$message> for $account {
            type Reply = u64;
            fn handle(&mut self, _: $message, _: &mut Cx<Self>) -> u64 {
                self.0 += 1;
                self.0
            }
        }

        impl Message for $message {
            type Account = $account;
        }

        simpledynamo_actors::entity!($account as "account": $message as "Pay");
    )+};
}

trait Message: Serialize + Sized {
    type Account: Takes<Self>;

    fn body(&self) -> Vec<u8> {
        entity::repeatable_body::<Self::Account, _>(self).unwrap()
    }
}

versions! {
    Old: Pay = struct Pay { cents: u32, tip: u32 }
    Noted: NotedPay = struct NotedPay { cents: u32, tip: u32, note: Option<String> }
    Swapped: SwappedPay = struct SwappedPay { tip: u32, cents: u32 }
    Renamed: RenamedPay = struct RenamedPay { #[serde(alias = "cents")] amount: u32, tip: u32 }
    Changed: Change = enum Change { Deposit(u8), Withdraw(u8) }
    Reordered: ReorderedChange = enum ReorderedChange { Withdraw(u8), Deposit(u8) }
    Credited: Credit = enum Credit { #[serde(alias = "Deposit")] Credit(u8), Withdraw(u8) }
    Listed: List = struct List(Vec<u8>);
    Shuffled: Set = #[derive(Clone)] #[serde(into = "Vec<u8>")] struct Set(HashSet<u8>);
    Hashed: HashedSet = struct HashedSet(HashSet<u8>);
    Sorted: SortedSet = struct SortedSet(BTreeSet<u8>);
    Labeled: LabeledPay = struct LabeledPay { labels: HashSet<u8>, cents: u32, tip: u32 }
    Switched: Switch = struct Switch { id: u64, #[serde(flatten)] action: Action }
    Tagged: Tags = struct Tags { id: u64, #[serde(default)] tags: Vec<u8> }
    Skipping: SkippedTags = struct SkippedTags {
        id: u64,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
    }
}

#[derive(Serialize, Deserialize)]
enum Action {
    Freeze,
    Unfreeze,
    Limit(u8),
    Frozen(bool),
}

impl From<Set> for Vec<u8> {
    fn from(set: Set) -> Vec<u8> {
        set.0.into_iter().collect()
    }
}

fn node_of<E: Entity>() -> Keys {
    let mut keys = Keys::new();
    keys.context.entities = EntityTypes::new([E::entity_type()]).unwrap();
    keys
}

impl Keys {
    /// Leaves the record as that of a message with too many fields, or of release 0.6.0.
    fn remove_field_digest(&mut self) {
        let (datum, _) =
            self.stored.get_mut(&simpledynamo_data::value::Key::from("account/a")).unwrap();
        let mut entity = StoredEntity::without_tables(datum).unwrap();
        let reply = &mut entity.idempotency[0].reply;
        *reply = FieldDigest::removed_from_reply(reply).unwrap().0;
        *datum = KeyData::Entity(entity.into()).store(None);
    }

    /// Sends the message to one account, or atomically to several.
    fn pay(&mut self, accounts: &[&str], message: &impl Message) -> Result<Frame, String> {
        let body = message.body();
        let command = match accounts {
            [key] => commands::command_once(&(*key).into(), "Pay", &body, b"id"),
            _ => commands::atomic(
                accounts.iter().map(|it| [it.as_bytes(), b"Pay", &body]),
                Some(b"id"),
            ),
        };
        self.execute(&args_of(command))
    }
}

/// Whether `second` gets the reply of `first`, at nodes of both versions, and in an atomic call.
#[track_caller]
fn repeats<A: Message, B: Message>(first: &A, second: &B, has_field_digests: bool) -> bool {
    let mut results = HashSet::new();
    for accounts in [&["account/a"][..], &["account/a", "account/b"]] {
        let mut keys = node_of::<A::Account>();
        let reply = keys.pay(accounts, first).unwrap();
        if !has_field_digests {
            keys.remove_field_digest();
        }
        for context in [node_of::<A::Account>().context, node_of::<B::Account>().context] {
            keys.context = context;
            let again = keys.pay(accounts, second);
            results.insert(again.is_ok());
            match again {
                Ok(again) => assert_eq!(again, reply),
                Err(why) => assert!(why.contains("another message"), "{why}"),
            }
        }
    }
    assert_eq!(results.len(), 1, "the nodes or the commands disagree");
    results.contains(&true)
}

/// Also checks the rollback from `new` to `old`.
#[track_caller]
fn is_same(old: &impl Message, new: &impl Message) -> bool {
    let is_same = repeats(old, new, true);
    assert_eq!(repeats(new, old, true), is_same);
    is_same
}

const PAY: Pay = Pay { cents: 5, tip: 1 };

fn noted(cents: u32, note: Option<&str>) -> NotedPay {
    NotedPay { cents, tip: 1, note: note.map(str::to_owned) }
}

#[test]
fn a_message_is_repeated_after_a_compatible_edit() {
    assert!(is_same(&PAY, &noted(5, None)));
    assert!(is_same(&PAY, &SwappedPay { tip: 1, cents: 5 }));
    assert!(is_same(&PAY, &RenamedPay { amount: 5, tip: 1 }));
    assert!(is_same(&Change::Deposit(1), &ReorderedChange::Deposit(1)));
    assert!(is_same(&Change::Deposit(1), &Credit::Credit(1)));
    assert!(is_same(&Set((0..20).collect()), &Set((0..20).collect())));
}

#[test]
fn another_message_is_refused_after_a_compatible_edit() {
    assert!(!is_same(&PAY, &noted(6, None)));
    assert!(!is_same(&PAY, &noted(5, Some(""))));
    assert!(!is_same(&PAY, &RenamedPay { amount: 6, tip: 1 }));
    assert!(!is_same(&Change::Deposit(1), &Credit::Withdraw(1)));
    assert!(!is_same(&List(vec![1, 2]), &List(vec![2, 1])));
    // These have the same bytes.
    assert!(!is_same(&PAY, &SwappedPay { tip: 5, cents: 1 }));
    assert!(!is_same(&Change::Deposit(1), &ReorderedChange::Withdraw(1)));
}

#[test]
fn another_variant_of_a_flattened_enum_is_refused() {
    let switch = |action| Switch { id: 1, action };
    assert!(is_same(&switch(Action::Freeze), &switch(Action::Freeze)));
    assert!(!is_same(&switch(Action::Freeze), &switch(Action::Unfreeze)));
    assert!(!is_same(&switch(Action::Limit(0)), &switch(Action::Frozen(false))));
}

#[test]
fn the_same_bytes_are_repeated_after_a_set_changes_its_type() {
    let set = HashedSet((0..20).collect());
    assert!(is_same(&set, &List(set.0.iter().copied().collect())));
    assert!(is_same(&HashedSet([1].into()), &SortedSet([1].into())));
    assert!(!is_same(&HashedSet([1].into()), &SortedSet([2].into())));
    // These have the same bytes in another order.
    let pay = |cents, tip| LabeledPay { labels: (0..20).collect(), cents, tip };
    assert!(!is_same(&pay(1, 2), &pay(2, 1)));
}

#[test]
fn a_message_is_repeated_after_its_empty_field_is_skipped() {
    let skipping = |tags| SkippedTags { id: 1, tags };
    assert!(is_same(&Tags { id: 1, tags: Vec::new() }, &skipping(Vec::new())));
    assert!(!is_same(&Tags { id: 1, tags: vec![0] }, &skipping(Vec::new())));
}

#[test]
fn an_atomic_call_to_other_entities_is_refused() {
    let mut keys = node_of::<Old>();
    keys.pay(&["account/a", "account/b", "account/c"], &PAY).unwrap();
    for others in [["b", "d"], ["c", "b"], ["b", "b"]] {
        let [second, third] = others.map(|name| format!("account/{name}"));
        let why = keys.pay(&["account/a", &second, &third], &PAY).unwrap_err();
        assert!(why.contains("another message"), "{why}");
    }
}

#[test]
fn a_record_without_a_field_digest_allows_an_added_last_field() {
    assert!(repeats(&PAY, &PAY, false));
    assert!(repeats(&PAY, &noted(5, None), false) && repeats(&noted(5, None), &PAY, false));
    assert!(!repeats(&PAY, &noted(6, None), false) && !repeats(&PAY, &noted(5, Some("")), false));
}

#[test]
fn the_stored_byte_digest_never_changes() {
    let mut keys = node_of::<Old>();
    keys.pay(&["account/a"], &PAY).unwrap();
    let (datum, _) = keys.stored.values().next().unwrap();
    let entity = StoredEntity::without_tables(datum).unwrap();
    assert_eq!(entity.idempotency[0].digest, 18_034_551_272_911_891_733);
}

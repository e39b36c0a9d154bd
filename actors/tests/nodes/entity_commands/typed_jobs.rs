//! Typed jobs: their entity's database, and answers that no handler takes at once.

use super::{Keys, VALUE_BYTES, args_of};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::{self, Cx, Entity, EntityTypes, Handle, Job, JobAnswer};
use simpledynamo_data::{
    entity::{
        EntitySnapshot,
        jobs::{self, JobEnd, LeasedJob},
        leases::{
            Claim, ClaimerSlot, JobClaimer, LeaseExpiry, LeaseReply, LeaseRequest, LeaseTerms,
            TryId, TryReport,
        },
        pause, state,
    },
    frame::Frame,
    rdb,
    types::{KeyData, StoredEntity},
    value::{CollectionType, Key, database::Database},
};
use std::sync::Arc;

const KEY: &[u8] = b"owner/a";

#[derive(Default, Serialize, Deserialize)]
struct Owner(Vec<String>);
#[derive(Serialize, Deserialize)]
struct Begin;
type Done = JobAnswer<String>;

impl Handle<Begin> for Owner {
    type Reply = ();
    fn handle(&mut self, _: Begin, cx: &mut Cx<Self>) {
        cx.start_job(Job::<(), String>::new("work"), ());
    }
}

impl Handle<Done> for Owner {
    type Reply = ();
    fn handle(&mut self, answer: Done, _: &mut Cx<Self>) {
        self.0.push(answer.result.unwrap_or_else(|failure| format!("{:?}", failure.kind)));
    }
}

simpledynamo_actors::entity!(Owner as "owner": Begin, Done);

fn keys() -> Keys {
    let mut keys = Keys::new();
    keys.context.entities = EntityTypes::new([Owner::entity_type()]).unwrap();
    keys
}

fn begin(keys: &mut Keys) -> Result<Frame, String> {
    keys.execute(&args_of(entity::ask::<Owner, _>("a", &Begin).unwrap().1))
}

fn deliver(keys: &mut Keys) {
    keys.execute(&simpledynamo_data::entity::deliver(KEY)).unwrap();
}

fn started_job(keys: &mut Keys) -> Key {
    begin(keys).unwrap();
    deliver(keys);
    keys.stored.keys().find(|key| jobs::is_job(key)).unwrap().clone()
}

fn success(job: &Key, result: &str) -> Vec<u8> {
    let result = entity::encode_job_value(&result.to_owned()).unwrap();
    jobs::answer_body(job, JobEnd::Succeeded, &result, 1).to_vec()
}

fn answer(keys: &mut Keys, job: &Key, body: &[u8]) -> Result<Frame, String> {
    keys.execute(&args_of(jobs::answer(KEY, job, body)))
}

fn snapshot(reply: Result<Frame, String>) -> EntitySnapshot {
    let Ok(Frame::Bulk(snapshot)) = reply else { panic!("{reply:?}") };
    EntitySnapshot::read(&snapshot).unwrap()
}

fn answers(keys: &mut Keys) -> Vec<String> {
    let reply = keys.execute(&args_of(state(&KEY.into(), None)));
    entity::state::<Owner>(&snapshot(reply)).unwrap().0
}

#[test]
fn a_job_knows_the_database_of_its_entity() {
    let mut keys = keys();
    let database = Database::new(3).unwrap();
    keys.database = database;
    let job = started_job(&mut keys);
    keys.database = Database::ZERO;
    let Ok(Frame::Bulk(leased)) = keys.execute(&args_of(jobs::postpone(&job, 0, 9))) else {
        panic!("no lease")
    };
    assert_eq!(LeasedJob::read(&leased).unwrap().database, database);
    assert_eq!(keys.execute(&args_of(jobs::bury(&job, 8, "stale"))), Ok(Frame::Int(0)));
    keys.execute(&args_of(jobs::bury(&job, 9, "down"))).unwrap();
    keys.database = database;
    deliver(&mut keys);
    assert_eq!(answers(&mut keys), ["Exhausted"]);
}

#[test]
fn an_answer_waits_for_a_program_or_fails_if_it_does_not_fit() {
    for (result, expected) in [("paid", "paid"), (&"x".repeat(VALUE_BYTES), "ResultLost")] {
        let mut keys = keys();
        let job = started_job(&mut keys);
        let program = std::mem::take(&mut keys.context.entities);
        answer(&mut keys, &job, &success(&job, result)).unwrap();
        keys.context.entities = program;
        assert_eq!(answer(&mut keys, &job, &success(&job, "second")), Ok(Frame::Int(0)));
        deliver(&mut keys);
        assert_eq!(answers(&mut keys), [expected]);
    }
}

#[test]
fn a_damaged_answer_never_panics() {
    let mut keys = keys();
    let job = started_job(&mut keys);
    let stored = keys.stored.clone();
    let body = success(&job, "paid");
    for at in 0..body.len() {
        for byte in [0, 5, 0x80, 0xff] {
            keys.stored = stored.clone();
            let damaged = [&body[..at], &[byte], &body[at + 1..]].concat();
            let reply = format!("{:?}", answer(&mut keys, &job, &damaged));
            assert!(!reply.contains("panicked"), "{reply}");
        }
    }
}

#[test]
fn an_answer_for_a_key_of_another_type_is_dropped() {
    let mut keys = keys();
    let job = started_job(&mut keys);
    keys.redis("del owner/a").unwrap();
    keys.redis("set owner/a text").unwrap();
    assert_eq!(answer(&mut keys, &job, &success(&job, "paid")), Ok(Frame::Int(0)));
}

#[test]
fn an_answer_that_finds_the_space_taken_by_another_is_repeated() {
    let mut keys = keys();
    let first = started_job(&mut keys);
    keys.stored.remove(&first);
    let second = started_job(&mut keys);
    let large = "x".repeat(VALUE_BYTES * 2 / 3);
    keys.context.entities = EntityTypes::NONE;
    answer(&mut keys, &first, &success(&first, &large)).unwrap();
    assert!(answer(&mut keys, &second, &success(&second, &large)).unwrap_err().starts_with("BUSY"));
}

#[test]
fn a_worker_does_not_delete_a_job_that_a_restore_has_written() {
    let mut keys = keys();
    let job = started_job(&mut keys);
    for (is_paused, deleted) in [(true, 0), (false, 1)] {
        keys.edit(job.clone(), |stored| stored.is_paused = is_paused);
        assert_eq!(keys.execute(&args_of(jobs::finish(&job))), Ok(Frame::Int(deleted)));
    }
}

#[test]
fn a_paused_job_is_neither_taken_nor_renewed_nor_buried_by_its_worker() {
    let mut keys = keys();
    let job = started_job(&mut keys);
    keys.execute(&args_of(jobs::postpone(&job, 0, 9))).unwrap();
    keys.edit(job.clone(), |stored| stored.is_paused = true);
    keys.context.wall = 10;
    for lease in [0, 9] {
        assert_eq!(keys.execute(&args_of(jobs::postpone(&job, lease, 20))), Ok(Frame::Nil));
    }
    assert_eq!(keys.execute(&args_of(jobs::bury(&job, 9, "down"))), Ok(Frame::Int(0)));
}

#[test]
fn a_job_without_space_for_its_error_still_backs_off() {
    let mut keys = keys();
    let job = started_job(&mut keys);
    keys.edit(job.clone(), |stored| stored.state = vec![0; VALUE_BYTES - 200].into());
    keys.execute(&args_of(jobs::postpone(&job, 0, 9))).unwrap();
    keys.execute(&args_of(jobs::postpone_after(&"e".repeat(1_000), &job, 9, 77))).unwrap();
    assert_eq!(keys.stored[&job].0.due_at(), Some(77));
}

fn terms(number: u64) -> LeaseTerms {
    LeaseTerms { id: TryId { node: 1, incarnation: 1, number }, tries_max: 9, grace_millis: 0 }
}

fn request(keys: &mut Keys, at: &Key, job: &Key, request: LeaseRequest) -> LeaseReply {
    LeaseReply::read(keys.execute(&args_of(request.command(at, job))).unwrap()).unwrap()
}

fn expiry(number: u64, renewals: u64) -> LeaseExpiry {
    LeaseExpiry { id: terms(number).id, renewals, is_early: false }
}

/// The number of the try that has got the job.
fn acquire(keys: &mut Keys, job: &Key, number: u64) -> Option<u64> {
    match request(keys, job, job, LeaseRequest::Acquire(terms(number))) {
        LeaseReply::Granted(job) => Some(job.tries),
        _ => None,
    }
}

#[test]
fn a_lease_expires_only_without_a_renewal_and_returns_until_another_try_begins() {
    use {LeaseReply::*, LeaseRequest::*};
    let mut keys = keys();
    let job = &started_job(&mut keys);
    // The second request repeats the first, and so renews the lease.
    assert_eq!([1, 1, 2].map(|it| acquire(&mut keys, job, it)), [Some(1), Some(1), None]);
    assert_eq!(keys.execute(&args_of(jobs::postpone(job, 0, 9))), Ok(Frame::Nil));
    for (sent, reply) in [
        (Revoke(expiry(1, 0)), Obsolete),
        (Revoke(expiry(1, 1)), Accepted),
        (Renew(terms(1).id), Accepted),
        (Acquire(terms(2)), Obsolete),
        (Revoke(expiry(1, 2)), Accepted),
    ] {
        assert_eq!(request(&mut keys, job, job, sent.clone()), reply, "{sent:?}");
    }
    assert_eq!(acquire(&mut keys, job, 2), Some(2));
    assert_eq!(request(&mut keys, job, job, Renew(terms(1).id)), Obsolete);

    // The failure waits for the revoked try too.
    let last = TryReport::Exhausted { error: "down".into() };
    request(&mut keys, job, job, Report(terms(2).id, last));
    deliver(&mut keys);
    assert_eq!((answers(&mut keys), acquire(&mut keys, job, 3)), (vec![], None));
    request(&mut keys, job, job, Remove(expiry(1, 3)));
    deliver(&mut keys);
    assert_eq!(answers(&mut keys), ["Exhausted"]);
}

#[test]
fn a_try_that_has_not_begun_or_was_interrupted_leaves_its_number_to_the_next() {
    use TryReport::{Interrupted, NotStarted};
    let mut keys = keys();
    let job = &started_job(&mut keys);
    let failed = TryReport::Failed { error: "down".into(), pause_millis: 0 };
    for (number, report) in (1..).zip([NotStarted, Interrupted, NotStarted, failed]) {
        assert_eq!(acquire(&mut keys, job, number), Some(1));
        request(&mut keys, job, job, LeaseRequest::Report(terms(number).id, report));
    }
    assert_eq!(acquire(&mut keys, job, 9), Some(2));
}

struct IdleWorker;

impl JobClaimer for IdleWorker {
    fn claim(&self, _: &str, _: usize) -> Option<LeaseTerms> {
        Some(terms(1))
    }

    fn start(&self, _: &Key, _: Claim) {}
}

fn stored_entity(keys: &Keys) -> StoredEntity {
    StoredEntity::without_tables(&keys.stored[KEY].0).unwrap()
}

/// Starts this many jobs on a node that claims all it may, and returns the key of the first.
fn claimed_jobs(keys: &mut Keys, count: usize) -> Key {
    let worker: Arc<dyn JobClaimer> = Arc::new(IdleWorker);
    let slot: &ClaimerSlot = Box::leak(Box::default());
    slot.set(Arc::downgrade(&worker));
    keys.context.entities = keys.context.entities.with_claimer(Some(slot));
    (0..count).for_each(|_| drop(begin(keys).unwrap()));
    Key::from(&stored_entity(keys).claims[0].key[..])
}

#[test]
fn an_entity_has_eight_claims_whose_tries_count_after_a_restore() {
    let mut keys = keys();
    claimed_jobs(&mut keys, 9);
    let mut entity = stored_entity(&keys);
    assert_eq!((entity.claims.len(), entity.outbox.len()), (8, 1));
    entity.release_tries();
    let tries = Vec::from_iter(entity.outbox.iter().map(|it| it.delivery.failures));
    assert_eq!((entity.claims.len(), tries), (0, vec![1, 1, 1, 1, 1, 1, 1, 1, 0]));
}

#[test]
fn a_claim_gets_its_key_before_its_entity_is_copied_or_moved() {
    for command in ["COPY owner/a owner/b", "RENAME owner/a owner/b", "MOVE owner/a 1"] {
        let mut keys = keys();
        let job = &claimed_jobs(&mut keys, 1);
        keys.redis(command).unwrap();
        let mut renew = |at: &Key| request(&mut keys, at, job, LeaseRequest::Renew(terms(1).id));
        assert_eq!(
            [KEY, b"owner/b"].map(|it| renew(&it.into())),
            [const { LeaseReply::NoClaim }; 2]
        );
        assert_eq!(renew(job), LeaseReply::Accepted, "{command}");
    }
}

#[test]
fn a_claim_is_not_restored_beside_a_node_that_cannot_read_it() {
    let mut keys = keys();
    claimed_jobs(&mut keys, 1);
    let Ok(Frame::Bulk(dump)) = keys.redis("DUMP owner/a") else { panic!("no dump") };
    let restore = ["RESTORE".into(), "owner/b".into(), "0".into(), dump.to_vec().into()];
    assert!(keys.execute(&restore).unwrap_err().contains("data format 13"));
}

#[test]
fn a_job_does_not_answer_an_entity_that_has_yet_to_create_it_again() {
    let mut keys = keys();
    begin(&mut keys).unwrap();
    let backup = keys.stored[KEY].clone();
    deliver(&mut keys);
    let job = keys.stored.keys().find(|key| jobs::is_job(key)).unwrap().clone();
    keys.stored.insert(KEY.into(), backup);
    keys.execute(&args_of(jobs::bury(&job, 0, "down"))).unwrap();
    (0..2).for_each(|_| deliver(&mut keys));
    answer(&mut keys, &job, &success(&job, "paid")).unwrap();
    assert_eq!(answers(&mut keys), ["paid"]);
}

/// The command with which `dynamo restore --replace` would rewind the key to this moment.
fn backup(keys: &Keys, key: &[u8]) -> [Bytes; 5] {
    let mut entity = StoredEntity::without_tables(&keys.stored[key].0).unwrap();
    entity.release_tries();
    entity.is_paused = true;
    let payload = rdb::dump(&mut KeyData::Entity(entity.into())).unwrap();
    ["RESTORE".into(), key.to_vec().into(), "0".into(), payload.into(), "REPLACE".into()]
}

fn restore(keys: &mut Keys, backup: &[Bytes; 5]) {
    keys.execute(backup).unwrap();
    assert_eq!(keys.execute(&pause::command(&backup[1])), Ok(Frame::Int(1)));
}

#[test]
fn a_restored_job_awaits_its_running_try_which_cannot_exhaust_it() {
    let mut keys = keys();
    let job = &started_job(&mut keys);
    let backup = backup(&keys, job);
    assert_eq!(acquire(&mut keys, job, 1), Some(1));
    restore(&mut keys, &backup);
    assert_eq!(acquire(&mut keys, job, 2), None);
    let last = TryReport::Exhausted { error: "down".into() };
    request(&mut keys, job, job, LeaseRequest::Report(terms(1).id, last));
    assert_eq!(acquire(&mut keys, job, 2), Some(1));
}

#[test]
fn a_restored_result_is_delivered_again() {
    let mut keys = keys();
    let job = &started_job(&mut keys);
    acquire(&mut keys, job, 1);
    let result = TryReport::Result(success(job, "paid").into());
    request(&mut keys, job, job, LeaseRequest::Report(terms(1).id, result));
    let backup = backup(&keys, job);
    restore(&mut keys, &backup);
    request(&mut keys, job, job, LeaseRequest::Report(terms(1).id, TryReport::Finished));
    let reply = request(&mut keys, job, job, LeaseRequest::Acquire(terms(2)));
    assert!(matches!(reply, LeaseReply::Deliver { .. }), "{reply:?}");
}

#[test]
fn the_cancellation_of_a_restored_claim_awaits_its_try() {
    let mut keys = keys();
    let job = &claimed_jobs(&mut keys, 1);
    let cancellation = jobs::cancellation(str::from_utf8(job).unwrap());
    keys.edit(KEY, |entity| entity.outbox.push_back(cancellation));
    let backup = backup(&keys, KEY);
    restore(&mut keys, &backup);
    (0..3).for_each(|_| deliver(&mut keys));
    assert!(answers(&mut keys).is_empty());
    request(&mut keys, job, job, LeaseRequest::Report(terms(1).id, TryReport::Interrupted));
    deliver(&mut keys);
    assert_eq!(answers(&mut keys), ["Cancelled"]);
}

#[test]
fn a_claim_stays_a_claim_if_a_client_restores_its_dump() {
    let mut keys = keys();
    let job = &claimed_jobs(&mut keys, 1);
    // Without a slot, no older node is known.
    keys.context.entities = keys.context.entities.with_claimer(None);
    let Ok(Frame::Bulk(dump)) = keys.redis("DUMP owner/a") else { panic!("no dump") };
    let mut command = backup(&keys, KEY);
    command[3] = dump.to_vec().into();
    keys.execute(&command).unwrap();
    assert_eq!((stored_entity(&keys).claims.len(), keys.stored.contains_key(job)), (1, false));
}

#[test]
fn a_restore_replaces_a_damaged_entity_or_job() {
    let mut keys = keys();
    let job = started_job(&mut keys);
    for key in [KEY, &job] {
        let backup = backup(&keys, key);
        let damaged = KeyData::Packed(CollectionType::Entity, [0xff; 3][..].into());
        keys.stored.get_mut(key).unwrap().0 = damaged.store(None);
        restore(&mut keys, &backup);
    }
}

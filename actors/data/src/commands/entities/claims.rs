//! Claims: the jobs that stay in their entity while the node that created them runs their first try.

use super::{
    arity_error,
    handling::{load, store},
    jobs::store_job,
    limits::exceeded_size,
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    entity::jobs::{self, JobRequest},
    frame::Frame,
    types::{
        entity::{Claim, OutgoingMessage, StoredEntity, StoredJob},
        packed::Packer,
    },
    value::{CollectionType, database::Database},
};
use bytes::Bytes;
use std::rc::Rc;

/// Each answer rewrites all claims of its entity, and one entity's jobs should spread over the nodes.
const CLAIMS_MAX: usize = 8;
const INPUT_BYTES_MAX: usize = 16 * 1024;
/// More than a claim takes beyond its outgoing message and its input, which that may share.
const CLAIM_BYTES: usize = 96;

/// Claims the jobs among the last `count` outgoing messages that this node can start at once.
pub(super) fn claim_new_jobs(exec: &Execution, entity: &mut StoredEntity, count: usize) {
    let first = entity.outbox.len().saturating_sub(count);
    if entity.is_paused || !entity.outbox.range(first..).any(|it| jobs::is_job(&it.to)) {
        return;
    }
    let Some(claimer) = exec.context().entities.claimer() else { return };
    let earlier_claims = entity.claims.len();
    let mut index = first;
    // The jobs behind many others will find no slot, so these need no look.
    for _ in 0..count.min(8 * CLAIMS_MAX) {
        let Some(outgoing) = entity.outbox.get(index) else { return };
        let name = jobs::names(&outgoing.to).map(|(name, _)| name);
        let terms = name.filter(|_| may_claim(exec, entity, index)).and_then(|name| {
            let new = entity.claims.iter().skip(earlier_claims);
            let same =
                new.filter(|it| jobs::names(&it.key).is_some_and(|(other, _)| other == name));
            claimer.claim(name, same.count())
        });
        let Some(terms) = terms else {
            index += 1;
            continue;
        };
        if let Some(OutgoingMessage { to, body, answer, delivery, .. }) =
            entity.outbox.remove(index)
        {
            entity.claims.push(Claim { key: to, input: body, answer, delivery, terms });
        }
    }
}

/// Whether the outgoing message at `index` starts a job that fits, and that no later one cancels.
fn may_claim(exec: &Execution, entity: &StoredEntity, index: usize) -> bool {
    let Some(outgoing) = entity.outbox.get(index) else { return false };
    let input_bytes: usize = entity.claims.iter().map(|claim| claim.input.len()).sum();
    let growth = CLAIM_BYTES + outgoing.body.len();
    entity.claims.len() < CLAIMS_MAX
        && input_bytes + outgoing.body.len() <= INPUT_BYTES_MAX
        && matches!(JobRequest::of(outgoing), Some(JobRequest::Start { .. }))
        && entity.outbox.range(index + 1..).all(|later| later.to != outgoing.to)
        && exceeded_size(entity, exec.value_bytes_max().saturating_sub(growth)).is_none()
}

/// Removes the claim of a job from an entity in the current database, and returns that job.
pub(super) fn take_job(
    exec: &Execution,
    entity: &mut StoredEntity,
    job: &[u8],
) -> Result<Option<StoredJob>, Stop> {
    let Some(index) = entity.claims.iter().position(|claim| claim.key == job) else {
        return Ok(None);
    };
    let database = exec.database()?;
    Ok(Some(entity.claims.remove(index).into_job(database, exec.wall())))
}

/// The entity at `key`, if it has a claim. The key may hold another type.
pub(super) fn load_if_claimed(
    exec: &mut Execution,
    key: &[u8],
) -> Result<Option<StoredEntity>, Stop> {
    if exec.get(key)?.and_then(|live| live.content.kind()) != Some(CollectionType::Entity) {
        return Ok(None);
    }
    let entity = load(exec, key)?;
    Ok(if entity.claims.is_empty() { None } else { Some(Rc::unwrap_or_clone(entity)) })
}

/// Gives each claim of an entity its key, before the entity is moved or copied. The holders would
/// not find their claims at another key, and those jobs would run again.
pub(crate) fn give_keys_to_claims(exec: &mut Execution, key: &[u8]) -> Result<(), Stop> {
    let Some(mut entity) = load_if_claimed(exec, key)? else { return Ok(()) };
    let database = exec.database()?;
    for claim in std::mem::take(&mut entity.claims) {
        let job_key = claim.key.clone();
        let job = claim.into_job(database, exec.wall());
        exec.within(Database::ZERO, |exec| store_job(exec, &job_key, job))?;
    }
    store(exec, key, entity)
}

/// Executes [`read_claims`](crate::entity::leases::read_claims).
pub(super) fn read(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let Some(StoredEntity { claims, .. }) = load_if_claimed(exec, key)? else {
        return Ok(Frame::Nil);
    };
    let mut header = Packer::default();
    StoredEntity { claims, ..StoredEntity::default() }.write_to(&mut header);
    Ok(Frame::Bulk(header.into_value()))
}

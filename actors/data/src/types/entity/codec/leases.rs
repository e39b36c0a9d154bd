//! The section of an entity's claims, and of a job's progress. It comes first, so that a replica
//! can read it without the rest.
//!
//! | part | contents |
//! |---|---|
//! | claims | For each: the key, the input, the answer, the delivery state and the terms. |
//! | leases | For each: the terms, the attempt, the renewals, `is_counted` and `is_revoked`. |
//! | ending | 0 for none, 1 for a result, 2 for a cancellation or 3 for the last error, and a text. |
//! | flag | `was_released_early`. |

use super::{read_delivery, write_delivery};
use crate::{
    types::{
        entity::{Claim, JobEnding, JobProgress, Lease, LeaseTerms, StoredEntity, TryId},
        packed::{Packer, Unpacker},
    },
    value::{EntityMarker, Value},
};

/// The claims of an entity, or the progress of a job.
#[derive(Debug, Default)]
pub struct StoredLeases {
    pub claims: Vec<Claim>,
    pub progress: JobProgress,
}

impl StoredLeases {
    /// Whether an encoded entity or job has the section.
    #[must_use]
    #[inline]
    pub fn are_in(header: &[u8]) -> bool {
        EntityMarker::split(header).is_some_and(|(marker, _)| marker.has_leases)
    }

    /// Decodes the section of a [`Datum::entity_header`](crate::value::Datum::entity_header).
    #[must_use]
    pub fn of(header: &Value) -> Option<StoredLeases> {
        let (marker, _) = EntityMarker::split(header).filter(|(marker, _)| marker.has_leases)?;
        let mut from = Unpacker::new(header);
        from.fixed64()?;
        from.skip(&marker.encode());
        StoredLeases::read_from(&mut from)
    }

    pub(super) fn read_from(from: &mut Unpacker) -> Option<StoredLeases> {
        let from = &mut Unpacker::from(from.bytes()?);
        let mut section = StoredLeases::default();
        for _ in 0..from.number()? {
            section.claims.push(Claim {
                key: from.bytes()?,
                input: from.bytes()?,
                answer: from.bytes()?,
                delivery: read_delivery(from)?,
                terms: read_terms(from)?,
            });
        }
        for _ in 0..from.number()? {
            section.progress.leases.push(Lease {
                terms: read_terms(from)?,
                attempt: from.number()?,
                renewals: from.number()?,
                is_counted: read_flag(from)?,
                is_revoked: read_flag(from)?,
            });
        }
        section.progress.ending = match (from.number()?, from.bytes()?) {
            (0, _) => None,
            (1, body) => Some(JobEnding::Result(body)),
            (2, _) => Some(JobEnding::Cancelled),
            (3, error) => Some(JobEnding::Exhausted(error)),
            _ => return None,
        };
        section.progress.was_released_early = read_flag(from)?;
        from.end(section)
    }
}

/// The lengths of the strings in each part of the section, and an item for each set of terms.
pub(super) fn sizes(entity: &StoredEntity) -> impl Iterator<Item = usize> {
    let claims = entity.claims.iter();
    let claims = claims.flat_map(|it| [it.key.len() + it.input.len() + it.answer.len(), 0]);
    let progress = entity.job_progress.iter().flat_map(|progress| {
        let (_, text) = ending_parts(progress);
        progress.leases.iter().map(|_| 0).chain([text.len()])
    });
    claims.chain(progress)
}

pub(super) fn write(entity: &StoredEntity, header: &mut Packer) {
    let to = &mut Packer::default();
    to.number(entity.claims.len() as u64);
    for Claim { key, input, answer, delivery, terms } in &entity.claims {
        to.bytes(key);
        to.bytes(input);
        to.bytes(answer);
        write_delivery(to, *delivery);
        write_terms(to, *terms);
    }
    let none = JobProgress::default();
    let progress = entity.job_progress.as_deref().unwrap_or(&none);
    to.number(progress.leases.len() as u64);
    for &Lease { terms, attempt, is_counted, renewals, is_revoked } in &progress.leases {
        write_terms(to, terms);
        for number in [attempt, renewals, is_counted.into(), is_revoked.into()] {
            to.number(number);
        }
    }
    let (kind, text) = ending_parts(progress);
    to.number(kind);
    to.bytes(text);
    to.number(progress.was_released_early.into());
    header.bytes(&std::mem::take(to).into_bytes());
}

fn ending_parts(progress: &JobProgress) -> (u64, &[u8]) {
    match &progress.ending {
        None => (0, b""),
        Some(JobEnding::Result(body)) => (1, body),
        Some(JobEnding::Cancelled) => (2, b""),
        Some(JobEnding::Exhausted(error)) => (3, error),
    }
}

fn write_terms(to: &mut Packer, LeaseTerms { id, tries_max, grace_millis }: LeaseTerms) {
    for number in [id.node.into(), id.incarnation, id.number, tries_max, grace_millis] {
        to.number(number);
    }
}

fn read_terms(from: &mut Unpacker) -> Option<LeaseTerms> {
    let node = u32::try_from(from.number()?).ok()?;
    let id = TryId { node, incarnation: from.number()?, number: from.number()? };
    Some(LeaseTerms { id, tries_max: from.number()?, grace_millis: from.number()? })
}

fn read_flag(from: &mut Unpacker) -> Option<bool> {
    bool::try_from(from.number()?).ok()
}

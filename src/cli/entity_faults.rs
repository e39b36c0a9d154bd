//! The lines of `status` and `entities` that name missing entity types, quarantined message types
//! and the causes of dead letters.

use super::out::{self, PLAIN, RED};
use crate::{
    client::supervision::{DeadLetterGroup, EntityFaults, QuarantineRow},
    common::{date::utc, plural::plural, printable::printable},
    flow::wrap::cut,
};
use std::io;

const GROUPS_MAX: usize = 10;
const TEXT_COLUMNS: usize = 300;

/// Escapes and shortens a user's text.
pub(super) fn shown(text: &str) -> String {
    cut(&printable(text), TEXT_COLUMNS)
}

/// Formats Unix milliseconds to the second, in UTC.
pub(super) fn date(millis: u64) -> String {
    utc(millis.saturating_mul(1_000)).split('.').next().unwrap_or_default().to_owned()
}

pub(super) fn print_missing_types(node: u32, types: &[String]) -> io::Result<()> {
    if types.is_empty() {
        return Ok(());
    }
    out::line(format!(
        "{node}: lacks entity types that other nodes have ({}); start it with your program",
        shown(&types.join(", "))
    ))
}

pub(super) fn print(faults: &EntityFaults) -> io::Result<()> {
    let EntityFaults { dead_letter_count, summarized, groups, quarantine_count, .. } = faults;
    if *quarantine_count > 0 {
        out::line(format!(
            "{RED}{} in quarantine{PLAIN}; after a fix, run `{} entities release TYPE/MESSAGE`",
            plural(quarantine_count, "message type"),
            crate::common::program_name::get()
        ))?;
    }
    for QuarantineRow { message, entity, reason, node, at } in &faults.quarantine {
        let [message, entity, reason] = [message, entity, reason].map(|text| shown(text));
        out::line(format!("  {message} to {entity}, at node {node}, {} UTC: {reason}", date(*at)))?;
    }
    if *dead_letter_count > 0 {
        let sample = (1..*dead_letter_count).contains(summarized);
        out::line(format!(
            "{RED}{}{PLAIN}; `{} dead-letters` lists, retries and drops them{}",
            plural(dead_letter_count, "dead letter"),
            crate::common::program_name::get(),
            if sample { format!(". Among {summarized} of them:") } else { String::new() }
        ))?;
    }
    groups.iter().take(GROUPS_MAX).try_for_each(|group| out::line(group_line(group)))?;
    let listed: u64 = groups.iter().take(GROUPS_MAX).map(|group| group.count).sum();
    if listed < *summarized {
        out::line(format!("  {} with other causes", summarized - listed))?;
    }
    let unread = |error| out::line(format!("  the details cannot be read: {error}"));
    faults.error.as_ref().map_or(Ok(()), unread)
}

fn group_line(group: &DeadLetterGroup) -> String {
    let DeadLetterGroup { count, kind, message, reason, entities, entity_count } = group;
    let more = match entity_count - entities.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let relation = if *kind == "job" { "of" } else { "to" };
    let [message, entities, reason] =
        [message, &entities.join(", "), &reason.replace('\n', " ")].map(|it| shown(it));
    format!("  {count} × {kind} {message} {relation} {entities}{more}: {reason}")
}

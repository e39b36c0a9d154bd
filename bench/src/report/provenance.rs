//! Provenance: the report's statement of the commit, processor and day of its results.

use crate::meter::Record;
use std::collections::{BTreeMap, BTreeSet};

pub const MIXED: &str = "**These results come from different commits, hosts or days.**";

/// One sentence if all results have the same origin, and otherwise a warning and a list.
pub fn statement<'a>(records: impl IntoIterator<Item = &'a Record>) -> String {
    let mut origins = BTreeMap::<_, BTreeSet<_>>::new();
    for record in records.into_iter().filter(|record| record.kind != "about") {
        let origin = match record.origin.as_str() {
            "" => "at an unknown commit, on an unknown host",
            known => known,
        };
        let words: Vec<_> = record.part.split('/').take(3).collect();
        origins.entry(origin).or_default().insert(format!("`{}`", words.join("/")));
    }
    if origins.len() <= 1 {
        return origins.keys().map(|origin| format!("Measured {origin}.")).collect();
    }
    let mut text = format!("{MIXED}\n");
    for (origin, parts) in origins {
        text += &format!("\n- Measured {origin}: {}.", Vec::from_iter(parts).join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(part: &str, origin: &str) -> Record {
        Record { part: part.to_owned(), origin: origin.to_owned(), ..Record::default() }
    }

    #[test]
    fn mixed_origins_are_listed_with_their_parts() {
        let records = [record("a", "today"), record("b", "today"), record("start/etcd", "")];
        assert_eq!(statement(&records[..2]), "Measured today.");
        let text = statement(&records);
        assert!(text.starts_with(MIXED), "{text}");
        assert!(
            text.ends_with("unknown host: `start/etcd`.\n- Measured today: `a`, `b`."),
            "{text}"
        );
    }
}

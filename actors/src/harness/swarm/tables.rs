//! The workload with tables: journals whose state never changes, so that only their rows show a
//! message that is lost or handled twice. The checker compares each read, and the replicas' rows at
//! the end, with a map.

use super::{case::Case, fault::Fault};
use crate::{
    entity::{self, Cx, Handle, Loaded, Look, Table},
    harness::{Rng, ms},
};
use serde::{Deserialize, Serialize};
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_protocol::{command::Command, record::Key};

const JOURNALS: u64 = 4;
const TAGS: u64 = 12;
/// With tiny pages, a write of this many rows needs a draft.
const DRAFT_ROWS: u64 = 40;

const ENTRIES: Table<u64, u64> = Table::new("entries");
const TOTALS: Table<(String, i8), u64> = Table::new("totals");

#[derive(Default, Serialize, Deserialize)]
struct Journal;

#[derive(Serialize, Deserialize)]
enum Change {
    Append {
        amount: u64,
        rows: u64,
    },
    /// Moves the oldest entries, one by one, to a total.
    Settle {
        tag: u64,
        entries: u64,
    },
    Forward {
        to: String,
        amount: u64,
    },
    Postpone {
        millis: u64,
        amount: u64,
    },
    Refuse,
    Clear,
    End,
}

#[derive(Serialize, Deserialize)]
struct Latest;

fn total_key(tag: u64) -> (String, i8) {
    ("t".repeat((tag / 3) as usize * 4), (tag % 3) as i8 - 1)
}

impl Handle<Change> for Journal {
    type Reply = u64;

    fn try_handle(&mut self, change: Change, cx: &mut Cx<Self>) -> Loaded<u64> {
        let entries = cx.table(ENTRIES);
        match change {
            Change::Append { amount, rows } => {
                let next = entries.range_rev(.., 1)?.pop().map_or(0, |(last, _)| last + 1);
                (next..next + rows).for_each(|key| entries.put(key, amount));
            }
            Change::Settle { tag, entries: count } => {
                let totals = cx.table(TOTALS);
                let mut total = totals.get(&total_key(tag))?.unwrap_or(0);
                for _ in 0..count {
                    let Some((key, amount)) = entries.range(.., 1)?.pop() else { break };
                    entries.remove(&key);
                    total = total.wrapping_add(amount);
                }
                totals.put(total_key(tag), total);
            }
            Change::Forward { to, amount } => {
                cx.table(TOTALS).remove(&total_key(amount % TAGS));
                cx.send::<Journal, _>(&to, Change::Append { amount, rows: 1 });
            }
            Change::Postpone { millis, amount } => {
                cx.after(ms(millis), Change::Append { amount, rows: 1 });
            }
            Change::Refuse => {
                entries.clear();
                cx.refuse("as requested");
            }
            Change::Clear => entries.clear(),
            Change::End => cx.end(),
        }
        entries.len()
    }
}

impl Look<Latest> for Journal {
    type Reply = (Vec<(u64, u64)>, Vec<Option<u64>>);

    fn try_look(&self, _: Latest, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        let latest = cx.table(ENTRIES).range_rev(.., 10)?;
        Ok((latest, cx.table(TOTALS).get_many((0..TAGS).map(total_key))?))
    }
}

crate::entity!(Journal as "journal": Change, Latest);

impl Case {
    /// Replaces the workload by one with tables in tiny pages. Apply it after any other override.
    #[doc(hidden)]
    #[must_use]
    pub fn with_tables(mut self) -> Case {
        self.config = self.config.with::<Journal>();
        self.config.groups = KeyGroups::default();
        let garbage_delay = if self.config.seed.is_multiple_of(2) { 50 } else { 2_000 };
        self.config.tiny_pages.get_or_insert(ms(garbage_delay));
        self.mix = self.mix.asking(next);
        self.operations /= 4;
        // A delivery locks the keys, so a hostile script would often not run.
        self.schedule.retain(|scheduled| !matches!(scheduled.fault, Fault::Script { .. }));
        self
    }
}

fn next(_client: u32, _count: u64, rng: &mut Rng) -> (Key, Command) {
    let name = rng.below(JOURNALS).to_string();
    let other = rng.below(JOURNALS).to_string();
    // Distinct amounts make the rows distinct, which keeps the checker's search short.
    let amount = rng.below(1 << 40);
    let change = match rng.below(100) {
        0..25 => None,
        25..55 => Some(Change::Append { amount, rows: 1 + rng.below(4) }),
        55..60 => Some(Change::Append { amount, rows: DRAFT_ROWS }),
        60..78 => Some(Change::Settle { tag: rng.below(TAGS), entries: rng.below(12) }),
        78..88 => Some(Change::Forward { to: other, amount }),
        88..94 => Some(Change::Postpone { millis: 1 + rng.below(3_000), amount }),
        94..97 => Some(Change::Refuse),
        97..99 => Some(Change::Clear),
        _ => Some(Change::End),
    };
    let request = match change {
        Some(change) => entity::ask::<Journal, _>(&name, &change),
        None => entity::look::<Journal, _>(&name, &Latest),
    };
    request.unwrap_or_else(|error| unreachable!("a change can be encoded: {error:?}"))
}

//! An entity with a table, for `bench/large/tables`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Loaded, Look, Table, entity};

const LINES: Table<u64, String> = Table::new("lines");

#[derive(Default, Serialize, Deserialize)]
pub struct Room {
    lines: u64,
}

/// The reply is the new number of lines.
#[derive(Serialize, Deserialize)]
pub struct Append(Vec<String>);

impl Handle<Append> for Room {
    type Reply = u64;
    fn handle(&mut self, Append(lines): Append, cx: &mut Cx<Self>) -> u64 {
        for line in lines {
            cx.table(LINES).put(self.lines, line);
            self.lines += 1;
        }
        self.lines
    }
}

/// The reply has this many lines, the newest first.
#[derive(Serialize, Deserialize)]
pub struct Last(usize);

impl Look<Last> for Room {
    type Reply = Vec<String>;
    fn try_look(&self, Last(count): Last, cx: &Cx<Self>) -> Loaded<Vec<String>> {
        let rows = cx.table(LINES).range_rev(..self.lines, count)?;
        Ok(rows.into_iter().map(|(_, line)| line).collect())
    }
}

entity!(Room as "room": Append, Last);

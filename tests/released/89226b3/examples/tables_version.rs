//! An example of `docs/tables.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Table, entity};

#[derive(Serialize, Deserialize)]
struct Line { text: String, likes: u32 }

fn older(version: u64, row: &[u8]) -> Option<Line> {
    let text: String = entity::decode(row).ok().filter(|_| version == 1)?;
    Some(Line { text, likes: 0 })
}

const LINES: Table<u64, Line> = Table::new("lines").version(2, older);

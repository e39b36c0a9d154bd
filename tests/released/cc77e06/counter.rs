//! The part of `examples/server.rs` that wrote the archives.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Loaded, Table, entity};

const LOG: Table<u64, (String, u64)> = Table::new("log");

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Counter(u64);

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

#[derive(Serialize, Deserialize)]
struct Report {
    from: String,
    number: u64,
}

impl Handle<Report> for Counter {
    type Reply = u64;
    fn try_handle(&mut self, Report { from, number }: Report, cx: &mut Cx<Self>) -> Loaded<u64> {
        let log = cx.table(LOG);
        let position = log.len()?;
        log.put(position, (from, number));
        Ok(position)
    }
}

entity!(Counter as "counter": Add, Report);

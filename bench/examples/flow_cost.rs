//! Cost of one flow record: `cargo run --release --manifest-path bench/Cargo.toml --example
//! flow_cost`.
//!
//! Prints nanoseconds per sent message with recording off, in memory only (the default for most
//! requests), and also to files. The file writer's thread is not counted.

use simpledynamo_actors::{
    common::clock::Clock,
    flow::{Cause, Recorder},
    settings::{Flow, FlowMode},
};
use simpledynamo_protocol::{
    message::{Accepted, Message},
    record::ballot::{Ballot, Stamp},
    ring::NodeId,
};
use std::{error::Error, hint::black_box, time::Instant};

/// Enough records to wrap around the in-memory buffer several times.
const RECORDS: u32 = 300_000;

fn main() -> Result<(), Box<dyn Error>> {
    let me = NodeId(5554);
    let stamp = Stamp { ballot: Ballot { round: 3, node: me }, version: 9 };
    let message: Message = Accepted { key: "greeting".into(), stamp }.into();
    let directory = tempfile::tempdir()?;
    for (name, mode) in
        [("off", FlowMode::Off), ("memory", FlowMode::Sampled), ("all", FlowMode::All)]
    {
        let settings = Flow { mode, one_in: 0, ..Flow::default() };
        let (recorder, writer) =
            Recorder::start(me, 1, &settings, Some(directory.path()), Clock::system(), || false)?;
        let mut cause = Cause::NONE;
        let start = Instant::now();
        for _ in 0..RECORDS {
            let message = black_box(&message);
            cause = recorder.send(NodeId(5556), message, cause.into(), |trace| {
                black_box(trace);
                Ok(64)
            });
        }
        let took = start.elapsed();
        recorder.reader().close();
        if let Some(Err(_)) = writer.map(std::thread::JoinHandle::join) {
            return Err("the writer panicked".into());
        }
        let counts = recorder.reader().counts();
        println!(
            "{name:8} {:6.1} ns per record, {counts:?}",
            took.as_nanos() as f64 / f64::from(RECORDS)
        );
    }
    Ok(())
}

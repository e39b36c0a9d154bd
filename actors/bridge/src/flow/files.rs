//! Flow record files: a writer thread appends JSON lines to rotating files.
//!
//! The files are `flow/INCARNATION-NUMBER.jsonl` in the node's directory, so their names sort by
//! age. The oldest are deleted to keep the total within the limit, including those of earlier
//! incarnations. The thread batches records for [`GATHER`] or [`GATHER_ALL`], so that many share
//! one wake-up and system call. The files are not synced: they survive a process crash, but not a
//! host crash.
//!
//! Caveat: a killed process loses the current batch.

use super::{
    json,
    message_log::MessageLog,
    record::{Event, Record},
    recorder::Shared,
    write_queue::WriteBatch,
};
use simpledynamo_base::common::log_limit::LogLimiter;
use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

/// The subdirectory of the node's data directory.
pub const DIRECTORY: &str = "flow";
/// The batching delay in sampled mode, where a wake-up costs more than writing a request's records.
pub const GATHER: Duration = Duration::from_millis(50);
/// The batching delay when everything is recorded: shorter, because a killed node loses the batch.
pub const GATHER_ALL: Duration = Duration::from_millis(10);
/// The size limit is divided among this many files.
const PARTS: u64 = 8;

/// Starts the writer thread. It writes files if there is a directory, and log lines if there is a
/// message log.
pub(super) fn spawn(
    shared: Arc<Shared>,
    mut message_log: Option<MessageLog>,
    bytes: u64,
    gather: Duration,
    is_disk_short: impl Fn() -> bool + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    shared.directory.iter().try_for_each(fs::create_dir_all)?;
    let open = |directory| Files { directory, bytes, part: None, number: 0 };
    let mut files = shared.directory.clone().map(open);
    let inherit_log = log::inheritance();
    std::thread::Builder::new().name("flow".to_owned()).spawn(move || {
        inherit_log();
        let (mut batch, mut text) = (Vec::new(), Vec::new());
        let refusals = LogLimiter::default();
        let write_queue = &shared.write_queue;
        while let Some(taken) = write_queue.take(gather, std::mem::take(&mut batch)) {
            let WriteBatch { records, spans, missed } = taken;
            if let Some(message_log) = &mut message_log {
                message_log.write(&records, &spans, missed);
            }
            let Some(files) = &mut files else { continue };
            text.clear();
            for record in &records {
                json::write(record, shared.node.0, shared.incarnation, &mut text);
            }
            spans.iter().for_each(|span| text.extend_from_slice(span.to_line().as_bytes()));
            if missed > 0 {
                let lost = lost(records.last(), missed);
                json::write(&lost, shared.node.0, shared.incarnation, &mut text);
            }
            let written = if is_disk_short() {
                Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full"))
            } else {
                files.write(shared.incarnation, &text)
            };
            if let Err(error) = &written {
                write_queue.refused((records.len() + spans.len()) as u64);
                let at = files.directory.display();
                refusals
                    .warn(|| format!("flow records cannot be written to {at}: {error}; dropped"));
            }
            batch = records;
            batch.clear();
        }
    })
}

/// Builds the record that reports `missed` dropped records after `last`.
fn lost(last: Option<&Record>, missed: u64) -> Record {
    let last = last.copied().unwrap_or(Record::BLANK);
    Record {
        seq: last.seq,
        mono: last.mono,
        wall: last.wall,
        event: Event::Lost,
        bytes: u32::try_from(missed).unwrap_or(u32::MAX),
        reason: "the writer was too slow",
        ..Record::BLANK
    }
}

struct Files {
    directory: PathBuf,
    bytes: u64,
    /// The current file and its size.
    part: Option<(File, u64)>,
    number: u32,
}

impl Files {
    fn write(&mut self, incarnation: u64, text: &[u8]) -> io::Result<()> {
        let full = |(_, size): &(File, u64)| *size >= self.bytes / PARTS;
        if self.part.as_ref().is_none_or(full) {
            self.number += 1;
            let name = format!("{incarnation:020}-{:06}.jsonl", self.number);
            let path = self.directory.join(name);
            let file = File::options().create(true).append(true).open(path)?;
            self.part = Some((file, 0));
            self.delete_oldest()?;
        }
        if let Some((file, size)) = &mut self.part {
            file.write_all(text)?;
            *size += text.len() as u64;
        }
        Ok(())
    }

    /// Deletes the oldest files until one more full file fits within the limit.
    fn delete_oldest(&self) -> io::Result<()> {
        let files = list(&self.directory)?;
        let mut budget = self.bytes - self.bytes / PARTS;
        for path in files.iter().rev() {
            let size = fs::metadata(path).map_or(0, |meta| meta.len());
            match budget.checked_sub(size) {
                Some(left) => budget = left,
                None => {
                    budget = 0;
                    fs::remove_file(path)?;
                }
            }
        }
        Ok(())
    }
}

/// Lists the record files in a directory, oldest first. A missing directory has none.
pub fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "jsonl") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

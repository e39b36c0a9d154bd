//! History slices, which keep the memory of a run of any length bounded.
//!
//! After [`SLICE_OPERATIONS`] the clients switch to fresh keys, and the slice is complete when the
//! last operation on its keys has ended. A slice therefore holds the entire history of its keys.
//! The run fails if more than [`WAITING_MAX`] slices wait for the checker.

use super::super::Failure;
use simpledynamo_actors::harness::collections::LETTERS;
use simpledynamo_protocol::{checker::history::Operation, record::Key};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufWriter, Write},
    path::Path,
};
use tokio::sync::mpsc;

/// The number of operations after which a new history slice starts. They take about 6 MB.
pub(super) const SLICE_OPERATIONS: usize = 20_000;
pub(super) const WAITING_MAX: usize = 8;

/// All operations on one set of keys.
pub(super) struct Slice {
    pub(super) number: u32,
    /// In the order of completion.
    pub(super) operations: Vec<Operation>,
    in_flight: u32,
}

/// The history slices that have not yet been sent to the checker.
pub(super) struct Slices {
    current: u32,
    open: BTreeMap<u32, Slice>,
    complete: Option<mpsc::Sender<Slice>>,
    record: Option<BufWriter<File>>,
}

impl Slices {
    /// Complete slices are sent to `complete`. Every operation is also written to `record`.
    pub(super) fn new(
        complete: mpsc::Sender<Slice>,
        record: Option<&Path>,
    ) -> Result<Slices, Failure> {
        let create = |path: &Path| {
            // A pipe or a device is not replaced.
            let checked = match path.is_file() {
                true => crate::cli::overwrite::check_kind(path, b"{\"client\":", "a history"),
                false => Ok(()),
            };
            checked.and_then(|()| File::create(path)).map(BufWriter::new).map_err(|error| {
                let what = "choose another file with --record FILE";
                Failure::usage(format!("cannot write {}: {error}: {what}", path.display()))
            })
        };
        let record = record.map(create).transpose()?;
        Ok(Slices { current: 0, open: BTreeMap::new(), complete: Some(complete), record })
    }

    /// Starts an operation, and returns the slice whose keys it must use.
    pub(super) fn begin(&mut self) -> u32 {
        let number = self.current;
        let new = || Slice { number, operations: Vec::new(), in_flight: 0 };
        self.open.entry(number).or_insert_with(new).in_flight += 1;
        number
    }

    pub(super) fn end(&mut self, number: u32, operation: Operation) -> Result<(), Failure> {
        self.write_record(&operation)?;
        let Some(slice) = self.open.get_mut(&number) else { return Ok(()) };
        slice.operations.push(operation);
        slice.in_flight -= 1;
        let idle = slice.in_flight == 0;
        if number == self.current && slice.operations.len() >= SLICE_OPERATIONS {
            self.current += 1;
        }
        if idle && number < self.current { self.hand_over(number) } else { Ok(()) }
    }

    pub(super) fn write_record(&mut self, operation: &Operation) -> Result<(), Failure> {
        let Some(record) = &mut self.record else { return Ok(()) };
        let json = serde_json::to_vec(operation).map_err(std::io::Error::from)?;
        Ok(record.write_all(&json).and_then(|()| record.write_all(b"\n"))?)
    }

    fn hand_over(&mut self, number: u32) -> Result<(), Failure> {
        let (Some(slice), Some(complete)) = (self.open.remove(&number), &self.complete) else {
            return Ok(());
        };
        complete.try_send(slice).map_err(|_| {
            Failure::new(format!("the checker is {WAITING_MAX} slices behind: use fewer clients"))
        })
    }

    /// Sends all open slices to the checker, and closes the channel.
    pub(super) fn finish(&mut self) -> Result<(), Failure> {
        let open: Vec<u32> = self.open.keys().copied().collect();
        let handed = open.into_iter().try_for_each(|number| self.hand_over(number));
        self.complete = None;
        handed
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        self.record.as_mut().map_or(Ok(()), |record| Ok(record.flush()?))
    }
}

/// This many consecutive keys include one collection of each type.
pub(super) const GROUP_KEYS: usize = 5 * LETTERS.len();

/// Returns key `index` of a slice, and whether it is a counter. Every fifth key is a collection,
/// and every seventh has the slice's `{tag}`.
pub(super) fn key(slice: u32, index: usize) -> (Key, bool) {
    let collection = LETTERS.get(index / 5 % LETTERS.len()).filter(|_| index % 5 == 4);
    let counts = collection.is_none() && index.is_multiple_of(2);
    let kind = collection.copied().unwrap_or(if counts { 'n' } else { 's' });
    let slice = if index.is_multiple_of(7) { format!("{{{slice}}}") } else { slice.to_string() };
    (format!("{kind}-{slice}-{index}").as_str().into(), counts)
}

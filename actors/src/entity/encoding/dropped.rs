//! Detection of dropped fields: finds a field in MessagePack or JSON that its type does not read.
//!
//! The [adapter](super::adapter) sees a field that a plain struct ignores. With `tag`, `untagged` or
//! `flatten`, serde first copies the input into a buffer, and drops fields from there unseen. The
//! value is then encoded again, and a buffered field that is missing from the result is a *suspect*.
//!
//! An alias, `skip_serializing` and `skip_serializing_if` also make suspects, and so does every
//! buffered field of a type without `Serialize`. Each suspect is therefore confirmed by decoding the
//! value with a [probe](super::probe) in its place.
//!
//! A field that the type itself writes without reading it, as with `skip_deserializing`, is not
//! unknown to the type, and may be dropped.

use super::{
    DecodeError, NamedFormat,
    adapter::{Notes, Read},
    defaults,
    error::{self, Fault},
    ignored,
    survey::{Entry, Request, Survey},
};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Each probe decodes the whole value. This many different names are probed in a value of any size,
/// and further suspects only within [`defaults::tries_max`].
const PROBED_NAMES_MAX: usize = 64;

/// Encodes a value that was just decoded. Returns `None` if its type lacks `Serialize`.
pub type Reencode<T> = fn(&T, NamedFormat) -> Option<Vec<u8>>;

/// The [`Reencode`] of a type.
#[must_use]
pub fn reencode<T: Serialize>(value: &T, format: NamedFormat) -> Option<Vec<u8>> {
    match format {
        NamedFormat::Json => serde_json::to_vec(value).ok(),
        NamedFormat::MessagePack => super::message_pack_after(Vec::new(), value).ok(),
    }
}

/// The [`Reencode`] of a type that may lack `Serialize`.
#[must_use]
pub fn no_reencode<T>(_: &T, _: NamedFormat) -> Option<Vec<u8>> {
    None
}

pub(super) struct Decoder<T> {
    pub(super) format: NamedFormat,
    pub(super) read: Read<T>,
    pub(super) reencode: Reencode<T>,
}

/// The result of a decoding with a survey.
#[derive(Default)]
struct Pass<'de> {
    bytes: &'de [u8],
    entries: Vec<Entry<'de>>,
    /// The number of errors that the type has raised and discarded. `None` if it has failed.
    discarded_errors: Option<u64>,
}

impl<T> Decoder<T> {
    /// Fails if the type would drop a used field. A field is unused if it is null, zero, false or
    /// empty, and `has_zero_default` holds for its name.
    pub(super) fn decode(
        &self,
        bytes: &[u8],
        has_zero_default: &dyn Fn(&str) -> bool,
    ) -> Result<T, DecodeError> {
        let notes = Notes::new(self.format);
        let value = match (self.read)(bytes, &notes) {
            Ok(value) => value,
            Err(why) if notes.has_ignored() && why.fault != Fault::Other => {
                return Err(self.with_ignored_field(bytes, why));
            }
            Err(why) => return Err(why),
        };
        if !notes.has_ignored() && !notes.has_buffered() {
            return Ok(value);
        }
        let written = (self.reencode)(&value, self.format);
        if written.as_ref().is_some_and(|written| is_permutation(written, bytes)) {
            return Ok(value);
        }
        let pass: &Surveyor<'_> = &|bytes, probed| self.pass(bytes, probed);
        match dropped_field(bytes, written.as_deref(), pass, has_zero_default) {
            Some(name) => Err(DecodeError::dropped(&name)),
            None => Ok(value),
        }
    }

    /// An ignored field may be a missing one under a new name.
    fn with_ignored_field(&self, bytes: &[u8], why: DecodeError) -> DecodeError {
        let entries = self.pass(bytes, None).entries;
        let Some(entry) = entries.iter().find(|it| it.request == Request::Ignored) else {
            return why;
        };
        let dropped = DecodeError::dropped(&entry.name);
        DecodeError { text: format!("{dropped}; {why}"), ..dropped }
    }

    fn pass<'de>(&self, bytes: &'de [u8], probed: Option<usize>) -> Pass<'de> {
        let notes = Notes::new(self.format).with_survey(Survey::new(probed));
        let before = error::raised();
        let discarded_errors = (self.read)(bytes, &notes).ok().map(|_| error::raised() - before);
        Pass { bytes, entries: notes.into_survey().entries, discarded_errors }
    }
}

impl Pass<'_> {
    /// Whether the type drops the entry at `index`.
    fn drops(&self, index: usize, pass: &Surveyor<'_>) -> bool {
        match self.entries.get(index).map(|entry| entry.request) {
            None | Some(Request::Typed) => false,
            Some(Request::Ignored) => true,
            // In an untagged enum, a probe may only select a later variant, after one more error.
            Some(Request::Buffered) => {
                pass(self.bytes, Some(index)).discarded_errors == self.discarded_errors
            }
        }
    }

    /// The index of an entry for each hash of a [`Path`](super::survey::Path).
    fn indexes(&self) -> BTreeMap<u64, usize> {
        let paths = self.entries.iter().map(|entry| [entry.path.keys, entry.path.exact]);
        paths.zip(0..).flat_map(|(hashes, index)| hashes.map(|hash| (hash, index))).collect()
    }

    /// The entry at `index`, and those that enclose it.
    fn ancestors(&self, index: usize) -> impl Iterator<Item = &Entry<'_>> {
        std::iter::successors(self.entries.get(index), |entry| self.entries.get(entry.parent?))
    }
}

/// [`Decoder::pass`] without its type, so that the search is compiled only once.
type Surveyor<'a> = dyn for<'de> Fn(&'de [u8], Option<usize>) -> Pass<'de> + 'a;

/// Whether two encodings have the same bytes in any order, as those of one hash map do.
pub(super) fn is_permutation(one: &[u8], other: &[u8]) -> bool {
    let histogram = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        for byte in bytes {
            if let Some(count) = counts.get_mut(usize::from(*byte)) {
                *count += 1;
            }
        }
        counts
    };
    one == other || (one.len() == other.len() && histogram(one) == histogram(other))
}

fn dropped_field(
    bytes: &[u8],
    written: Option<&[u8]>,
    pass: &Surveyor<'_>,
    has_zero_default: &dyn Fn(&str) -> bool,
) -> Option<String> {
    let (input, discarded) = ignored::discarded_strings(|| pass(bytes, None));
    let is_candidate = |entry: &Entry<'_>| {
        let is_unused = entry.contents == 0 && has_zero_default(&entry.name);
        let is_declared = discarded.contains(&entry.name.as_ptr().addr());
        entry.request != Request::Typed && !is_unused && !is_declared
    };
    if !input.entries.iter().any(is_candidate) {
        return None;
    }
    let output = written.map(|written| pass(written, None)).unwrap_or_default();
    let counterparts = output.indexes();
    let mut write_only = BTreeSet::new();
    let mut probes = 0;
    for Suspect { rank, index, .. } in suspects(&input.entries, &is_candidate, &output.entries) {
        let entry = input.entries.get(index)?;
        if input.ancestors(index).any(|it| write_only.contains(&it.path.keys)) {
            continue;
        }
        if entry.request == Request::Buffered {
            let is_new_name = rank == 0 && probes < PROBED_NAMES_MAX;
            if !is_new_name && probes >= defaults::tries_max(bytes.len()) {
                continue;
            }
            probes += 1;
        }
        if !input.drops(index, pass) {
            continue;
        }
        let is_write_only = |entry: &&Entry<'_>| {
            let counterpart =
                counterparts.get(&entry.path.exact).or_else(|| counterparts.get(&entry.path.keys));
            counterpart.is_some_and(|index| output.drops(*index, pass))
        };
        match input.ancestors(index).find(is_write_only) {
            Some(known) => write_only.insert(known.path.keys),
            None => return Some(entry.name.to_string()),
        };
    }
    None
}

/// The order is that of the probes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Suspect {
    /// Whether the output has the value at the same position, or as often as the input. A set that
    /// changes its order can cause either.
    is_doubtful: bool,
    /// The number of earlier suspects of this name.
    rank: usize,
    index: usize,
}

/// Returns the candidates in `input` that `output` may lack.
fn suspects(
    input: &[Entry<'_>],
    is_candidate: &dyn Fn(&Entry<'_>) -> bool,
    output: &[Entry<'_>],
) -> Vec<Suspect> {
    let mut losses = BTreeMap::<_, isize>::new();
    for (entries, change) in [(input, 1), (output, -1)] {
        for entry in entries {
            *losses.entry((entry.path.keys, entry.contents)).or_default() += change;
        }
    }
    let kept = BTreeSet::from_iter(output.iter().map(|it| (it.path.exact, it.contents)));
    let mut ranks = BTreeMap::new();
    let mut suspects = Vec::new();
    for (index, entry) in input.iter().enumerate().filter(|(_, entry)| is_candidate(entry)) {
        let Entry { name, path, contents, .. } = entry;
        let is_in_place = kept.contains(&(path.exact, *contents));
        let is_as_frequent = losses.get(&(path.keys, *contents)).is_some_and(|lost| *lost <= 0);
        if is_in_place && is_as_frequent {
            continue;
        }
        let is_doubtful = is_in_place || is_as_frequent;
        let rank = ranks.entry((is_doubtful, name)).or_insert(0);
        suspects.push(Suspect { is_doubtful, rank: *rank, index });
        *rank += 1;
    }
    suspects.sort_unstable();
    suspects
}

//! Detection of dropped fields: finds a field in MessagePack or JSON that its type does not read.
//!
//! The [adapter](super::adapter) sees a field that a plain struct ignores. With `tag`, `untagged` or
//! `flatten`, serde first copies the input into a buffer, and drops fields from there unseen. The
//! value is then encoded again, and a buffered field that is missing from the result is a *suspect*.
//!
//! An alias, `skip_serializing` and `skip_serializing_if` also make suspects, and so does every
//! buffered field of a type without `Serialize`. Each suspect is therefore confirmed by decoding the
//! value with a [probe](super::probe) in its place.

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

pub(super) struct Decoder<T> {
    pub(super) format: NamedFormat,
    pub(super) read: Read<T>,
    pub(super) reencode: Reencode<T>,
}

/// The result of a decoding with a survey.
struct Pass<'de> {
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
        let written =
            if notes.has_buffered() { (self.reencode)(&value, self.format) } else { None };
        let may_have_dropped = notes.has_ignored()
            || (notes.has_buffered()
                && !written.as_ref().is_some_and(|it| is_permutation(it, bytes)));
        if !may_have_dropped {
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
        DecodeError { text: format!("{dropped}, and then fails: {why}"), ..dropped }
    }

    fn pass<'de>(&self, bytes: &'de [u8], probed: Option<usize>) -> Pass<'de> {
        let notes = Notes::new(self.format).with_survey(Survey::new(probed));
        let before = error::raised();
        let discarded_errors = (self.read)(bytes, &notes).ok().map(|_| error::raised() - before);
        Pass { entries: notes.into_survey().entries, discarded_errors }
    }
}

/// [`Decoder::pass`] without its type, so that the search is compiled only once.
type Surveyor<'a> = dyn for<'de> Fn(&'de [u8], Option<usize>) -> Pass<'de> + 'a;

/// Whether two encodings have the same bytes in any order, as those of one hash map do.
fn is_permutation(one: &[u8], other: &[u8]) -> bool {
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
    let mut buffered = Vec::new();
    for (index, entry) in input.entries.iter().enumerate() {
        let is_unused = entry.contents == 0 && has_zero_default(&entry.name);
        if is_unused || discarded.contains(&entry.name.as_ptr().addr()) {
            continue;
        }
        match entry.request {
            Request::Typed => {}
            Request::Buffered => buffered.push(index),
            Request::Ignored => return Some(entry.name.to_string()),
        }
    }
    if buffered.is_empty() {
        return None;
    }
    let output = written.map(|written| pass(written, None).entries).unwrap_or_default();
    // In an untagged enum, a probe may only select a later variant, which takes one more error.
    let is_dropped = |index| pass(bytes, Some(index)).discarded_errors == input.discarded_errors;
    let suspects = suspects(&input.entries, &buffered, &output);
    let mut probed = suspects.iter().enumerate().take_while(|(count, suspect)| {
        *count < defaults::tries_max(bytes.len())
            || (suspect.rank == 0 && *count < PROBED_NAMES_MAX)
    });
    let (_, suspect) = probed.find(|(_, suspect)| is_dropped(suspect.index))?;
    Some(input.entries.get(suspect.index)?.name.to_string())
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

/// Returns those of the `buffered` entries of `input` that `output` may lack.
fn suspects(input: &[Entry<'_>], buffered: &[usize], output: &[Entry<'_>]) -> Vec<Suspect> {
    let mut losses = BTreeMap::<_, isize>::new();
    for (entries, change) in [(input, 1), (output, -1)] {
        for entry in entries {
            *losses.entry((entry.path.keys, entry.contents)).or_default() += change;
        }
    }
    let kept = BTreeSet::from_iter(output.iter().map(|it| (it.path.exact, it.contents)));
    let mut ranks = BTreeMap::new();
    let mut suspects = Vec::new();
    for &index in buffered {
        let Some(Entry { name, path, contents, .. }) = input.get(index) else { continue };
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

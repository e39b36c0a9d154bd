//! The encoding of states, messages and replies.
//!
//! postcard is compact, but identifies fields only by position. It cannot read a value that skips a
//! field, or a type that inspects its input (`tag`, `untagged`, `flatten`, `serde_json::Value`).
//! Such a value is encoded as MessagePack with field names, behind a marker.
//!
//! Another version of its type may read a value, so it is followed by its [`schema`], and is read by
//! names. Older versions, and migrations that call postcard, ignore those trailing bytes.
//!
//! A reader declines a value if it would [drop](dropped) a field that the value uses.
//!
//! Writing takes three passes over a value: a trace, the encoding, and a check that it can be read.
//! MessagePack takes a fourth, which compares [outlines](outline). All other checks have
//! [cached verdicts](verdicts).

mod adapter;
mod defaults;
mod dropped;
mod error;
mod hasher;
mod ignored;
mod json;
mod outline;
mod probe;
mod reader;
mod scanner;
mod schema;
mod stack;
mod survey;
#[cfg(test)]
mod tests;
mod tracer;
mod verdicts;

pub(super) use adapter::read_json;
pub use defaults::{DecodeWithout, decode_without};
pub use dropped::{Reencode, no_reencode, reencode};
pub(super) use error::{DecodeError, Fault};
pub use ignored::IgnoredFields;
pub use json::to_json;
pub use scanner::{NamedFormat, check_unchanged};
pub(super) use stack::VALUE_STACK_BYTES;

use dropped::Decoder;
use outline::check_variants;
use parking_lot::RwLock;
use postcard::de_flavors::Slice;
use scanner::NamedParts;
use schema::Schema;
use serde::{Serialize, de::DeserializeOwned};
use stack::{LimitedInput, StackLimit, TOO_DEEP};
use std::{any::type_name, cell::Cell, collections::BTreeMap};
use tracer::Trace;
use verdicts::Question;

/// Starts a MessagePack value. It is an invalid varint, so that older versions fail to decode it.
const MARKER: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xffMP1";

/// MessagePack's decoder refuses deeper values.
const NAMED_DEPTH_MAX: usize = 1_024;

/// Decodes a value and discards it. Returns whether the value takes up all of the input.
pub(super) type DecodeCheck = fn(&[u8]) -> Result<bool, String>;

/// Decodes a state, a message or a reply. A function that migrates older states needs it.
///
/// Fields are matched by name if `T` has all the stored names, and otherwise by position, unless a
/// field has moved.
///
/// # Errors
/// If the bytes are not a `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let by_position = |value| take_without_schema(value, StackLimit::NONE).map(|(value, _)| value);
    if bytes.starts_with(MARKER) {
        return by_position(bytes).map_err(|why| why.text);
    }
    decode_exactly(bytes).or_else(|why| match schema::split(bytes) {
        Some((value, _)) if !why.would_misread => by_position(value).map_err(|_| why.text),
        _ => Err(why.text),
    })
}

/// Like [`decode`], but a value with a schema must match it.
pub(super) fn decode_exactly<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_with(bytes, no_reencode)
}

/// Like [`decode_exactly`]. With the type's [`reencode`], it is faster if serde buffers the value,
/// and checks every field of a large one.
pub(super) fn decode_with<T: DeserializeOwned>(
    bytes: &[u8],
    reencode: Reencode<T>,
) -> Result<T, DecodeError> {
    take(bytes, reencode, StackLimit::NONE).map(|(value, _)| value)
}

/// Like [`decode_exactly`]. An untyped job may have no schema, and then only its length shows that
/// it has a further field.
pub(super) fn decode_job<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (job, rest) = take(bytes, no_reencode, StackLimit::NONE)?;
    if rest.iter().any(|byte| *byte != 0) {
        return Err(DecodeError::new("the value has more fields than the type"));
    }
    Ok(job)
}

/// Decodes the MessagePack of a remote call, unless the type would drop a field that is not null,
/// zero, false or empty.
///
/// # Errors
/// If the bytes are not a `T`, or nest more than `DEPTH_MAX` levels deep.
pub fn read_message_pack_exactly<T: DeserializeOwned, const DEPTH_MAX: usize>(
    bytes: &[u8],
    reencode: Reencode<T>,
) -> Result<T, String> {
    let read = adapter::from_message_pack::<T, DEPTH_MAX>;
    let decoder = Decoder { format: NamedFormat::MessagePack, read, reencode };
    decoder.decode(bytes, &|_| true).map_err(|why| why.text)
}

/// Decodes JSON, unless the type would drop a field that is not null, zero, false or empty.
pub(super) fn read_json_exactly<T: Serialize + DeserializeOwned>(
    json: &[u8],
) -> Result<T, DecodeError> {
    read_json_with(json, reencode)
}

/// Like [`read_json_exactly`], for a type that may lack `Serialize`.
pub(super) fn read_json_with<T: DeserializeOwned>(
    json: &[u8],
    reencode: Reencode<T>,
) -> Result<T, DecodeError> {
    let decoder = Decoder { format: NamedFormat::Json, read: adapter::from_json, reencode };
    decoder.decode(json, &|_| true)
}

thread_local! {
    /// The cause of the failure of [`decode_nested`]. The outer error keeps at most its text.
    static NESTED_ERROR: Cell<Option<DecodeError>> = const { Cell::new(None) };
}

/// Decodes a value that is embedded in another one.
pub(super) fn decode_nested<T: DeserializeOwned, E: serde::de::Error>(
    bytes: &[u8],
    reencode: Reencode<T>,
) -> Result<T, E> {
    decode_with(bytes, reencode).map_err(nested_error)
}

/// Converts the error of an embedded value, and keeps its cause for the outer one.
pub(super) fn nested_error<E: serde::de::Error>(why: DecodeError) -> E {
    let error = E::custom(&why);
    NESTED_ERROR.set(Some(why));
    error
}

#[doc(hidden)]
pub fn check_decoding<T: DeserializeOwned>(bytes: &[u8]) -> Result<bool, String> {
    let taken = take::<T>(bytes, no_reencode, StackLimit::for_writing());
    taken.map(|(_, rest)| rest.is_empty()).map_err(|why| why.text)
}

pub(super) fn has_schema(bytes: &[u8]) -> bool {
    schema::split(bytes).is_some()
}

/// Also returns the bytes that follow a value without a schema.
fn take<T: DeserializeOwned>(
    bytes: &[u8],
    reencode: Reencode<T>,
    stack: StackLimit,
) -> Result<(T, &[u8]), DecodeError> {
    let Some((value, schema)) = schema::split(bytes) else {
        return take_without_schema(bytes, stack);
    };
    let Some(named) = value.strip_prefix(MARKER) else {
        NESTED_ERROR.take();
        let value = reader::read(value, schema, None, stack);
        return Ok((value.map_err(|why| NESTED_ERROR.take().unwrap_or(why))?, &[]));
    };
    if let Some(Schema { shapes, defaults, .. }) = Schema::parse(schema)
        && !shapes.is_empty()
    {
        let read = adapter::from_message_pack::<T, NAMED_DEPTH_MAX>;
        let decoder = Decoder { format: NamedFormat::MessagePack, read, reencode };
        let value = decoder.decode(named, &|name| defaults.contains(&(0, name)));
        return Ok((value.map_err(|why| why.in_message_pack(""))?, &[]));
    }
    // Release 0.7.0 let a program remove a field that serde buffers, so its values may have one.
    match adapter::read_message_pack(named, "", stack)? {
        (_, Some(field)) => Err(DecodeError::unknown("field", field)),
        (value, None) => Ok((value, &[])),
    }
}

fn take_without_schema<T: DeserializeOwned>(
    bytes: &[u8],
    stack: StackLimit,
) -> Result<(T, &[u8]), DecodeError> {
    NESTED_ERROR.take();
    if let Some(named) = bytes.strip_prefix(MARKER) {
        return Ok((adapter::read_message_pack(named, "", stack)?.0, &[]));
    }
    let mut input = postcard::Deserializer::from_flavor(LimitedInput(Slice::new(bytes), stack));
    let value = T::deserialize(&mut input);
    value
        .and_then(|value| Ok((value, input.finalize()?)))
        .map_err(|why| NESTED_ERROR.take().unwrap_or_else(|| DecodeError::by_position(&why)))
}

/// Encodes a value in postcard with its schema, if both can be read back. Most values can.
/// `check` must decode the type `T`: another one may fit only some values of a shape.
fn encode_traced<T: Serialize + ?Sized>(value: &T, check: DecodeCheck) -> Option<(Vec<u8>, Trace)> {
    let trace = tracer::trace(value)?;
    let mut bytes = positional(value)?;
    schema::append(&mut bytes, &trace.shapes, &[])?;
    let (plain, _) = schema::split(&bytes)?;
    // A failure may be that of one value, so it is not stored.
    let question = Question::new(("positional", check as usize, trace.canonical()));
    let is_positional =
        question.verdict().is_some() || (check(plain) == Ok(true) && question.decide(true));
    (is_positional && check(&bytes).is_ok()).then_some((bytes, trace))
}

/// Encodes a value with its schema, and returns its trace if the schema has one. A hand-written
/// `Deserialize` that reads other types than were written cannot use a schema, and gets none.
fn encode_stored<T: Serialize + ?Sized>(
    value: &T,
    check: DecodeCheck,
) -> Result<(Vec<u8>, Option<Trace>), String> {
    let mut bytes = encode(value, check)?;
    let length = bytes.len();
    // MessagePack has the names already.
    let trace =
        if bytes.starts_with(MARKER) { Some(Trace::default()) } else { tracer::trace(value) };
    let appended = trace.as_ref().and_then(|trace| schema::append(&mut bytes, &trace.shapes, &[]));
    if appended.is_some() && check(&bytes).is_ok() {
        return Ok((bytes, trace));
    }
    bytes.truncate(length);
    static WARNING: std::sync::Once = std::sync::Once::new();
    let name = type_name::<T>();
    WARNING.call_once(|| {
        log::warn!(
            "{name} does not read the names that it writes, so any edit of it needs a new version"
        );
    });
    Ok((bytes, None))
}

/// Like [`encode_stored`], and the schema lists the fields that have their [`defaults`].
pub(super) fn encode_with_defaults<T: Serialize>(
    value: &T,
    check: DecodeCheck,
    decode: DecodeWithout<T>,
) -> Result<Vec<u8>, String> {
    let (bytes, trace) = match encode_traced(value, check) {
        Some((bytes, trace)) => (bytes, Some(trace)),
        None => encode_stored(value, check)?,
    };
    let mut bytes = unchanged(bytes, value, decode)?;
    if bytes.starts_with(MARKER) {
        let parts = scanner::parts_of_named(value, NAMED_DEPTH_MAX);
        return Ok(with_named_schema(&bytes, parts.as_ref(), check, decode).unwrap_or(bytes));
    }
    if let Some(trace) = trace {
        defaults::list(&mut bytes, &trace, decode);
    }
    Ok(bytes)
}

/// Replaces the empty schema of MessagePack by one that forbids dropping a used field. Returns `None`
/// if the type writes a field that it does not read, and so could not read its own value.
fn with_named_schema<T: Serialize>(
    bytes: &[u8],
    parts: Option<&NamedParts>,
    check: DecodeCheck,
    decode: DecodeWithout<T>,
) -> Option<Vec<u8>> {
    let (value, _) = schema::split(bytes)?;
    let reads_all = || schema::named(value, &[]).is_some_and(|bytes| check(&bytes).is_ok());
    let defaults = match parts {
        Some(parts)
            if Question::new(("reads all", check as usize, parts.shape)).answer(reads_all) =>
        {
            defaults::of_named(value, parts, decode)
        }
        None if reads_all() => Vec::new(),
        _ => return None,
    };
    schema::named(value, &defaults)
}

/// Like [`encode_with_defaults`], for a message with an idempotency key. The schema ends with the
/// message's field digest.
pub(super) fn encode_with_digest<T: Serialize>(
    message: &T,
    check: DecodeCheck,
    decode: DecodeWithout<T>,
) -> Result<Vec<u8>, String> {
    let bytes = encode_with_defaults(message, check, decode)?;
    Ok(hasher::digest(message, &bytes, decode)
        .and_then(|it| it.appended_to(&bytes))
        .unwrap_or(bytes))
}

/// Like [`encode_with_defaults`], for the state that follows `old`. If that needed MessagePack, the
/// new one probably does too, and then skips the passes that try postcard.
pub(super) fn encode_state<T: Serialize + DeserializeOwned>(
    state: &T,
    old: Option<&[u8]>,
) -> Result<Vec<u8>, String> {
    let check: DecodeCheck = check_decoding::<T>;
    let general = || encode_with_defaults(state, check, decode_without::<T>);
    if !old.is_some_and(|old| old.starts_with(MARKER)) {
        return general();
    }
    let Some(parts) = scanner::parts_of_named(state, NAMED_DEPTH_MAX) else {
        return general();
    };
    let question = Question::new(("named", check as usize, parts.shape));
    if question.verdict() == Some(true)
        && let Ok(mut bytes) = named(state)
        && schema::append(&mut bytes, &[], &[]).is_some()
        && let Ok((read, _)) = take::<T>(&bytes, no_reencode, StackLimit::for_writing())
        && outline::sum(&read, NamedFormat::MessagePack) == Some(parts.outlines)
    {
        let named = with_named_schema(&bytes, Some(&parts), check, decode_without::<T>);
        return Ok(named.unwrap_or(bytes));
    }
    general().inspect(|bytes| {
        question.decide(bytes.starts_with(MARKER));
    })
}

/// Encodes a type of the runtime in postcard alone, without the schema and the checks that a
/// program's types need. Any edit of such a type needs a new version.
pub(super) fn encode_fixed(value: &impl Serialize) -> Result<Vec<u8>, String> {
    let mut bytes = postcard::to_vec(value).map_err(|why| why.to_string())?;
    debug_assert!(!bytes.starts_with(MARKER));
    if has_schema(&bytes) {
        // The value ends with a program's bytes, which look like a schema.
        bytes.push(0);
    }
    Ok(bytes)
}

/// Returns `None` if postcard fails, or if its bytes would be taken for another form.
fn positional<T: Serialize + ?Sized>(value: &T) -> Option<Vec<u8>> {
    postcard::to_vec(value).ok().filter(|it| !it.starts_with(MARKER) && !has_schema(it))
}

fn named<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, String> {
    let mut named = message_pack_after(MARKER.to_vec(), value)?;
    if has_schema(&named) {
        // The value's own bytes end like a schema.
        named.push(0);
    }
    Ok(named)
}

fn message_pack_after<T: Serialize + ?Sized>(
    mut bytes: Vec<u8>,
    value: &T,
) -> Result<Vec<u8>, String> {
    let mut output = rmp_serde::Serializer::new(&mut bytes).with_struct_map().with_human_readable();
    value.serialize(&mut output).map_err(|why| why.to_string())?;
    Ok(bytes)
}

/// Returns a value's encoding, unless that has changed the value.
pub(super) fn unchanged<T: Serialize>(
    bytes: Vec<u8>,
    value: &T,
    decode: DecodeWithout<T>,
) -> Result<Vec<u8>, String> {
    if bytes.starts_with(MARKER) {
        let read = decode(&bytes, 0, "");
        if let Some(read) = &read {
            check_variants(value, read, NamedFormat::MessagePack)?;
        }
        check_unchanged(value, NamedFormat::MessagePack, || read)?;
    }
    Ok(bytes)
}

/// Encodes a value as JSON, unless that would change it.
pub(super) fn checked_json<T: Serialize + DeserializeOwned>(value: &T) -> Result<String, String> {
    let json = serde_json::to_string(value).map_err(|why| why.to_string())?;
    let read = serde_json::from_str::<T>(&json);
    let read = read.map_err(|why| format!("its JSON cannot be read back: {why}"))?;
    check_variants(value, &read, NamedFormat::Json)?;
    if json.contains("null") {
        check_unchanged(value, NamedFormat::Json, || Some(read))?;
    }
    Ok(json)
}

/// Encodes a value in a form that passes `check`.
pub(super) fn encode<T: Serialize + ?Sized>(
    value: &T,
    check: DecodeCheck,
) -> Result<Vec<u8>, String> {
    let scan = scanner::scan(value, None)?;
    let positional = (!scan.is_incomplete.get()).then(|| positional(value)).flatten();
    let readable = match positional.map(|bytes| (check(&bytes), bytes)) {
        Some((Ok(true), bytes)) => return Ok(bytes),
        Some((Ok(false), bytes)) => Some(bytes),
        Some((Err(_), _)) | None => None,
    };
    if scan.depth.get() > NAMED_DEPTH_MAX {
        return readable.ok_or_else(|| TOO_DEEP.to_owned());
    }
    let checked = named(value).and_then(|bytes| {
        check(&bytes).map(|_| bytes).map_err(|why| format!("it cannot be read back: {why}"))
    });
    checked.or_else(|why| readable.ok_or(why))
}

/// The path of the type that a job function takes, and its check.
type JobCheck = (&'static str, DecodeCheck);

/// The checks for each job name, the latest last. A simulated deploy has one for each version.
static JOB_CHECKS: RwLock<BTreeMap<String, Vec<JobCheck>>> = RwLock::new(BTreeMap::new());

/// Notes that jobs named `name` are decoded as `J`, which a handler's own type need not allow.
#[doc(hidden)]
pub fn register_job<J: DeserializeOwned>(name: &str) {
    let path = std::any::type_name::<J>();
    let check: DecodeCheck = check_decoding::<J>;
    let mut all = JOB_CHECKS.write();
    let checks = all.entry(name.to_owned()).or_default();
    checks.retain(|known| known.0 != path);
    checks.push((path, check));
}

/// Encodes a job for this program's function, if it has one that takes the job. Another program
/// may have a newer one, whose type need only match by position.
pub(super) fn encode_job(name: &str, job: &impl Serialize) -> Result<Vec<u8>, String> {
    let path = std::any::type_name_of_val(job).trim_start_matches('&');
    let function = JOB_CHECKS
        .read()
        .get(name)
        .and_then(|checks| checks.iter().find(|known| known.0 == path).or(checks.last()).copied());
    let stored = function.and_then(|(_, check)| encode_stored(job, check).ok());
    let bytes = stored.map_or_else(|| encode(job, |_| Ok(true)), |(bytes, _)| Ok(bytes))?;
    // The function's type need not be the handler's, so the job cannot be read back.
    let bytes = unchanged(bytes, job, |_, _, _| None)?;
    if !bytes.starts_with(MARKER) {
        return Ok(bytes);
    }
    let value = schema::split(&bytes).map_or(&bytes[..], |(value, _)| value);
    let named = schema::named(value, &[]).ok_or("it is too large")?;
    match function {
        // A plain struct in the function's own type writes a field that it does not read.
        Some((taken, _)) if taken == path && !has_schema(&bytes) => Ok(bytes),
        Some((taken, check)) if taken == path => match check(&named) {
            Ok(_) => Ok(named),
            Err(why) => Err(format!(
                "it cannot be read back: {why}; in an untagged enum, put the more specific variant \
                 first"
            )),
        },
        _ => Ok(named),
    }
}

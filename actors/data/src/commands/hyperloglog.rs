//! HyperLogLog: estimates the number of distinct elements in at most 12 KiB, with a standard error
//! of 0.81 %.
//!
//! A sketch is a string in Redis's dense or sparse format, so it can be copied to and from Redis.
//!
//! Source: `hyperloglog.c` of Redis 7.2; Ertl, "New cardinality estimation algorithms for
//! HyperLogLog sketches" (arXiv:1702.01284).

use super::{SLOW_READ, SLOW_WRITE, arity_error};
use crate::{
    acl::KeyAccess,
    commands::{
        execution::{CommandResult, Execution, Stop},
        notifications::Notify,
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    frame::Frame,
};
use bytes::Bytes;

const GROUP: &str = "hyperloglog";

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("pfadd", -2, pfadd).access(KeyAccess::WRITE)
        .about(GROUP, "2.8.9", "Adds elements to a HyperLogLog."),
    reader("pfcount", -2, pfcount).keys(1, -1, 1).flags(SLOW_READ)
        .about(GROUP, "2.8.9", "Estimates the cardinality of the union of HyperLogLogs."),
    writer("pfmerge", -2, pfmerge).keys(1, -1, 1).flags(SLOW_WRITE)
        .accesses(KeyAccess::READ_WRITE, KeyAccess::READ).notify(Notify::OnChange("pfadd"))
        .about(GROUP, "2.8.9", "Merges HyperLogLogs into one."),
];

const REGISTERS: usize = 1 << 14;
/// The bits of a 64-bit hash that remain after 14 bits have selected the register.
const RANK_BITS: u32 = 50;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = REGISTERS * 6 / 8;
/// The size limit of the sparse format: Redis's default.
const SPARSE_BYTES_MAX: usize = 3000;
/// The largest register value in the sparse format.
const SPARSE_MAX: u8 = 32;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;

/// The registers of a string that is a sketch. Equal sketches can have different encodings.
#[must_use]
pub fn registers(value: &[u8]) -> Option<Vec<u8>> {
    Sketch::decode(value).ok().map(|sketch| sketch.0)
}

struct Sketch(Vec<u8>);

impl Sketch {
    fn new() -> Sketch {
        Sketch(vec![0; REGISTERS])
    }

    /// Reads a key's sketch. `None` if the key does not exist.
    fn of(exec: &mut Execution, key: &[u8]) -> Result<Option<Sketch>, Stop> {
        let Some(value) = exec.text(key)? else { return Ok(None) };
        Sketch::decode(&value).map(Some)
    }

    fn decode(value: &[u8]) -> Result<Sketch, Stop> {
        let is_sketch = value.starts_with(b"HYLL")
            && match value.get(4) {
                Some(&DENSE) => value.len() == HEADER_BYTES + DENSE_BYTES,
                Some(&SPARSE) => value.len() >= HEADER_BYTES,
                _ => false,
            };
        if !is_sketch {
            return Err("WRONGTYPE Key is not a valid HyperLogLog string value.".into());
        }
        let body = value.get(HEADER_BYTES..).unwrap_or_default();
        let registers =
            if value.get(4) == Some(&DENSE) { Some(unpack(body)) } else { from_sparse(body) };
        let registers = registers.ok_or("INVALIDOBJ Corrupted HLL object detected")?;
        Ok(Sketch(registers))
    }

    /// Adds an element. Returns whether anything changed.
    fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur(element);
        let register = usize::try_from(hash % REGISTERS as u64).unwrap_or(0);
        let rest = (hash / REGISTERS as u64) | (1 << RANK_BITS);
        let rank = u8::try_from(rest.trailing_zeros() + 1).unwrap_or(u8::MAX);
        match self.0.get_mut(register) {
            Some(current) if *current < rank => {
                *current = rank;
                true
            }
            _ => false,
        }
    }

    fn merge(&mut self, other: &Sketch) {
        for (current, other) in self.0.iter_mut().zip(&other.0) {
            *current = (*current).max(*other);
        }
    }

    fn count(&self) -> i64 {
        /// 1 / (2 ln 2).
        const ALPHA: f64 = 0.721_347_520_444_481_7;
        let m = REGISTERS as f64;
        let mut histogram = [0_u32; 64];
        for register in &self.0 {
            if let Some(count) = histogram.get_mut(usize::from(*register)) {
                *count += 1;
            }
        }
        let share = |register: usize| f64::from(histogram.get(register).copied().unwrap_or(0));
        let top = RANK_BITS as usize;
        let mut z = m * tau((m - share(top + 1)) / m);
        for register in (1..=top).rev() {
            z = (z + share(register)) * 0.5;
        }
        z += m * sigma(share(0) / m);
        let estimate = (ALPHA * m * m / z).round();
        // The estimate is never negative, and far below `i64::MAX`.
        estimate as i64
    }

    /// Encodes the sketch, in the sparse format if possible.
    fn store(&self) -> Vec<u8> {
        let (form, body) = match self.to_sparse() {
            Some(sparse) => (SPARSE, sparse),
            None => (DENSE, self.pack()),
        };
        let mut value = Vec::with_capacity(HEADER_BYTES + body.len());
        value.extend(b"HYLL");
        // Three unused bytes, and a cached cardinality that is marked invalid.
        value.extend([form, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x80]);
        value.extend(body);
        value
    }

    fn pack(&self) -> Vec<u8> {
        let mut body = vec![0; DENSE_BYTES];
        for (at, register) in self.0.iter().enumerate() {
            let (byte, shift) = (at * 6 / 8, at * 6 % 8);
            let [low, high] = (u16::from(*register) << shift).to_le_bytes();
            if let Some(slot) = body.get_mut(byte) {
                *slot |= low;
            }
            if let Some(slot) = body.get_mut(byte + 1) {
                *slot |= high;
            }
        }
        body
    }

    /// Encodes the sketch in the run-length sparse format. `None` if it does not fit.
    fn to_sparse(&self) -> Option<Vec<u8>> {
        let mut body = Vec::new();
        for run in self.0.chunk_by(|a, b| a == b) {
            let value = *run.first()?;
            if value > SPARSE_MAX {
                return None;
            }
            let mut left = run.len();
            while left > 0 {
                let taken = if value > 0 {
                    let taken = left.min(4);
                    body.push(0x80 | (value - 1) << 2 | u8::try_from(taken - 1).ok()?);
                    taken
                } else if left <= 64 {
                    body.push(u8::try_from(left - 1).ok()?);
                    left
                } else {
                    let [high, low] = u16::try_from(left - 1).ok()?.to_be_bytes();
                    body.extend([0x40 | high, low]);
                    left
                };
                left -= taken;
            }
            if body.len() > SPARSE_BYTES_MAX {
                return None;
            }
        }
        Some(body)
    }
}

fn unpack(body: &[u8]) -> Vec<u8> {
    let byte = |at: usize| u16::from(body.get(at).copied().unwrap_or(0));
    let register = |at: usize| {
        let (first, shift) = (at * 6 / 8, at * 6 % 8);
        (byte(first) | byte(first + 1) << 8) >> shift & 0x3f
    };
    (0..REGISTERS).map(|at| u8::try_from(register(at)).unwrap_or(0)).collect()
}

fn from_sparse(body: &[u8]) -> Option<Vec<u8>> {
    let mut registers = Vec::with_capacity(REGISTERS);
    let mut rest = body.iter();
    while let Some(byte) = rest.next() {
        let (value, length) = match byte {
            0x80.. => ((byte >> 2 & 0x1f) + 1, usize::from(byte & 3) + 1),
            0x40.. => (0, (usize::from(byte & 0x3f) << 8 | usize::from(*rest.next()?)) + 1),
            _ => (0, usize::from(*byte) + 1),
        };
        registers.resize(registers.len() + length, value);
        if registers.len() > REGISTERS {
            return None;
        }
    }
    (registers.len() == REGISTERS).then_some(registers)
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if before == z {
            return z;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x).powi(2) * y;
        if before == z {
            return z / 3.0;
        }
    }
}

/// MurmurHash64A with Redis's seed.
fn murmur(bytes: &[u8]) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    const SEED: u64 = 0xadc8_3b19;
    let mut hash = SEED ^ (bytes.len() as u64).wrapping_mul(M);
    let (words, tail) = bytes.as_chunks::<8>();
    for word in words {
        let mut k = u64::from_le_bytes(*word).wrapping_mul(M);
        k ^= k >> 47;
        hash = (hash ^ k.wrapping_mul(M)).wrapping_mul(M);
    }
    if !tail.is_empty() {
        let word = tail.iter().rev().fold(0_u64, |word, byte| word << 8 | u64::from(*byte));
        hash = (hash ^ word).wrapping_mul(M);
    }
    hash ^= hash >> 47;
    hash = hash.wrapping_mul(M);
    hash ^ hash >> 47
}

fn pfadd(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, elements @ ..] = args else { return Err(arity_error(args).into()) };
    let found = Sketch::of(exec, key)?;
    let mut changed = found.is_none();
    let mut sketch = found.unwrap_or_else(Sketch::new);
    for element in elements {
        changed |= sketch.add(element);
    }
    if changed {
        exec.set_text(key, sketch.store())?;
    }
    Ok(Frame::flag(changed))
}

fn merged(exec: &mut Execution, keys: &[Bytes]) -> Result<Sketch, Stop> {
    let mut all = Sketch::new();
    for key in super::cost::distinct(keys) {
        if let Some(sketch) = Sketch::of(exec, key)? {
            all.merge(&sketch);
        }
    }
    Ok(all)
}

fn pfcount(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    Ok(Frame::Int(merged(exec, args.get(1..).unwrap_or_default())?.count()))
}

fn pfmerge(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, into, ..] = args else { return Err(arity_error(args).into()) };
    let all = merged(exec, args.get(1..).unwrap_or_default())?;
    exec.set_text(into, all.store())?;
    Ok(Frame::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_is_close_and_both_formats_agree() {
        let mut sketch = Sketch::new();
        for number in 0..100_000_u32 {
            sketch.add(number.to_string().as_bytes());
            if [0, 1, 9, 99, 999, 9_999, 99_999].contains(&number) {
                let (count, expected) = (sketch.count(), i64::from(number) + 1);
                let error = (count - expected).abs() as f64 / expected as f64;
                assert!(error < 0.03, "{count} for {expected}");
                assert!(unpack(&sketch.pack()) == sketch.0);
                if let Some(sparse) = sketch.to_sparse() {
                    assert!(from_sparse(&sparse).as_ref() == Some(&sketch.0));
                    assert!(number < 9_999);
                } else {
                    assert!(number >= 999);
                }
            }
        }
        assert_eq!(Sketch::new().count(), 0);
        assert_eq!(Sketch::new().to_sparse(), Some(vec![0x7f, 0xff]));
    }
}

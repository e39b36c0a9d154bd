//! Run parameters, and the generation of keys and values.
//!
//! Keys have redis-benchmark's form, `key:000000000042`. Each client draws them from its own seeded
//! RNG, either uniformly or by Zipf's law with exponent 0.99 as in YCSB (Cooper et al., SoCC '10).
//! With 100,000 keys, the first then gets about 8 % of the operations. Zipf draws come from a
//! precomputed table of [`ZIPF_DRAWS`] entries, in which each client starts at a different offset.
//!
//! A value consists of its key's number, an offset into a block of random bytes, and the bytes at
//! that offset. Every value read is verified byte for byte.

use crate::{address::resolve, slots::Slots};
use bytes::{Buf, BufMut, BytesMut};
use clap::{Args, ValueEnum};
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use std::{io, net::SocketAddr, ops::Range, rc::Rc, time::Duration};

/// Size of the table of Zipf draws; many times the number of hot keys.
const ZIPF_DRAWS: usize = 1 << 20;
const ZIPF_EXPONENT: f64 = 0.99;
/// Values are slices of one block of random bytes. This is the number of offsets at which they can
/// start.
const VALUE_OFFSETS: usize = 4096;
pub const KEY_BYTES: usize = 16;
/// The numbers of new keys. They are so many that a run hardly draws one twice.
const NEW_KEYS: Range<u64> = 1_000_000_000..1_000_000_000_000;
/// The minimum length of a value: the key's number (8 bytes) and the offset (2 bytes).
pub const VALUE_HEAD: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Protocol {
    Redis,
    Etcd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    /// Writes, keys drawn uniformly.
    Write,
    /// Reads, keys drawn uniformly.
    Read,
    /// Half reads and half writes, keys drawn uniformly.
    Mixed,
    /// Half reads and half writes, keys drawn by Zipf's law.
    Zipf,
    /// Writes of keys that do not exist yet.
    NewKeys,
    /// RPUSH.
    List,
    /// HSET.
    Hash,
    /// SADD.
    Set,
    /// ZADD.
    SortedSet,
    /// A script that writes one key.
    Script,
    /// A transaction that writes two keys.
    Two,
    /// A transaction that writes ten keys.
    Ten,
}

impl Workload {
    /// The Redis-only workloads, preceded by the plain write that they are compared with.
    pub const COMMANDS: [Workload; 8] = [
        Workload::Write,
        Workload::List,
        Workload::Hash,
        Workload::Set,
        Workload::SortedSet,
        Workload::Script,
        Workload::Two,
        Workload::Ten,
    ];

    /// Keys written per operation.
    pub fn keys(self) -> u64 {
        match self {
            Workload::Two => 2,
            Workload::Ten => 10,
            _ => 1,
        }
    }
}

/// A fault that is injected into a server during a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    Kill,
    Stop,
}

/// The parameters of a run.
#[derive(Args, Clone, Debug)]
pub struct Plan {
    /// The servers' name in the report
    #[arg(long)]
    pub system: String,
    /// The report table that the result belongs to
    #[arg(long, default_value = "throughput")]
    pub kind: String,
    /// The number of this repetition
    #[arg(long, default_value_t = 1)]
    pub round: u32,
    #[arg(long, value_enum, default_value = "redis")]
    pub protocol: Protocol,
    /// The servers, as HOST:PORT; clients are assigned round-robin
    #[arg(long, value_delimiter = ',', required = true, value_parser = resolve)]
    pub address: Vec<SocketAddr>,
    /// Redis Cluster: each client uses only the keys of its server's slots
    #[arg(long)]
    pub cluster: bool,
    /// Redis Sentinels, which are queried for the master at each reconnect
    #[arg(long, value_delimiter = ',', value_parser = resolve)]
    pub sentinel: Vec<SocketAddr>,
    #[arg(long, default_value_t = 64)]
    pub connections: usize,
    /// Operations in flight per connection
    #[arg(long, default_value_t = 1)]
    pub pipeline: usize,
    #[arg(long, value_enum, default_value = "write")]
    pub workload: Workload,
    /// Redis: number of replicas to WAIT for after each batch of writes; 0 sends no WAIT
    #[arg(long, default_value_t = 0)]
    pub wait: u32,
    #[arg(long, default_value_t = 100_000)]
    pub keys: u64,
    #[arg(long, default_value_t = 100)]
    pub value_bytes: usize,
    /// Seconds of warm-up before the measurement
    #[arg(long, default_value_t = 0.3)]
    pub warmup: f64,
    /// Seconds of measurement
    #[arg(long, default_value_t = 2.0)]
    pub seconds: f64,
    /// Open loop: total operations offered per second; 0 selects a closed loop
    #[arg(long, default_value_t = 0.0)]
    pub rate: f64,
    /// Open loop: send one operation at a time on each connection, and drop arrivals while all
    /// connections are busy
    #[arg(long)]
    pub pool: bool,
    /// Milliseconds after which a client abandons a silent connection
    #[arg(long, default_value_t = 10_000)]
    pub timeout: u64,
    /// Server processes whose CPU time is measured
    #[arg(long, value_delimiter = ',')]
    pub server_pid: Vec<u32>,
    /// Names for these processes. Each named process is also measured per thread, which briefly
    /// pauses the generator at both ends of the run
    #[arg(long, value_delimiter = ',', requires = "server_pid")]
    pub server_name: Vec<String>,
    /// The fault to inject into the victim
    #[arg(long = "blow", value_enum, requires = "victim_pid")]
    pub fault: Option<Fault>,
    #[arg(long)]
    pub victim_pid: Option<u32>,
    /// The victim's address; its connections are reported separately
    #[arg(long, value_parser = resolve)]
    pub victim: Option<SocketAddr>,
    /// The run's label in the report
    #[arg(long)]
    pub note: Option<String>,
    /// Seconds from the start of the measurement to the fault
    #[arg(long = "blow-after", default_value_t = 2.0)]
    pub fault_after: f64,
}

impl Plan {
    pub fn new(system: &str, protocol: Protocol, address: &[SocketAddr]) -> Plan {
        Plan {
            system: system.to_owned(),
            kind: "throughput".to_owned(),
            round: 1,
            protocol,
            address: address.to_vec(),
            cluster: false,
            sentinel: Vec::new(),
            connections: 64,
            pipeline: 1,
            workload: Workload::Write,
            wait: 0,
            keys: 100_000,
            value_bytes: 100,
            warmup: 0.3,
            seconds: 2.0,
            rate: 0.0,
            pool: false,
            timeout: 10_000,
            server_pid: Vec::new(),
            server_name: Vec::new(),
            fault: None,
            victim_pid: None,
            victim: None,
            note: None,
            fault_after: 2.0,
        }
    }

    pub fn check(&self) -> io::Result<()> {
        let wrong = |what: &str| Err(io::Error::new(io::ErrorKind::InvalidInput, what.to_owned()));
        match self {
            _ if self.connections == 0 || self.pipeline == 0 => {
                wrong("--connections and --pipeline must be at least 1")
            }
            _ if self.cluster && (self.keys < 10_000 || self.workload > Workload::NewKeys) => {
                wrong("--cluster needs at least 10,000 keys, and a workload of GET and SET")
            }
            _ if self.keys == 0 => wrong("--keys must be at least 1"),
            _ if self.value_bytes < VALUE_HEAD => wrong("--value-bytes must be at least 10"),
            _ if self.seconds.is_nan() || self.seconds <= 0.0 => {
                wrong("--seconds must be positive")
            }
            _ if self.rate.is_nan() || self.rate < 0.0 => wrong("--rate must not be negative"),
            _ if self.pool && !self.is_open() => wrong("--pool needs a positive --rate"),
            _ if self.warmup.is_nan() || self.warmup < 0.0 => {
                wrong("--warmup must not be negative")
            }
            _ => Ok(()),
        }
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout)
    }

    pub fn is_open(&self) -> bool {
        self.rate > 0.0
    }
}

/// The keys and values that all clients of a run share.
pub struct Dataset {
    pub keys: u64,
    pub value_bytes: usize,
    block: Vec<u8>,
    zipf: Vec<u32>,
    pub workload: Workload,
    round: u32,
}

impl Dataset {
    pub fn new(keys: u64, value_bytes: usize, workload: Workload) -> io::Result<Dataset> {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut block = vec![0; value_bytes + VALUE_OFFSETS];
        rng.fill_bytes(&mut block);
        let mut zipf = Vec::new();
        if workload == Workload::Zipf {
            let law = rand_distr::Zipf::new(keys as f64, ZIPF_EXPONENT);
            let law = law.map_err(|error| io::Error::other(error.to_string()))?;
            zipf = (0..ZIPF_DRAWS).map(|_| rng.sample(law) as u32 - 1).collect();
        }
        Ok(Dataset { keys, value_bytes, block, zipf, workload, round: 0 })
    }

    /// Seeds the key choice with `round`, so that a round does not reuse keys that are still
    /// cached.
    pub fn of_round(self, round: u32) -> Dataset {
        Dataset { round, ..self }
    }

    /// Appends a value for key `number`.
    pub fn put_value(&self, out: &mut BytesMut, number: u64, offset: usize) {
        let offset = offset % VALUE_OFFSETS;
        out.put_u64_le(number);
        out.put_u16_le(offset as u16);
        out.put_slice(&self.block[offset..offset + self.value_bytes - VALUE_HEAD]);
    }

    /// Whether the bytes are a valid value for key `number`.
    pub fn is_value(&self, number: u64, mut value: &[u8]) -> bool {
        if value.len() != self.value_bytes || value.get_u64_le() != number {
            return false;
        }
        let offset = usize::from(value.get_u16_le());
        self.block.get(offset..offset + value.len()).is_some_and(|block| block == value)
    }
}

pub struct Operation {
    pub write: bool,
    pub key: u64,
    /// Where the value starts in the shared block of random bytes; see [`Dataset::put_value`].
    pub offset: usize,
}

pub struct Generator {
    rng: SmallRng,
    dataset: Rc<Dataset>,
    at: usize,
    slots: Option<Slots>,
}

impl Generator {
    pub fn new(dataset: &Rc<Dataset>, client: usize) -> Generator {
        let mut rng = SmallRng::seed_from_u64((u64::from(dataset.round) << 32) + client as u64 + 1);
        let at = rng.random_range(0..ZIPF_DRAWS);
        Generator { rng, dataset: Rc::clone(dataset), at, slots: None }
    }

    /// Restricts the keys to those of `slots`.
    pub fn within(self, slots: Option<Slots>) -> Generator {
        Generator { slots, ..self }
    }

    pub fn next(&mut self) -> Operation {
        loop {
            let operation = self.draw();
            if self.slots.as_ref().is_none_or(|slots| slots.contains(&key(operation.key))) {
                return operation;
            }
        }
    }

    fn draw(&mut self) -> Operation {
        let bits = self.rng.next_u64();
        let half = bits & 1 == 0;
        let (write, key) = match self.dataset.workload {
            Workload::Write => (true, self.uniform()),
            Workload::Read => (false, self.uniform()),
            Workload::Mixed => (half, self.uniform()),
            Workload::NewKeys => (true, self.rng.random_range(NEW_KEYS)),
            Workload::Zipf => {
                self.at = (self.at + 1) % ZIPF_DRAWS;
                (half, u64::from(self.dataset.zipf[self.at]))
            }
            _ => (true, self.uniform()),
        };
        Operation { write, key, offset: (bits >> 32) as usize }
    }

    fn uniform(&mut self) -> u64 {
        self.rng.random_range(0..self.dataset.keys)
    }
}

pub fn key(number: u64) -> [u8; KEY_BYTES] {
    let mut key = *b"key:000000000000";
    let (mut rest, mut at) = (number, KEY_BYTES);
    while rest > 0 && at > 4 {
        at -= 1;
        key[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    key
}

/// Splits `0..keys` into ranges of at most `of` keys.
pub fn parts(keys: u64, of: u64) -> impl Iterator<Item = Range<u64>> {
    let of = of.max(1);
    (0..keys.div_ceil(of)).map(move |part| part * of..((part + 1) * of).min(keys))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_written_with_leading_zeros() {
        assert_eq!(&key(0), b"key:000000000000");
        assert_eq!(&key(10_203), b"key:000000010203");
    }

    #[test]
    fn values_are_verified() {
        let dataset = Dataset::new(9, 30, Workload::Read).unwrap();
        let mut value = BytesMut::new();
        dataset.put_value(&mut value, 7, 123_456);
        assert_eq!(value.len(), 30);
        assert!(dataset.is_value(7, &value));
        assert!(!dataset.is_value(8, &value) && !dataset.is_value(7, &value[..29]));
        for at in 0..value.len() {
            let mut wrong = value.clone();
            wrong[at] ^= 1;
            assert!(!dataset.is_value(7, &wrong), "byte {at}");
        }
    }

    #[test]
    fn parts_cover_every_key_once() {
        let parts: Vec<_> = parts(10, 4).collect();
        assert_eq!(parts, [0..4, 4..8, 8..10]);
    }

    #[test]
    fn zipf_prefers_the_first_keys_and_stays_inside() {
        let dataset = Rc::new(Dataset::new(1_000, 10, Workload::Zipf).unwrap());
        let mut generator = Generator::new(&dataset, 3);
        let (mut first, mut writes) = (0, 0);
        for _ in 0..100_000 {
            let op = generator.next();
            assert!(op.key < 1_000);
            first += u64::from(op.key == 0);
            writes += u64::from(op.write);
        }
        // By Zipf's law with exponent 0.99, the first of 1,000 keys gets 13 % of the draws.
        assert!((11_000..15_000).contains(&first), "{first}");
        assert!((49_000..51_000).contains(&writes), "{writes}");
    }
}

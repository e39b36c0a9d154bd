//! Message log, with a digest for comparing two runs of a seed.
//!
//! Each message is hashed when it is sent and when it arrives, with the time, both nodes and all
//! its bytes. The text is kept only on request. Hello packets are left out, because their
//! challenges are random in every run.

use simpledynamo_protocol::{message::Message, ring::NodeId};

/// Limits the text to a few hundred megabytes.
const LINES_MAX: usize = 1_000_000;

#[derive(Clone, Debug)]
pub(super) struct MessageLog {
    hash: u64,
    entries: u64,
    lines: Option<Vec<String>>,
}

impl MessageLog {
    /// Creates a log. It keeps the text of its entries only if `keep` is set.
    pub(super) fn new(keep: bool) -> MessageLog {
        // FNV-1a's offset basis.
        MessageLog { hash: 0xcbf2_9ce4_8422_2325, entries: 0, lines: keep.then(Vec::new) }
    }

    pub(super) fn message(
        &mut self,
        now: u64,
        indent: &str,
        from: NodeId,
        to: NodeId,
        message: &Message,
        bytes: &[u8],
    ) {
        self.mix(now);
        self.mix(u64::from(from.0) << 32 | u64::from(to.0));
        self.mix(u64::from(crc32fast::hash(bytes)) << 32 | bytes.len() as u64);
        self.line(now, || format!("{indent}{from} → {to} {message}"));
    }

    pub(super) fn event(&mut self, now: u64, text: impl FnOnce() -> String) {
        self.mix(now);
        self.line(now, text);
    }

    fn line(&mut self, now: u64, text: impl FnOnce() -> String) {
        self.entries += 1;
        if let Some(lines) = self.lines.as_mut().filter(|lines| lines.len() < LINES_MAX) {
            lines.push(format!("{:>7}.{:03} {}", now / 1000, now % 1000, text()));
        }
    }

    fn mix(&mut self, word: u64) {
        // FNV-1a, eight bytes at a time.
        self.hash = (self.hash ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
    }

    /// Returns the number of entries and their hash.
    pub(super) fn digest(&self) -> (u64, u64) {
        (self.entries, self.hash)
    }

    pub(super) fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }
}

//! Redis Cluster slots: which keys a cluster-aware client sends to a node.

use crate::{
    redis,
    resp::{self, Reply},
};
use std::{io, net::SocketAddr};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const SLOTS: usize = 16_384;
const XMODEM: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM);

/// The slots of one node.
pub struct Slots(Vec<bool>);

impl Slots {
    /// Asks a node for its slots.
    pub async fn of(address: SocketAddr) -> io::Result<Slots> {
        let mut stream = redis::open(address).await?;
        stream.write_all(b"*2\r\n$7\r\nCLUSTER\r\n$5\r\nNODES\r\n").await?;
        let mut bytes = Vec::new();
        while resp::reply(&bytes).is_none() && stream.read_buf(&mut bytes).await? > 0 {}
        let slots = match resp::reply(&bytes) {
            Some((Reply::Bulk(text), _)) => Slots::parse(&String::from_utf8_lossy(text)),
            _ => None,
        };
        slots.ok_or_else(|| io::Error::other(format!("{address} reports no slots of its own")))
    }

    /// Parses the reply to `CLUSTER NODES`. Returns `None` unless the node has a slot.
    fn parse(nodes: &str) -> Option<Slots> {
        let mut slots = vec![false; SLOTS];
        for range in nodes.lines().find(|line| line.contains("myself"))?.split(' ').skip(8) {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            slots.get_mut(first.parse().ok()?..=last.parse().ok()?)?.fill(true);
        }
        slots.contains(&true).then_some(Slots(slots))
    }

    /// The key must have no hash tag.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0[usize::from(XMODEM.checksum(key)) % SLOTS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    const NODES: &str = "a h:1@0 master - 0 0 1 connected 0-12181\n\
                         b h:2@0 myself,master - 0 0 2 connected 12182 12200-16383\n";

    #[test]
    fn a_node_has_only_its_own_slots() {
        let slots = Slots::parse(NODES).unwrap();
        // Redis puts `foo` in slot 12182, and `bar` in 5061.
        assert!(slots.contains(b"foo") && !slots.contains(b"bar"));
        assert!(Slots::parse(&NODES.replace("16383", "16384")).is_none());
    }

    #[test]
    fn a_damaged_reply_is_refused_or_names_a_slot() {
        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..2_000 {
            let mut text = NODES.as_bytes().to_vec();
            for _ in 0..3 {
                text[rng.random_range(0..NODES.len())] = b"0189- \nx"[rng.random_range(0..8)];
            }
            let slots = Slots::parse(&String::from_utf8_lossy(&text));
            assert!(slots.is_none_or(|slots| slots.0.contains(&true)));
        }
    }
}

//! File format and location of `identity.toml`.
//!
//! The file is TOML for readability. It has a checksum, because a flipped bit could make a node
//! reuse an incarnation. Random 64-bit ids are hex strings, because TOML integers are signed.

use super::{DataDir, StoreError, directory};
use serde::{Deserialize, Serialize};
use simpledynamo_base::common::open_files::with_reserve_or_wait;
use simpledynamo_protocol::{
    node::{
        founding::Founding,
        incarnation::{Incarnations, PeerIncarnations},
    },
    ring::{NodeId, Ring},
};
use std::{
    fmt, fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

pub(super) const FILE: &str = "identity.toml";
/// The first line. It is part of the format and must match exactly.
const HEADING: &str = "# Written by this node at every start. Changed by hand it is refused.\n";
/// The prefix of the second line, which holds the CRC-32 of everything below that line.
const CHECK: &str = "# check ";

/// The directory format from a node's start on. A higher number would lock out the previous release.
pub(super) const DIRECTORY_FORMAT: u32 = 12;
/// The directory format once all nodes have this release, and the newest that it opens.
pub(super) const DIRECTORY_FORMAT_MAX: u32 = 13;

/// The limit on the bytes read from the file, far above what the largest cluster needs.
const FILE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The content of the file. Its serialized field names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdentityFile {
    pub(super) format: u32,
    pub(super) store: Hex,
    pub(super) node: u32,
    pub(super) cluster: Hex,
    pub(super) strategy: String,
    /// Earlier releases ignore these fields, and drop them when they rewrite the file.
    #[serde(default)]
    pub(super) founding: StoredFounding,
    #[serde(default, skip_serializing_if = "LossNotices::is_empty")]
    pub(super) losses: LossNotices,
    pub(super) incarnation: u64,
    /// The incarnations whose state this directory contains. Empty in files of older releases.
    #[serde(default, skip_serializing_if = "Incarnations::is_empty")]
    #[serde(rename = "lives")]
    pub(super) incarnations: Incarnations,
    /// The host's boot id at the last start.
    pub(super) boot: String,
    /// Whether acknowledged records may exist only in the page cache.
    pub(super) unsynced: bool,
    /// Whether the last incarnation shut down cleanly, with everything synced.
    pub(super) clean: bool,
    pub(super) member: bool,
    /// Whether the store has an end mark, the file with the number of the last acknowledged commit.
    /// Absent in identity files of older releases.
    #[serde(default)]
    pub(super) marked: bool,
    /// The newest data format version that all nodes support.
    #[serde(default)]
    pub(super) contents: u32,
    /// The reason why this node is a learner, if it is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) learner: Option<String>,
    /// Whether the node, after losing data, has dropped all state that the loss may have made
    /// stale.
    #[serde(default)]
    pub(super) begun: bool,
    /// The peers' stores when this node last began to catch up in an unchanged ring.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) learned_from: Vec<Hex>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) damaged: Option<String>,
    /// The newest ring map, in hex digits. Absent while the ring is that of the configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ring: Option<String>,
    #[serde(default, rename = "peer")]
    pub(super) peers: Vec<Peer>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredFounding {
    pub(super) id: Option<Hex>,
    /// Whether the directory was created empty, and has had no rows since.
    pub(super) is_blank: bool,
    /// Whether an offline restore has filled the directory, which then joins no existing founding.
    pub(super) is_preloaded: bool,
    /// Whether the node, while empty or a newcomer, has met a directory of an unknown founding.
    pub(super) has_met_unknown: bool,
}

/// The runs of `accept-loss` that may overwrite the rows of another replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LossNotices {
    /// The latest notice for each peer, from any node. The newest is first.
    pub(super) issued: Vec<(u32, Hex)>,
    pub(super) received: Vec<Hex>,
    /// Whether the next start must keep a copy of the store.
    pub(super) is_copy_due: bool,
}

impl LossNotices {
    /// Adds a notice for a peer, unless that peer has a later one.
    pub(super) fn issue(&mut self, peer: NodeId, notice: u64) {
        if self.issued.iter().all(|(node, known)| *node != peer.0 || known.0 < notice) {
            self.issued.retain(|(node, _)| *node != peer.0);
            self.issued.push((peer.0, Hex(notice)));
            self.issued.sort_by_key(|(_, notice)| std::cmp::Reverse(notice.0));
        }
    }

    fn is_empty(&self) -> bool {
        *self == LossNotices::default()
    }
}

impl IdentityFile {
    pub(super) fn founding(&self) -> Founding {
        let was_replica = !self.founding.is_blank && (self.member || self.learner.is_some());
        match self.founding.id {
            Some(id) => Founding::Id(id.0),
            None if was_replica || self.founding.is_preloaded => Founding::Unknown,
            None => Founding::Empty,
        }
    }

    /// Whether nothing in the directory depends on the configuration with which it was created.
    pub(super) fn is_unused(&self) -> bool {
        self.founding.is_blank && self.founding.id.is_none() && !self.member && self.ring.is_none()
    }

    /// The stores by which this node recognizes its cluster. A connection does not prove membership,
    /// because a restored cluster has the id and the secret of its predecessor.
    pub(super) fn cluster_stores(&self) -> Vec<u64> {
        [&self.store].into_iter().chain(&self.learned_from).map(|store| store.0).collect()
    }

    /// Decodes the ring map. `path` is for the error.
    pub(super) fn decode_ring(&self, path: &Path) -> Result<Option<Ring>, StoreError> {
        let decode = |text: &String| {
            let digits = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).ok());
            let bytes = digits.map(|pair| u8::from_str_radix(pair?, 16).ok());
            let ring = bytes.collect::<Option<Vec<_>>>().and_then(|bytes| Ring::decode(&bytes));
            ring.ok_or_else(|| StoreError::corrupt(path, "invalid ring map"))
        };
        self.ring.as_ref().map(decode).transpose()
    }
}

/// The stored form of [`PeerIncarnations`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Peer {
    pub(super) node: u32,
    pub(super) store: Hex,
    pub(super) incarnation: u64,
    /// The peer's latest store id. Absent in older files, which have only its first store id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    latest: Option<Hex>,
    #[serde(default, rename = "life")]
    latest_incarnation: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former: Vec<Hex>,
}

impl Peer {
    pub(super) fn new(node: NodeId, known: &PeerIncarnations) -> Peer {
        Peer {
            node: node.0,
            store: Hex(known.store),
            incarnation: known.incarnation,
            latest: Some(Hex(known.latest_store)),
            latest_incarnation: known.latest_incarnation,
            former: known.former.iter().copied().map(Hex).collect(),
        }
    }

    pub(super) fn incarnations(&self) -> PeerIncarnations {
        let (store, incarnation) = (self.store.0, self.incarnation);
        let Some(latest) = self.latest else { return PeerIncarnations::new(store, incarnation) };
        let former = self.former.iter().map(|store| store.0).collect();
        PeerIncarnations {
            store,
            incarnation,
            latest_store: latest.0,
            latest_incarnation: self.latest_incarnation,
            former,
        }
    }
}

/// A u64 that is serialized as 16 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Hex(pub(super) u64);

impl TryFrom<String> for Hex {
    type Error = std::num::ParseIntError;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&text, 16).map(Hex)
    }
}

impl From<Hex> for String {
    fn from(hex: Hex) -> String {
        hex.to_string()
    }
}

impl fmt::Display for Hex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Hex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Clone, Debug)]
pub enum IdentityLocation {
    Disk(DataDir),
    /// For simulated nodes.
    Memory(MemoryIdentity),
}

/// An identity file in memory. Clones share it, so it survives a simulated restart.
#[derive(Clone, Debug)]
pub struct MemoryIdentity {
    store: u64,
    saved: Arc<Mutex<Option<SavedIdentity>>>,
}

/// The serialized text and its parsed form. The simulator reads the parsed form at every step, so
/// parsing each time would be too slow.
type SavedIdentity = Arc<(String, IdentityFile)>;

impl MemoryIdentity {
    /// Creates an empty identity file. The identity that is later created in it gets `store` as the
    /// id of its store.
    #[must_use]
    pub fn new(store: u64) -> MemoryIdentity {
        MemoryIdentity { store, saved: Arc::default() }
    }

    fn saved(&self) -> Option<SavedIdentity> {
        self.saved.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn copy(&self) -> MemoryIdentity {
        MemoryIdentity { store: self.store, saved: Arc::new(Mutex::new(self.saved())) }
    }

    pub fn founding(&self) -> Founding {
        self.saved().map_or(Founding::Empty, |saved| saved.1.founding())
    }

    /// Rewrites the file as a release without founding ids does.
    pub fn downgrade(&self) -> Result<(), StoreError> {
        let Some(saved) = self.saved() else { return Ok(()) };
        let file = IdentityFile { founding: StoredFounding::default(), ..saved.1.clone() };
        IdentityLocation::Memory(self.clone()).save(&file)
    }

    /// The id of the first store in this identity.
    pub fn first_store(&self) -> u64 {
        self.store
    }

    /// Whether this identity knows the latest incarnation of `peer`, whose identity is `of`.
    pub fn remembers(&self, peer: NodeId, of: &MemoryIdentity) -> bool {
        let (Some(own), Some(other)) = (self.saved(), of.saved()) else { return false };
        let ((_, content), (_, theirs)) = (&*own, &*other);
        let known = content.peers.iter().find(|known| known.node == peer.0).map(Peer::incarnations);
        known.is_some_and(|known| {
            (known.latest_store, known.latest_incarnation) == (theirs.store.0, theirs.incarnation)
        })
    }

    pub fn votes(&self) -> bool {
        self.saved().as_deref().is_some_and(|(_, it)| it.member && it.learner.is_none())
    }
}

impl IdentityLocation {
    /// The path to show in errors.
    pub(super) fn path(&self) -> PathBuf {
        match self {
            IdentityLocation::Disk(dir) => dir.path().join(FILE),
            IdentityLocation::Memory(_) => PathBuf::from("(memory)").join(FILE),
        }
    }

    pub(super) fn fresh_store(&self) -> Result<u64, StoreError> {
        match self {
            IdentityLocation::Disk(_) => random_id(),
            IdentityLocation::Memory(memory) => Ok(memory.store),
        }
    }

    /// Returns a new id for the store whose id was `old`.
    pub(super) fn next_store(&self, old: u64) -> Result<u64, StoreError> {
        match self {
            IdentityLocation::Disk(_) => random_id(),
            IdentityLocation::Memory(_) => Ok(old.wrapping_add(1).max(1)),
        }
    }

    pub(super) fn load(&self) -> Result<Option<IdentityFile>, StoreError> {
        let path = self.path();
        let text = match self {
            IdentityLocation::Memory(memory) => memory.saved().map(|saved| saved.0.clone()),
            IdentityLocation::Disk(_) => read(&path)?,
        };
        text.map(|text| parse(&path, &text)).transpose()
    }

    /// Atomically and durably replaces the file.
    pub(super) fn save(&self, content: &IdentityFile) -> Result<(), StoreError> {
        let path = self.path();
        let body = toml::to_string(content)
            .map_err(|e| StoreError::io(&path, "write", io::Error::other(e)))?;
        let text = format!("{HEADING}{CHECK}{:08x}\n{body}", crc32fast::hash(body.as_bytes()));
        match self {
            IdentityLocation::Disk(_) => directory::replace(&path, text.as_bytes()),
            IdentityLocation::Memory(memory) => {
                let saved = Some(Arc::new((text, content.clone())));
                *memory.saved.lock().unwrap_or_else(PoisonError::into_inner) = saved;
                Ok(())
            }
        }
    }
}

pub(super) fn read(path: &Path) -> Result<Option<String>, StoreError> {
    let mut text = String::new();
    let read = with_reserve_or_wait(|| fs::File::open(path))
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
    match read {
        Ok(_) => Ok(Some(text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) if e.kind() == io::ErrorKind::InvalidData => {
            Err(StoreError::corrupt(path, "invalid UTF-8"))
        }
        Err(e) => Err(StoreError::io(path, "read", e)),
    }
}

pub(super) fn parse(path: &Path, text: &str) -> Result<IdentityFile, StoreError> {
    /// The field that all formats share.
    #[derive(Deserialize)]
    struct AnyFormat {
        format: u32,
    }
    let checked = text.strip_prefix(HEADING).and_then(|text| text.strip_prefix(CHECK));
    let (check, body) = checked
        .and_then(|text| text.split_once('\n'))
        .ok_or_else(|| StoreError::corrupt(path, "the two header lines are invalid"))?;
    if check != format!("{:08x}", crc32fast::hash(body.as_bytes())) {
        return Err(StoreError::corrupt(path, "wrong checksum; was the file edited?"));
    }
    let unreadable = |e: toml::de::Error| StoreError::corrupt(path, e.message());
    let AnyFormat { format } = toml::from_str(body).map_err(unreadable)?;
    if format > DIRECTORY_FORMAT_MAX {
        return Err(StoreError::TooNew { path: path.into(), format });
    }
    // Every program saves the file before it writes to the store, and so locks out older releases.
    let file = toml::from_str(body).map_err(unreadable)?;
    Ok(IdentityFile { format: format.max(DIRECTORY_FORMAT), ..file })
}

fn random_id() -> Result<u64, StoreError> {
    let source = Path::new("/dev/urandom");
    let mut bytes = [0; 8];
    with_reserve_or_wait(|| fs::File::open(source))
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(|e| StoreError::io(source, "read", e))?;
    Ok(u64::from_le_bytes(bytes).max(1))
}

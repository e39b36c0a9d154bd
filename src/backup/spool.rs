//! Spool: encodes a large collection as its pages arrive, into a temporary file.
//!
//! The encoder's page source blocks, so it runs on its own thread. The file is needed because a key
//! must be contiguous in the backup, and its part starts with its length.

use super::{CopyCounts, Throttle};
use crate::{common::printable::quoted, local::failure::Failure};
use simpledynamo_data::{
    rdb::{self, FileChecksum},
    types::tree::{PageSource, TreeResult},
    value::{Datum, Key, database::Database},
};
use simpledynamo_protocol::pages::{PageName, TreeNode, schedule::PIN_EVERY};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Seek, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use std::{collections::VecDeque, mem};
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
    time::{Instant, sleep_until, timeout},
};

/// The members of a key group share parts of this size. It is below that of a key's first chunk.
const PART_BYTES: usize = 128 * 1024;
/// The sets of siblings that are kept for each height, and the size of all but the newest.
const SIBLINGS_MAX: (usize, usize) = (6, 1 << 20);

pub(super) type PagesByName = BTreeMap<PageName, Arc<TreeNode>>;

/// One key, or the members of one key group, in RDB encoding, in a file that has no name.
pub(crate) struct SpooledKey {
    pub(crate) file: File,
    /// The length, the checksum and the number of keys of each part of the backup.
    pub(crate) parts: Vec<[u64; 3]>,
}

/// The pages of one key, under one root.
pub(super) trait PageFetch {
    type Error: From<Failure>;

    async fn fetch(&mut self, names: &[PageName]) -> Result<PagesByName, Self::Error>;

    /// Keeps the pages from garbage collection. It is called every [`PIN_EVERY`] without a fetch.
    async fn pin(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }
}

enum EncoderRequest {
    Pages(Vec<PageName>, oneshot::Sender<PagesByName>),
    /// A chunk. If it ends a part, also the number of keys in that part.
    Output(Vec<u8>, Option<u64>),
}

#[derive(Clone, Copy)]
pub(super) struct Spool<'a> {
    /// The path at which temporary files are created.
    pub(super) path: &'a Path,
    pub(super) throttle: &'a Throttle,
    pub(super) counts: &'a CopyCounts,
}

pub(super) fn unreadable(key: &Key, why: &str) -> Failure {
    Failure::new(format!("{} cannot be read: {why}", quoted(Database::of(key).1)))
}

impl Spool<'_> {
    pub(super) async fn encode<P: PageFetch>(
        self,
        key: &Key,
        datum: Datum,
        pages: &mut P,
    ) -> Result<SpooledKey, P::Error> {
        let Spool { path, throttle, counts } = self;
        let io_failure =
            |error: io::Error| Failure::new(format!("cannot write {}: {error}", path.display()));
        let mut file = unnamed_file(path).map_err(io_failure)?;
        let (mut bytes, mut checksum) = (0, FileChecksum::default());
        let ((sender, mut requests), owned_key) = (mpsc::channel(1), key.clone());
        let mut parts = Vec::new();
        let encoder = spawn_blocking(move || encode(&owned_key, &datum, &sender));
        loop {
            match timeout(PIN_EVERY, requests.recv()).await {
                Err(_) => pages.pin().await?,
                Ok(None) => break,
                Ok(Some(EncoderRequest::Pages(names, reply))) => {
                    let found = pages.fetch(&names).await?;
                    let leaves = found.values().filter(|node| node.is_leaf());
                    let fetched: usize = leaves.map(|leaf| leaf.bytes()).sum();
                    counts.large_bytes.fetch_add(fetched as u64, Relaxed);
                    // If the encoder has ended, its result says why.
                    let _ = reply.send(found);
                }
                Ok(Some(EncoderRequest::Output(chunk, keys))) => {
                    file.write_all(&chunk).map_err(io_failure)?;
                    checksum.add(&chunk);
                    bytes += chunk.len() as u64;
                    parts.extend(
                        keys.map(|keys| {
                            [mem::take(&mut bytes), mem::take(&mut checksum).end(), keys]
                        }),
                    );
                    let until = throttle.add(chunk.len() as u64);
                    while let Some(until) = until.filter(|until| *until > Instant::now()) {
                        sleep_until(until.min(Instant::now() + PIN_EVERY)).await;
                        pages.pin().await?;
                    }
                }
            }
        }
        let encoded = encoder.await.map_err(|error| unreadable(key, &error.to_string()))?;
        encoded.map_err(|error| unreadable(key, &error.to_string()))?;
        file.rewind().map_err(io_failure)?;
        Ok(SpooledKey { file, parts })
    }
}

/// Creates a file that disappears when it is closed, however the process ends.
fn unnamed_file(path: &Path) -> io::Result<File> {
    // The directory may be shared, so an existing file or link is never opened.
    let _ = fs::remove_file(path);
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
    fs::remove_file(path).map(|()| file)
}

fn encode(key: &Key, datum: &Datum, requests: &mpsc::Sender<EncoderRequest>) -> TreeResult<()> {
    let roots = datum.root().map(|root| root.trees.clone()).unwrap_or_default();
    let source = RemoteSource { requests: requests.clone(), roots, levels: RefCell::default() };
    let source = || Some(Rc::new(source) as Rc<dyn PageSource>);
    // If the reader has gone, the next missing page ends the encoding.
    let emit = |chunk, keys| drop(requests.blocking_send(EncoderRequest::Output(chunk, keys)));
    let (mut output, mut keys) = (Vec::new(), 0);
    datum.each_client_key(key, source, |database, name, live| {
        let mut is_full = false;
        rdb::write_key_in_chunks(database, name, live, |chunk| {
            // A large key has a part of its own.
            if keys > 0 && output.len() + chunk.len() >= PART_BYTES {
                emit(mem::take(&mut output), Some(mem::take(&mut keys)));
            }
            output.extend(chunk);
            if output.len() >= PART_BYTES {
                is_full = true;
                emit(mem::take(&mut output), None);
            }
        })?;
        keys += 1;
        if is_full {
            emit(mem::take(&mut output), Some(mem::take(&mut keys)));
        }
        Ok(())
    })?;
    emit(output, (keys > 0).then_some(keys));
    Ok(())
}

/// Fetches a page together with its siblings. For each height it keeps the last such sets, because the
/// reads of a key group alternate between several trees.
#[derive(Debug)]
struct RemoteSource {
    requests: mpsc::Sender<EncoderRequest>,
    roots: Vec<Arc<TreeNode>>,
    levels: RefCell<BTreeMap<u8, VecDeque<PagesByName>>>,
}

impl PageSource for RemoteSource {
    fn page(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        let mut levels = self.levels.borrow_mut();
        for level in levels.values_mut() {
            if let Some(at) = level.iter().position(|set| set.contains_key(&name)) {
                let set = level.remove(at)?;
                level.push_front(set);
                return level.front()?.get(&name).cloned();
            }
        }
        let known = levels.values().flatten().flat_map(PagesByName::values).chain(&self.roots);
        let mut groups = known.filter(|node| !node.is_leaf()).map(|parent| parent.pages());
        let siblings = groups.find(|children| children.iter().any(|(child, _)| *child == name));
        let names = siblings.map_or(vec![name], |all| all.into_iter().map(|it| it.0).collect());
        let (reply, pages) = oneshot::channel();
        self.requests.blocking_send(EncoderRequest::Pages(names, reply)).ok()?;
        let pages = pages.blocking_recv().ok()?;
        let page = Arc::clone(pages.get(&name)?);
        let level = levels.entry(page.height()).or_default();
        level.retain(|set| {
            set.values().map(|it| it.unsealed_bytes()).sum::<usize>() <= SIBLINGS_MAX.1
        });
        level.push_front(pages);
        level.truncate(SIBLINGS_MAX.0);
        Some(page)
    }
}

//! Backup of a large collection: reads its pages under one root, and encodes them as they arrive.
//!
//! The encoder's page source blocks, so it runs on its own thread. Its output goes to a temporary
//! file: a key must be contiguous in the backup, its part starts with its length, and the read
//! starts again if the root's pages are gone.

use super::{
    CopyCounts, Throttle,
    replicas::{ReplicaClients, unexpected},
};
use crate::{
    common::printable::quoted,
    local::{client::Reply, failure::Failure},
};
use simpledynamo_data::{
    rdb::{self, FileChecksum},
    types::{
        LiveKey,
        tree::{PageSource, Pager, Paging, TreeResult},
    },
    value::{Datum, Key, database::Database},
};
use simpledynamo_protocol::{
    pages::{PageName, TreeNode, schedule::PIN_EVERY},
    ring::NodeId,
};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Seek, Write},
    path::Path,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
    time::{Instant, sleep_until, timeout},
};

/// The most roots under which a key is read.
const ROOTS_MAX: usize = 4;
/// The most pages in one request.
const NAMES_MAX: usize = 256;

type PagesByName = BTreeMap<PageName, Arc<TreeNode>>;

/// One key in RDB encoding, in a file that has no name.
pub(crate) struct SpooledKey {
    pub(crate) file: File,
    pub(crate) bytes: u64,
    pub(crate) checksum: u64,
}

enum EncoderRequest {
    Pages(Vec<PageName>, oneshot::Sender<PagesByName>),
    Output(Vec<u8>),
}

pub(super) struct LargeKeyReader<'a, 'c> {
    pub(super) clients: &'a mut ReplicaClients<'c>,
    pub(super) replicas: &'a [NodeId],
    pub(super) key: &'a Key,
    /// The path at which temporary files are created.
    pub(super) spool: &'a Path,
    pub(super) throttle: &'a Throttle,
    pub(super) counts: &'a CopyCounts,
}

impl LargeKeyReader<'_, '_> {
    /// Returns `None` if the key has been deleted meanwhile.
    pub(super) async fn read(mut self) -> Result<Option<SpooledKey>, Failure> {
        for _ in 0..ROOTS_MAX {
            let read_at = Instant::now();
            let datum = match self.call(b"ROOT", &[]).await? {
                Reply::Bulk(None) => return Ok(None),
                Reply::Bulk(Some(bytes)) => postcard::from_bytes(&bytes),
                other => return Err(unexpected(&other)),
            };
            let datum = datum.map_err(|_| self.failure("its root is malformed"))?;
            if let Some(spooled) = self.read_under(datum, read_at).await? {
                return Ok(Some(spooled));
            }
        }
        Err(self.failure("a part of it is lost at all its replicas; delete or restore the key"))
    }

    fn failure(&self, why: &str) -> Failure {
        Failure::new(format!("{} cannot be read: {why}", quoted(Database::of(self.key).1)))
    }

    async fn call(&mut self, subcommand: &[u8], rest: &[&[u8]]) -> Result<Reply, Failure> {
        let (database, name) = Database::of(self.key);
        let database = database.to_string();
        let command = [&[b"DYNAMO", subcommand, name, database.as_bytes()], rest].concat();
        self.clients.call(self.replicas, &command).await
    }

    /// Returns `None` if no replica has one of the root's pages.
    async fn read_under(
        &mut self,
        datum: Datum,
        read_at: Instant,
    ) -> Result<Option<SpooledKey>, Failure> {
        let spool = self.spool;
        let io_failure =
            |error: io::Error| Failure::new(format!("cannot write {}: {error}", spool.display()));
        let mut file = unnamed_file(spool).map_err(io_failure)?;
        let (mut bytes, mut checksum) = (0, FileChecksum::default());
        let ((sender, mut requests), key) = (mpsc::channel(1), self.key.clone());
        let encoder = spawn_blocking(move || encode(&key, &datum, &sender));
        loop {
            match timeout(PIN_EVERY, requests.recv()).await {
                Err(_) => self.pin(read_at).await?,
                Ok(None) => break,
                Ok(Some(EncoderRequest::Pages(names, reply))) => {
                    let Some(pages) = self.fetch(&names, read_at).await? else { return Ok(None) };
                    // If the encoder has ended, its result says why.
                    let _ = reply.send(pages);
                }
                Ok(Some(EncoderRequest::Output(chunk))) => {
                    file.write_all(&chunk).map_err(io_failure)?;
                    checksum.add(&chunk);
                    bytes += chunk.len() as u64;
                    let until = self.throttle.add(chunk.len() as u64);
                    while let Some(until) = until.filter(|until| *until > Instant::now()) {
                        sleep_until(until.min(Instant::now() + PIN_EVERY)).await;
                        self.pin(read_at).await?;
                    }
                }
            }
        }
        let encoded = encoder.await.map_err(|error| self.failure(&error.to_string()))?;
        encoded.map_err(|error| self.failure(&error.to_string()))?;
        file.rewind().map_err(io_failure)?;
        Ok(Some(SpooledKey { file, bytes, checksum: checksum.end() }))
    }

    /// Requests pages, which also renews the pin of the root.
    async fn request(&mut self, names: &[PageName], read_at: Instant) -> Result<Reply, Failure> {
        let age = read_at.elapsed().as_millis().to_string();
        let names = postcard::to_allocvec(names).map_err(|it| self.failure(&it.to_string()))?;
        self.call(b"PAGES", &[age.as_bytes(), &names]).await
    }

    async fn pin(&mut self, read_at: Instant) -> Result<(), Failure> {
        self.request(&[], read_at).await.map(drop)
    }

    /// Returns `None` if no replica has one of the pages.
    async fn fetch(
        &mut self,
        mut names: &[PageName],
        read_at: Instant,
    ) -> Result<Option<PagesByName>, Failure> {
        let mut found = PagesByName::new();
        while !names.is_empty() {
            let pages = match self.request(names.get(..NAMES_MAX).unwrap_or(names), read_at).await?
            {
                Reply::Bulk(None) => return Ok(None),
                Reply::Array(pages) if !pages.is_empty() => pages,
                other => return Err(unexpected(&other)),
            };
            for page in pages {
                let (Reply::Bulk(Some(bytes)), Some(name)) = (&page, names.split_off_first())
                else {
                    return Err(unexpected(&page));
                };
                self.counts.large_bytes.fetch_add(bytes.len() as u64, Relaxed);
                let node = TreeNode::decode_page(&bytes.as_slice().into());
                found.insert(*name, Arc::new(node.ok_or_else(|| self.failure("invalid page"))?));
            }
        }
        Ok(Some(found))
    }
}

/// Creates a file that disappears when it is closed, however the process ends.
fn unnamed_file(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    fs::remove_file(path).map(|()| file)
}

fn encode(key: &Key, datum: &Datum, requests: &mpsc::Sender<EncoderRequest>) -> TreeResult<()> {
    let roots = datum.root().map(|root| root.trees.clone()).unwrap_or_default();
    let source = RemoteSource { requests: requests.clone(), roots, levels: RefCell::default() };
    let (source, paging) = (Some(Rc::new(source) as Rc<dyn PageSource>), Paging::DEFAULT);
    let pager = || Rc::new(Pager { key: key.clone(), source, paging, is_foreign: false });
    let Some(mut live) = LiveKey::with_pager(datum, pager) else { return Ok(()) };
    let (database, name) = Database::of(key);
    // If the reader has gone, the next missing page ends the encoding.
    let emit = |chunk| drop(requests.blocking_send(EncoderRequest::Output(chunk)));
    rdb::write_key_in_chunks(database, name, &mut live, emit)
}

/// Fetches a page together with its siblings, and keeps one such group for each height.
#[derive(Debug)]
struct RemoteSource {
    requests: mpsc::Sender<EncoderRequest>,
    roots: Vec<Arc<TreeNode>>,
    levels: RefCell<BTreeMap<u8, PagesByName>>,
}

impl PageSource for RemoteSource {
    fn page(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        let mut levels = self.levels.borrow_mut();
        if let Some(page) = levels.values().find_map(|level| level.get(&name)) {
            return Some(Arc::clone(page));
        }
        let known = levels.values().flat_map(PagesByName::values).chain(&self.roots);
        let mut groups = known.filter(|node| !node.is_leaf()).map(|parent| parent.pages());
        let siblings = groups.find(|children| children.iter().any(|(child, _)| *child == name));
        let names = siblings.map_or(vec![name], |all| all.into_iter().map(|it| it.0).collect());
        let (reply, pages) = oneshot::channel();
        self.requests.blocking_send(EncoderRequest::Pages(names, reply)).ok()?;
        let pages = pages.blocking_recv().ok()?;
        let page = Arc::clone(pages.get(&name)?);
        levels.insert(page.height(), pages);
        Some(page)
    }
}

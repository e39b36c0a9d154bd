//! Reads for a backup: the pages below a root that the caller has read.

use super::{Transactions, pages};
use crate::messages::{FetchPages, KeepPages};
use simpledynamo_data::types::tree::{PageSource, Pager, Paging};
use simpledynamo_protocol::{
    pages::{PageError, PageName, PageReader},
    record::{Key, Value},
};
use std::{rc::Rc, sync::Arc, time::Duration};

impl Transactions {
    /// Returns a pager for this node's own and cached pages of a key. It has no limits, so the
    /// caller must read only a small collection with it.
    #[must_use]
    pub fn local_pager(&self, key: &Key) -> Rc<Pager> {
        let source = self.0.deps.pages.as_ref().map(|deps| -> Rc<dyn PageSource> {
            Rc::new(PageReader::offloaded(Arc::clone(&deps.store), usize::MAX))
        });
        Rc::new(Pager { key: key.clone(), source, paging: Paging::DEFAULT, is_foreign: false })
    }

    /// Reads pages in order, from this node or from the key's replicas, until they have
    /// `bytes_max`. The pages enter the cache.
    ///
    /// # Errors
    /// The reason why a page could not be read.
    pub async fn read_pages(
        &self,
        key: &Key,
        mut names: &[PageName],
        bytes_max: usize,
    ) -> Result<Vec<Value>, PageError> {
        let deps = self.0.deps.pages.as_ref().ok_or(PageError::Unavailable)?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        while let [name, rest @ ..] = names
            && bytes < bytes_max
        {
            let mut page = deps.store.cached(key, *name).or_else(|| deps.store.load(key, *name));
            if page.is_none() {
                // The following pages are probably missing too, so one request asks for all.
                let fetch = FetchPages { key: key.clone(), names: names.to_vec(), prefetch: false };
                let fetched = deps.fetch.send(fetch).await.ok().flatten();
                deps.store.cache(key, &fetched.ok_or(PageError::Unavailable)?.pages);
                page = pages::read(deps, key, vec![*name]).await?.pop();
            }
            let page = page.ok_or(PageError::Absent(*name))?.encode();
            bytes += page.len();
            found.push(page);
            names = rest;
        }
        Ok(found)
    }

    /// Asks the key's replicas to keep the pages of a root that was read `age` ago.
    pub fn pin_pages(&self, key: Key, age: Duration) {
        if let Some(deps) = &self.0.deps.pages {
            deps.keep.do_send(KeepPages { key, age });
        }
    }
}

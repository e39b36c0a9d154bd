//! Listings of the cluster's keys.

use bytes::Bytes;
use simpledynamo_actors::messages::{CountKeys, NodeHandle, Page, ScanPage, errors};
use simpledynamo_data::{
    common::{args::Failure, glob},
    dispatch::script::ListingRequest,
    value::{
        Key,
        database::{Database, is_client_key},
    },
};
use simpledynamo_protocol::outcome::Outcome;

/// The memory limit for the key listings of one script.
const LISTED_BYTES_MAX: usize = 16 * 1024 * 1024;
const PAGE_ROWS: u32 = 1_000;

/// Lists up to `rows` keys of the cluster, starting at the ring position `from`.
pub(crate) async fn page(node: &NodeHandle, from: u64, rows: u32) -> Result<Page, Failure> {
    match node.scan.send(ScanPage::new(from, rows)).await {
        Ok(Ok(page)) => Ok(page),
        Ok(Err(reason)) => Err(errors::not_applied(None, reason)),
        Err(_) => Err(errors::STOPPING),
    }
}

/// Returns the client-visible name of a stored key, or `None` if it is in another database.
pub(crate) fn name_in(database: Database, stored: &Key) -> Option<&[u8]> {
    let (of, name) = Database::of(stored);
    (of == database && is_client_key(stored)).then_some(name)
}

pub(super) async fn for_script(
    node: &NodeHandle,
    request: &ListingRequest,
    bytes: &mut usize,
) -> Outcome<Vec<Bytes>> {
    let not_applied = |reason| errors::not_applied(None, reason);
    let Some(pattern) = &request.pattern else {
        let counts = node.count.send(CountKeys { ranges: None, verify: true }).await;
        let counts = counts.map_err(|_| errors::STOPPING)?.map_err(not_applied)?;
        let count = counts.get(request.database.number()).map_or(0, |count| count.live);
        return Ok(vec![count.to_string().into()]);
    };
    let mut matcher = glob::Matcher::new(pattern, false);
    let mut names = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let page = page(node, from, PAGE_ROWS).await?;
        let all = page.keys.iter().filter_map(|key| name_in(request.database, key));
        for name in all.filter(|name| matcher.matches(name)) {
            *bytes += name.len() + size_of::<Bytes>();
            names.push(Bytes::copy_from_slice(name));
        }
        if *bytes > LISTED_BYTES_MAX {
            let max = LISTED_BYTES_MAX >> 20;
            return Err(format!("ERR the script lists more than {max} MiB of keys; the script had no effect. Use a narrower pattern, or SCAN outside the script").into());
        }
        next = page.next;
    }
    Ok(names)
}

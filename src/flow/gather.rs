//! Collects flow records from the files of all nodes and from the memory of running nodes.
//!
//! Files are read line by line, and a substring filter skips most lines before parsing. A node that
//! does not answer is not an error, because its files are still read.

use super::trace_index::TraceIndex;
use crate::{
    client::http,
    config::{Cluster, Node, node_dir},
};
use axum::http::StatusCode;
use base64::{Engine, engine::general_purpose::STANDARD};
use futures::future::join_all;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use simpledynamo_actors::flow::{Span, files};
use simpledynamo_protocol::record::dedup::OpId;
use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    ops::RangeInclusive,
    path::Path,
    time::Duration,
};
use tokio::time::timeout;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// A node records a span up to this many microseconds after its end.
const SPAN_OVERLAP_MICROS: u64 = 100_000;
/// The limit on trace records read from files. This many take a few hundred MiB of memory.
pub const RECORDS_MAX: usize = 1_000_000;

/// Selects records that match `request` or `key`, or all records if both are `None`.
#[derive(Clone, Debug, Default)]
pub struct RecordFilter {
    pub request: Option<OpId>,
    /// The key as it appears in records.
    pub key: Option<String>,
    /// Microseconds since the Unix epoch.
    pub since: u64,
    /// 0 means no upper limit.
    pub until: u64,
}

impl RecordFilter {
    /// Joins the filters that differ only in their overlapping times. A node's response has a size
    /// limit, so a joined time is at most twice as long as the last filter's.
    #[must_use]
    pub fn merge(mut filters: Vec<RecordFilter>) -> Vec<RecordFilter> {
        filters.sort_by(|a, b| (a.request, &a.key, a.since).cmp(&(b.request, &b.key, b.since)));
        filters.dedup_by(|next, kept| {
            let joins = next.request == kept.request
                && next.key == kept.key
                && next.since <= kept.end()
                && next.since - kept.since <= next.end().saturating_sub(next.since);
            if joins && next.end() > kept.end() {
                kept.until = next.until;
            }
            joins
        });
        filters
    }

    fn end(&self) -> u64 {
        if self.until == 0 { u64::MAX } else { self.until }
    }

    fn query(&self) -> String {
        let mut query = format!("/flow?since={}&until={}", self.since, self.until);
        if let Some(request) = &self.request {
            query.push_str(&format!("&request={request}"));
        }
        if let Some(key) = &self.key {
            query.push_str(&format!("&key={}", utf8_percent_encode(key, NON_ALPHANUMERIC)));
        }
        query
    }
}

/// A [`RecordFilter`] for unparsed lines.
struct LineFilter {
    patterns: Vec<String>,
    time: RangeInclusive<u64>,
}

impl LineFilter {
    fn new(wanted: &RecordFilter) -> LineFilter {
        let request = wanted.request.map(|request| format!("\"request\":\"{request}\""));
        // The already escaped key also needs JSON escaping.
        let key = wanted.key.as_ref().map(|key| format!("\"key\":{}", serde_json::json!(key)));
        let patterns = request.into_iter().chain(key).collect();
        LineFilter { patterns, time: wanted.since..=wanted.end() }
    }

    /// False positives are possible.
    fn may_match(&self, line: &str, wall: Option<u64>) -> bool {
        wall.is_none_or(|wall| self.time.contains(&wall))
            && (self.patterns.is_empty()
                || self.patterns.iter().any(|pattern| line.contains(pattern.as_str()))
                || !line.contains("\"type\""))
    }
}

/// Reads a record's time without parsing the other fields.
fn wall_of(line: &str) -> Option<u64> {
    line.strip_prefix(r#"{"v":1,"wall":"#)?.split_once(',')?.0.parse().ok()
}

/// Reads the files of all nodes under `data_dir` into `index`. Directories that this user may not
/// read are skipped ([`TraceIndex::permission_denied`]). Fails above [`RECORDS_MAX`] records.
/// `with_spans` also reads all spans since `wanted.since`, because a story can involve any key.
pub fn read_files(
    cluster: &Cluster,
    data_dir: &Path,
    wanted: &RecordFilter,
    with_spans: bool,
    index: &mut TraceIndex,
) -> io::Result<()> {
    let spans_since = with_spans.then_some(wanted.since);
    scan_files(cluster, data_dir, std::slice::from_ref(wanted), spans_since, index)
}

/// Like [`read_files`], for the records that match any of several filters, in one pass.
pub fn scan_files(
    cluster: &Cluster,
    data_dir: &Path,
    wanted: &[RecordFilter],
    spans_since: Option<u64>,
    index: &mut TraceIndex,
) -> io::Result<()> {
    let filters: Vec<_> = wanted.iter().map(LineFilter::new).collect();
    for node in &cluster.nodes {
        let directory = node_dir(data_dir, node.id).join(files::DIRECTORY);
        let files = match files::list(&directory) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                index.note_permission_denied();
                continue;
            }
            files => files?,
        };
        for path in files {
            let file = match File::open(&path) {
                Ok(file) => file,
                // The node has just deleted the file during rotation.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            for line in complete_lines(file) {
                let line = line?;
                let wall = wall_of(&line);
                if Span::is_line(&line) {
                    if let Some(since) = spans_since {
                        index.read_span(&line, since);
                    }
                } else if let Some(filter) = filters.iter().find(|it| it.may_match(&line, wall)) {
                    index.read_within(&line, filter.time.clone());
                }
            }
            if index.len() > RECORDS_MAX {
                let what = format!(
                    "more than {RECORDS_MAX} records: narrow the search with --since, --key or \
                     --request"
                );
                return Err(io::Error::other(what));
            }
        }
    }
    Ok(())
}

/// The lines of a file, without a last one that has no line end. The node is writing that line, or
/// was killed in the middle of it.
fn complete_lines(file: impl io::Read) -> impl Iterator<Item = io::Result<String>> {
    let mut reader = BufReader::new(file);
    std::iter::from_fn(move || {
        let mut line = Vec::new();
        match reader.read_until(b'\n', &mut line) {
            Ok(_) => {
                line.strip_suffix(b"\n").map(|it| Ok(String::from_utf8_lossy(it).into_owned()))
            }
            Err(error) => Some(Err(error)),
        }
    })
}

/// Fetches the in-memory records of all nodes. Returns the nodes that failed, with their errors.
pub async fn fetch_from_nodes(
    cluster: &Cluster,
    wanted: &RecordFilter,
    index: &mut TraceIndex,
) -> Vec<(u32, io::Error)> {
    let query = wanted.query();
    let pending = cluster.nodes.iter().map(|node| fetch(node, &query, password(cluster)));
    let mut silent = Vec::new();
    for (node, answer) in cluster.nodes.iter().zip(join_all(pending).await) {
        match answer {
            Ok(text) => index.read(&text),
            Err(error) => silent.push((node.id.0, error)),
        }
    }
    silent
}

/// Fetches the records that are new since the last call. Returns how many nodes failed.
pub async fn fetch_new(cluster: &Cluster, wanted: &RecordFilter, index: &mut TraceIndex) -> usize {
    let queries: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| {
            // Resume after the last record of the node's latest known incarnation. If the node has
            // restarted since, it sends all of its records.
            let incarnations = index.last().filter(|((id, _), _)| *id == node.id.0);
            let ((_, incarnation), after) = incarnations.max().unwrap_or_default();
            format!("{}&life={incarnation}&after={after}", wanted.query())
        })
        .collect();
    let pending = cluster.nodes.iter().zip(&queries);
    let pending = pending.map(|(node, query)| fetch(node, query, password(cluster)));
    let mut silent = 0;
    for answer in join_all(pending).await {
        match answer {
            Ok(text) => index.read(&text),
            Err(_) => silent += 1,
        }
    }
    silent
}

/// Fetches the spans in the nodes' memory that ended at `since` or later, and are newer than those
/// of the last call. Returns the nodes that failed, except those of versions without spans.
pub async fn fetch_spans(
    cluster: &Cluster,
    since: u64,
    index: &mut TraceIndex,
) -> Vec<(u32, io::Error)> {
    let pending = cluster.nodes.iter().map(|node| {
        let fetched = index.spans_fetched.get(&node.id.0).copied().unwrap_or(0);
        let since = since.max(fetched.saturating_sub(SPAN_OVERLAP_MICROS));
        async move { fetch(node, &format!("/flow/spans?since={since}"), password(cluster)).await }
    });
    let mut silent = Vec::new();
    for (node, answer) in cluster.nodes.iter().zip(join_all(pending).await) {
        let text = answer.unwrap_or_else(|error| {
            if !error.to_string().starts_with("status 404") {
                silent.push((node.id.0, error));
            }
            String::new()
        });
        if let Some(ended) = text.lines().filter_map(|line| index.read_span(line, since)).max() {
            index.spans_fetched.insert(node.id.0, ended);
        }
    }
    silent
}

fn password(cluster: &Cluster) -> Option<&str> {
    cluster.password.as_ref().map(|password| password.0.as_str())
}

pub async fn fetch(node: &Node, query: &str, password: Option<&str>) -> io::Result<String> {
    let basic = password.map(|it| format!("Basic {}", STANDARD.encode(format!("dynamo:{it}"))));
    let request = http::request(node, query, basic, RESPONSE_BYTES_MAX);
    let response = timeout(RESPONSE_TIMEOUT, request)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no answer in time"))??;
    match response.status {
        StatusCode::OK => Ok(response.body),
        status => Err(io::Error::other(format!("status {status}: {}", response.body.trim()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(key: &str, since: u64, until: u64) -> RecordFilter {
        RecordFilter { request: None, key: Some(key.to_owned()), since, until }
    }

    #[test]
    fn overlapping_filters_of_one_key_share_a_query_of_bounded_length() {
        let mut filters: Vec<_> = (0..30).map(|at| filter("a", at, at + 20)).collect();
        filters.extend([filter("b", 5, 25), filter("a", 50, 100)]);
        let merged = RecordFilter::merge(filters);
        let times: Vec<_> = merged.iter().map(|it| (it.since, it.until)).collect();
        assert_eq!(times, [(0, 40), (21, 49), (50, 100), (5, 25)]);
    }

    #[test]
    fn a_line_of_another_time_is_not_parsed() {
        let line = r#"{"v":1,"wall":7,"type":"SET","key":"a"}"#;
        assert!(LineFilter::new(&filter("a", 7, 0)).may_match(line, wall_of(line)));
        assert!(!LineFilter::new(&filter("a", 1, 6)).may_match(line, wall_of(line)));
    }

    #[test]
    fn a_last_line_without_its_end_is_not_read() {
        let torn = &b"one\ntwo\nthr\xc3"[..];
        let lines: Vec<_> = complete_lines(torn).map(Result::unwrap).collect();
        assert_eq!(lines, ["one", "two"]);
    }
}

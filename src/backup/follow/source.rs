//! The state of the source, from `INFO`, and the lag behind it.

use super::{checkpoint::StreamPosition, link::Link};
use crate::{backup::redis::RedisServer, common::out, local::failure::Failure};
use std::{cell::Cell, collections::VecDeque, time::Duration};
use tokio::time::{Instant, sleep};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// The interval of the progress lines in a log.
const LOG_EVERY: Duration = Duration::from_secs(5);
const DELETING: [&str; 7] = ["del", "unlink", "getdel", "hdel", "hgetdel", "delex", "delifeq"];

pub(super) struct SourceState {
    replication_id: String,
    /// The id before the last failover.
    former_id: Option<String>,
    /// The calls of [`DELETING`] commands. In the stream, they look like expirations.
    pub(super) deletions: u64,
    pub(super) offset: u64,
    pub(super) keys: u64,
    pub(super) backlog_bytes: u64,
}

impl SourceState {
    /// Fails for a server that cannot be followed.
    pub(super) async fn of(server: &RedisServer<'_>) -> Result<SourceState, Failure> {
        let info = server.query_text("INFO all").await?;
        SourceState::parse(&info).map_err(|why| Failure::new(format!("{server} {why}")))
    }

    fn parse(info: &str) -> Result<SourceState, &'static str> {
        const NO_STREAM: &str = "has no replication stream";
        let field = |name| info.lines().find_map(|it| it.strip_prefix(name)?.strip_prefix(':'));
        let number = |name| field(name)?.split('.').next()?.parse::<u64>().ok();
        if field("cluster_enabled") == Some("1") {
            return Err("is a node of a Redis Cluster, which --follow does not support");
        }
        if field("role") != Some("master") {
            return Err("is not a primary: name the primary instead");
        }
        if number("redis_version") < Some(7) {
            return Err("is older than Redis 7.0, which --follow needs");
        }
        let count = |line: &str| line.split_once(":keys=")?.1.split(',').next()?.parse().ok();
        let deletions = |line: &str| {
            let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
            rest.split(',').next()?.parse().ok().filter(|_| DELETING.contains(&name))
        };
        Ok(SourceState {
            former_id: field("master_replid2").map(str::to_owned),
            deletions: info.lines().filter_map(deletions).fold(0, u64::saturating_add),
            replication_id: field("master_replid").ok_or(NO_STREAM)?.to_owned(),
            offset: number("master_repl_offset").ok_or(NO_STREAM)?,
            keys: info.lines().filter_map(count).fold(0, u64::saturating_add),
            backlog_bytes: number("repl_backlog_size").ok_or(NO_STREAM)?,
        })
    }

    pub(super) fn continues(&self, position: &StreamPosition) -> bool {
        self.former_id.iter().chain([&self.replication_id]).any(|id| *id == position.replication_id)
    }

    /// Whether the link has received every write before this state.
    pub(super) fn is_received(&self, link: &Link<'_>) -> bool {
        let received = link.received.borrow();
        received.replication_id == self.replication_id && received.offset >= self.offset
    }

    pub(super) fn is_applied(&self, link: &Link<'_>) -> bool {
        self.is_received(link) && link.applied.get() >= self.offset
    }
}

/// Prints the lag, and records whether it is below a second.
pub(super) async fn report_lag(
    server: &RedisServer<'_>,
    link: &Link<'_>,
    is_caught_up: &Cell<bool>,
) -> ! {
    let mut unapplied = VecDeque::new();
    let mut next_line = Instant::now();
    loop {
        let text = match SourceState::of(server).await {
            Ok(state) => {
                let bytes = state.offset.saturating_sub(link.applied.get());
                let seconds = unapplied.front().map_or(0, |(_, at)| Instant::elapsed(at).as_secs());
                unapplied.push_back((state, Instant::now()));
                format!("lag: {seconds} s, {bytes} bytes")
            }
            Err(failure) => {
                is_caught_up.set(false);
                format!("lag: unknown; {failure}")
            }
        };
        out::progress(&text);
        if Instant::now() >= next_line {
            next_line = Instant::now() + LOG_EVERY;
            out::progress_line(text);
        }
        sleep(SAMPLE_EVERY).await;
        let applied = unapplied.iter().rposition(|(state, _)| state.is_applied(link));
        unapplied.drain(..applied.map_or(0, |index| index + 1));
        is_caught_up.set(applied.is_some() && unapplied.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_standalone_primary_of_version_7_is_followed() {
        let info = "redis_version:7.0.1\r\nrole:master\r\nmaster_replid:a\r\nmaster_repl_offset:9\r\n\
                    repl_backlog_size:1\r\ndb0:keys=2,expires=1\r\ndb3:keys=5,expires=0\r\n";
        let state = SourceState::parse(info).unwrap();
        assert_eq!((state.offset, state.keys), (9, 7));
        for first in ["redis_version:6.2.0", "role:slave", "cluster_enabled:1"] {
            assert!(SourceState::parse(&format!("{first}\r\n{info}")).is_err(), "{first}");
        }
    }
}

//! Keeps the importer from standing in for a real replica of the source.
//!
//! The importer acknowledges no command, so neither `FAILOVER` nor `WAIT` counts it. But
//! `min-replicas-to-write` counts every attached replica, and a shutdown waits for each one.

use super::link::permanent;
use crate::{backup::redis::RedisServer, client::Reply};
use std::io;

/// Fails if an importer that has `received` the stream up to this offset must not be attached now.
pub(super) async fn check(server: &RedisServer<'_>, received: u64) -> io::Result<()> {
    // The link reports a source that does not answer.
    let Ok(info) = server.query_text("INFO server replication").await else { return Ok(()) };
    let number = |name| {
        info.lines().find_map(|it| it.strip_prefix(name)?.strip_prefix(':')?.parse::<u64>().ok())
    };
    if number("shutdown_in_milliseconds").is_some()
        && number("master_repl_offset") <= Some(received)
    {
        return Err(io::Error::other("it is shutting down"));
    }
    if number("min_slaves_good_slaves").is_none() {
        return Ok(());
    }
    let required = setting(server, "min-replicas-to-write").await?;
    let real = real_replicas(&info, setting(server, "min-replicas-max-lag").await?);
    if real < required {
        return Err(permanent(format!(
            "its min-replicas-to-write is {required}, and it would count the importer beside its \
             {real} real ones. Repeat the command when its replicas are back"
        )));
    }
    Ok(())
}

async fn setting(server: &RedisServer<'_>, name: &str) -> io::Result<usize> {
    let reply =
        server.query(&format!("CONFIG GET {name}")).await.map_err(|failure| {
            match failure.to_string() {
                why if why.contains("NOPERM") || why.contains("unknown command") => permanent(why),
                why => io::Error::other(why),
            }
        })?;
    if let Reply::Array(pair) = &reply
        && let [_, Reply::Bulk(Some(value))] = &pair[..]
        && let Ok(number) = String::from_utf8_lossy(value).parse()
    {
        return Ok(number);
    }
    Err(permanent(format!("it does not report {name}")))
}

/// The replicas that listen on a port, and that the source counts as good.
fn real_replicas(info: &str, lag_max: usize) -> usize {
    let is_good = |line: &&str| {
        let field = |name| line.split(',').find_map(|it| it.strip_prefix(name));
        let lag = field("lag=").and_then(|lag| lag.parse::<usize>().ok());
        field("port=") != Some("0")
            && field("state=") == Some("online")
            && lag.is_some_and(|lag| lag <= lag_max)
    };
    info.lines().filter(|line| line.starts_with("slave")).filter(is_good).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn importers_and_lagging_or_loading_replicas_do_not_count() {
        let replicas =
            [(0, "online", 0), (1, "online", 11), (2, "wait_bgsave", 0), (3, "online", 10)];
        let lines = replicas.map(|(port, state, lag)| {
            format!("slave{port}:ip=::1,port={port},state={state},offset=0,lag={lag}\r\n")
        });
        assert_eq!(lines.map(|line| real_replicas(&line, 10)), [0, 0, 0, 1]);
    }

    proptest::proptest! {
        #[test]
        fn any_text_has_at_most_one_replica_per_line(info in "(slave|lag=|state=online|[,9é\n-]){0,40}") {
            assert!(real_replicas(&info, 10) <= info.lines().count());
        }
    }
}

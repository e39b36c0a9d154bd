//! The `vanish` fault: a client blocks in `BLPOP` and then closes its connection.
//!
//! After the node has noticed the close, jobs are pushed to the list, and two live consumers must
//! receive each of them exactly once. Each round has its own list.

use super::{faults::wait, load::LoadClient};
use crate::local::client::{self, Client};
use futures::future::join;
use simpledynamo_actors::harness::ms;
use simpledynamo_protocol::{checker::history::Outcome, command::Reply};
use std::{io::ErrorKind, time::Duration};
use tokio::time::{Instant, sleep};

const ROUND_INTERVAL: Duration = ms(300);
const POLL_INTERVAL: Duration = ms(10);
/// The time within which a node must show a client as blocked, or as gone.
const TIMEOUT: Duration = ms(5_000);
const RETRIES: u64 = 100;
const JOBS: [&str; 3] = ["1", "2", "3"];

/// Repeats the check until the run ends. `local` is connected to the same node as the client that
/// disconnects in `BLPOP`, and `remote` to any node.
pub(super) async fn run(mut local: LoadClient, mut remote: LoadClient) {
    let shared = local.shared();
    let mut checked = false;
    for round in 0_u64.. {
        local.go_to_any();
        remote.go_to_any();
        // Continue past the end of a short run if faults have kept every check so far from
        // completing.
        let undecided = !checked && shared.events.violations() == 0;
        let retry = undecided && round < RETRIES && shared.time_is_over();
        if !(shared.running() || retry) || !local.connected().await {
            return;
        }
        let key = format!("jobs:{round}");
        if vanish(&mut local, &key).await.is_some() && remote.connected().await {
            let pushed = local.request(&[&["RPUSH", &key][..], &JOBS].concat()).await;
            let ((mut jobs, local_done), (more, remote_done)) =
                join(drain(&mut local, &key), drain(&mut remote, &key)).await;
            jobs.extend(more);
            let certain =
                matches!(pushed, Outcome::Reply(Reply::Int(_))) && local_done && remote_done;
            match check(jobs, certain) {
                Err(text) => shared.events.violation(format!("{key}: {text}")),
                Ok(()) if certain => {
                    checked = true;
                    shared.events.count("clients that vanished in BLPOP");
                }
                Ok(()) => {}
            }
        }
        wait(&shared, ROUND_INTERVAL).await;
    }
}

/// Blocks a new client on `key`, closes it, and waits until the node has noticed. Returns `None`
/// if a fault interfered.
async fn vanish(observer: &mut LoadClient, key: &str) -> Option<()> {
    let (shared, node) = (observer.shared(), observer.node());
    let (mark, began) = (shared.faults.borrow().mark(), Instant::now());
    let mut client =
        Client::connect(shared.cluster.nodes.get(node)?, shared.password()).await.ok()?;
    let Ok(client::Reply::Integer(id)) = client.call(&[b"CLIENT", b"ID"], TIMEOUT).await else {
        return None;
    };
    let pop: &[&[u8]] = &[b"BLPOP", key.as_bytes(), b"0"];
    client.send_all([pop].into_iter(), TIMEOUT).await.ok()?;
    listed(observer, id, |line| line.contains("flags=b")).await?.then_some(())?;
    let followers: [&[&[u8]]; 4] = [&[b"PING"], &[b"QUIT"], &[b"GET", b"piped"], pop];
    // Pipeline another command behind the `BLPOP`, except in one round of five.
    let follower = followers.get(usize::try_from(observer.below(5)).ok()?);
    client.send_all(follower.into_iter(), TIMEOUT).await.ok()?;
    // Skip the check if the `BLPOP` has already returned: after an error reply, the pop could still
    // take a job.
    client
        .read_reply(POLL_INTERVAL)
        .await
        .err()
        .filter(|error| error.kind() == ErrorKind::TimedOut)?;
    drop(client);
    let noticed = listed(observer, id, str::is_empty).await?;
    if shared.faults.borrow().disturbed(node, mark) {
        return None;
    }
    if !noticed && !shared.stall_excuses(began) {
        shared.events.violation(format!("{key}: a closed connection is still blocked"));
    }
    noticed.then_some(())
}

/// Polls client `id` in `CLIENT LIST`. Returns whether its line satisfies `expected` in time.
async fn listed(observer: &mut LoadClient, id: i64, expected: fn(&str) -> bool) -> Option<bool> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        match observer.request(&["CLIENT", "LIST", "ID", &id.to_string()]).await {
            Outcome::Reply(Reply::Bulk(line)) if expected(&String::from_utf8_lossy(&line)) => {
                return Some(true);
            }
            Outcome::Reply(Reply::Bulk(_)) => sleep(POLL_INTERVAL).await,
            _ => return None,
        }
    }
    Some(false)
}

/// Pops and returns jobs until the list is empty (`true`) or a pop fails (`false`).
async fn drain(consumer: &mut LoadClient, key: &str) -> (Vec<String>, bool) {
    let mut jobs = Vec::new();
    while consumer.connected().await && jobs.len() <= JOBS.len() {
        match consumer.request(&["BLPOP", key, "0.2"]).await {
            Outcome::Reply(Reply::Bulk(job)) => jobs.push(String::from_utf8_lossy(&job).into()),
            outcome => return (jobs, outcome == Outcome::Reply(Reply::Nil)),
        }
    }
    (jobs, false)
}

/// Fails if a job was delivered twice, or if one is missing and all outcomes are known (`certain`).
fn check(mut delivered: Vec<String>, certain: bool) -> Result<(), String> {
    delivered.sort();
    if !delivered.is_sorted_by(|a, b| a < b) {
        return Err(format!("a job was delivered twice: {delivered:?}"));
    }
    if certain && delivered != JOBS {
        return Err(format!("a job was lost: only {delivered:?} were delivered"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn lost_and_repeated_jobs_are_rejected() {
        let accepts = |jobs: &str, certain| {
            super::check(jobs.split(' ').map(str::to_owned).collect(), certain).is_ok()
        };
        assert!(accepts("3 1 2", true) && accepts("3 1", false));
        assert!(!accepts("2 3", true) && !accepts("1 2 1", false));
    }
}

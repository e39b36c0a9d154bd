//! Live import: follows a Redis or Valkey as its replica, until the writers switch to the cluster.
//! `docs/migration.md` has the procedure and the rules.

mod apply;
mod checkpoint;
mod deferred;
mod expiry;
mod guard;
mod link;
mod snapshot;
mod source;
mod split;
mod target;
#[cfg(test)]
mod tests;
mod ties;
mod translate;
mod unfinished;
mod wire;

pub(super) use target::scan_page;
pub(crate) use unfinished::{UnfinishedImport, end_import, finish_without_source};

use super::{
    call_until_admitted, compare::compare, connect_to_any, redis::RedisServer, reply_timeout,
};
use crate::{
    client::Reply,
    common::{out, plural::plural},
    config::Cluster,
    local::failure::Failure,
};
use checkpoint::{CHECKPOINT_KEY, Checkpoint, ImportPhase};
use deferred::DeferredKeys;
use expiry::Horizon;
use futures::future::{Either, select};
use link::Link;
use simpledynamo_actors::common::clock::Clock;
use source::SourceState;
use std::{cell::Cell, io, pin::pin, thread, time::Duration};
use target::Target;
use tokio::time::{Instant, sleep, timeout};

/// How long the source or the cluster may be unavailable.
const OUTAGE_MAX: Duration = Duration::from_mins(5);
/// How often an idle importer checks the condition that it waits for.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// The source must have no writes for this long before the import ends.
const QUIET_TIME: Duration = Duration::from_millis(500);
/// A smaller backlog at the source causes a warning.
const BACKLOG_BYTES_MIN: u64 = 64 << 20;
const WINDOW_SECONDS_MIN: u64 = 10;
const COMPLETE: &str = "the import is complete: start the writers on the cluster";
const SOURCE_LOST: &str = "the link to the source has ended, so late writes may be unnoticed";
const START_AGAIN: &str =
    "To start again, run FLUSHALL and FUNCTION FLUSH on the cluster and repeat the import";

/// Repeats a read that a brief outage can fail.
async fn retry<T>(read: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
    for seconds in [1, 2, 4] {
        match read().await {
            Ok(result) => return Ok(result),
            Err(failure) => out::note(format!("trying again: {failure}")),
        }
        sleep(Duration::from_secs(seconds)).await;
    }
    read().await
}

pub(crate) struct FollowOptions {
    pub(crate) finish: bool,
    /// Expiries within this time stay deferred until the writers have stopped.
    pub(crate) window: Option<Duration>,
}

fn say(text: &str) -> io::Result<()> {
    out::progress("");
    out::line(text)
}

/// Fails during a live import, whose resumption could delete the keys of another import. The caller's
/// own requests report a cluster that does not answer.
pub(crate) async fn check_not_in_progress(cluster: &Cluster) -> Result<(), Failure> {
    if let Ok(mut client) = connect_to_any(cluster, 0).await
        && let Ok(Reply::Bulk(Some(value))) =
            call_until_admitted(&mut client, &[b"GET", CHECKPOINT_KEY], reply_timeout(cluster))
                .await
        && Checkpoint::is_of_any_version(&value)
    {
        return Err(Failure::new(format!(
            "a live import is in progress: --follow continues it. {START_AGAIN}"
        )));
    }
    Ok(())
}

pub(crate) async fn follow(
    cluster: &Cluster,
    server: &RedisServer<'_>,
    options: FollowOptions,
) -> Result<(), Failure> {
    let source = match SourceState::of(server).await {
        Err(failure) if options.finish && !server.is_listening().await => {
            if !unfinished::await_source(cluster, server, failure).await? {
                return finish_without_source(cluster).await;
            }
            SourceState::of(server).await?
        }
        source => source?,
    };
    if source.backlog_bytes < BACKLOG_BYTES_MIN {
        out::note(format!(
            "the import cannot resume if it misses more than {} bytes of writes: raise \
             repl-backlog-size at {server}",
            source.backlog_bytes
        ));
    }
    // A change of the horizon reads all keys, and must take less than half of the window.
    let window = options.window.unwrap_or(Duration::from_secs(300 + source.keys / 1_000));
    let mut target = Target::connect(cluster).await?;
    // A mistaken command must neither stop a running importer nor change the cluster.
    if target.check_importable().await? {
        check_resumable(target.checkpoint(), &source, options.finish).map_err(Failure::new)?;
    }
    if target.checkpoint().phase != ImportPhase::Loading {
        target.take_over().await?;
    }
    let link = Link::new(server, target.checkpoint().position.clone());
    let deferred = DeferredKeys::default();
    let mut follower = Follower { server, target, link: &link, deferred: &deferred, deletions: 0 };
    let (stream, snapshot) = match follower.target.checkpoint().phase {
        ImportPhase::Loading => {
            say(&format!("waiting for a snapshot of {server}"))?;
            link.full_sync().await.map(|(stream, snapshot)| (stream, Some(snapshot)))?
        }
        ImportPhase::Following => {
            let stream = link.resume().await?;
            say(&format!("resuming at offset {}", link.applied.get()))?;
            (stream, None)
        }
        ImportPhase::Finishing => {
            unfinished::restore_expiries(&mut follower.target).await?;
            // Writers may have returned to the source meanwhile, so the comparison comes first.
            compare(cluster, server, || Ok(())).await?;
            return Ok(say(COMPLETE)?);
        }
    };
    let start = link.received.borrow().clone();
    let mut receiving = pin!(link.run(stream));
    let following = async {
        if let Some(snapshot) = snapshot {
            if follower.target.take_over().await? {
                say("deleting the keys of an incomplete snapshot")?;
                follower.target.clear_all().await?;
                follower.target.change_functions(vec!["FUNCTION".into(), "FLUSH".into()]).await?;
            }
            snapshot::load(&mut follower.target, snapshot).await?;
            let loaded = follower.target.commit(&[], |next| {
                next.phase = ImportPhase::Following;
                next.position = start;
            });
            loaded.await?;
        }
        let is_caught_up = Cell::new(false);
        let apply = async {
            if options.finish {
                if options.window.is_some() {
                    follower.check_window(window).await?;
                }
                follower.follow_to_last_write(&is_caught_up, window).await
            } else {
                follower.follow_forever(&is_caught_up).await
            }
        };
        tokio::select! {
            never = source::report_lag(server, &link, &is_caught_up) => match never {},
            ended = apply => ended,
        }
    };
    tokio::select! {
        Err(failure) = &mut receiving => return Err(failure),
        ended = following => ended?,
    }
    let finished = match select(pin!(follower.finish()), &mut receiving).await {
        Either::Left((finished, _)) => finished,
        // The link's advice to start again is wrong for a cluster that has writers.
        Either::Right((_, finishing)) => {
            link.has_ended.set(true);
            return finishing.await.and(Err(Failure::new(SOURCE_LOST)));
        }
    };
    let checked = tokio::select! {
        Err(_) = receiving => Err(Failure::new(SOURCE_LOST)),
        checked = follower.check_no_late_write() => checked,
    };
    if let (Err(failure), Err(_)) = (&finished, &checked) {
        failure.print();
    }
    checked.and(finished)
}

fn check_resumable(
    checkpoint: &Checkpoint,
    source: &SourceState,
    finish: bool,
) -> Result<(), String> {
    match checkpoint.phase {
        ImportPhase::Loading if finish => {
            Err("the snapshot is not loaded: add --finish once --follow has caught up".into())
        }
        ImportPhase::Following if !source.continues(&checkpoint.position) => Err(format!(
            "the server lacks the stream of this import: check its address. If that is right, the \
             server has restarted or has reached repl-backlog-ttl. {START_AGAIN}. If the server \
             has lost its data, run `import --follow --finish` without an address instead"
        )),
        ImportPhase::Finishing if !finish => Err("the import is at its end: add --finish".into()),
        _ => Ok(()),
    }
}

struct Follower<'a> {
    server: &'a RedisServer<'a>,
    target: Target<'a>,
    link: &'a Link<'a>,
    deferred: &'a DeferredKeys,
    /// The source's [count of deletions](SourceState::deletions) when its writers stopped.
    deletions: u64,
}

impl Follower<'_> {
    /// Applies the stream and adjusts expiries until a condition holds between two batches.
    async fn follow_until(&mut self, is_done: impl Fn() -> bool) -> Result<(), Failure> {
        loop {
            let checkpoint = self.target.checkpoint();
            if Clock::system().now().wall >= checkpoint.horizon.deadline {
                return Err(Failure::new(format!(
                    "the window of --finish has passed, so the cluster may have expired keys that \
                     the source has renewed. {START_AGAIN}"
                )));
            }
            self.link.applied.set(checkpoint.position.offset);
            if is_done() {
                return Ok(());
            }
            let batch = self.link.take_batch(self.target.batch_commands);
            apply::apply(&mut self.target, self.deferred, &batch).await?;
            if self.deferred.has_pending() {
                self.deferred.adjust_some(&mut self.target).await?;
            } else if batch.is_empty() {
                let _ = timeout(POLL_EVERY, self.link.changed()).await;
            }
        }
    }

    /// Adjusts all expiries to a horizon. Meanwhile the checkpoint has the earlier of the two.
    async fn move_horizon(&mut self, to: Horizon) -> Result<(), Failure> {
        let cluster = self.target.cluster;
        let deferred = self.deferred;
        self.target.commit(&[], |next| next.horizon = next.horizon.min(to)).await?;
        deferred.start_tracking(to);
        let is_scanned = Cell::new(false);
        let scan = async { retry(|| deferred.scan(cluster)).await.map(|()| is_scanned.set(true)) };
        tokio::try_join!(scan, self.follow_until(|| is_scanned.get() && !deferred.has_pending()))?;
        self.target.commit(&[], |next| next.horizon = to).await?;
        Ok(())
    }

    async fn follow_forever(&mut self, is_caught_up: &Cell<bool>) -> Result<(), Failure> {
        if self.target.checkpoint().horizon != Horizon::DEFER_ALL {
            self.move_horizon(Horizon::DEFER_ALL).await?;
            self.deferred.stop_tracking();
        }
        self.follow_until(|| is_caught_up.get()).await?;
        say("caught up: to switch the writers, repeat this command with --finish")?;
        self.follow_until(|| false).await
    }

    /// Refuses a window that could pass during the preparation, which would end the import.
    async fn check_window(&mut self, window: Duration) -> Result<(), Failure> {
        let begun = Instant::now();
        self.move_horizon(Horizon::DEFER_ALL).await?;
        let needed = WINDOW_SECONDS_MIN
            + 3 * begun.elapsed().as_secs()
            + self.deferred.count() as u64 / 1_000;
        if window.as_secs() < needed {
            return Err(Failure::new(format!("these keys need a --window of at least {needed}")));
        }
        Ok(())
    }

    async fn follow_to_last_write(
        &mut self,
        is_caught_up: &Cell<bool>,
        window: Duration,
    ) -> Result<(), Failure> {
        self.follow_until(|| is_caught_up.get()).await?;
        say(&format!(
            "if this command is interrupted, repeat it within {} s",
            window.as_secs() / 5
        ))?;
        let mut input = None;
        loop {
            say("preparing the expiries: keep the writers running")?;
            let begun = Instant::now();
            let is_stale = || begun.elapsed() > window / 2;
            self.move_horizon(Horizon::after(Clock::system().now().wall, window)).await?;
            self.follow_until(|| is_caught_up.get() || is_stale()).await?;
            while !is_stale() {
                let keys = plural(self.deferred.count(), "key");
                say(&format!(
                    "ready, with {keys} left to adjust: stop the writers, then press Enter"
                ))?;
                // The runtime would wait for a blocking task at the exit.
                let read = || thread::spawn(|| io::stdin().read_line(&mut String::new()));
                let reader = input.get_or_insert_with(read);
                self.follow_until(|| reader.is_finished() || is_stale()).await?;
                let Some(reader) = input.take_if(|reader| reader.is_finished()) else { break };
                if !matches!(reader.join(), Ok(Ok(1..))) {
                    self.move_horizon(Horizon::DEFER_ALL).await?;
                    return Err(Failure::new(
                        "standard input is closed: repeat the command to resume",
                    ));
                }
                if self.drain().await? {
                    self.target.commit(&[], |next| next.phase = ImportPhase::Finishing).await?;
                    return Ok(());
                }
                say("the source still has writers")?;
            }
        }
    }

    /// Applies all writes so far. Returns whether the writers seem to have stopped.
    async fn drain(&mut self) -> Result<bool, Failure> {
        let link = self.link;
        let first = retry(|| SourceState::of(self.server)).await?;
        let begun = Instant::now();
        self.follow_until(|| begun.elapsed() >= QUIET_TIME).await?;
        let last = retry(|| SourceState::of(self.server)).await?;
        self.follow_until(|| last.is_applied(link)).await?;
        self.deletions = last.deletions;
        Ok(link.last_write.get() <= first.offset && first.deletions == last.deletions)
    }

    async fn finish(&mut self) -> Result<(), Failure> {
        self.deferred.restore_all(&mut self.target).await?;
        self.check_no_late_write().await.map_err(|why| {
            Failure::new(format!("do not switch: {why}. Repeat --finish to list the differences"))
        })?;
        self.target.delete_checkpoint().await?;
        compare(self.target.cluster, self.server, || say(COMPLETE)).await
    }

    /// Fails if the source has had a write after the last applied one.
    async fn check_no_late_write(&self) -> Result<(), Failure> {
        let last = retry(|| SourceState::of(self.server)).await?;
        loop {
            let batch = self.link.take_batch(self.target.batch_commands);
            if let Some(command) = batch.iter().find(|it| it.is_client_write()) {
                return Err(Failure::new(format!(
                    "a writer still uses the source: the cluster lacks {} and any later write",
                    apply::describe(command)
                )));
            }
            if batch.is_empty() {
                if self.link.has_ended.get() {
                    return Err(Failure::new(SOURCE_LOST));
                }
                if last.deletions != self.deletions {
                    return Err(Failure::new(
                        "a writer still uses the source: the cluster lacks a deletion",
                    ));
                }
                if last.is_received(self.link) {
                    return Ok(());
                }
                let _ = timeout(POLL_EVERY, self.link.changed()).await;
            }
        }
    }
}

//! Persistence commands: `SAVE`, `BGSAVE`, `LASTSAVE` and `WAITAOF`.
//!
//! A write is on the disks of a quorum before its reply, so there is never anything left to save.
//! With `durability = "os"` that is not so, and these commands do not claim it.

use super::dynamo::task;
use crate::state::{Action, Call, Shared, Spec, spec};
use simpledynamo_actors::settings::Durability;
use simpledynamo_data::{
    common::args::{self, Failure},
    frame::Frame,
};

pub(super) const COMMANDS: &[Spec] =
    &[
        spec::admin("save", 1, |call| saved(call, Frame::Ok))
            .flags(&["admin", "noscript", "no_multi"])
            .about("server", "1.0.0", "Confirms that all writes are on disk."),
        spec::admin("bgsave", -1, bgsave).flags(&["admin", "noscript"]).about(
            "server",
            "1.0.0",
            "The same as SAVE.",
        ),
        spec::keyless("lastsave", 1, |call| super::reply(Frame::count(last_save(call.shared))))
            .about("server", "1.0.0", "Returns the time up to which all writes are on disk."),
        spec::keyless("waitaof", 4, waitaof).flags(&[]).about(
            "generic",
            "7.2.0",
            "Counts the disks that have each write.",
        ),
    ];

fn is_synced(shared: &Shared) -> bool {
    shared.node.durability == Durability::Sync
}

/// The Unix time up to which all acknowledged writes are known to be on disk, or 0.
pub(super) fn last_save(shared: &Shared) -> u64 {
    if is_synced(shared) { shared.clock.wall() / 1_000 } else { 0 }
}

fn saved(call: &Call<'_>, reply: Frame) -> Result<Action, Failure> {
    if !is_synced(call.shared) {
        return Err("ERR writes are not synced to disk: set durability = \"sync\" in cluster.toml, or use `dynamo backup`".into());
    }
    // A task waits for the earlier writes of the pipeline.
    Ok(task(async { Ok(reply) }))
}

fn bgsave(call: &mut Call<'_>) -> Result<Action, Failure> {
    match call.args {
        [_] => {}
        [_, option] if args::is(option, "SCHEDULE") => {}
        _ => return Err(args::SYNTAX),
    }
    saved(call, Frame::Status("Background saving started".into()))
}

/// One replica of the write quorum counts as the master, as for `WAIT`.
fn waitaof(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, local, replicas, millis] = call.args else { return Err(call.wrong_arguments()) };
    if !(0..=1).contains(&args::need_integer(local)?) {
        return Err("ERR value is out of range, value must between 0 and 1".into());
    }
    args::integer(replicas)
        .filter(|it| *it >= 0)
        .ok_or("ERR value is out of range, must be positive")?;
    super::server::check_timeout(millis)?;
    let others = call.shared.write_quorum().saturating_sub(1);
    saved(call, Frame::Array(vec![Frame::Int(1), Frame::length(others)]))
}

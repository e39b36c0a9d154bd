//! Server commands: `MODULE`, `ROLE`, `TIME` and `WAIT`.

use super::{Action, Call, Failure, Frame, Spec, args, spec};
use crate::state::session::Port;

const MODULE: &[Spec] = &[
    spec::admin("module|list", 2, |_| super::reply(Frame::Array(Vec::new()))).about(
        "server",
        "4.0.0",
        "Always returns an empty list.",
    ),
    spec::query("module|help", 2, |_| super::help_reply("MODULE", &["LIST"])).about(
        "server",
        "5.0.0",
        "Lists the subcommands.",
    ),
];

pub(super) const COMMANDS: &[Spec] = &[
    spec::container("module", MODULE).about("server", "4.0.0", "Inspects modules."),
    spec::keyless("role", 1, role).flags(&["noscript", "loading", "stale", "fast"]).about(
        "server",
        "2.8.12",
        "Reports a master or a Sentinel.",
    ),
    spec::keyless("time", 1, time).about("server", "2.6.0", "Returns the node's clock."),
    spec::keyless("wait", 3, wait).flags(&[]).about(
        "generic",
        "3.0.0",
        "Returns the write quorum minus one.",
    ),
];

/// Every node accepts writes, so it reports itself as a master without replicas.
fn role(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.session.endpoints.port == Port::Sentinel {
        let names = Frame::Array(vec![Frame::text(call.shared.settings.failover.name.clone())]);
        return super::reply(Frame::Array(vec![Frame::text("sentinel"), names]));
    }
    call.session.activity.asked_role.set(true);
    let parts = vec![Frame::text("master"), Frame::Int(0), Frame::Array(Vec::new())];
    Ok(Action::Reply(Frame::Array(parts)))
}

fn time(call: &mut Call<'_>) -> Result<Action, Failure> {
    let now = call.shared.clock.wall();
    let part = |number: u64| Frame::text(number.to_string());
    Ok(Action::Reply(Frame::Array(vec![part(now / 1_000), part(now % 1_000 * 1_000)])))
}

/// Replies with the size of a write quorum minus one, because Redis does not count the master.
/// Never waits, whatever the timeout: every acknowledged write is already durable on a write
/// quorum.
fn wait(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, replicas, millis] = call.args else { return Err(call.wrong_arguments()) };
    args::need_integer(replicas)?;
    check_timeout(millis)?;
    let others = call.shared.write_quorum().saturating_sub(1);
    let frame = Frame::count(others as u64);
    // The reply comes from a task, because a task waits for the earlier writes of the pipeline.
    Ok(Action::query(async move { frame }))
}

pub(super) fn check_timeout(millis: &[u8]) -> Result<(), Failure> {
    let millis = args::integer(millis).ok_or("ERR timeout is not an integer or out of range")?;
    if millis < 0 {
        return Err("ERR timeout is negative".into());
    }
    Ok(())
}

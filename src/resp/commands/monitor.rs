//! `MONITOR`: subscribes a connection to the commands of this node's clients.

use super::{Action, Call, Failure, Frame, Spec, spec};

pub(super) const COMMANDS: &[Spec] =
    &[spec::admin("monitor", 1, monitor).about("server", "1.0.0", "Streams this node's commands.")];

/// Redis's error for a data command on a monitoring connection.
pub(crate) const NO_KEYS: Failure =
    Failure::Borrowed("ERR Replica can't interact with the keyspace");

fn monitor(call: &mut Call<'_>) -> Result<Action, Failure> {
    call.shared.monitors.join(call.session);
    Ok(Action::Reply(Frame::Ok))
}

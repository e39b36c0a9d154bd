//! Monitors: streams each command that this node starts to the connections that ran `MONITOR`.
//!
//! A slow monitor is disconnected, like a slow subscriber. The commands of a transaction appear at
//! `EXEC`. The commands of a script do not appear, because the script may run at another node.

use super::{
    Shared,
    account::without_secrets,
    args::Failure,
    channels::Inbox,
    dispatch::{self, Action, Call, Spec},
    frame::Frame,
    session::Session,
    wall_millis,
};
use bytes::Bytes;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt::Write,
    rc::Rc,
};

pub(super) const COMMANDS: &[Spec] =
    &[Spec::admin("monitor", 1, monitor).about("server", "1.0.0", "Streams this node's commands.")];

/// Redis's error for a data command on a monitoring connection.
pub(super) const NO_KEYS: Failure =
    Failure::Borrowed("ERR Replica can't interact with the keyspace");

/// The monitoring connections, by id.
#[derive(Default)]
pub(super) struct Monitors {
    inboxes: RefCell<BTreeMap<u64, Rc<Inbox>>>,
    /// The length of `inboxes`. Cached, because every command checks it.
    count: Cell<usize>,
}

impl Monitors {
    pub(super) fn is_on(&self) -> bool {
        self.count.get() > 0
    }

    pub(super) fn leave(&self, id: u64) {
        if self.is_on() {
            let mut inboxes = self.inboxes.borrow_mut();
            inboxes.remove(&id);
            self.count.set(inboxes.len());
        }
    }

    /// Sends a starting command to all monitors. `EXEC` is preceded by its queued commands.
    pub(super) fn show(&self, session: &Session, spec: &Spec, args: &[Bytes]) {
        if spec.has("admin") {
            return;
        }
        if spec.name == "exec" {
            session.transaction.each(|args| {
                if let Some(spec) = args.first().and_then(|name| dispatch::find(name)) {
                    self.line(session, spec, args);
                }
            });
        }
        self.line(session, spec, args);
    }

    fn line(&self, session: &Session, spec: &Spec, args: &[Bytes]) {
        let (millis, peer) = (wall_millis(), session.ends.peer);
        let database = session.activity.database.get();
        let (seconds, micros) = (millis / 1_000, millis % 1_000 * 1_000);
        let mut line = format!("{seconds}.{micros:06} [{database} {peer}]");
        for arg in without_secrets(spec, args) {
            line.push(' ');
            quote(&arg, &mut line);
        }
        for inbox in self.inboxes.borrow().values() {
            inbox.put(Frame::Status(line.clone().into()));
        }
    }
}

/// Appends `bytes` in double quotes, escaping unprintable bytes.
fn quote(bytes: &[u8], line: &mut String) {
    line.push('"');
    for byte in bytes {
        match byte {
            b'"' | b'\\' => line.extend(['\\', char::from(*byte)]),
            b'\n' => line.push_str("\\n"),
            b'\r' => line.push_str("\\r"),
            b'\t' => line.push_str("\\t"),
            7 => line.push_str("\\a"),
            8 => line.push_str("\\b"),
            b' '..=b'~' => line.push(char::from(*byte)),
            _ => {
                let _ = write!(line, "\\x{byte:02x}");
            }
        }
    }
    line.push('"');
}

fn monitor(call: &mut Call<'_>) -> Result<Action, Failure> {
    let Shared { monitors, .. } = &**call.shared;
    let mut inboxes = monitors.inboxes.borrow_mut();
    inboxes.insert(call.session.id, Rc::clone(&call.session.inbox));
    monitors.count.set(inboxes.len());
    call.session.inbox.monitors.set(true);
    Ok(Action::Reply(Frame::Ok))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_as_they_could_be_typed() {
        let mut line = String::new();
        quote(b"a \"b\"\\\n\r\t\x07\x08\x00\x7f\xff", &mut line);
        assert_eq!(line, r#""a \"b\"\\\n\r\t\a\b\x00\x7f\xff""#);
    }
}

//! Monitors: streams each command that this node starts to the connections that ran `MONITOR`.
//!
//! A slow monitor is disconnected, like a slow subscriber. The commands of a transaction appear at
//! `EXEC`. The commands of a script do not appear, because the script may run at another node.

use super::{Session, Spec, command_stats::redacted, inbox::Inbox, spec::CommandTable};
use bytes::Bytes;
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_data::frame::Frame;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt::Write,
    rc::Rc,
};

/// The monitoring connections, by id.
#[derive(Default)]
pub(crate) struct Monitors {
    inboxes: RefCell<BTreeMap<u64, Rc<Inbox>>>,
    /// The length of `inboxes`. Cached, because every command checks it.
    count: Cell<usize>,
}

impl Monitors {
    pub(crate) fn is_on(&self) -> bool {
        self.count.get() > 0
    }

    pub(crate) fn join(&self, session: &Session) {
        let mut inboxes = self.inboxes.borrow_mut();
        inboxes.insert(session.id, Rc::clone(&session.inbox));
        self.count.set(inboxes.len());
        session.inbox.is_monitor.set(true);
    }

    pub(crate) fn leave(&self, id: u64) {
        if self.is_on() {
            let mut inboxes = self.inboxes.borrow_mut();
            inboxes.remove(&id);
            self.count.set(inboxes.len());
        }
    }

    /// Sends a command to all monitors as it starts. `EXEC` is preceded by its queued commands.
    pub(crate) fn broadcast(
        &self,
        clock: &Clock,
        table: &CommandTable,
        session: &Session,
        spec: &Spec,
        args: &[Bytes],
    ) {
        if spec.has("admin") {
            return;
        }
        if spec.name == "exec" {
            session.transaction.each(|args| {
                if let Some(spec) = args.first().and_then(|name| table.find(name)) {
                    self.send_line(clock, session, spec, args);
                }
            });
        }
        self.send_line(clock, session, spec, args);
    }

    fn send_line(&self, clock: &Clock, session: &Session, spec: &Spec, args: &[Bytes]) {
        let (millis, peer) = (clock.wall(), session.endpoints.peer);
        let database = session.activity.database.get();
        let (seconds, micros) = (millis / 1_000, millis % 1_000 * 1_000);
        let mut line = format!("{seconds}.{micros:06} [{database} {peer}]");
        for arg in redacted(spec, args) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprintable_bytes_are_escaped() {
        let mut line = String::new();
        quote(b"a \"b\"\\\n\r\t\x07\x08\x00\x7f\xff", &mut line);
        assert_eq!(line, r#""a \"b\"\\\n\r\t\a\b\x00\x7f\xff""#);
    }
}

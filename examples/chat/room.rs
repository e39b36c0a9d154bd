//! The entities: a room with its history, and the directory of rooms.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Loaded, Look, Table, Topic, entity};

/// A room's history. The keys count from 1 without a gap, so a reader notices a missing line.
pub(crate) const LINES: Table<u64, Line> = Table::new("lines");
/// The key of each member's first line.
const MEMBERS: Table<String, u64> = Table::new("members");
/// Each new row of [`LINES`], for the pages.
pub(crate) const LIVE: Topic<(u64, Line)> = Topic::new("lines").retain(1_000);
/// The same as plain text, for terminals.
pub(crate) const TRANSCRIPT: Topic<String> = Topic::new("chat").retain(1_000);
/// The time at which each room was created.
const ROOMS: Table<String, u64> = Table::new("rooms");

/// The room that always exists.
pub(crate) const LOUNGE: &str = "lounge";
/// These limits bound a row, a reply to [`History`], and a reply to [`List`].
pub(crate) const NAME_CHARS: usize = 40;
const TEXT_CHARS: usize = 2_000;
const HISTORY_LINES: usize = 50;
pub(crate) const ROOMS_MAX: usize = 200;

pub(crate) fn check(what: &str, text: &str, chars_max: usize) -> Result<(), String> {
    if text.trim().is_empty() || text.chars().count() > chars_max {
        return Err(format!("{what} must have 1 to {chars_max} characters"));
    }
    Ok(())
}

/// Everything that grows is in tables, so a message costs the same in a room of any age.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Room {
    /// Only the members that a version without tables has stored.
    members: Vec<String>,
    #[serde(default)]
    last_key: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Line {
    pub(crate) name: String,
    pub(crate) text: String,
    /// Milliseconds since 1970.
    time: u64,
    /// Whether the author joins the room with this line.
    joins: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Say {
    pub(crate) name: String,
    pub(crate) text: String,
}

impl Say {
    pub(crate) fn check(&self) -> Result<(), String> {
        check("a name", &self.name, NAME_CHARS).and(check("a line", &self.text, TEXT_CHARS))
    }
}

impl Handle<Say> for Room {
    type Reply = ();
    fn try_handle(&mut self, say: Say, cx: &mut Cx<Self>) -> Loaded<()> {
        if let Err(why) = say.check() {
            cx.refuse(why);
            return Ok(());
        }
        let Say { name, text } = say;
        let room = cx.key.clone();
        let joins = !self.members.contains(&name) && cx.table(MEMBERS).get(&name)?.is_none();
        self.last_key += 1;
        if joins {
            cx.table(MEMBERS).put(name.clone(), self.last_key);
            cx.publish(TRANSCRIPT, &room, format!("{name} has joined"));
        }
        cx.publish(TRANSCRIPT, &room, format!("{name}: {text}"));
        // The row and its publication commit together, or not at all.
        let line = Line { name, text, time: cx.now, joins };
        cx.table(LINES).put(self.last_key, line.clone());
        cx.publish(LIVE, &room, (self.last_key, line));
        Ok(())
    }
}

/// Asks for the last lines whose keys are below `before`, newest first.
#[derive(Serialize, Deserialize)]
pub(crate) struct History {
    pub(crate) before: u64,
}

impl Look<History> for Room {
    type Reply = Vec<(u64, Line)>;
    fn try_look(&self, History { before }: History, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        cx.table(LINES).range_rev(..before, HISTORY_LINES)
    }
}

entity!(Room as "room": Say, History);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Directory;

/// Adds a room unless it exists, so a repetition is harmless. The reply is false if none fits.
#[derive(Serialize, Deserialize)]
pub(crate) struct Create(pub(crate) String);

impl Handle<Create> for Directory {
    type Reply = bool;
    fn try_handle(&mut self, Create(room): Create, cx: &mut Cx<Self>) -> Loaded<bool> {
        let rooms = cx.table(ROOMS);
        if rooms.get(&room)?.is_none() {
            if rooms.len()? >= ROOMS_MAX as u64 {
                return Ok(false);
            }
            rooms.put(room, cx.now);
        }
        Ok(true)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct List;

impl Look<List> for Directory {
    type Reply = Vec<String>;
    fn try_look(&self, _: List, cx: &Cx<Self>) -> Loaded<Vec<String>> {
        Ok(cx.table(ROOMS).range(.., ROOMS_MAX)?.into_iter().map(|(room, _)| room).collect())
    }
}

entity!(Directory as "directory": Create, List);

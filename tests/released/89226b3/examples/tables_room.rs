//! An example of `docs/tables.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Loaded, Look, Table, entity, harness::HandlerTest};

const LINES: Table<u64, Line> = Table::new("lines");

#[derive(Serialize, Deserialize)]
struct Line { text: String, likes: u32 }

#[derive(Default, Serialize, Deserialize)]
struct Room { said: u64 }

#[derive(Serialize, Deserialize)]
struct Say(String);
#[derive(Serialize, Deserialize)]
struct Like(u64);
#[derive(Serialize, Deserialize)]
struct History { before: u64 }

impl Handle<Say> for Room {
    type Reply = u64;
    fn handle(&mut self, Say(text): Say, cx: &mut Cx<Self>) -> u64 {
        self.said += 1;
        cx.table(LINES).put(self.said, Line { text, likes: 0 });
        self.said
    }
}

impl Handle<Like> for Room {
    type Reply = bool;
    fn try_handle(&mut self, Like(number): Like, cx: &mut Cx<Self>) -> Loaded<bool> {
        let lines = cx.table(LINES);
        let Some(line) = lines.get(&number)? else { return Ok(false) };
        lines.put(number, Line { likes: line.likes + 1, ..line });
        Ok(true)
    }
}

impl Look<History> for Room {
    type Reply = Vec<(u64, Line)>;
    fn try_look(&self, History { before }: History, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        cx.table(LINES).range_rev(..before, 50)
    }
}

entity!(Room as "room": Say, Like, History);

fn main() -> Result<(), String> {
    let mut room = HandlerTest::new("lounge", Room::default());
    let (number, _) = room.handle(Say("hello".to_owned()))?;
    room.handle(Like(number))?;
    assert_eq!(room.tables.rows(LINES)[&number].likes, 1);
    assert_eq!(room.look(History { before: u64::MAX })?.len(), 1);
    Ok(())
}

#[test]
fn passes() {
    main().unwrap();
}

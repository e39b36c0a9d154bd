//! The entity types of the archives in this directory. Their nodes knew only `Room`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Topic, entity};

pub(crate) const CHAT: Topic<String> = Topic::new("chat");

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Room {
    lines: u64,
}
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Member(pub(crate) Vec<String>);
#[derive(Serialize, Deserialize)]
pub(crate) struct Say {
    pub(crate) text: String,
}

impl Handle<Say> for Room {
    type Reply = u64;
    fn handle(&mut self, Say { text }: Say, cx: &mut Cx<Self>) -> u64 {
        (0..40).for_each(|to| cx.send::<Member, _>(&to.to_string(), Say { text: text.clone() }));
        cx.publish(CHAT, "a", text);
        self.lines += 1;
        self.lines
    }
}

impl Handle<Say> for Member {
    type Reply = ();
    fn handle(&mut self, Say { text }: Say, _: &mut Cx<Self>) {
        self.0.push(text);
    }
}

entity!(Room as "room": Say);
entity!(Member as "member": Say);

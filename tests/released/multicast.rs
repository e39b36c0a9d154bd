//! Data format 9. Its cluster was killed with two lines in a topic, and in an outbox for 40 members.

#[path = "f76ca40/room.rs"]
mod room;

use crate::{Cluster, awaited};
use room::{CHAT, Member, Room, Say};

async fn check(archive: &str) {
    let cluster = Cluster::unpack(archive);
    let ring = &cluster.join(|it| it.with::<Room>().with::<Member>())[0];
    let room = ring.get::<Room>("a").once("three");
    while room.ask(Say { text: "three".to_owned() }).await != Ok(3) {}
    let (lines, mut chat) = (["one", "two", "three"], ring.topic(CHAT, "a").subscribe_after(0));
    for line in lines {
        assert_eq!(chat.next().await.unwrap().1, line);
    }
    for member in 0..40 {
        let mut member = ring.get::<Member>(member.to_string()).watch();
        while member.changed().await.unwrap().0 != lines {}
    }
}

archive_tests!(data_of_f76ca40, "f76ca40", awaited(check), long, long);

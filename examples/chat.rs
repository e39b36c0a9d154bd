//! A chat: a room publishes its lines to a topic, and every terminal shows them in the same order.
//!
//! ```console
//! $ cargo run --example chat up         # five nodes
//! $ cargo run --example chat as ann     # in another terminal, and in a third as bob
//! $ cargo run --example chat kill 5554  # the chat continues; no line is lost or repeated
//! ```

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "an example prints its results")]

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, Handle, Ring, SubscriptionError, Topic, entity};
use std::{env, error::Error, io, process::ExitCode, thread, time::SystemTime};
use tokio::sync::mpsc;

const CHAT: Topic<String> = Topic::new("chat").retain(1_000);

#[derive(Default, Serialize, Deserialize)]
struct Room {
    members: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Say {
    name: String,
    text: String,
}

impl Handle<Say> for Room {
    type Reply = ();
    fn handle(&mut self, Say { name, text }: Say, cx: &mut Cx<Self>) {
        let room = cx.key.clone();
        if !self.members.contains(&name) {
            cx.publish(CHAT, &room, format!("{name} has joined"));
            self.members.push(name.clone());
        }
        cx.publish(CHAT, &room, format!("{name}: {text}"));
    }
}

entity!(Room as "room": Say);

/// Prints the room's history, and then each new line.
async fn listen(ring: &Ring) -> Result<(), Box<dyn Error>> {
    let mut lines = ring.topic(CHAT, "lounge").subscribe_after(0);
    loop {
        match lines.next().await {
            Ok((position, line)) => println!("{position} {}", line.replace(char::is_control, " ")),
            Err(SubscriptionError::Failed(why)) => return Err(why.into()),
            Err(why) => eprintln!("({why})"),
        }
    }
}

/// Sends each line of standard input to the room.
async fn talk(ring: &Ring, name: &str) -> Result<(), Box<dyn Error>> {
    let (typed, mut lines) = mpsc::channel(1);
    thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| typed.blocking_send(line))
    });
    while let Some(text) = lines.recv().await {
        // The id makes it safe to repeat a line whose node has died.
        let id = format!("{name} {}", SystemTime::UNIX_EPOCH.elapsed()?.as_nanos());
        let room = ring.get::<Room>("lounge").once(id);
        while let Err(why) = room.ask(Say { name: name.to_owned(), text: text.clone() }).await {
            if why != Failed::Unknown {
                eprintln!("({why})");
                break;
            }
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn chat(name: &str) -> Result<(), Box<dyn Error>> {
    let ring = Ring::open("cluster.toml")?.visit()?;
    tokio::select! {
        end = listen(&ring) => end,
        end = talk(&ring, name) => end,
    }
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    match &Vec::from_iter(env::args())[..] {
        [_, word, name] if word == "as" => chat(name).map(|()| ExitCode::SUCCESS),
        [_, word, ..] if word == "as" => Err("usage: chat as NAME".into()),
        _ => Ok(simpledynamo::program().with::<Room>().main()),
    }
}

//! A chat room: an entity that nodes and clients watch for new lines.
//!
//! ```console
//! $ cargo run --example chat       # all five nodes in one process
//! $ cargo run --example chat 5554  # or one process per node: also 5556, 5558, 5560, 5562
//! $ cargo run --example chat ann   # in another terminal: chat as ann
//! ```
//!
//! Kill a node with `kill -9`: the chat continues, and no line is lost or repeated.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "an example prints its results")]

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Ring, entity};
use std::{collections::VecDeque, env, error::Error, future::pending, io, thread};
use tokio::sync::mpsc;

/// The number of lines that a room keeps.
const LINES_MAX: usize = 100;

#[derive(Default, Serialize, Deserialize)]
struct Room {
    lines: VecDeque<String>,
    /// The number of lines dropped from the front of `lines`.
    forgotten: u64,
}

#[derive(Serialize, Deserialize)]
struct Say {
    name: String,
    text: String,
}

impl Handle<Say> for Room {
    type Reply = ();
    fn handle(&mut self, Say { name, text }: Say, _: &mut Cx<Self>) {
        self.lines.push_back(format!("{name}: {text}"));
        if self.lines.len() > LINES_MAX {
            self.lines.pop_front();
            self.forgotten += 1;
        }
    }
}

entity!(Room as "room": Say);

/// Prints each line of the room once.
async fn listen(ring: &Ring) -> Result<(), Box<dyn Error>> {
    let mut room = ring.get::<Room>("lounge").watch();
    let mut seen = 0;
    loop {
        let Room { lines, forgotten } = room.changed().await?;
        for (number, line) in (forgotten..).zip(lines) {
            if number >= seen {
                println!("{line}");
                seen = number + 1;
            }
        }
    }
}

/// Sends each line of standard input to the room.
async fn talk(ring: &Ring, name: &str) -> Result<(), Box<dyn Error>> {
    let (typed, mut lines) = mpsc::unbounded_channel();
    thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| typed.send(line))
    });
    while let Some(text) = lines.recv().await {
        let say = Say { name: name.to_owned(), text };
        if let Err(why) = ring.get::<Room>("lounge").ask(say).await {
            eprintln!("({why})");
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let ids: Result<Vec<u32>, _> = args.iter().map(|id| id.parse()).collect();
    let ring = || Ring::open("cluster.toml").map(|ring| ring.with::<Room>());
    if let (Err(_), Some(name)) = (&ids, args.first()) {
        let ring = ring()?.visit()?;
        return tokio::select! {
            end = listen(&ring) => end,
            end = talk(&ring, name) => end,
        };
    }
    let ids = ids.ok().filter(|ids| !ids.is_empty());
    let ids = ids.unwrap_or_else(|| vec![5554, 5556, 5558, 5560, 5562]);
    let nodes: Vec<Ring> = ids.into_iter().map(|id| ring()?.join(id)).collect::<Result<_, _>>()?;
    println!("the room is open: cargo run --example chat NAME");
    match nodes.first() {
        Some(ring) => listen(ring).await,
        None => pending().await,
    }
}

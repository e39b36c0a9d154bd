//! The terminal client, which connects to the cluster without being a node.

use crate::room::{LOUNGE, Room, Say, TRANSCRIPT};
use simpledynamo::{Failed, Ring, SubscriptionError};
use std::{error::Error, io, thread, time::SystemTime};
use tokio::sync::mpsc;

/// Prints the lounge's recent lines, and then each new line.
async fn listen(ring: &Ring) -> Result<(), Box<dyn Error>> {
    let mut lines = ring.topic(TRANSCRIPT, LOUNGE).subscribe_after(0);
    loop {
        match lines.next().await {
            Ok((position, line)) => println!("{position} {}", line.replace(char::is_control, " ")),
            Err(SubscriptionError::Failed(why)) => return Err(why.into()),
            Err(why) => eprintln!("({why})"),
        }
    }
}

/// Sends each line of standard input to the lounge.
async fn talk(ring: &Ring, name: &str) -> Result<(), Box<dyn Error>> {
    let (typed, mut lines) = mpsc::channel(1);
    thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| typed.blocking_send(line))
    });
    while let Some(text) = lines.recv().await {
        // The id makes it safe to repeat a line whose node has died.
        let id = format!("{name} {}", SystemTime::UNIX_EPOCH.elapsed()?.as_nanos());
        let room = ring.get::<Room>(LOUNGE).once(id);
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
pub(crate) async fn chat(name: &str) -> Result<(), Box<dyn Error>> {
    let ring = Ring::open("cluster.toml")?.visit()?;
    tokio::select! {
        end = listen(&ring) => end,
        end = talk(&ring, name) => end,
    }
}

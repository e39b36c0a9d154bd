//! Sessions with an idle timeout, and a job that sends a mail when one closes.
//!
//! ```console
//! $ cargo run --example sessions
//! ```
//!
//! Ann returns once, so her session closes later than Bob's. Timers are replicated with their
//! sessions, so they fire even if a node dies.

#![allow(clippy::print_stdout, reason = "an example prints its results")]

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, JobCx, Ring, entity};
use std::{error::Error, time::Duration};
use tokio::{
    sync::mpsc::{self, UnboundedSender},
    time::sleep,
};

/// A session closes after this long without a `Touch`.
const IDLE: Duration = Duration::from_secs(3);

#[derive(Default, Serialize, Deserialize)]
struct Session {
    /// The time of the last `Touch`, in Unix milliseconds.
    last_touch: u64,
    open: bool,
}

#[derive(Serialize, Deserialize)]
struct Touch;
#[derive(Serialize, Deserialize)]
struct Check;
/// A job: a side effect outside the cluster.
#[derive(Serialize, Deserialize)]
struct Mail {
    to: String,
    text: String,
}

impl Handle<Touch> for Session {
    type Reply = ();
    fn handle(&mut self, _: Touch, cx: &mut Cx<Self>) {
        if !self.open {
            cx.after(IDLE, Check);
        }
        (self.last_touch, self.open) = (cx.now, true);
    }
}

impl Handle<Check> for Session {
    type Reply = ();
    fn handle(&mut self, _: Check, cx: &mut Cx<Self>) {
        let closes = self.last_touch + IDLE.as_millis() as u64;
        if closes > cx.now {
            return cx.after(Duration::from_millis(closes - cx.now), Check);
        }
        self.open = false;
        let text = "your session is closed".to_owned();
        cx.job("mail", Mail { to: cx.key.clone(), text });
    }
}

entity!(Session as "session": Touch, Check);

/// Starts all nodes of the built-in cluster in this process. `out` stands in for a mail server. A
/// real one would deduplicate mails by the job's id.
fn join(out: &UnboundedSender<String>) -> Result<Vec<Ring>, Box<dyn Error>> {
    let join = |id| {
        let out = out.clone();
        let send = move |Mail { to, text }: Mail, cx: JobCx| {
            let sent = out.send(format!("mail to {to}: {text} ({})", cx.id));
            async { sent }
        };
        Ring::open("cluster.toml")?.with::<Session>().job("mail", send).join(id)
    };
    Ok([5554, 5556, 5558, 5560, 5562].into_iter().map(join).collect::<Result<_, _>>()?)
}

async fn until_closed(ring: &Ring, name: &str) -> Result<(), Box<dyn Error>> {
    let mut session = ring.get::<Session>(name).watch();
    while session.changed().await?.open {}
    println!("{name}'s session is closed");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (out, mut mails) = mpsc::unbounded_channel();
    let nodes = join(&out)?;
    let [ring, ..] = &nodes[..] else { return Ok(()) };
    for name in ["ann", "bob"] {
        ring.get::<Session>(name).ask(Touch).await?;
        println!("{name} is here");
    }
    sleep(IDLE / 2).await;
    ring.get::<Session>("ann").ask(Touch).await?;
    println!("ann is here again");
    tokio::try_join!(until_closed(ring, "ann"), until_closed(ring, "bob"))?;
    for _ in 0..2 {
        println!("{}", mails.recv().await.unwrap_or_default());
    }
    Ok(())
}

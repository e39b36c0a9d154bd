//! Storing copied keys in the ring, over several connections.

use super::{Copied, CopyCounts, PATIENCE, PAUSE, Servers, TRIES, ToStore, passes};
use crate::{
    config::Cluster,
    local::{
        client::{Client, Reply},
        failure::Failure,
    },
};
use futures::future::join_all;
use simpledynamo_data::value::database::Database;
use std::{io, sync::atomic::Ordering::Relaxed};
use tokio::time::sleep;

/// Connections that store at the same time.
const WORKERS: usize = 16;

/// Stores keys until no more come. `replace`: also those that are there already.
pub(crate) async fn store_all(
    cluster: &Cluster,
    waiting: ToStore,
    counts: &CopyCounts,
    replace: bool,
) -> Result<(), Failure> {
    let servers = Servers::Ring(cluster);
    let stored = (0..WORKERS).map(|place| store(&servers, place, &waiting, counts, replace));
    join_all(stored).await.into_iter().collect()
}

async fn store(
    servers: &Servers<'_>,
    mut place: usize,
    waiting: &ToStore,
    counts: &CopyCounts,
    replace: bool,
) -> Result<(), Failure> {
    let (mut client, mut selected) = (servers.connect(place).await?, Database::ZERO);
    let mut taken = Vec::new();
    while waiting.take(&mut taken).await {
        for together in taken.chunk_by(|(one, _), (next, _)| one.database == next.database) {
            let Some((Copied { database, .. }, _)) = together.first() else { continue };
            let mut left: Vec<&Copied> = together.iter().map(|(copied, _)| copied).collect();
            let mut tries = 0;
            while !left.is_empty() {
                let stored = async {
                    if *database != selected {
                        client.select(*database, PATIENCE).await?;
                        selected = *database;
                    }
                    restore(&mut client, &mut left, counts, replace, tries > 0).await
                };
                let ended = stored.await;
                tries += 1;
                match ended {
                    Ok(None) => {}
                    Ok(Some(why)) if tries == TRIES => {
                        left.drain(..).for_each(|copied| counts.fail(&copied.key, &why));
                    }
                    // The ring may be busy, or complete again in a moment.
                    Ok(Some(_)) => sleep(PAUSE).await,
                    Err(error) if tries == TRIES => {
                        return Err(Failure::new(format!("the ring does not answer: {error}")));
                    }
                    Err(_) => {
                        place += 1;
                        sleep(PAUSE).await;
                        (client, selected) = (servers.connect(place).await?, Database::ZERO);
                    }
                }
            }
        }
        taken.clear();
    }
    Ok(())
}

/// Restores keys of the selected database. Those stay in `left` that are to be stored once more, which changes nothing
/// where they are stored already: they had no answer, or the one that is returned. `again`: all of them were tried before.
async fn restore(
    client: &mut Client,
    left: &mut Vec<&Copied>,
    counts: &CopyCounts,
    replace: bool,
    again: bool,
) -> io::Result<Option<String>> {
    let untils: Vec<String> =
        left.iter().map(|copied| copied.expires_at.unwrap_or(0).to_string()).collect();
    let commands = left.iter().zip(&untils).map(|(Copied { key, dump, .. }, until)| {
        let mut command: Vec<&[u8]> = vec![b"RESTORE", key, until.as_bytes(), dump, b"ABSTTL"];
        if replace {
            command.push(b"REPLACE");
        }
        command
    });
    client.send_all(commands, PATIENCE).await?;
    let (mut answered, mut later, mut why) = (0, Vec::new(), None);
    let end = loop {
        let Some(copied) = left.get(answered) else { break Ok(()) };
        match client.answer(PATIENCE).await {
            Err(error) => break Err(error),
            Ok(Reply::Simple(_)) => {
                counts.copied.fetch_add(1, Relaxed);
            }
            Ok(Reply::Error(text)) if text.starts_with("BUSYKEY") => {
                // An earlier try has stored it.
                let count = if again { &counts.copied } else { &counts.kept };
                count.fetch_add(1, Relaxed);
            }
            Ok(Reply::Error(text)) if passes(&text) => {
                later.push(*copied);
                why = Some(text);
            }
            Ok(Reply::Error(text)) => counts.fail(&copied.key, &text),
            Ok(other) => counts.fail(&copied.key, &format!("the ring answered {other:?}")),
        }
        answered += 1;
    };
    left.splice(..answered, later);
    end.map(|()| why)
}

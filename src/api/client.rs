//! A program that asks the ring and keeps nothing of it: its messages go to the client port of a node.
//!
//! Connections are kept for the next message. A node that does not answer is passed over, and whoever answered last is
//! asked first.

use super::{ApiRequest, Asked, watch::Watching};
use crate::{
    config::{Cluster, Node},
    local::client::{Client, Reply as Answer},
    resp::WATCHED_FOR,
};
use bytes::Bytes;
use simpledynamo_actors::messages::errors;
use simpledynamo_data::common::args::Failure;
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use std::{cell::RefCell, collections::BTreeMap, io, rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc},
    time::sleep,
};

/// Messages under way at once: a connection each.
const AT_ONCE: usize = 64;
/// The pause before another node is asked to watch.
const PAUSE: Duration = Duration::from_millis(100);
/// What a node may need beyond the deadline to send its answer.
const SPARE: Duration = Duration::from_secs(1);

struct Guest {
    cluster: Cluster,
    /// Connections that nobody uses, by the node's place in the configuration.
    idle: RefCell<BTreeMap<usize, Vec<Client>>>,
    /// The place of the node that answered last.
    last: RefCell<usize>,
}

/// Sees to errands for as long as anybody may have one.
pub(super) async fn run_errands(
    cluster: Cluster,
    mut errands: mpsc::UnboundedReceiver<ApiRequest>,
) {
    let guest = Rc::new(Guest { cluster, idle: RefCell::default(), last: RefCell::default() });
    let room = Arc::new(Semaphore::new(AT_ONCE));
    while let Some(errand) = errands.recv().await {
        let Asked { command, reply, .. } = match errand {
            ApiRequest::Ask(asked) => asked,
            ApiRequest::Watch(key, watching) => {
                tokio::task::spawn_local(guest.clone().watch(key, watching));
                continue;
            }
        };
        // Err: nobody closes it.
        let Ok(place) = room.clone().acquire_owned().await else { return };
        let guest = guest.clone();
        tokio::task::spawn_local(async move {
            // Err: nobody waits any more.
            let _ = reply.send(guest.ask(&command).await);
            drop(place);
        });
    }
}

/// The words of a client for a message: `DYNAMO ASK key message body`.
fn spell(command: &Command) -> Option<Vec<Bytes>> {
    let Command::Call(call) = command else { return None };
    let mut words = call.args()?;
    let name = words.first_mut()?;
    *name = name.slice(name.iter().position(|byte| *byte == b'|')? + 1..);
    words.insert(0, Bytes::from_static(b"DYNAMO"));
    Some(words)
}

impl Guest {
    async fn ask(&self, command: &Command) -> Result<Reply, Failure> {
        let words = spell(command).ok_or("ERR this is no message for an entity")?;
        let words: Vec<&[u8]> = words.iter().map(|word| &word[..]).collect();
        let nodes = self.cluster.nodes.len();
        let first = *self.last.borrow();
        for place in (first..first + nodes).map(|place| place % nodes.max(1)) {
            let Some(node) = self.cluster.nodes.get(place) else { continue };
            let Ok(mut client) = self.connection(place, node).await else { continue };
            match client.call(&words, self.cluster.deadline + SPARE).await {
                Ok(Answer::Error(text)) if text.starts_with("LOADING") => {}
                Ok(answer) => {
                    *self.last.borrow_mut() = place;
                    self.idle.borrow_mut().entry(place).or_default().push(client);
                    return told(answer);
                }
                Err(_) => {
                    self.idle.borrow_mut().remove(&place);
                    if !command.is_read() {
                        return errors::told(None, false);
                    }
                }
            }
        }
        Err("NOQUORUM - not applied: no node of the ring answers".into())
    }

    /// Watches an entity over a connection of its own, from one node after the other.
    async fn watch(self: Rc<Guest>, key: Key, mut watching: Watching) {
        let nodes = self.cluster.nodes.iter().cycle().skip(*self.last.borrow());
        for node in nodes {
            let password = self.cluster.password.as_ref().map(|password| password.0.as_str());
            let Ok(mut client) = Client::connect(node, password).await else {
                sleep(PAUSE).await;
                continue;
            };
            loop {
                let version = watching.version.map(|version| version.to_string());
                let words = [&b"DYNAMO"[..], b"WATCH", &key].into_iter();
                let words: Vec<&[u8]> =
                    words.chain(version.as_ref().map(|version| version.as_bytes())).collect();
                let answer = tokio::select! {
                    () = watching.is_over() => return,
                    answer = client.call(&words, WATCHED_FOR + self.cluster.deadline + SPARE) => answer,
                };
                match answer {
                    Ok(Answer::Bulk(Some(found))) => watching.found(&found.into()),
                    Ok(Answer::Bulk(None)) => {}
                    // Another node may be able to.
                    Ok(_) | Err(_) => break,
                }
            }
            sleep(PAUSE).await;
        }
    }

    async fn connection(&self, place: usize, node: &Node) -> io::Result<Client> {
        if let Some(client) = self.idle.borrow_mut().get_mut(&place).and_then(Vec::pop) {
            return Ok(client);
        }
        let password = self.cluster.password.as_ref().map(|password| password.0.as_str());
        Client::connect(node, password).await
    }
}

fn told(answer: Answer) -> Result<Reply, Failure> {
    match answer {
        Answer::Bulk(Some(bytes)) => Ok(Reply::Bulk(bytes.into())),
        Answer::Error(text) => Err(text.into()),
        other => Err(format!("UNKNOWN - the node answered {other:?}").into()),
    }
}

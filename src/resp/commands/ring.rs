//! `DYNAMO RING <request>`: returns the ring map and its progress, and changes the ring.

use super::{Action, Call, CommandError, Failure, Frame, args, dynamo::task};
use bytes::Bytes;
use serde::Serialize;
use simpledynamo_actors::messages::{AskRingProgress, ChangeRing, RingError, errors};
use simpledynamo_config::{Address, parse_size};
use simpledynamo_protocol::ring::{
    NodeId,
    change::RingChange,
    map::{NODES_MAX, RingNode},
};
use std::{iter::Peekable, slice, str::FromStr};

/// The length limit of an argument. The longest is an address with a DNS name.
const ARGUMENT_BYTES_MAX: usize = 300;

pub(super) fn request(call: &mut Call<'_>, words: &[Bytes]) -> Result<Action, Failure> {
    let links = call.shared.node.ring.clone();
    match words {
        [name] if args::is(name, "map") => {
            Ok(Action::Reply(Frame::bulk(&links.current.get().encode())))
        }
        [name] if args::is(name, "founding") => {
            let id = call.shared.node.peers.foundings().own;
            Ok(Action::Reply(id.map_or(Frame::Nil, |id| Frame::text(format!("{id:016x}")))))
        }
        [name] if args::is(name, "status") => Ok(task(async move {
            json(&links.progress.send(AskRingProgress).await.map_err(|_| errors::STOPPING)?)
        })),
        _ => {
            let request = parse(words)?;
            Ok(Action::Task(Box::pin(async move {
                let stopped = |_| Err(RingError::Unknown("the node is stopping".to_owned()));
                Ok(json(
                    &links.change.send(request).await.unwrap_or_else(stopped).map_err(failure)?,
                )?)
            })))
        }
    }
}

fn json(value: &impl Serialize) -> Result<Frame, Failure> {
    serde_json::to_string(value).map(Frame::text).map_err(|error| format!("ERR {error}").into())
}

fn failure(error: RingError) -> CommandError {
    match error {
        RingError::Refused(why) => format!("REFUSED - not applied: {why}").into(),
        RingError::Unavailable(why) => format!("NOQUORUM - not applied: {why}").into(),
        RingError::Unknown(why) => {
            CommandError::Unknown(format!("UNKNOWN - the outcome is not known: {why}").into())
        }
    }
}

fn parse(words: &[Bytes]) -> Result<ChangeRing, Failure> {
    if words.len() > NODES_MAX || words.iter().any(|word| word.len() > ARGUMENT_BYTES_MAX) {
        return Err("ERR too many or too long arguments for DYNAMO RING".into());
    }
    let mut words = RequestWords(words.iter().peekable());
    let mut change = match words.text("a request")?.to_ascii_lowercase().as_str() {
        "join" => RingChange::Join(words.new_node()?),
        "add" => RingChange::Add { nodes: words.ids()?, is_forced: false },
        "remove" => RingChange::Remove { nodes: words.ids()?, is_immediate: false },
        "replace" => RingChange::Replace { old: words.id()?, new: words.id()?, is_forced: false },
        "rebalance" => RingChange::Rebalance,
        "weight" => RingChange::Weight(words.id()?, words.number("a weight")?),
        "zone" => RingChange::Zone(words.id()?, words.text("a zone")?.to_owned()),
        "replicas" => RingChange::Replicas(words.number("a number of replicas")?),
        "rate" => RingChange::Rate(words.read("a size", |it| parse_size(it).ok())? as u64),
        "pause" => RingChange::Pause,
        "resume" => RingChange::Resume,
        "abort" => RingChange::Abort,
        "map" | "founding" | "status" => return Err(args::SYNTAX),
        _ => return Err("ERR unknown request for DYNAMO RING. Try DYNAMO HELP.".into()),
    };
    let mut is_dry_run = false;
    while words.0.peek().is_some() {
        match (words.text("an option")?.to_ascii_lowercase().as_str(), &mut change) {
            ("dryrun", _) => is_dry_run = true,
            (
                "force",
                RingChange::Add { is_forced, .. } | RingChange::Replace { is_forced, .. },
            ) => {
                *is_forced = true;
            }
            ("now", RingChange::Remove { is_immediate, .. }) => *is_immediate = true,
            ("cluster", RingChange::Join(node)) => node.addresses.cluster = words.address()?,
            ("zone", RingChange::Join(node)) => node.zone = words.text("a zone")?.to_owned(),
            ("weight", RingChange::Join(node)) => node.weight = words.number("a weight")?,
            _ => return Err(args::SYNTAX),
        }
    }
    Ok(ChangeRing { change, is_dry_run })
}

struct RequestWords<'a>(Peekable<slice::Iter<'a, Bytes>>);

impl<'a> RequestWords<'a> {
    fn read<T>(&mut self, what: &str, parse: fn(&'a str) -> Option<T>) -> Result<T, Failure> {
        let text = self.0.next().and_then(|word| std::str::from_utf8(word).ok());
        text.and_then(parse).ok_or_else(|| format!("ERR syntax error, expected {what}").into())
    }

    fn text(&mut self, what: &str) -> Result<&'a str, Failure> {
        self.read(what, Some)
    }

    fn number<T: FromStr>(&mut self, what: &str) -> Result<T, Failure> {
        self.read(what, |text| text.parse().ok())
    }

    fn id(&mut self) -> Result<NodeId, Failure> {
        self.number("a node id").map(NodeId)
    }

    /// Reads one or more ids, and drops repetitions.
    fn ids(&mut self) -> Result<Vec<NodeId>, Failure> {
        let mut ids = vec![self.id()?];
        while self.0.peek().is_some_and(|word| word.first().is_some_and(u8::is_ascii_digit)) {
            let id = self.id()?;
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        Ok(ids)
    }

    fn address(&mut self) -> Result<String, Failure> {
        self.read("an address", |text| Some(Address::read(text)?.to_string()))
    }

    fn new_node(&mut self) -> Result<RingNode, Failure> {
        let mut node = RingNode::new(self.id()?);
        node.store = self.read("a store id", |text| u64::from_str_radix(text, 16).ok())?;
        node.addresses.client = self.address()?;
        node.addresses.peer = self.address()?;
        node.addresses.http = self.address()?;
        Ok(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_config::client::ring::arguments;
    use simpledynamo_data::common::splitmix;

    fn parsed<'a>(words: impl IntoIterator<Item = &'a str>) -> Result<ChangeRing, Failure> {
        parse(&words.into_iter().map(|word| Bytes::from(word.to_owned())).collect::<Vec<_>>())
    }

    /// Mutates valid requests word by word.
    #[test]
    fn the_client_writes_each_parsed_request_as_it_was_read() {
        let valid = [
            "JOIN 7 ff a:1 [::1]:2 10.0.0.1:3 CLUSTER a:4 ZONE dryrun WEIGHT 0 DRYRUN",
            "ADD 1 2 FORCE",
            "REMOVE 1 2 NOW DRYRUN",
            "REPLACE 1 2 FORCE",
            "REBALANCE",
            "WEIGHT 1 200",
            "ZONE 1 rack-1",
            "REPLICAS 3",
            "RATE 65536",
            "PAUSE",
            "RESUME",
            "ABORT DRYRUN",
        ];
        for line in valid {
            assert_eq!(arguments(&parsed(line.split(' ')).unwrap()).join(" "), line);
        }
        let odd = ["-1", "4294967296", "99999999999999999999", "1.5MiB", "é", "a:", ":0", "MAP"];
        let pool: Vec<_> = valid.iter().flat_map(|line| line.split(' ')).chain(odd).collect();
        let (mut state, mut accepted) = (1, 0);
        let mut below = |bound: usize| splitmix::next(&mut state) as usize % bound;
        for _ in 0..20_000 {
            let mut words: Vec<_> = valid[below(valid.len())].split(' ').collect();
            words.insert(below(words.len() + 1), pool[below(pool.len())]);
            if below(2) == 0 {
                words.remove(below(words.len()));
            }
            let Ok(request) = parsed(words) else { continue };
            let again = parsed(arguments(&request).iter().map(String::as_str)).unwrap();
            assert_eq!((again.change, again.is_dry_run), (request.change, request.is_dry_run));
            accepted += 1;
        }
        assert!(accepted > 1_000, "{accepted}");
    }

    #[test]
    fn an_option_of_another_request_is_an_error() {
        for line in ["ADD 1 NOW", "REMOVE 1 FORCE", "ADD", "REBALANCE 1", "STATUS DRYRUN"] {
            assert!(parsed(line.split(' ')).is_err(), "{line}");
        }
    }
}

//! Batching changes no result: the clock, expirations and other clients behave as without it.

use bytes::Bytes;
use futures::future::join_all;
use simpledynamo_actors::{
    execution::{Connection, Executor},
    harness::{Config, Failure, Sim, ms},
    settings::Replication,
};
use simpledynamo_data::{
    dispatch::table,
    exec_arguments,
    frame::Frame,
    value::{Key, database::Database, field_expiry::Expiration, key_groups::KeyGroups},
};
use simpledynamo_protocol::{
    execution::{DataCommand, ParseOptions, pipeline::Work},
    ring::NodeId,
};
use std::{cell::Cell, future::poll_fn, rc::Rc};
use tokio::{sync::broadcast::Receiver, task::spawn_local, time::sleep};

const NODE: NodeId = NodeId(5554);
const PEER: NodeId = NodeId(5556);
const STRATEGIES: [Replication; 2] = [Replication::Quorum, Replication::Chain];

type Args = Vec<Bytes>;

/// The clock of a simulation has whole milliseconds, so a write takes at least one.
fn start(replication: Replication) -> Result<Sim, Failure> {
    let groups = KeyGroups::new(vec!["group:".to_owned()]).unwrap();
    let mut t = Config { replication, groups, sync: ms(1)..ms(2), ..Config::new(1) }.start();
    t.advance(ms(2_000))?;
    Ok(t)
}

fn words(line: &str) -> Args {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

fn script(text: &'static str, keys: &str) -> Args {
    let keys = words(keys);
    [vec!["EVAL".into(), text.into(), keys.len().to_string().into()], keys].concat()
}

/// Pipelines commands, none of which may fail.
async fn send(executor: &Executor, commands: Vec<Args>) -> Vec<Frame> {
    let mut connection = Connection::new(executor.clone());
    for args in commands {
        let options = ParseOptions {
            database: Database::ZERO,
            context: executor.context(),
            seed: &|| 0,
            fits_request: true,
            has_events: false,
            watches_tombstone: false,
        };
        let command = DataCommand::parse(table::find(&args[0]).unwrap(), args.into(), &options);
        connection.push(Work::Data(command.unwrap()), None, ());
    }
    let mut outcomes = Vec::new();
    while !connection.pipeline.is_empty() {
        let mut collect = |outcome, _| {
            outcomes.push(outcome);
            true
        };
        poll_fn(|cx| connection.poll(cx, &mut collect)).await;
    }
    let replies = Vec::from_iter(outcomes.into_iter().map(Result::unwrap));
    assert!(!replies.iter().any(|it| matches!(it, Frame::Error(_))), "{replies:?}");
    replies
}

/// Sends pipelines at the same time, and returns the replies of all.
fn ask(t: &mut Sim, node: NodeId, pipelines: Vec<Vec<Args>>) -> Result<Vec<Frame>, Failure> {
    let executor = t.executor(node).unwrap();
    t.inside(node, |_| async move {
        Some(join_all(pipelines.into_iter().map(|it| send(&executor, it))).await.concat())
    })
}

fn route_commands(t: &mut Sim, node: NodeId, route: &'static str) -> Result<u64, Failure> {
    t.inside(node, |it| async move { Some(it.metrics.routes.counts().find(|it| it.0 == route)?.1) })
}

#[test]
fn scripts_that_follow_each_other_see_rising_microseconds() -> Result<(), Failure> {
    const STAMP: &str = "local now = redis.call('TIME')
        return redis.call('RPUSH', KEYS[1], string.format('%d%06d', now[1], now[2]))";
    for replication in STRATEGIES {
        let mut t = start(replication)?;
        for key in ["plain", "group:member"] {
            let stamp = || script(STAMP, key);
            let multi = || exec_arguments(&[], &[stamp(), stamp()]);
            for node in [NODE, PEER] {
                ask(&mut t, node, vec![vec![stamp()]; 10])?;
                ask(&mut t, node, vec![vec![multi()]; 5])?;
                ask(
                    &mut t,
                    node,
                    vec![vec![stamp(), multi(), stamp(), multi(), stamp(), stamp()]; 2],
                )?;
            }
            let list = ask(&mut t, NODE, vec![vec![words(&format!("LRANGE {key} 0 -1"))]])?;
            let text = |it| if let Frame::Bulk(text) = it { text } else { panic!("{it:?}") };
            let times = Vec::from_iter(list[0].clone().into_parts().unwrap().into_iter().map(text));
            assert_eq!(times.len(), 72);
            assert!(times.is_sorted_by(|a, b| a < b), "{replication:?}, {key}: {times:?}");
        }
    }
    Ok(())
}

#[test]
fn every_client_gets_its_turn_beside_pipelines() -> Result<(), Failure> {
    for replication in STRATEGIES {
        let mut t = start(replication)?;
        let is_stopped = Rc::new(Cell::new(false));
        for writer in 0..4 {
            let (executor, is_stopped) = (t.executor(NODE).unwrap(), Rc::clone(&is_stopped));
            let pair = [words("INCR hits"), words("INCR all"), words(&format!("INCR own{writer}"))];
            let count = async move {
                while !is_stopped.get() {
                    send(&executor, pair.iter().cycle().take(9).cloned().collect()).await;
                }
            };
            t.inside(NODE, |_| async move {
                spawn_local(count);
                Some(())
            })?;
        }
        for node in [NODE, PEER] {
            for (lines, limit) in [
                ("GET hits", 300),
                ("TTL hits", 300),
                ("MGET hits other", 300),
                ("GET a;GET hits;GET b", 300),
                ("MGET hits all", 1_000),
                ("INCR hits", 1_000),
                ("COPY hits copy REPLACE", 1_000),
            ] {
                let runs = route_commands(&mut t, NODE, "run")?;
                t.advance(ms(30))?;
                while route_commands(&mut t, NODE, "run")? == runs {
                    t.advance(ms(30))?;
                }
                let began = t.elapsed();
                ask(&mut t, node, vec![lines.split(';').map(words).collect()])?;
                let took = t.elapsed() - began;
                assert!(took < ms(limit), "{replication:?}: {lines} at {node} took {took:?}");
            }
        }
        is_stopped.set(true);
    }
    Ok(())
}

type Feeds = Vec<Receiver<(Key, Expiration)>>;

fn subscribe(t: &mut Sim, nodes: Vec<NodeId>) -> Result<Feeds, Failure> {
    let feed = |node| t.inside(node, |it| async move { Some(it.expirations.sender.subscribe()) });
    nodes.into_iter().map(feed).collect()
}

/// The sorted keys that any node has reported since the last call.
fn reported(feeds: &mut Feeds) -> Vec<String> {
    let all = feeds.iter_mut().flat_map(|feed| std::iter::from_fn(|| feed.try_recv().ok()));
    let mut keys = Vec::from_iter(all.map(|(key, _)| key.to_string()));
    keys.sort();
    keys
}

/// The commands arrive just after the expiry, and so before the sweep.
#[test]
fn each_route_reports_an_expired_key_once() -> Result<(), Failure> {
    const FORMS: [&str; 10] = [
        "GET #",
        "SET # new",
        "INCR #",
        "DEL #",
        "GET #;INCR lookups",
        "GET #;SET # new",
        "MSET # new other new",
        "MGET # other",
        "RENAMENX present #;RENAME # present",
        "SUNIONSTORE # none",
    ];
    for replication in STRATEGIES {
        let mut t = start(replication)?;
        let ids = t.ids();
        let mut feeds = subscribe(&mut t, ids)?;
        ask(&mut t, NODE, vec![vec![words("SET present 1")]])?;
        let prefixes = ["plain:", "group:"].into_iter();
        for (number, (prefix, form)) in
            prefixes.flat_map(|it| FORMS.map(|form| (it, form))).enumerate()
        {
            for is_pipelined in [false, true] {
                let keys =
                    Vec::from_iter((0..5).map(|it| format!("{prefix}{number}{is_pipelined}{it}")));
                let on =
                    |key: &String| Vec::from_iter(form.replace('#', key).split(';').map(words));
                let mut pipelines = Vec::from_iter(keys.iter().map(on));
                if is_pipelined || form.contains("present") {
                    pipelines = vec![pipelines.concat()];
                }
                let executor = t.executor(NODE).unwrap();
                let at = t.inside(NODE, |_| async move { Some(executor.clock().wall() + 60) })?;
                let sets = keys.iter().map(|key| vec![words(&format!("SET {key} old PXAT {at}"))]);
                let sets = Vec::from_iter(sets);
                let executor = t.executor(NODE).unwrap();
                t.inside(NODE, |_| async move {
                    join_all(sets.into_iter().map(|it| send(&executor, it))).await;
                    sleep(ms(at - executor.clock().wall())).await;
                    Some(join_all(pipelines.into_iter().map(|it| send(&executor, it))).await)
                })?;
                t.advance(ms(60))?;
                assert_eq!(reported(&mut feeds), keys, "{replication:?}: {form}");
            }
        }
        for route in ["single", "key_batch", "snapshot", "batch", "run"] {
            assert!(route_commands(&mut t, NODE, route)? > 0, "{route}");
        }
        t.advance(ms(5_000))?;
        assert_eq!(reported(&mut feeds), [""; 0]);
    }
    Ok(())
}

#[test]
fn a_dead_replica_delays_expirations_by_seconds_and_repeats_none() -> Result<(), Failure> {
    for replication in STRATEGIES {
        let mut t = start(replication)?;
        let mut keys = Vec::from_iter((10..40).map(|it| it.to_string()));
        keys.push("group:member".to_owned());
        let ring = t.ring();
        let dead = ring.locate_client_key(&"group:member".into()).replicas[0];
        assert!(
            keys.iter()
                .filter(|it| ring.locate_client_key(&it.as_str().into()).replicas[0] == dead)
                .count()
                > 1
        );
        let live = Vec::from_iter(t.ids().into_iter().filter(|it| *it != dead));
        let sets = keys.iter().map(|key| vec![words(&format!("SET {key} old PX 500"))]);
        ask(&mut t, live[0], sets.collect())?;
        t.advance(ms(100))?;
        let mut feeds = subscribe(&mut t, live.clone())?;
        t.crash(dead);
        t.advance(ms(4_000))?;
        assert_eq!(reported(&mut feeds), keys, "{replication:?}");

        // Pipelines take no run beside a silent peer.
        let increments = (0..8).map(|it| words(&format!("INCR counter{it}")));
        ask(&mut t, live[0], vec![increments.collect()])?;
        assert_eq!(route_commands(&mut t, live[0], "run")?, 0);

        t.restart(dead).keep_disk();
        t.advance(ms(1))?;
        feeds.extend(subscribe(&mut t, vec![dead])?);
        t.advance(ms(5_000))?;
        assert_eq!(reported(&mut feeds), [""; 0], "{replication:?}");
    }
    Ok(())
}

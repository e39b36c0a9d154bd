//! Pipelines on several keys, on real processes.

use crate::support::{LocalNodes, NIL, RespConnection, until, until_some};
use nix::{
    sys::{
        signal::Signal,
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};

fn pipeline(client: &mut RespConnection, commands: &[String]) -> Vec<Vec<String>> {
    let first = client.inline(&commands.join("\r\n"));
    [first].into_iter().chain(commands[1..].iter().map(|_| client.reply())).collect()
}

fn micros(time: &[String]) -> u64 {
    time[0].parse::<u64>().unwrap() * 1_000_000 + time[1].parse::<u64>().unwrap()
}

#[test]
fn each_command_of_a_batch_has_its_own_reply() {
    let nodes = LocalNodes::new(&["1", "2", "3"], "quorum").started();
    let mut client = nodes.client("1");
    until("the nodes know their versions", || client.ask("EXISTS ") == ":0");
    let commands = "SET @a x|INCR @a|RPUSH @l 1 2|SETNX @a y|LPOP @a|LPOP @l|SETEX @b 99 5|INCR @b|GET @a|GET @b|\
        GET @none|GET @l|GET @a|GET @b|GET @a|GET @b|GET @a|DEL @a|MOVE @b 1|EXISTS @b|LLEN @l|TYPE @a";
    let on = |prefix| Vec::from_iter(commands.split('|').map(|it| it.replace('@', prefix)));
    let singly: Vec<_> = on("s").iter().map(|command| client.lines(command)).collect();
    assert_eq!(pipeline(&mut client, &on("p")), singly);
    let script =
        |key| format!("EVAL \"redis.call('incr', KEYS[1]) return redis.call('time')\" 1 {key}");
    // A batch has one clock reading, to which each script adds a microsecond. A stall can split it.
    until("the scripts share a batch", || {
        let times = pipeline(&mut client, &Vec::from_iter((0..16).map(script)));
        times.windows(2).all(|it| micros(&it[0]) + 1 == micros(&it[1]))
    });
}

#[test]
#[ignore = "long tier"]
fn a_killed_node_leaves_a_prefix_of_a_pipeline() {
    const FIRST_PART: usize = 4_000;
    const KEYS: usize = FIRST_PART + 1_000;
    for replication in ["quorum", "chain"] {
        let mut nodes = LocalNodes::new(&["1", "2", "3"], replication).started();
        let mut writer = nodes.client("1");
        let mut reader = nodes.client("2");
        let sets: Vec<_> = (0..FIRST_PART).map(|key| format!("SET {key} 1")).collect();
        assert_eq!(writer.inline(&sets.join("\r\n")), ["+OK"]);
        until("a part is applied", || reader.ask("GET 200") == "1");
        // Node 1 completes no write without its peers. It therefore dies with unfinished writes,
        // even if it has finished the first part.
        for peer in ["2", "3"] {
            nodes.signal(peer, Signal::SIGSTOP);
            let pid = Pid::from_raw(nodes.pid(peer).try_into().unwrap());
            let status = waitpid(pid, Some(WaitPidFlag::WUNTRACED));
            assert_eq!(status, Ok(WaitStatus::Stopped(pid, Signal::SIGSTOP)));
        }
        for key in FIRST_PART..KEYS {
            writer.send(&["SET", &key.to_string(), "1"]).unwrap();
        }
        until("a write is in flight", || nodes.metric("1", "dynamo_requests_in_flight") > 0);
        nodes.kill("1");
        for peer in ["2", "3"] {
            nodes.signal(peer, Signal::SIGCONT);
        }
        let keys: String = (0..KEYS).map(|key| format!(" {key}")).collect();
        let values = until_some("the keys are readable", || {
            Some(reader.lines(&format!("MGET{keys}"))).filter(|it| it.len() == KEYS)
        });
        let applied = values.iter().take_while(|value| *value == "1").count();
        assert!((201..KEYS).contains(&applied), "{replication}: {applied} writes are applied");
        assert!(values[applied..].iter().all(|it| it == NIL), "{replication}: a gap at {applied}");
    }
}

#[test]
#[ignore = "long tier"]
fn a_key_without_a_quorum_locks_no_other_key_of_its_pipeline() {
    let mut nodes = LocalNodes::new(&["1", "2", "3", "4", "5"], "quorum").started();
    let mut client = nodes.client("1");
    until("the nodes know their versions", || client.ask("EXISTS ") == ":0");
    let replicas =
        |client: &mut RespConnection, key: &str| client.lines(&format!("DYNAMO WHERE {key}"));
    // The smallest key is the primary key of a batch.
    let dead =
        Vec::from_iter(replicas(&mut client, "a").into_iter().filter(|it| it != ":1").take(2));
    let keys = (0..).map(|number| format!("k{number}"));
    let healthy = keys.filter(|key| !dead.iter().all(|it| replicas(&mut client, key).contains(it)));
    let commands = Vec::from_iter(
        ["a".to_owned()].into_iter().chain(healthy.take(6)).map(|key| format!("SET {key} 1")),
    );
    dead.iter().for_each(|id| nodes.kill(&id[1..]));
    let replies = pipeline(&mut client, &commands).concat();
    assert!(replies[0].starts_with("-NOQUORUM") && replies[1..] == ["+OK"; 6], "{replies:?}");
}

#[test]
fn transactions_and_scripts_share_a_batch_and_publish_their_events_in_order() {
    let nodes = LocalNodes::new(&["1", "2", "3"], "quorum").started();
    let mut client = nodes.client("1");
    until("the nodes know their versions", || client.ask("EXISTS ") == ":0");
    assert_eq!(client.ask("CONFIG SET notify-keyspace-events K$g"), "+OK");
    let mut subscriber = nodes.client("1");
    subscriber.lines("PSUBSCRIBE *");
    let time = "EVAL \"return redis.call('time')\" 1 t";
    let commands = format!(
        "{time}|MULTI|INCR @a|PEXPIRE @a 9999999|EXEC|MSET @b 1 @c 2|DEL @b x|SETNX @d 1|\
        MGET @b @c|{time}"
    );
    // A stall of the host ends a batch early. The replies and events must be right even then.
    let mut round = 0_u32;
    until("a batch, which has one clock reading", || {
        round += 1;
        let commands = commands.split('|').map(|it| it.replace('@', &round.to_string()));
        let replies = pipeline(&mut client, &Vec::from_iter(commands));
        assert_eq!(replies[4..9].concat(), [":1", ":1", "+OK", ":1", ":1", NIL, "2"]);
        for event in ["a incrby", "a expire", "b set", "c set", "b del", "d set"] {
            assert_eq!(subscriber.reply()[2..].join(" "), format!("__keyspace@0__:{round}{event}"));
        }
        micros(&replies[0]) + 1 == micros(&replies[9])
    });
}

//! Pub/sub counts, `CLIENT LIST`, `CLIENT KILL` and `CLIENT TRACKING` across real nodes.

use crate::support::{LocalNodes, RespConnection, strategy_tests, until};
use std::time::{Duration, Instant};

const IDS: [&str; 3] = ["1", "2", "3"];
/// The leaves of an invalidation of all keys.
const FLUSH: [&str; 2] = ["invalidate", "_"];

fn start(replication: &str) -> (LocalNodes, [RespConnection; 3]) {
    let mut nodes = LocalNodes::new(&IDS, replication);
    IDS.into_iter().for_each(|id| nodes.start(id));
    let clients = IDS.map(|id| nodes.client(id));
    (nodes, clients)
}

/// Repeats a query, because a peer that stalls is left out of a result.
fn await_reply(client: &mut RespConnection, command: &str, reply: &[&str]) {
    until(command, || client.inline(command) == reply);
}

#[test]
fn counts_and_client_commands_cover_all_nodes() {
    let (mut nodes, [mut me, mut second, mut third]) = start("quorum");
    let ids =
        [&mut me, &mut second, &mut third].map(|client| client.inline("CLIENT ID")[0].split_off(1));
    assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2]);
    for command in ["SUBSCRIBE news", "PSUBSCRIBE n*", "SSUBSCRIBE shard"] {
        second.inline(command);
        third.inline(command);
    }
    third.inline("SUBSCRIBE other");
    await_reply(
        &mut me,
        "PUBSUB NUMSUB news none other",
        &["news", ":2", "none", ":0", "other", ":1"],
    );
    await_reply(&mut me, "PUBSUB SHARDNUMSUB shard", &["shard", ":2"]);
    await_reply(&mut me, "PUBSUB CHANNELS", &["news", "other"]);
    await_reply(&mut me, "PUBSUB CHANNELS o*", &["other"]);
    await_reply(&mut me, "PUBSUB SHARDCHANNELS", &["shard"]);
    await_reply(&mut me, "PUBSUB NUMPAT", &[":1"]);
    await_reply(&mut me, "PUBLISH news m", &[":4"]);
    await_reply(&mut me, "SPUBLISH shard m", &[":2"]);
    until("the count in a transaction", || {
        me.inline("MULTI\r\nPUBLISH news m\r\nPING\r\nEXEC");
        [me.reply(), me.reply(), me.reply()][2] == [":4", "+PONG"]
    });
    until("both subscribers to be listed", || {
        let list = me.inline("CLIENT LIST TYPE pubsub").remove(0);
        ids.each_ref().map(|id| list.contains(&format!("id={id} "))) == [false, true, true]
    });

    let mut ordered = nodes.client("2");
    ordered.inline("SUBSCRIBE counted");
    let pipeline: Vec<_> = (0..1_000).map(|number| format!("PUBLISH counted {number}")).collect();
    me.inline(&pipeline.join("\r\n"));
    (1..1_000).for_each(|_| drop(me.reply()));
    (0..1_000).for_each(|number| assert_eq!(ordered.reply()[2], number.to_string()));

    let mut blocked = nodes.client("3");
    let id = blocked.inline("CLIENT ID\r\nBLPOP empty 0")[0].split_off(1);
    await_reply(&mut me, &format!("CLIENT UNBLOCK {id} ERROR"), &[":1"]);
    assert!(blocked.reply()[0].starts_with("-UNBLOCKED"));
    me.inline(&format!("CLIENT KILL ID {id}"));
    assert!(blocked.reply().is_empty());

    nodes.kill("3");
    await_reply(&mut me, "PUBLISH news m", &[":2"]);
    nodes.start("3");
    let mut returned = nodes.client("3");
    assert!(!ids.contains(&returned.inline("CLIENT ID")[0].split_off(1)));
    returned.inline("SUBSCRIBE news");
    await_reply(&mut me, "PUBLISH news m", &[":3"]);
}

fn tracking_client(nodes: &LocalNodes, id: &str) -> RespConnection {
    let mut client = nodes.client(id);
    client.inline("HELLO 3");
    assert_eq!(client.inline("CLIENT TRACKING ON"), ["+OK"]);
    client
}

/// Reads a key, and skips the invalidations before the reply.
fn cache(client: &mut RespConnection, key: &str) {
    let mut reply = client.inline(&format!("EXISTS {key}"));
    while reply[0] == "invalidate" {
        reply = client.reply();
    }
}

/// Caches a key, runs the commands, and waits for the key's invalidation. A stall of the host causes
/// a flush, and the trial is then repeated with another key.
fn await_invalidation(
    reader: &mut RespConnection,
    writer: &mut RespConnection,
    before: &str,
    after: &str,
) {
    let mut trial = 0;
    until(after, || {
        trial += 1;
        let key = format!("k{trial}");
        let mut run = |commands: &str| {
            for command in commands.split_terminator(';') {
                let reply = writer.inline(&command.replace("KEY", &key));
                assert!(!reply[0].starts_with("-ERR"), "{command}: {reply:?}");
            }
        };
        run("DEL KEY");
        // A key that expires before it is cached gets no invalidation, so each trial has more time.
        let lifetime = Duration::from_millis(700 * trial);
        let began = Instant::now();
        run(&before.replace("MILLIS", &lifetime.as_millis().to_string()));
        cache(reader, &key);
        if before.contains("MILLIS") && began.elapsed() > lifetime * 9 / 10 {
            return false;
        }
        run(after);
        let push = reader.reply();
        assert!(!push.is_empty(), "no invalidation after {after}");
        push == ["invalidate", &key]
    });
}

fn check_invalidation(replication: &str) {
    let (nodes, [_, mut writer, _]) = start(replication);
    let mut reader = tracking_client(&nodes, "1");
    for (before, after) in [
        ("", "SET KEY 1"),
        ("SET KEY 1", "MSET other 1 KEY 2"),
        ("SET KEY 1", "MULTI;INCR KEY;INCR other;EXEC"),
        ("", "EVAL \"return redis.call('set', 'KEY', 1)\" 0"),
        ("RPUSH KEY a", "BLPOP KEY 0"),
        ("SET KEY 1", "RENAME KEY other"),
        // The sweep never finds this expiry, because the hash keeps a field.
        ("HSET KEY a 1 b 2;HPEXPIRE KEY MILLIS FIELDS 1 a", ""),
        ("SET KEY 1 PX MILLIS", ""),
    ] {
        await_invalidation(&mut reader, &mut writer, before, after);
    }
    assert_eq!(writer.inline("FLUSHALL"), ["+OK"]);
    until("a flush", || reader.reply() == FLUSH);
}

strategy_tests!(writes_through_another_node_invalidate, check_invalidation, quick, long);

#[test]
fn tracking_flushes_for_a_dead_node_and_goes_on_without_it() {
    let (mut nodes, [_, mut writer, _]) = start("quorum");
    let mut reader = tracking_client(&nodes, "1");
    await_invalidation(&mut reader, &mut writer, "", "SET KEY 1");
    nodes.kill("3");
    until("a flush", || reader.reply() == FLUSH);
    await_invalidation(&mut reader, &mut writer, "", "SET KEY 1");
    nodes.start("3");
    until("another flush", || reader.reply() == FLUSH);
}

#[test]
fn invalidations_are_redirected_to_another_node() {
    let (_nodes, [mut reader, mut listener, mut writer]) = start("quorum");
    let id = listener.inline("CLIENT ID")[0].split_off(1);
    listener.inline("SUBSCRIBE __redis__:invalidate");
    await_reply(
        &mut reader,
        &format!("CLIENT TRACKING ON BCAST PREFIX a: REDIRECT {id}"),
        &["+OK"],
    );
    until("an invalidation", || {
        writer.inline("MSET b:1 x a:1 x");
        listener.reply() == ["message", "__redis__:invalidate", "a:1"]
    });
}

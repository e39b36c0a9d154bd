//! Users, pub/sub, tracking, blocking pops, discovery and backups in a cluster that grows and shrinks.

use crate::{
    snapshot_backups::{Load, LoadGuard, check, start_and_fill},
    support::{LocalNodes, RespConnection, free_ports, until},
};
use nix::sys::signal::Signal;
use std::{collections::BTreeSet, fs, thread};

const FOUNDERS: [&str; 3] = ["1", "2", "3"];
/// Enough keys that some are in ranges that move.
const WATCHED: usize = 16;

/// Clients of one node that stay connected while the ring changes.
struct Listeners {
    subscriber: RespConnection,
    /// Reads keys, and has their invalidations redirected to `invalidated`.
    tracker: RespConnection,
    invalidated: RespConnection,
    popper: RespConnection,
    queue: String,
}

impl Listeners {
    fn at(nodes: &LocalNodes, id: &str) -> Listeners {
        let [mut subscriber, mut tracker, mut invalidated, popper] =
            [id; 4].map(|id| nodes.connect(id));
        subscriber.ok(&format!("SUBSCRIBE queue{id}"));
        tracker.ok(&format!("CLIENT TRACKING ON REDIRECT {}", &invalidated.ask("CLIENT ID")[1..]));
        invalidated.ok("SUBSCRIBE __redis__:invalidate");
        let queue = format!("queue{id}");
        let mut listeners = Listeners { subscriber, tracker, invalidated, popper, queue };
        listeners.wait();
        listeners
    }

    fn wait(&mut self) {
        self.popper.send(&["BLPOP", &self.queue, "0"]).unwrap();
    }

    /// Discards the invalidations that have been sent so far, and returns their number.
    fn drain_invalidations(&mut self) -> usize {
        self.invalidated.send(&["PING"]).unwrap();
        std::iter::repeat_with(|| self.invalidated.reply()).take_while(|it| it[0] != "pong").count()
    }

    /// Checks that each client hears of what `writer` does at another node.
    fn check(&mut self, writer: &mut RespConnection) {
        let queue = self.queue.clone();
        writer.ok(&format!("PUBLISH {queue} hello"));
        assert_eq!(self.subscriber.reply(), ["message", &queue, "hello"]);
        writer.ok(&format!("RPUSH {queue} job"));
        assert_eq!(self.popper.reply(), [&queue, "job"]);
        self.wait();
        // A flush is correct too, but proves nothing about the feeds.
        until("an invalidation of each key", || {
            let mut cached = BTreeSet::from_iter((0..WATCHED).map(|key| format!("cached{key}")));
            self.drain_invalidations();
            cached.iter().for_each(|key| self.tracker.ok(&format!("GET {key}")));
            // A new ring map invalidates keys too. They are no longer tracked when they are written.
            if self.drain_invalidations() > 0 {
                return false;
            }
            cached.iter().for_each(|key| writer.ok(&format!("SET {key} v")));
            while !cached.is_empty() {
                let message = self.invalidated.reply();
                if !message[2].starts_with("cached") {
                    return false;
                }
                cached.retain(|key| !message.contains(key));
            }
            true
        });
    }
}

fn back_up(nodes: &LocalNodes, target: &LocalNodes, what: &str) {
    nodes.run("backup all.rdb").unwrap();
    check(target, &fs::read(nodes.path("all.rdb")).unwrap(), what);
}

fn is_at_rest(nodes: &LocalNodes) -> bool {
    let moving =
        |phase| nodes.metric("1", &format!("dynamo_ring_ranges_moving{{phase=\"{phase}\"}}"));
    ["planned", "copying", "joint"].map(moving) == [0; 3]
}

/// Makes a change. Takes backups and checks the listeners while it is slow, while it is fast, and
/// after it.
fn check_change(
    nodes: &LocalNodes,
    change: &str,
    target: &LocalNodes,
    listeners: &mut [Listeners],
) {
    let mut check_all = |moment| {
        back_up(nodes, target, &format!("{change}, {moment}"));
        let writers = ["4", "1"].map(|id| nodes.connect(id));
        listeners.iter_mut().zip(writers).for_each(|(it, mut writer)| it.check(&mut writer));
    };
    nodes.run("ring rate 64KiB --yes").unwrap();
    nodes.run(&format!("ring {change} --yes")).unwrap();
    until("the first move", || !is_at_rest(nodes));
    check_all("slow");
    nodes.run("ring rate 1GiB --yes").unwrap();
    check_all("fast");
    nodes.until("ring status", |_| is_at_rest(nodes));
    check_all("after");
}

/// A revocation at one node holds at another one that is paused meanwhile.
fn check_revocation(nodes: &LocalNodes, writer: &str, paused: &str) {
    nodes.connect(writer).ok("ACL SETUSER app on >secret ~* +@all");
    assert_eq!(nodes.connect(paused).ask("AUTH app secret"), "+OK");
    let mut client = nodes.connect(paused);
    nodes.signal(paused, Signal::SIGSTOP);
    nodes.connect(writer).ok("ACL SETUSER app off");
    client.send(&["AUTH", "app", "secret"]).unwrap();
    nodes.signal(paused, Signal::SIGCONT);
    assert!(client.reply()[0].starts_with("-WRONGPASS"));
}

/// The ids of the other nodes that a node names as Sentinels.
fn sentinels(nodes: &LocalNodes, id: &str) -> Vec<String> {
    let fields = nodes.connect(id).lines("SENTINEL SENTINELS any");
    let mut ids =
        Vec::from_iter(fields.chunks(2).filter(|it| it[0] == "name").map(|it| it[1].clone()));
    ids.sort();
    ids
}

#[test]
#[ignore = "long tier"]
fn features_keep_working_while_the_ring_grows_and_shrinks() {
    let (mut nodes, target) = (LocalNodes::new(&FOUNDERS, "quorum"), LocalNodes::single(""));
    let mut cluster_ports = Vec::from(FOUNDERS.map(|id| nodes.add_cluster_port(id)));
    start_and_fill(&mut nodes, &FOUNDERS);
    nodes.connect("1").ok("ACL SETUSER early on >secret ~* +@all");
    let mut listeners = vec![Listeners::at(&nodes, "1")];

    let (addresses, port) = (nodes.new_addresses("4"), free_ports(1)[0]);
    nodes.start_with("4", &format!("--join {addresses} --cluster 127.0.0.1:{port}"));
    cluster_ports.push(port);
    until("the newcomer's first login", || {
        let reply = nodes.connect("4").ask("AUTH early secret");
        assert!(reply == "+OK" || reply.starts_with("-NOQUORUM"), "{reply}");
        reply == "+OK"
    });
    nodes.until("status", |text| text.contains("healthy: ") && text.contains("4 of 4 nodes"));
    listeners.push(Listeners::at(&nodes, "4"));
    assert_eq!(sentinels(&nodes, "1"), ["2", "3", "4"]);
    // A node does not count the clients of a peer that is slow to answer, although they are killed.
    until("the kill of a newcomer's client", || {
        let mut client = nodes.connect("4");
        let kill = format!("CLIENT KILL ID {}", &client.ask("CLIENT ID")[1..]);
        nodes.connect("2").ask(&kill) == ":1" && client.receive().is_err()
    });
    check_revocation(&nodes, "1", "4");

    let mut sentinel_client = nodes.connect("2");
    let (load, ports) = (&Load::default(), &["1", "3", "4"].map(|id| nodes.client_port(id)));
    thread::scope(|scope| {
        let _guard = LoadGuard(load);
        scope.spawn(move || load.run(ports, 0));
        load.wait_for_progress();
        check_change(&nodes, "add 4", &target, &mut listeners);
        assert!(nodes.metric("4", "dynamo_ring_copied_bytes_total") > 0);
        let ballast = |port| RespConnection::to(port).lines("KEYS ballast*").len();
        until("each node lists a part of the keys, and each key is listed once", || {
            let listed = Vec::from_iter(cluster_ports.iter().copied().map(ballast));
            listed.iter().sum::<usize>() == ballast(ports[0]) && !listed.contains(&0)
        });

        sentinel_client.ok("ROLE");
        check_change(&nodes, "remove 2", &target, &mut listeners);
    });

    assert!(sentinel_client.receive().is_err(), "a drained node sends such clients away");
    assert_eq!(sentinels(&nodes, "1"), ["3", "4"]);
    assert!(
        !RespConnection::to(cluster_ports[0]).ask("CLUSTER NODES").contains(&format!("{:040}", 2))
    );
    until("the removal", || nodes.connect("1").ask("INFO replication").contains("ring_nodes:3"));
    nodes.until("status", |text| text.contains("healthy: ") && text.contains("3 of 3 nodes"));
    check_revocation(&nodes, "4", "3");

    let mut client = nodes.connect("4");
    until("an exact count", || {
        client.ask("DBSIZE") == format!(":{}", client.lines("KEYS *").len())
    });
    nodes.run("backup all.rdb --no-snapshot").unwrap();
    check(&target, &fs::read(nodes.path("all.rdb")).unwrap(), "without a snapshot");
    let restored = target.connect("1").ask("DBSIZE");
    assert_eq!(restored, client.ask("DBSIZE"), "a reserved key is in the backup");
}

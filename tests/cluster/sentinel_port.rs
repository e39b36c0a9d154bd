//! The Sentinel port, with the steps of Jedis, Redisson and StackExchange.Redis.

use crate::{
    failover::{ask, connect_from},
    support::{LocalNodes, RespConnection, until, until_some},
};
use nix::sys::signal::Signal;

const IDS: [&str; 3] = ["1", "2", "3"];
const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";

/// Returns the nodes, their Sentinel ports, and for each node a host whose master it is.
fn start() -> (LocalNodes, [u16; 3], [u8; 3]) {
    let nodes = LocalNodes::new(&IDS, "quorum");
    let ports = IDS.map(|id| nodes.add_port(id, "sentinel"));
    let nodes = nodes.started();
    let hosts = until_some("all Sentinels to agree, and to use all nodes", || {
        let masters = |port| Vec::from_iter((2..20).map(|host| master(host, port)));
        let named = ports.map(masters);
        let host_of = |id| {
            let at = named[0].iter().position(|it| *it == Some(nodes.client_port(id)))?;
            Some(at as u8 + 2)
        };
        let hosts = [host_of("1")?, host_of("2")?, host_of("3")?];
        named.iter().all(|it| *it == named[0] && !it.contains(&None)).then_some(hosts)
    });
    (nodes, ports, hosts)
}

fn master(host: u8, port: u16) -> Option<u16> {
    connect_from(host, port).inline(ASK).get(1)?.parse().ok()
}

/// Skips the events that a stall of a node may cause.
#[track_caller]
fn await_switch(subscriber: &mut RespConnection, from: u16, to: u16) {
    let event = format!("mymaster 127.0.0.1 {from} 127.0.0.1 {to}");
    until(&event, || {
        let message = subscriber.reply();
        let is_event = |it: &String| ["+sdown", "+switch-master"].contains(&it.as_str());
        assert!(message.iter().any(is_event), "{message:?}");
        message.last() == Some(&event)
    });
}

#[test]
fn subscribers_learn_when_a_node_dies_and_keep_their_master_when_it_returns() {
    let (mut nodes, ports, hosts) = start();
    let [first, _, third] = IDS.map(|id| nodes.client_port(id));
    let [mut early, mut late, mut node_redis, mut bystander] =
        [hosts[2], hosts[2], hosts[2], hosts[0]].map(|host| connect_from(host, ports[0]));
    early.ok("SUBSCRIBE +switch-master");
    node_redis.ok("PSUBSCRIBE [-+]sdown");
    until("an answer", || late.inline(ASK).get(1) == Some(&third.to_string()));
    bystander.ok("PSUBSCRIBE *");
    assert_eq!(ask(first, "PUBLISH news text"), [":0"]);

    nodes.kill("3");
    let next = until_some("the survivors to agree", || {
        let next = master(hosts[2], ports[0]).filter(|port| *port != third);
        next.filter(|_| master(hosts[2], ports[1]) == next)
    });
    await_switch(&mut early, third, next);
    await_switch(&mut bystander, third, first);
    let down = format!("master mymaster 127.0.0.1 {third}");
    until(&down, || node_redis.reply().last() == Some(&down));
    late.ok("SUBSCRIBE +switch-master");
    await_switch(&mut late, third, next);

    nodes.start("3");
    until("the node listens", || RespConnection::try_to(ports[2]).is_ok());
    for port in [ports[2], ports[0], ports[1]] {
        assert_eq!(until_some("an answer", || master(hosts[2], port)), next);
    }
    // Only a Sentinel that counts the node as live again can name it after the next death.
    let (survivor, dead) = if next == first { (1, "1") } else { (0, "2") };
    until("the return is known", || {
        ask(ports[survivor], "SENTINEL CKQUORUM mymaster")[0].contains("OK 3")
    });
    assert_eq!(master(hosts[2], ports[survivor]), Some(next));
    nodes.kill(dead);
    for port in [ports[2], ports[survivor]] {
        until("the host moves", || master(hosts[2], port) == Some(third));
    }
}

#[test]
fn a_master_that_resumes_after_a_pause_names_its_successor_at_once() {
    let (nodes, ports, hosts) = start();
    let third = nodes.client_port("3");
    let mut client = connect_from(hosts[2], ports[2]);
    client.ok("PING");
    nodes.signal("3", Signal::SIGSTOP);
    let next = until_some("the others to agree", || {
        let next = master(hosts[2], ports[0]).filter(|port| *port != third);
        next.filter(|_| master(hosts[2], ports[1]) == next)
    });
    client.send(&Vec::from_iter(ASK.split(' '))).unwrap();
    nodes.signal("3", Signal::SIGCONT);
    // On a busy host, the node may miss a probe and refuse.
    let first = client.reply().get(1).and_then(|port| port.parse().ok());
    assert_eq!(
        first.unwrap_or_else(|| until_some("an answer", || master(hosts[2], ports[2]))),
        next
    );
}

#[test]
#[ignore = "long tier"]
fn the_port_answers_as_a_sentinel_and_a_cut_off_master_disconnects_its_hosts() {
    let (mut nodes, ports, _) = start();
    let first = nodes.client_port("1");
    assert!(ask(ports[0], "INFO server")[0].contains("redis_mode:sentinel"));
    assert!(ask(first, "INFO server")[0].contains("redis_mode:standalone"));
    assert!(!ask(ports[0], "INFO")[0].contains("role:master"));
    assert_eq!(ask(ports[0], "ROLE"), ["sentinel", "mymaster"]);
    for command in ["GET k", "PUBLISH news text", "MULTI", "CONFIG GET timeout"] {
        assert!(ask(ports[0], command)[0].starts_with("-ERR unknown command"), "{command}");
    }
    assert_eq!(ask(ports[0], "SENTINEL GET-MASTER-ADDR-BY-NAME other"), ["*-1"]);
    assert!(ask(ports[0], "SENTINEL MASTER other")[0].contains("No such master"));
    let others = ask(ports[0], "SENTINEL SENTINELS mymaster");
    assert_eq!(ports.map(|port| others.contains(&port.to_string())), [false, true, true]);
    assert!(others.contains(&ask(ports[1], "SENTINEL MYID")[0]));
    until("a quorum", || {
        ask(ports[0], "SENTINEL CKQUORUM mymaster")[0].starts_with("+OK 3 usable")
    });
    until("INFO to name the master", || {
        let port = master(1, ports[0]).unwrap_or(0);
        let line = format!("name=mymaster,status=ok,address=127.0.0.1:{port},slaves=0,sentinels=3");
        ask(ports[0], "INFO sentinel")[0].contains(&line)
    });

    // Node 1 knows this host only from node 2's referral, which precedes the message.
    let host = (100..200).find(|host| master(*host, ports[1]) == Some(first)).unwrap();
    let [mut referred, mut plain] = [host, 200].map(|host| connect_from(host, first));
    plain.ok("SUBSCRIBE news");
    nodes.connect("2").ok("PUBLISH news text");
    assert_eq!(plain.reply(), ["message", "news", "text"]);
    nodes.kill("2");
    nodes.kill("3");
    until("the referred host to be disconnected", || referred.inline("PING").is_empty());
    assert_eq!(plain.inline("PING"), ["pong", ""]);
    assert_eq!(master(host, ports[0]), None);
}

#[test]
fn a_wildcard_becomes_the_peer_host_at_whichever_address_the_sentinel_is_asked() {
    let mut nodes = LocalNodes::configure(
        &["1"],
        "replicas = 1\nsecret = \"a long enough secret\"\npassword = \"p\"",
    );
    let (sentinel, client) = (nodes.add_port("1", "sentinel"), nodes.client_port("1"));
    nodes.edit(|text| {
        let text = text.replace(&format!("127.0.0.1:{client}"), &format!("0.0.0.0:{client}"));
        text.replace("peer = \"127.0.0.1", "peer = \"127.0.0.2")
    });
    nodes.start("1");
    let address = until_some("a master", || {
        let mut client = RespConnection::try_to(sentinel).ok()?;
        client.inline("AUTH p");
        Some(client.inline(ASK)).filter(|reply| reply.len() == 2)
    });
    assert_eq!(address, ["127.0.0.2", &client.to_string()]);
}

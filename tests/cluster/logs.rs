//! `dynamo logs`, and the log filter of a restarted node.

use crate::support::LocalNodes;
use std::fs;

#[test]
fn lines_are_merged_by_time_and_filtered() {
    let nodes = LocalNodes::configure(&[1, 2, 12], "");
    assert!(nodes.run("logs").unwrap_err().contains("no log can be read in data"));
    let lines = [
        r#"100Z WARN  2 simpledynamo_actors::detector: request 1-7-3 is late"#,
        r#"100200Z DEBUG 1 flow: 1-7-3 client → 1/router SET "a""#,
        r#"200000Z DEBUG 2 flow: 1-7-30,1-7-3 2/coordinator → 12/replica Accept "a" v1"#,
        r#"300000Z DEBUG 1 flow: 1-7-30 1/router → 12/replica Query "\"a\" 1-7-3 2/detector""#,
        r#"400000Z DEBUG 1 flow: - client → "cart/router" ask Add, span 1 (refused: "a")"#,
        r#"500000Z DEBUG 1 flow: 1-7-4 2/replica → 1/router State "\xff\x00db:\x03a""#,
    ];
    let of = |numbers: &[usize]| -> String {
        numbers.iter().map(|at| ["2026-01-31T12:00:00.", lines[*at], "\n"].concat()).collect()
    };
    for (file, numbers) in [("1/log.old", &[1][..]), ("1/log", &[4, 3, 5]), ("2/log", &[0, 2])] {
        let path = nodes.path("data").join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, of(numbers)).unwrap();
    }
    for (filters, numbers) in [
        ("", &[0, 1, 2, 3, 4, 5][..]),
        ("--node 2", &[0, 2, 5]),
        ("--actor router", &[1, 3, 5]),
        ("--actor detector", &[0]),
        ("--actor 2/replica", &[5]),
        ("--actor cart/router", &[4]),
        ("--key a", &[1, 2]),
        ("--key a --db 3", &[5]),
        ("--key cart/router", &[4]),
        ("--request 1-7-3", &[0, 1, 2]),
        ("--request 1-7-3 --node 12", &[2]),
    ] {
        assert_eq!(nodes.run(&format!("logs {filters}")), Ok(of(numbers)), "{filters}");
    }
    for (filters, code) in [("--key b", 1), ("--node 9", 2), ("--request x", 2)] {
        assert_eq!(nodes.output(&format!("logs {filters}")).0, code, "{filters}");
    }
    fs::write(nodes.path("data/2/log"), of(&[2]) + "panicked\x07\n").unwrap();
    assert_eq!(nodes.run("logs"), Ok(of(&[1, 2]) + "2: panicked\\u{7}\n" + &of(&[3, 4, 5])));
}

#[test]
fn a_restarted_node_keeps_its_filter_and_stays_in_the_merged_logs() {
    let mut nodes = LocalNodes::configure(&[1], "replicas = 1");
    nodes.spawn("up", nodes.command("up").env("RUST_LOG", "flow=debug"));
    nodes.await_log("up", "redis-cli");
    nodes.spawn("logs", &mut nodes.command("logs --follow --key greeting"));
    nodes.await_log("logs", "no line matches yet");
    nodes.run("kill 1").unwrap();
    nodes.run("start 1").unwrap();
    nodes.run("set greeting hello").unwrap();
    for name in ["up", "logs"] {
        nodes.await_log(name, "client → 1/router SET \"greeting\"");
    }

    // The filter of `start` overrides that of `up`, and `restart` keeps it.
    nodes.run("kill 1").unwrap();
    assert!(
        nodes.command("start 1").env("RUST_LOG", "flow=trace").output().unwrap().status.success()
    );
    let (code, output) = nodes.output("restart --allow-outage");
    assert!(code == 0 && output.contains("inherits RUST_LOG=flow=trace"), "{output}");
    nodes.run("get greeting").unwrap();
    nodes.await_log("logs", "client → 1/router GET \"greeting\"");
    assert_eq!(nodes.log("logs").matches("router SET").count(), 1);
}

//! Zones and round trips in `init`, `status` and the metrics.

use crate::support::{LocalNodes, run_in, until};
use serde_json::{Value, json};

#[test]
fn init_writes_the_zones_and_warns_if_they_are_too_few() {
    let init = |options: &str| {
        let dir = tempfile::tempdir().unwrap();
        let line = format!("init {options}");
        let (code, text) = run_in(dir.path(), &Vec::from_iter(line.split(' ')));
        assert_eq!(dir.path().join("cluster.toml").exists(), code == 0, "{text}");
        (code, text, run_in(dir.path(), &["check-config"]).1)
    };
    let (code, text, layout) = init("--nodes a,b,c,d --zones eu,us,1e3,eu");
    assert!(code == 0 && !text.contains("warning") && !layout.contains("warning"), "{text}");
    for (host, zone) in [("a", "eu"), ("b", "us"), ("c", "1e3"), ("d", "eu")] {
        let line = layout.lines().find(|it| it.contains(&format!("client {host}:"))).unwrap();
        assert!(line.ends_with(&format!("zone {zone}")), "{line}");
    }
    let (code, text, layout) = init("--nodes a,b,c --zones eu,eu,eu");
    let warning = "the loss of zone eu would leave all keys without a quorum";
    assert!(code == 0 && text.contains(warning) && layout.contains(warning), "{text}{layout}");

    for (options, advice) in [
        ("--nodes a,b,c,d --zones eu,us,asia", "3 zones for 4 nodes"),
        ("--zones eu,us,asia", "--nodes"),
        ("--nodes a,b,c --zones eu,,us", "a zone's name"),
        ("--nodes a,b,c --zones eu,us,a\"b", "a zone's name"),
    ] {
        let (code, text, _) = init(options);
        assert!(code == 2 && text.contains(advice), "{options}: {code}, {text}");
    }
}

#[test]
fn status_and_metrics_show_zones_and_round_trips_and_warn_of_a_critical_zone() {
    let nodes = LocalNodes::configure(&[1, 2, 3], "");
    for (id, zone) in [(1, "eu"), (2, "eu"), (3, "us")] {
        let line = format!("id = {id}\n");
        nodes.edit(|text| text.replace(&line, &format!("{line}zone = \"{zone}\"\n")));
    }
    let mut nodes = nodes.started();
    let json = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let row = |text: &str| {
        let line = text.lines().find(|line| line.starts_with("from 3")).unwrap_or_default();
        line.split("  ").map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect()
    };
    let text = nodes.until("status", |text| {
        let cells: Vec<_> = row(text);
        let times = cells.iter().filter(|cell| cell.ends_with(" ms"));
        text.starts_with("healthy: ") && times.count() == 2
    });
    assert_eq!(row(&text)[1], "us", "{text}");
    assert!(text.contains("warning: the loss of zone eu would leave all keys"), "{text}");
    let verdict = json(&nodes.until("status --check --json", |_| true));
    assert_eq!(verdict["health"], "healthy");
    assert_eq!(verdict["critical_zones"], json!(["eu"]));
    assert!(verdict["next_step"].as_str().unwrap().contains("warning"), "{verdict}");
    nodes.until("status --json", |text| {
        let all = json(text);
        let third = all.as_array().unwrap().iter().find(|node| node["id"] == 3).unwrap();
        assert_eq!(third["zone"], "us");
        third["status"]["zone"] == "us" && third["status"]["links"][0]["round_trip_micros"].is_u64()
    });
    assert_eq!(nodes.metric("3", "dynamo_zone_info{node=\"3\",zone=\"us\"}"), 1);
    assert_eq!(nodes.metric("3", "dynamo_critical_zones"), 1);

    nodes.run("ring zone 2 asia --yes --wait").unwrap();
    nodes.until("status", |text| text.contains("asia") && !text.contains("the loss of zone"));
    until("no zone is critical", || nodes.metric("3", "dynamo_critical_zones") == 0);

    let sample = "dynamo_peer_round_trip_seconds{peer=\"1\"}";
    until("the link is measured", || nodes.get("3", "/metrics").contains(sample));
    nodes.kill("1");
    until("the sample ends", || !nodes.get("3", "/metrics").contains(sample));
    // The columns are in the order of the zones: asia, eu, us.
    nodes.until("status", |text| row(text).get(3).is_some_and(|cell| cell == "silent"));
}

//! Listings of many ranges: their round trips, frames and rows.

use simpledynamo_actors::{
    harness::{Config, Failure, RingChange, Sim, ms, seed_or},
    messages::ScanPage,
    settings::Replication,
};
use simpledynamo_protocol::{message::AskLists, record::Key, ring::NodeId};
use std::time::Duration;

const NODE: NodeId = NodeId(5554);
const STRATEGIES: [Replication; 2] = [Replication::Quorum, Replication::Chain];

/// Starts a cluster, and returns it with its keys in ring order. With quorums it has at least 256
/// ranges. With chains a ring is never split.
fn cluster(config: Config, keys: usize) -> Result<(Sim, Vec<Key>), Failure> {
    let has_quorums = config.replication == Replication::Quorum;
    let mut t = config.start().strict();
    if has_quorums {
        t.change_ring(RingChange::Weight(NODE, 90))?;
        t.until_ring_rests()?;
        assert!(t.ring().ranges().count() >= 256);
    }
    let mut names =
        Vec::from_iter((0..keys).map(|number| Key::from(format!("k{number}").as_bytes())));
    for name in &names {
        t.client(NODE).set(&name.to_string(), "v")?;
    }
    names.sort_by_key(Key::prefix);
    t.advance(ms(2_000))?;
    Ok((t, names))
}

fn config(replication: Replication) -> Config {
    Config { replication, ..Config::new(seed_or(1)) }
}

fn set_round_trip(t: &mut Sim, round_trip: Duration) -> Result<(), Failure> {
    for from in t.ids() {
        for to in t.ids().into_iter().filter(|to| *to != from) {
            t.latency(from, to, round_trip / 2..round_trip / 2 + ms(1));
        }
    }
    t.advance(ms(3_000))
}

/// Lists all keys, and returns them with the time that it took.
fn scan(t: &mut Sim, rows: u32) -> Result<(Vec<Key>, Duration), Failure> {
    t.inside(NODE, |node| async move {
        let began = tokio::time::Instant::now();
        let mut keys = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let page = node.scan.send(ScanPage::new(from, rows)).await.unwrap().unwrap();
            keys.extend(page.keys);
            next = page.next;
        }
        Some((keys, began.elapsed()))
    })
}

fn frames(t: &Sim, names: &[&str]) -> u64 {
    let sent = t.traffic_by_type();
    names.iter().filter_map(|name| sent.get(name)).map(|(frames, _)| frames).sum()
}

fn listed_rows(t: &mut Sim) -> Result<u64, Failure> {
    let ids = t.ids().into_iter();
    ids.map(|id| t.inside(id, |node| async move { Some(node.metrics.listed_rows.get()) })).sum()
}

#[test]
#[ignore = "long tier"]
fn a_small_database_is_listed_in_few_round_trips_and_frames() -> Result<(), Failure> {
    const LISTINGS: &[&str] = &["AskList", "AskLists", "Listed", "RangeLists"];
    for replication in STRATEGIES {
        let (mut t, keys) = cluster(config(replication), 10)?;
        set_round_trip(&mut t, ms(40))?;
        let before = frames(&t, LISTINGS);
        let (listed, took) = scan(&mut t, 1_000)?;
        let sent = frames(&t, LISTINGS) - before;
        println!("{replication:?}: {took:?}, {sent} frames");
        assert_eq!(listed, keys);
        assert!(took < 5 * ms(40), "{replication:?}: {took:?}");
        assert!(sent < 100, "{replication:?}: {sent} frames");
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn slow_links_cause_no_resend_and_no_survey() -> Result<(), Failure> {
    const REPEATS: &[&str] = &["AskList", "Survey"];
    for replication in STRATEGIES {
        let patient = Config { request_timeout: ms(1_000), ..config(replication) };
        let (mut t, keys) = cluster(patient, 10)?;
        set_round_trip(&mut t, ms(400))?;
        let before = frames(&t, REPEATS);
        assert_eq!(scan(&mut t, 1_000)?.0, keys);
        // The last few ranges take a second page, in which a node may get a single request.
        let sent = frames(&t, REPEATS) - before;
        assert!(sent < 5, "{replication:?}: {sent} frames");
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn a_large_database_is_read_about_once_with_any_page_size() -> Result<(), Failure> {
    const KEYS: u64 = 2_000;
    let (mut t, keys) = cluster(config(Replication::Quorum), KEYS as usize)?;
    // The first scan begins without an estimate.
    for (rows, reads_max) in [(5, 2.0), (5, 1.3), (100, 1.3), (1_000, 1.3)] {
        let before = listed_rows(&mut t)?;
        assert_eq!(scan(&mut t, rows)?.0, keys);
        t.advance(ms(10))?;
        let reads = (listed_rows(&mut t)? - before) as f64 / (3 * KEYS) as f64;
        println!("pages of {rows}: {reads} reads per row");
        assert!(reads < reads_max, "pages of {rows}: {reads} reads per row");
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn a_listing_survives_a_dead_node_and_peers_that_skip_batches() -> Result<(), Failure> {
    for replication in STRATEGIES {
        let (mut t, keys) = cluster(config(replication), 100)?;
        t.crash(5558);
        assert_eq!(scan(&mut t, 1_000)?.0, keys);
        t.every_link(|link| _ = link.only::<AskLists>().drop(1.0));
        assert_eq!(scan(&mut t, 1_000)?.0, keys);
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn a_page_asks_only_the_ranges_of_its_scope() -> Result<(), Failure> {
    let (mut t, mut keys) = cluster(config(Replication::Quorum), 100)?;
    let ring = t.ring();
    let has_quorum = |range| !ring.range(range).replicas.contains(&NodeId(5558));
    let segments = ring.segments().into_iter().filter(|(.., range)| has_quorum(*range));
    let scope = Vec::from_iter(segments.map(|(first, last, _)| first..=last));
    keys.retain(|key| has_quorum(ring.range_of_key(key)));
    t.crash(5558);
    t.crash(5560);
    let request = ScanPage { from: 0, rows: 1_000, scope };
    let page = t.inside(NODE, |node| async move { node.scan.send(request).await.ok() })?;
    assert_eq!(page.map(|page| (page.keys, page.next)), Ok((keys, None)));
    Ok(())
}

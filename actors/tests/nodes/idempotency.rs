//! Idempotency keys in an entity's pages, on whole nodes.

use crate::fixtures::{Add, Counter};
use simpledynamo_actors::{
    entity,
    harness::{Config, Failure, Sim, ms},
    settings::Replication,
};
use simpledynamo_protocol::{checker::history::Outcome, command::Reply};
use std::time::Duration;

const KEY: &str = "counter/a";
const MINUTE: Duration = Duration::from_secs(60);

fn add(t: &mut Sim, id: u64) -> Result<u64, Failure> {
    let (_, command) = entity::ask_once::<Counter, _>("a", &Add(1), &format!("id-{id}")).unwrap();
    match t.client(5554).ask(KEY, command)? {
        Outcome::Reply(Reply::Bulk(reply)) => Ok(entity::reply(&reply).unwrap()),
        other => panic!("{other}"),
    }
}

/// The pages of the entity, and the bytes of its records, on all disks.
fn footprint(t: &Sim) -> (usize, usize) {
    let records = t.ids().into_iter().filter_map(|node| t.stored(node, KEY));
    let pages = t.ids().into_iter().map(|node| t.page_count(node, KEY));
    (pages.sum(), records.map(|record| record.datum.size()).sum())
}

#[test]
fn an_idle_entity_frees_its_expired_keys() -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        let config = Config { replication, tiny_pages: Some(ms(50)), ..Config::new(1) };
        let mut t = config.with::<Counter>().start().strict();
        for id in 1..=70 {
            assert_eq!(add(&mut t, id)?, id);
        }
        let began = t.elapsed();
        t.settle_entities(10 * MINUTE)?;
        assert!(t.elapsed() < began + ms(500) && footprint(&t).0 > 0, "the keys are no work");

        t.clock().advance(59 * MINUTE);
        t.advance(ms(1_500))?;
        assert_eq!([add(&mut t, 1)?, add(&mut t, 70)?], [1, 70]);
        t.clock().advance(MINUTE);
        t.advance(ms(1_500))?;
        t.until_pages_settle()?;
        let (pages, bytes) = footprint(&t);
        assert!(pages == 0 && bytes < 3 * 32, "{pages} pages and {bytes} bytes");
        assert_eq!(add(&mut t, 70)?, 71);
    }
    Ok(())
}

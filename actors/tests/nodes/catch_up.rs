//! Catch-up of whole nodes, on slow links and beside failing peers.

use crate::catch_up_scenes as scenes;
use simpledynamo_actors::{
    harness::{Config, Failure, seed_or},
    settings::Replication,
};

fn config(replication: Replication) -> Config {
    Config { replication, ..Config::new(seed_or(1)) }
}

macro_rules! scenes {
    ($($name:ident: $($strategy:ident)+,)+) => {
        $(#[test]
        fn $name() -> Result<(), Failure> {
            $(scenes::$name(config(Replication::$strategy))?;)+
            Ok(())
        })+
    };
}

scenes! {
    a_record_arrives_after_its_deletion: Quorum Chain,
    a_record_arrives_after_a_missed_deletion: Quorum,
    a_node_refills_over_a_slow_link: Quorum Chain,
    pages_arrive_over_a_slow_link: Quorum Chain,
    a_peer_stalls_during_a_refill: Quorum,
    a_learner_gets_no_pages: Quorum,
    a_node_stalls_and_misses_a_write: Quorum,
    a_short_outage_drops_a_write: Quorum,
    a_node_is_falsely_suspected: Quorum,
    a_host_returns_briefly_and_dies: Quorum,
}

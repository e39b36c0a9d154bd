//! Tables in the swarm's cases: their faults, ring changes and both strategies.

use simpledynamo_actors::harness::swarm::{Case, Figures};
use std::ops::Range;

fn run(seeds: Range<u64>) -> Figures {
    let mut figures = Figures::default();
    for seed in seeds {
        let case = Case::draw(seed).with_tables();
        let outcome = case.run();
        assert!(outcome.verdict.is_ok(), "{case}\n{outcome}\nwith tables: FROM={seed} COUNT=1");
        assert_eq!(outcome.undecided_keys, [], "seed {seed}");
        figures.add(&outcome);
        if figures.seeds.is_multiple_of(25) {
            println!("{} seeds with tables", figures.seeds);
        }
    }
    figures
}

/// `FROM` and `COUNT` select other seeds.
#[test]
#[ignore = "long tier"]
fn tables_agree_with_their_model() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let from = number("FROM").unwrap_or(0);
    let figures = run(from..from + number("COUNT").unwrap_or(crate::seeds::by_scale(12, 500)));
    println!("{figures}");
    let has_drafts = figures.pages.get("pieces of drafts").is_some_and(|count| *count > 0);
    assert!(figures.seeds == 1 || (has_drafts && !figures.faults.is_empty()));
}

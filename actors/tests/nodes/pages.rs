//! Pages: the swarm's cases with tiny pages, the rules of walks, and a lost page.

use simpledynamo_actors::{
    harness::{
        Cluster, Config, Failure, Faults, Sim, ms,
        swarm::{Case, Figures},
    },
    settings::Replication,
};
use simpledynamo_protocol::{
    checker::history::Outcome,
    command::{Command, Reply, TypedCommand},
    message::{Accept, Pages, Promise, Request},
};

fn env_number<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// `FROM` and `COUNT` select other seeds.
#[test]
#[ignore = "long tier"]
fn paged_cases_take_every_path_and_find_nothing() {
    const PATHS: usize = 12;
    let mut cases = (env_number("FROM").unwrap_or(0)..)
        .map(Case::draw)
        .filter(|case| case.is_paged() && !case.changes_ring());
    let first = Vec::from_iter(
        cases.by_ref().take(env_number("COUNT").unwrap_or(crate::seeds::by_scale(4, 12))),
    );
    // Few runs end with a deleted collection, whose row is then removed.
    let further = cases.filter(Case::collects_tombstones).take(40);
    let (mut stats, mut failures, count) = (Figures::default(), 0, first.len());
    for (at, case) in first.into_iter().chain(further).enumerate() {
        if at >= count && stats.pages.len() == PATHS {
            break;
        }
        let outcome = case.run();
        if outcome.verdict.is_err() {
            println!("{case}\n{outcome}");
            failures += 1;
        }
        stats.add(&outcome);
    }
    println!("{stats}");
    assert_eq!(failures, 0);
    assert_eq!(stats.pages.len(), PATHS, "a path was never taken");
}

fn call(t: &mut Sim, node: u32, words: &[&str]) -> Result<Reply, Failure> {
    match t.client(node).ask(words[1], Command::Call(TypedCommand::new(words, 0)))? {
        Outcome::Reply(reply) => Ok(reply),
        other => panic!("{words:?}: {other}"),
    }
}

/// Starts a cluster in which `jobs` is a paged list of 30 elements.
fn with_a_list(replication: Replication) -> Result<Sim, Failure> {
    let mut t =
        Config { replication, tiny_pages: Some(ms(100)), ..Config::new(1) }.start().strict();
    // The nodes must learn that all of them can read pages.
    t.advance(ms(2_000))?;
    let push = [&["RPUSH", "jobs"][..], &["an element"; 15]].concat();
    // The second record does not carry the first page.
    assert_eq!(call(&mut t, 5554, &push)?, Reply::Int(15));
    assert_eq!(call(&mut t, 5554, &push)?, Reply::Int(30));
    // A chain's head gets the acknowledgment after the client gets the reply.
    t.advance(ms(100))?;
    t.until_pages_settle()?;
    Ok(t)
}

#[test]
fn a_learner_votes_only_once_it_has_its_pages() -> Result<(), Failure> {
    let mut t = with_a_list(Replication::Quorum)?;
    let learner = t.holders("jobs")?[0];
    t.every_link(|link| {
        link.only::<Pages>().drop(1.0);
    });
    t.restart(learner).wipe_disk();
    t.advance(ms(30_000))?;
    assert!(t.stored(learner, "jobs").is_some(), "the learner has copied the record");
    assert!(!t.all_vote());
    t.heal_and_settle()?;
    assert!(t.all_vote());
    t.until_pages_settle()
}

#[test]
fn garbage_collection_ignores_a_record_that_is_not_chosen() -> Result<(), Failure> {
    let mut t = with_a_list(Replication::Quorum)?;
    let owner = t.holders("jobs")?[0];
    let (record, pages) = (t.stored(owner, "jobs"), t.page_count(owner, "jobs"));
    t.partition(&[owner]);
    t.client(owner).del("jobs")?;
    t.advance(ms(5_000))?;
    assert_ne!(t.stored(owner, "jobs"), record, "the owner has stored its own deletion");
    assert_eq!(t.page_count(owner, "jobs"), pages);
    t.heal_and_settle()?;
    t.until_pages_settle()
}

/// Only one replica stores the key's first write, and the reads of its walks reach the other two.
#[test]
fn garbage_collection_removes_nothing_without_a_chosen_record() -> Result<(), Failure> {
    let mut t = Config { tiny_pages: Some(ms(100)), ..Config::new(1) }.start().strict();
    let [owner, second, third] = t.holders("jobs")?[..] else { panic!("not three replicas") };
    let isolate = |t: &mut Sim| {
        t.disk(owner).low(ms(60_000));
        t.link(second, third).drop(1.0);
        t.link(third, second).drop(1.0);
        t.link(owner, second).only::<Accept>().drop(1.0);
        t.link(owner, second).only::<Request>().optional().drop(1.0);
        t.link(owner, third).only::<Request>().optional().drop(1.0);
        t.link(owner, third).only::<Promise>().drop(1.0);
        t.link(third, owner).only::<Promise>().drop(1.0);
    };
    t.advance(ms(2_000))?;
    isolate(&mut t);
    t.link(third, owner).only::<Request>().drop(1.0);
    t.advance(ms(200))?;
    let push = [&["RPUSH", "jobs"][..], &["an element"; 15]].concat();
    t.client(owner).ask("jobs", Command::Call(TypedCommand::new(&push, 0)))?;
    // The walks may now read, but their tombstone does not reach the replica.
    t.heal();
    isolate(&mut t);
    t.link(owner, third).only::<Accept>().drop(1.0);
    let pages = t.page_count(third, "jobs");
    t.advance(ms(5_000))?;
    let has_root = |node| t.stored(node, "jobs").is_some_and(|it| it.datum.root().is_some());
    assert_eq!([owner, second, third].map(has_root), [false, false, true]);
    assert_eq!(t.page_count(third, "jobs"), pages);
    t.heal_and_settle()?;
    t.until_pages_settle()
}

/// The pages of the dropped write are younger than the key's record, and no client writes again.
#[test]
fn a_former_head_removes_the_pages_of_a_dropped_write() -> Result<(), Failure> {
    let mut t = with_a_list(Replication::Chain)?;
    let chain = t.holders("jobs")?;
    let before = t.stored(chain[0], "jobs");
    t.partition(&chain[..1]);
    let push = Command::Call(TypedCommand::new(&["RPUSH", "jobs", "dropped"], 0));
    t.client(chain[0]).ask("jobs", push)?;
    assert_ne!(t.stored(chain[0], "jobs"), before);
    // A write to another key of the chain makes it replace its head.
    let mut names = (0..).map(|number| format!("n{number}"));
    let other = names.find(|name| t.holders(name).is_ok_and(|it| it == chain)).unwrap();
    t.client(chain[1]).incr(&other)?;
    t.advance(ms(2_000))?;
    t.heal_and_settle()?;
    assert_eq!(call(&mut t, 5554, &["LLEN", "jobs"])?, Reply::Int(30));
    t.until_pages_settle()
}

#[test]
fn a_lost_page_fails_only_the_commands_that_need_it() -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        let mut t = with_a_list(replication)?;
        // A page cache would restore the page.
        t.ids().into_iter().for_each(|node| t.crash(node));
        t.destroy_page("jobs");
        t.heal_and_settle()?;
        let learner = t.holders("jobs")?[0];
        t.restart(learner).wipe_disk();
        t.heal_and_settle()?;
        t.until_pages_settle()?;
        for node in t.ids().into_iter().map(|node| node.0) {
            for words in [&["LPOP", "jobs"][..], &["LINDEX", "jobs", "0"], &["RENAME", "jobs", "b"]]
            {
                let reply = call(&mut t, node, words)?;
                let names_key = |text: &str| text.starts_with("ERR a part of key 'jobs' is lost");
                assert!(matches!(&reply, Reply::Error(text) if names_key(text)), "{reply:?}");
            }
            let last = call(&mut t, node, &["LINDEX", "jobs", "29"])?;
            assert_eq!(last, Reply::Bulk("an element".into()));
        }
        assert_eq!(t.client(5554).del("jobs")?, Outcome::Reply(Reply::Int(1)));
        t.until_pages_settle()?;
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn the_stored_contents_decide_pairs_with_many_unknown_outcomes() {
    // The plain search gives up on four pairs of this run.
    let case = Case::draw(60_004_489).replicated(Replication::Quorum);
    let outcome = case.run();
    assert!(case.is_paged() && outcome.verdict.is_ok(), "{outcome}");
    assert_eq!(outcome.undecided, 0);
}

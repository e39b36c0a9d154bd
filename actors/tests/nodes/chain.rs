//! Chains: whole nodes, the faults that chain replication is about, on simulated time.

use simpledynamo_actors::{
    harness::{Cluster, Config, Failure, Faults, Mix, Sim, ms},
    settings::Replication,
};
use simpledynamo_protocol::{
    checker::history::{History, Operation, Outcome},
    command::Reply,
    message::chain::Forward,
};
use std::time::Duration;

fn config(seed: u64) -> Config {
    Config { replication: Replication::Chain, ..Config::new(seed) }
}

fn chains(seed: u64) -> Sim {
    config(seed).start()
}

fn value(text: &str) -> Outcome {
    Outcome::Reply(Reply::Bulk(text.into()))
}

#[test]
fn what_one_node_took_another_gives() -> Result<(), Failure> {
    let mut t = chains(1);
    assert_eq!(t.client("5554").set("greeting", "hello")?, Outcome::Reply(Reply::Ok));
    assert_eq!(t.client("5562").get("greeting")?, value("hello"));
    t.heal_and_settle()
}

#[test]
fn any_node_may_die_and_come_back() -> Result<(), Failure> {
    for (seed, node) in ["5554", "5556", "5558", "5560", "5562"].into_iter().enumerate() {
        let mut t = chains(seed as u64);
        t.after(ms(100), move |t| t.crash(node));
        t.after(ms(1_500), move |t| t.restart(node).keep_disk());
        let history = t.clients(8).run(Mix::default()).operations(600)?;
        t.heal_and_settle()?;
        history.assert_linearizable()?;
    }
    Ok(())
}

#[test]
fn head_dies_before_its_write_is_passed_on_and_after() -> Result<(), Failure> {
    for nth in 1..6 {
        let mut t = chains(nth);
        t.crash_when(move |e| e.sent::<Forward>().nth(10 * nth));
        let history = t.clients(6).run(Mix::default().keys(3)).operations(300)?;
        t.heal_and_settle()?;
        history.assert_linearizable()?;
    }
    Ok(())
}

#[test]
fn tail_dies_before_it_answers() -> Result<(), Failure> {
    for nth in 1..6 {
        let mut t = chains(nth);
        t.crash_when(move |e| e.received::<Forward>().nth(10 * nth));
        let history = t.clients(6).run(Mix::default().keys(3)).operations(300)?;
        t.heal_and_settle()?;
        history.assert_linearizable()?;
    }
    Ok(())
}

/// The chain goes on without it; when it wakes up, the reads before it are not answered from what it
/// held ten seconds ago. `FROM` and `COUNT` try other seeds.
#[test]
fn tail_paused_for_ten_seconds_never_answers_stale() -> Result<(), Failure> {
    let number = |name, default| {
        std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
    };
    let from = number("FROM", 0_u64);
    for seed in from..from + number("COUNT", 10) {
        let mut t = chains(seed);
        for (after, node) in [(100, "5554"), (11_000, "5560"), (22_000, "5558")] {
            t.after(ms(after), move |t| t.pause(node, ms(10_000)));
        }
        let history = t.clients(8).run(Mix::default().keys(6)).operations(3_000)?;
        t.heal_and_settle()?;
        history.assert_linearizable()?;
    }
    Ok(())
}

/// All keys are listed, and each of a tail that slept is listed as it is now.
#[test]
fn tail_that_slept_lists_nothing_stale() -> Result<(), Failure> {
    let mut t = chains(14);
    for n in 0..40 {
        t.client("5554").set(&format!("old-{n}"), "v")?;
    }
    t.suspend("5560");
    for n in 0..40 {
        assert_eq!(t.client("5554").del(&format!("old-{n}"))?, Outcome::Reply(Reply::Int(1)));
        t.client("5554").set(&format!("new-{n}"), "v")?;
    }
    let listed = t.all("5562")?;
    assert_eq!(listed.len(), 40, "while it sleeps: {listed:?}");
    // Nobody has told it anything yet when it wakes up and is asked.
    t.resume("5560");
    let listed = t.all("5560")?;
    assert!(listed.len() == 40 && listed.keys().all(|key| key.starts_with("new-")), "{listed:?}");
    t.heal_and_settle()
}

/// Links of a node slower than a confirmation is waited for, and than members are asked again, but
/// not so slow that it is shut out: late answers count, whatever its place in a chain is.
#[test]
fn slow_node_is_waited_for() -> Result<(), Failure> {
    for (seed, late) in [(0, 15), (1, 30), (2, 45), (3, 60), (4, 75), (5, 90), (6, 150)] {
        let mut t = chains(seed);
        for other in ["5554", "5556", "5558", "5562"] {
            t.latency("5560", other, ms(late)..ms(late + 5));
            t.latency(other, "5560", ms(late)..ms(late + 5));
        }
        let elsewhere = ["5554", "5556", "5558", "5562"].into_iter().cycle();
        for (n, node) in elsewhere.take(60).enumerate() {
            let key = format!("slow-{n}");
            let said = t.client(node).set(&key, "v")?;
            assert_eq!(said, Outcome::Reply(Reply::Ok), "SET {key} at {node}, {late} ms late");
            assert_eq!(
                t.client(node).get(&key)?,
                value("v"),
                "GET {key} at {node}, {late} ms late"
            );
        }
        t.heal_and_settle()?;
    }
    Ok(())
}

/// More keys of a range are written between two passes of its copy than are few.
#[test]
fn node_joins_while_every_key_is_written() -> Result<(), Failure> {
    let mut t = chains(15);
    t.clients(40).run(Mix::default().keys(400).think(ms(0)..ms(5))).start();
    t.progress(2_000)?;
    t.pause("5562", ms(1_000));
    t.advance(ms(2_000))?;
    t.until_serving()?;
    let history = t.finish()?;
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

#[test]
fn wiped_node_joins_anew() -> Result<(), Failure> {
    let mut t = chains(8);
    t.clients(4).run(Mix::default()).operations(200)?;
    t.restart("5554").wipe_disk();
    let history = t.clients(4).run(Mix::default()).operations(400)?;
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

/// Whatever a life that copies everything back has come to when it ends, the next one goes on to
/// serve: also where nothing was left to do but to write down that it is done.
#[test]
fn node_that_dies_while_it_joins_anew_goes_on() -> Result<(), Failure> {
    let mut t = chains(16);
    for n in 0..20 {
        t.client("5556").set(&format!("k{n}"), "v")?;
    }
    for millis in 0.. {
        t.restart("5554").wipe_disk();
        t.advance(ms(millis))?;
        if t.all_vote() {
            break;
        }
        // Of a commit under way all may be found, a part, or nothing.
        t.restart("5554").keep_disk();
        t.until_serving()?;
    }
    t.heal_and_settle()
}

#[test]
fn cut_off_node_comes_back() -> Result<(), Failure> {
    for seed in 0..4 {
        let mut t = chains(seed);
        t.after(ms(100), |t| {
            t.partition(&["5560"]);
        });
        t.after(ms(3_000), |t| t.heal());
        let history = t.clients(6).run(Mix::default()).operations(600)?;
        t.heal_and_settle()?;
        history.assert_linearizable()?;
    }
    Ok(())
}

/// It hears nobody, so it fears that all others are gone, and they hear what it proposes.
#[test]
fn deaf_node_shuts_nobody_out() -> Result<(), Failure> {
    let mut t = chains(12);
    // Its joins are the last changes of its chains: it may write to their registers at once.
    t.after(ms(100), |t| t.pause("5560", ms(600)));
    let history = t.clients(8).run(Mix::default().keys(40)).operations(1_500)?;
    history.assert_linearizable()?;
    t.until_serving()?;
    t.partition(&["5554", "5556", "5558", "5562"]).one_way();
    t.clients(5).run(Mix::default().keys(40)).operations(400)?;
    for n in 0..40 {
        let said = t.client("5554").set(&format!("deaf-{n}"), "v")?;
        assert_eq!(said, Outcome::Reply(Reply::Ok), "deaf-{n}");
    }
    t.heal_and_settle()
}

/// With two of a key's three nodes gone the chain stops, and says that nothing was applied.
#[test]
fn one_of_three_says_that_it_cannot() -> Result<(), Failure> {
    let mut t = chains(9);
    // Of five nodes two are gone: every range that has both is left with one.
    for node in ["5554", "5558"] {
        t.crash(node);
    }
    let history = t.clients(6).run(Mix::default().keys(40)).operations(400)?;
    let refused = |outcome: &Outcome| *outcome == Outcome::NotApplied;
    assert!(history.operations.iter().any(|operation| refused(&operation.outcome)));
    assert_eq!(t.client("5556").get("x")?, t.client("5560").get("x")?);
    t.restart("5554").keep_disk();
    t.restart("5558").keep_disk();
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

/// The longest that an operation took which was called at this time or later.
fn slowest(history: &History, from: Duration) -> Option<Duration> {
    let counts = |operation: &&Operation| Duration::from_micros(operation.call) >= from;
    let took = |operation: &Operation| Some(operation.returned? - operation.call);
    history.operations.iter().filter(counts).filter_map(took).max().map(Duration::from_micros)
}

/// A connection that breaks takes with it what was passed on, asked and answered. The next one says when
/// to repeat it; a time-out would be 100 ms. In simulated time.
#[test]
fn what_is_lost_with_a_connection_is_repeated_on_the_next() -> Result<(), Failure> {
    for seed in 0..6 {
        let mut t = chains(seed);
        let ids = t.ids();
        let pairs = ids.iter().flat_map(|one| ids.iter().map(|other| (*one, *other)));
        for (n, (one, other)) in pairs.filter(|(one, other)| one != other).enumerate() {
            t.after(ms(100 + 50 * n as u64), move |t| t.reset(one, other));
        }
        t.clients(60).run(Mix::default().keys(200).think(ms(0)..ms(4))).start();
        t.advance(ms(1_300))?;
        let history = t.finish()?;
        let slowest = slowest(&history, ms(0));
        assert!(slowest.is_some_and(|it| it < ms(60)), "seed {seed}: {slowest:?}");
        history.assert_linearizable()?;
    }
    Ok(())
}

/// Whoever comes back after a moment without connections reaches all others at about one time. With one of
/// them alone it is a majority, and shuts out those it has not heard yet.
#[test]
fn node_that_was_cut_off_hardly_ever_shuts_others_out() -> Result<(), Failure> {
    let mut shut_out = 0;
    for seed in 0..30 {
        let mut t = Config { keep_log: true, ..config(seed) }.start();
        t.clients(20).run(Mix::default().keys(100)).start();
        t.advance(ms(100))?;
        for at in 0..200 + 5 * seed {
            t.after(ms(at), |t| {
                for other in ["5554", "5556", "5558", "5562"] {
                    t.reset("5560", other);
                }
            });
        }
        t.advance(ms(700))?;
        t.finish()?;
        let lacks_another = |line: &String| {
            // The epoch, then the members.
            let (_, chain) = line.rsplit_once(" e").unwrap_or_default();
            let members: Vec<_> = chain.split(' ').skip(1).collect();
            members.len() < 3 && members.contains(&"5560")
        };
        let mut announced = t.messages().into_iter().filter(|line| line.contains(" Announce "));
        shut_out += u32::from(announced.any(|line| lacks_another(&line)));
    }
    assert!(shut_out < 4, "in {shut_out} of 30 runs");
    Ok(())
}

/// Reads wait while a new tail copies what it still lacks: a few messages, however many places of the
/// range it lies in. In simulated time.
#[test]
fn node_that_joins_holds_reads_up_for_a_moment() -> Result<(), Failure> {
    for seed in 0..4 {
        let mut t = chains(seed);
        let back = t.elapsed() + ms(1_100);
        t.after(ms(500), |t| t.pause("5558", ms(600)));
        t.clients(30).run(Mix::default().keys(300).think(ms(0)..ms(4))).start();
        t.advance(ms(3_000))?;
        let history = t.finish()?;
        let slowest = slowest(&history, back + ms(100));
        assert!(slowest.is_some_and(|it| it < ms(100)), "seed {seed}: {slowest:?}");
        t.heal_and_settle()?;
    }
    Ok(())
}

/// Messages of this type that have left a node.
fn sent(t: &Sim, name: &str) -> usize {
    // Arrivals are indented.
    let sent = |line: &&String| line.get(12..).is_some_and(|rest| !rest.starts_with(' '));
    let named = |line: &&String| line.split(' ').any(|word| word == name);
    t.messages().iter().filter(sent).filter(named).count()
}

/// In a chain of three a write is passed on twice and answered once; a read goes to the tail, which
/// asks one other node, once for all that wait.
#[test]
fn messages_of_a_write_and_of_a_read() -> Result<(), Failure> {
    const EACH: usize = 60;
    let mut t = Config { keep_log: true, ..config(10) }.start();
    t.advance(ms(1_000))?;
    for n in 0..EACH {
        t.client("5554").set(&format!("k{n}"), "v")?;
    }
    assert_eq!(sent(&t, "Forward"), 2 * EACH);
    // Where the tail is the asking node itself no answer travels.
    assert!(sent(&t, "Answer") <= EACH);
    assert_eq!(sent(&t, "Confirm"), 0);
    for n in 0..EACH {
        t.client("5554").get(&format!("k{n}"))?;
    }
    assert_eq!(sent(&t, "Forward"), 2 * EACH, "a read passes nothing on");
    assert_eq!(sent(&t, "Confirm"), EACH);
    assert_eq!(sent(&t, "Confirmed"), EACH);
    Ok(())
}

/// A busy tail asks once for many reads.
#[test]
fn reads_share_confirmations() -> Result<(), Failure> {
    let mut t = Config { keep_log: true, ..config(11) }.start();
    let history = t.clients(40).run(Mix::default().keys(1)).operations(2_000)?;
    let reads = history.operations.iter().filter(|it| it.command.is_read()).count();
    let asked = sent(&t, "Confirm");
    println!("{reads} reads, {asked} confirmations");
    assert!(reads > 200 && asked * 2 < reads, "{reads} reads, {asked} confirmations");
    Ok(())
}

/// A node that hears nobody asks for nothing it cannot get, and time goes on: past the end of its
/// connections and of what others believe of it.
#[test]
fn time_passes_on_an_idle_ring_with_a_node_cut_off() -> Result<(), Failure> {
    for seed in 0..3 {
        for node in ["5554", "5558", "5562"] {
            let mut t = chains(seed);
            t.partition(&[node]);
            t.advance(ms(10))?;
            t.advance(ms(20_000))?;
            t.heal();
            t.until_serving()?;
        }
    }
    Ok(())
}

/// Its disk has no room for what one range holds. Of the others, which hold nothing, it is the tail at once.
#[test]
fn node_that_cannot_copy_one_range_answers_for_the_others() -> Result<(), Failure> {
    let mut t = Config { nodes: vec![5554, 5556, 5558], ..config(16) }.start();
    assert_eq!(t.client("5554").set("kept", "v")?, Outcome::Reply(Reply::Ok));
    t.disk("5558").low(ms(60_000));
    // So that it has looked at its disk before it copies.
    for other in ["5554", "5556"] {
        t.latency(other, "5558", ms(60)..ms(65));
    }
    t.restart("5558").wipe_disk();
    t.advance(ms(3_000))?;
    for n in 0..20 {
        for node in ["5554", "5558"] {
            let said = t.client(node).get(&format!("none-{n}"))?;
            assert_eq!(said, Outcome::Reply(Reply::Nil), "GET none-{n} at {node}");
        }
    }
    assert_eq!(t.client("5558").get("kept")?, value("v"));
    t.advance(ms(60_000))?;
    t.heal_and_settle()
}

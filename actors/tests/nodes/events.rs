//! Actor events, the faults at them, and the reports of faults that never fire.

use actix::{Actor, AsyncContext, Context, Handler};
use simpledynamo_actors::{
    flow::delivery::observe,
    harness::{
        Cluster, Command, Config, Failure, Faults, Mix, Sim, events::*, message::Probe, ms, sim,
    },
    settings::Replication,
};
use simpledynamo_protocol::{checker::history::Outcome, command::Reply};

/// Its replicas are 5558, which coordinates it, 5560 and 5562.
const KEY: &str = "greeting";

fn failover() -> [Pattern; 6] {
    [
        on::<Accept>().from("5558/coordinator").to("5560/replica"),
        on::<Crashed>().to("5558"),
        on::<TimedOut>().from("5554/router").to("detector").key(KEY),
        on::<LivenessChanged>().to("5554/router").filter(|it: &LivenessChanged| it.node.0 == 5558),
        on::<Answer>().from("5560/coordinator").key(KEY),
        on::<Completed>().to("client"),
    ]
}

#[test]
fn the_successor_finishes_a_write_once() -> Result<(), Failure> {
    for (seed, workers) in [(1, 0), (2, 0), (3, 2)] {
        let mut t = Config { workers, ..Config::new(seed) }.start().strict();
        t.hold(on::<Accept>().from("5558").to("5562"));
        t.crash_after("5558", on::<Accept>().to("5560/replica"));
        t.submit("5554", KEY, Command::IncrBy(1));
        t.until_event(on::<Crashed>())?;
        assert!(t.stored("5560", KEY).is_some() && t.stored("5562", KEY).is_none());
        assert_eq!(t.finish()?.operations[0].outcome, Outcome::Reply(Reply::Int(1)));
        t.assert_order(failover())?;
        let request = t.events(on::<Request>().key(KEY))[0].message::<Request>().unwrap().op;
        t.assert_order([on::<Accept>(), on::<Accepted>()].map(|it| it.request(request)))?;
        for at in 0..5 {
            let mut order = failover();
            order.swap(at, at + 1);
            assert!(t.assert_order(order).is_err(), "{at}");
        }
        t.heal_and_settle()?;
    }
    Ok(())
}

#[test]
fn a_missing_event_fails_with_a_diagram_and_the_replay_command() -> Result<(), Failure> {
    let mut t = sim(1).strict();
    t.record_events();
    t.client("5554").incr(KEY)?;
    let text = t.assert_order(failover()).unwrap_err().text;
    println!("{text}");
    for part in ["event 2 of", "●───────────▶", "5554/router → 5558/coordinator Request", "SEED=1"]
    {
        assert!(text.contains(part), "{part}");
    }
    assert!(t.until_event(on::<TimedOut>()).unwrap_err().text.starts_with("no TimedOut within"));
    Ok(())
}

#[test]
fn a_replica_stores_and_answers_only_if_it_crashes_after_the_message() -> Result<(), Failure> {
    for is_after in [false, true] {
        let mut t = sim(1).strict();
        let accept = on::<Accept>().to("5560");
        if is_after {
            t.crash_after("5560", accept)
        } else {
            t.crash_before("5560", accept)
        }
        t.client("5554").incr(KEY)?;
        t.advance(ms(20))?;
        assert!(!t.is_running("5560"));
        assert_eq!(t.events(on::<Crashed>()).len(), 1);
        assert_eq!(t.stored("5560", KEY).is_some(), is_after);
        assert_eq!(t.events(on::<Accepted>().from("5560")).len(), usize::from(is_after));
    }
    Ok(())
}

#[test]
fn a_router_replies_only_if_it_crashes_after_its_own_coordinators_answer() -> Result<(), Failure> {
    let mut t = sim(1).strict();
    t.crash_before("5558", on::<Answer>().key(KEY).nth(2));
    assert_eq!(t.client("5558").incr(KEY)?, Outcome::Reply(Reply::Int(1)));
    assert_eq!(t.client("5558").incr(KEY)?, Outcome::Unknown);
    t.heal_and_settle()?;
    t.crash_after("5558", on::<Answer>().key(KEY));
    assert_eq!(t.client("5558").incr(KEY)?, Outcome::Reply(Reply::Int(3)));
    Ok(())
}

#[test]
fn held_messages_arrive_at_their_release() -> Result<(), Failure> {
    let patterns = [
        on::<Request>().to("5560/coordinator"),
        on::<Accept>().to("5560/replica"),
        on::<Answer>().to("5560/router"),
        on::<Query>().from("5560/router").to("5560"),
        on::<State>().from("5560").to("5560/router"),
        on::<LivenessChanged>().to("5560/membership"),
        on::<Probe>().to("5558"),
    ];
    for pattern in patterns {
        let mut t = sim(1).strict();
        let hold = t.hold(pattern.clone());
        t.pause("5558", ms(500));
        t.submit("5560", KEY, Command::Get);
        t.advance(ms(150))?;
        t.submit("5560", KEY, Command::IncrBy(1));
        t.advance(ms(400))?;
        assert!(t.events(pattern.clone()).is_empty(), "{pattern}");
        t.release(hold);
        let now = t.elapsed();
        assert_eq!(t.until_event(pattern)?.at, now);
        t.finish()?.assert_linearizable()?;
    }
    Ok(())
}

#[test]
fn a_call_cannot_be_held() {
    let mut t = sim(1).strict();
    t.hold(on::<Command>());
    assert!(t.client("5554").get(KEY).unwrap_err().text.contains("cannot be held"));
}

#[test]
fn recording_does_not_change_a_run() -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        let run = |is_recorded| {
            let mut t = Config { replication, ..Config::new(1) }.start().strict();
            if is_recorded {
                t.record_events();
            }
            t.after(ms(20), |t| t.crash("5558"));
            t.clients(3).run(Mix::default()).operations(60)?;
            t.heal_and_settle().map(|()| t.digest())
        };
        assert_eq!(run(false)?, run(true)?);
    }
    Ok(())
}

struct Ticker;

#[derive(actix::Message, Clone)]
#[rtype(result = "()")]
struct Tick(u32);

impl Actor for Ticker {
    type Context = Context<Self>;
}

impl Handler<Tick> for Ticker {
    type Result = ();

    fn handle(&mut self, tick: Tick, ctx: &mut Context<Self>) {
        let Some(Tick(count)) = observe("ticker", "ticker", tick, ctx) else { return };
        ctx.notify_later(Tick(count + 1), ms(10));
    }
}

#[test]
fn a_custom_actor_has_events() -> Result<(), Failure> {
    let mut t = Config::new(1).beside(|_, _, _| Ticker.start().do_send(Tick(0))).start().strict();
    let tick = || on::<Tick>().to("5556/ticker");
    let hold = t.hold(tick().filter(|tick: &Tick| tick.0 == 50));
    t.advance(ms(1_000))?;
    t.release(hold);
    assert_eq!(t.until_event(tick().nth(2))?.message::<Tick>().unwrap().0, 51);
    Ok(())
}

#[test]
fn faults_that_never_fire_fail_a_strict_run() {
    let check = |is_required: bool, report: &str, plan: fn(&mut Sim)| {
        let mut t = sim(1).strict();
        plan(&mut t);
        t.client("5554").incr(KEY).unwrap();
        let text = t.heal_and_settle().unwrap_err().text;
        assert!(text.contains(report) && text.contains(file!()), "{text}");
        let mut lenient = sim(1);
        plan(&mut lenient);
        assert_eq!(lenient.heal_and_settle().is_err(), is_required);
    };
    check(false, "not received at 5556", |t| t.crash_when(|e| e.received::<Accept>().at(5556)));
    check(false, "5585 is not a node", |t| t.crash_when(|e| e.sent::<Accept>().at(5585)));
    check(false, "too late", |t| t.after(ms(5_000), |t| t.crash(5558)));
    check(false, "no Accept from 5554", |t| _ = t.link(5554, 5558).only::<Accept>().drop(1.0));
    check(false, "on any link", |t| t.every_link(|link| _ = link.only::<Probe>().drop(1.0)));
    check(false, "no commit of 5556", |t| t.disk(5556).fail_sync());
    check(true, "no TimedOut was held", |t| _ = t.hold(on::<TimedOut>()));
    check(true, "did not crash after", |t| t.crash_after(5558, on::<Accept>().to("replika")));
    check(true, "did not crash before", |t| {
        t.crash(5556);
        t.crash_before(5556, on::<Accept>());
    });
}

#[test]
#[should_panic(expected = "never fired")]
fn the_end_of_a_test_reports_its_unfired_faults() {
    sim(1).strict().after(ms(1), |t| t.crash(5558));
}

#[test]
#[should_panic(expected = "5585 is not a node")]
fn a_pattern_with_an_unknown_node_is_refused() {
    sim(1).hold(any().to("5585/router"));
}

#[test]
fn clients_leave_a_paused_node_and_late_replies_are_checked() -> Result<(), Failure> {
    let mut t = sim(7).strict();
    let unknown =
        |t: &Sim| t.history().operations.iter().filter(|it| it.outcome == Outcome::Unknown).count();
    t.suspend("5560");
    t.clients(5).run(Mix::default()).operations(150)?;
    assert!(t.elapsed() < ms(6_000));
    assert_eq!(unknown(&t), 5, "each client times out once");
    assert_eq!(t.client("5560").get(KEY)?, Outcome::Unknown);
    t.resume("5560");
    t.finish()?.assert_linearizable()?;
    assert_eq!(unknown(&t), 1);
    Ok(())
}

//! The Rust interface that release 0.4.0 has added, as its `docs/actors.md`, `docs/topics.md`,
//! `docs/remote-actors.md` and `docs/harness.md` show.

use actix::prelude::{Actor, AsyncContext, Context, Handler, Message, StreamHandler};
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, DryRuns, Handle, JoinError, Look, Ring, SelfRestart, SubscriptionError, Topic, entity,
    harness::{Cluster, Command, Config, Failure, Simulation, events::*, ms, sim},
    node::observe,
    remote::{LivenessEvent, RemoteCall, RemoteErrorKind, RemoteReply},
    remote_actor,
    types::{Outcome, Reply},
};
use std::error::Error;

const CHAT: Topic<String> = Topic::new("chat").retain(1_000);

#[derive(Default, Serialize, Deserialize)]
struct Room {
    lines: u64,
}
#[derive(Serialize, Deserialize)]
struct Say(String);
#[derive(Serialize, Deserialize)]
struct Draw;
#[derive(Serialize, Deserialize)]
struct Lines;

impl Handle<Say> for Room {
    type Reply = ();
    fn handle(&mut self, Say(line): Say, cx: &mut Cx<Self>) {
        self.lines += 1;
        cx.log(format!("line {}", self.lines));
        cx.publish(CHAT, "lounge", line);
    }
}

impl Handle<Draw> for Room {
    type Reply = (u64, u64);
    fn handle(&mut self, _: Draw, cx: &mut Cx<Self>) -> (u64, u64) {
        (cx.random(), cx.random_below(6))
    }
}

impl Look<Lines> for Room {
    type Reply = u64;
    fn look(&self, _: Lines, _: &Cx<Self>) -> u64 {
        self.lines
    }
}

entity!(Room as "room": Say, Draw as "draw-2", Lines);

struct Visits(u64);

impl Actor for Visits {
    type Context = Context<Self>;
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Increase(u64);

impl Handler<Increase> for Visits {
    type Result = u64;
    fn handle(&mut self, Increase(n): Increase, _: &mut Context<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

remote_actor!(Visits: Increase as "Add");

struct Monitor {
    ring: Ring,
    suspects: Vec<u32>,
}

impl Actor for Monitor {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.add_stream(self.ring.liveness());
    }
}

impl StreamHandler<LivenessEvent> for Monitor {
    fn handle(&mut self, event: LivenessEvent, _: &mut Context<Self>) {
        match event {
            LivenessEvent::Suspected(node) => self.suspects.push(node),
            LivenessEvent::Trusted(node) | LivenessEvent::Removed(node) => {
                self.suspects.retain(|suspect| *suspect != node);
            }
            _ => {}
        }
    }
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Vec<u32>")]
struct Suspects;

impl Handler<Suspects> for Monitor {
    type Result = Vec<u32>;
    fn handle(&mut self, _: Suspects, _: &mut Context<Self>) -> Vec<u32> {
        self.suspects.clone()
    }
}

remote_actor!(Monitor: Suspects);

struct Metronome;

impl Actor for Metronome {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(ms(50), |_, ctx| ctx.notify(Tick));
    }
}

#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
struct Tick;

impl Handler<Tick> for Metronome {
    type Result = ();
    fn handle(&mut self, tick: Tick, ctx: &mut Context<Self>) {
        let _ = observe("timer", "metronome", tick, ctx);
    }
}

#[expect(dead_code, reason = "it only has to compile")]
fn node() -> Result<Ring, JoinError> {
    let joining = Ring::open("cluster.toml")?.with::<Room>().actor("visits", |_, _| Visits(0));
    joining.dry_runs(DryRuns::Sampled).self_restart(SelfRestart::Always).join(5554)
}

#[expect(dead_code, reason = "it only has to compile")]
fn client() -> Result<Ring, JoinError> {
    Ring::open("cluster.toml")?.user("app", "secret").visit()
}

#[test]
fn entities_draw_random_numbers() -> Result<(), Box<dyn Error>> {
    let mut t = Simulation::new().with::<Room>().start(1)?.strict();
    let ring = t.ring(5554);
    let first = t.block_on(ring.get::<Room>("lounge").once("first").ask(Draw))??;
    let second = t.block_on(ring.get::<Room>("lounge").ask(Draw))??;
    assert!(first.0 != second.0 && first.1 < 6 && second.1 < 6, "{first:?} {second:?}");
    assert_eq!(t.block_on(ring.get::<Room>("lounge").once("first").ask(Draw))??, first);
    Ok(())
}

#[test]
fn programs_and_entities_publish_to_a_topic() -> Result<(), Box<dyn Error>> {
    let mut t = Simulation::new().with::<Room>().start(1)?.strict();
    let ring = t.ring(5554);
    let lounge = ring.topic(CHAT, "lounge");
    let room = ring.get::<Room>("lounge");
    assert_eq!(t.block_on(lounge.publish("welcome".to_owned()))??, 1);
    t.crash(5558);
    t.block_on(room.ask(Say("hello".to_owned())))??;
    let mut lines = lounge.subscribe_after(0);
    assert_eq!(t.block_on(lines.next())??, (1, "welcome".to_owned()));
    assert_eq!(t.block_on(lines.next())??, (2, "hello".to_owned()));
    assert_eq!(t.block_on(lounge.last_position())??, 2);
    assert_eq!(t.block_on(room.look(Lines))??, 1);
    Ok(())
}

#[test]
fn subscriptions_continue_after_errors() -> Result<(), Box<dyn Error>> {
    let mut t = Simulation::new().start(1)?.strict();
    let ring = t.ring(5554);
    let numbers = ring.topic(Topic::<u64>::new("chat").retain(2), "lounge");
    for number in [10, 20, 30] {
        t.block_on(numbers.publish(number))??;
    }
    let mut late = numbers.subscribe_after(0);
    assert_eq!(t.block_on(late.next())?, Err(SubscriptionError::Missed { first: 1, last: 1 }));
    assert_eq!(t.block_on(late.next())??, (2, 20));
    let error = t.block_on(ring.topic(CHAT, "lounge").subscribe_after(2).next())?;
    assert!(matches!(error, Err(SubscriptionError::Undecodable { position: 3, .. })), "{error:?}");
    let error = t.block_on(numbers.subscribe_after(9).next())?;
    assert_eq!(error, Err(SubscriptionError::Reset { position: 9, last: 3 }));
    Ok(())
}

#[test]
fn remote_actors_take_calls_and_multicasts() -> Result<(), Box<dyn Error>> {
    let mut t = Simulation::new().actor("visits", |_ring, _node| Visits(0)).start(7)?.strict();
    let ring = t.ring(5554);
    let visits = ring.actor::<Visits>("visits", 5558);
    visits.do_send(Increase(1))?;
    assert_eq!(t.block_on(visits.send(Increase(1)))??, 2);
    let mut counts = Vec::new();
    for (node, reply) in t.block_on(ring.multicast::<Visits>("visits").send(Increase(1)))?? {
        counts.push((node, reply?));
    }
    assert_eq!(counts, [(5554, 1), (5556, 1), (5558, 3), (5560, 1), (5562, 1)]);

    let error = t.block_on(ring.actor::<Visits>("other", 5558).send(Increase(1)))?.unwrap_err();
    assert!(matches!(error.kind(), RemoteErrorKind::UnknownActor), "{error}");
    t.link(5558, 5554).only::<RemoteReply>().drop_first(1);
    let error = t.block_on(visits.within(ms(200)).send(Increase(1)))?.unwrap_err();
    assert!(matches!(error.kind(), RemoteErrorKind::TimedOut), "{error}");
    Ok(())
}

#[test]
fn a_remote_actor_follows_liveness() -> Result<(), Box<dyn Error>> {
    let create = |ring, _node| Monitor { ring, suspects: Vec::new() };
    let mut t = Simulation::new().actor("monitor", create).start(7)?.strict();
    let monitor = t.ring(5554).actor::<Monitor>("monitor", 5556);
    t.crash(5558);
    t.advance(ms(3_000))?;
    assert_eq!(t.block_on(monitor.send(Suspects))??, [5558]);
    t.restart(5558).keep_disk();
    t.advance(ms(3_000))?;
    assert!(t.block_on(monitor.send(Suspects))??.is_empty());
    Ok(())
}

#[test]
fn a_held_call_is_overtaken() -> Result<(), Box<dyn Error>> {
    let mut t = Simulation::new().actor("visits", |_, _| Visits(0)).start(7)?.strict();
    let visits = t.ring(5554).actor::<Visits>("visits", 5558);
    let calls = || on::<RemoteCall>().to("5558/visits").key("visits/Add");
    let hold = t.hold(calls().nth(1));
    let first = visits.send(Increase(1));
    assert_eq!(t.block_on(visits.send(Increase(10)))??, 10);
    t.release(hold);
    assert_eq!(t.block_on(first)??, 11);
    assert!(matches!(t.events(calls())[1].decode::<Increase>(), Some(Increase(1))));
    Ok(())
}

#[test]
fn held_votes_cause_a_timeout_and_a_crash_a_suspicion() -> Result<(), Failure> {
    let mut t = sim(7).strict();
    let coordinator = t.holders("greeting")?[0];
    let votes = t.hold(on::<Accepted>().to(format!("{coordinator}/coordinator")));
    t.submit("5554", "greeting", Command::IncrBy(1));
    let request = t.until_event(on::<TimedOut>().to("5554/detector"))?.requests[0];
    t.release(votes);
    t.until_event(on::<Completed>().request(request))?;
    t.assert_order([
        on::<TimedOut>().to("5554/detector"),
        on::<Answer>().from(coordinator).request(request),
    ])?;

    t.crash(coordinator);
    t.submit("5554", "greeting", Command::IncrBy(1));
    let is_suspected = |it: &LivenessChanged| it.liveness == Liveness::Suspected;
    t.until_event(on::<LivenessChanged>().filter(is_suspected))?;
    Ok(())
}

#[test]
fn nodes_crash_at_events() -> Result<(), Failure> {
    let mut t = sim(7).strict();
    t.record_events();
    let replicas = t.holders("greeting")?;
    let accept = |node| on::<Accept>().to(node).key("greeting");
    t.crash_after(replicas[1], accept(replicas[1]));
    assert_eq!(t.client(replicas[0]).incr("greeting")?, Outcome::Reply(Reply::Int(1)));
    t.advance(ms(100))?;
    t.assert_order([accept(replicas[1]), on::<Crashed>().to(replicas[1])])?;
    assert!(t.events(accept(replicas[1]))[0].message::<Accept>().is_some());

    t.restart(replicas[1]).keep_disk();
    t.until_serving()?;
    t.crash_before(replicas[2], accept(replicas[2]));
    assert_eq!(t.client(replicas[0]).incr("greeting")?, Outcome::Reply(Reply::Int(2)));
    t.advance(ms(100))?;
    assert_eq!(t.events(on::<Crashed>().to(replicas[2])).len(), 1);
    t.heal_and_settle()
}

#[test]
fn entities_have_events() -> Result<(), Box<dyn Error>> {
    let mut t = Simulation::new().with::<Room>().start(1)?.strict();
    t.record_events();
    let room = t.ring(5554).get::<Room>("lounge");
    t.block_on(room.ask(Say("hello".to_owned())))??;
    let events = t.events(on::<EntityMessage>().to("room/lounge").named("Say"));
    assert_eq!(events[0].decode::<Say>().unwrap().0, "hello");
    Ok(())
}

#[test]
fn custom_actors_have_events() -> Result<(), Failure> {
    let config = Config::new(7).beside(|_node, _clock, _settings| {
        Metronome.start();
    });
    let mut t = config.start().strict();
    let event = t.until_event(any().from("timer").to("5556/metronome"))?;
    assert!(event.message::<Tick>().is_some());
    Ok(())
}

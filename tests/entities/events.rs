//! Tests of a program's own messages as events of the simulator.

use actix::{Actor, Context, Handler, Message};
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Handle, Ring, Topic, entity,
    harness::{
        Cluster, Scenario, Simulation,
        events::{Crashed, EntityMessage, TopicMessage, any, on},
        ms,
    },
    remote::{RemoteCall, RemoteReply},
    remote_actor,
};
use std::panic::{AssertUnwindSafe, catch_unwind};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const NEWS: Topic<Headline> = Topic::new("news");

#[derive(Default, Serialize, Deserialize)]
struct Journal(Vec<u32>);
#[derive(Serialize, Deserialize)]
struct Append(u32);
#[derive(Serialize, Deserialize)]
struct Headline(u32);
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Print(u32);

#[derive(Serialize, Deserialize)]
enum Effect {
    Send(String, u32),
    Timer(u32),
    Publish(u32),
}

impl Handle<Append> for Journal {
    type Reply = ();
    fn handle(&mut self, Append(number): Append, _: &mut Cx<Self>) {
        self.0.push(number);
    }
}

impl Handle<Effect> for Journal {
    type Reply = ();
    fn handle(&mut self, effect: Effect, cx: &mut Cx<Self>) {
        match effect {
            Effect::Send(to, number) => cx.send::<Journal, _>(&to, Append(number)),
            Effect::Timer(number) => cx.after(ms(10), Append(number)),
            Effect::Publish(number) => cx.publish(NEWS, "all", Headline(number)),
        }
    }
}

entity!(Journal as "journal": Append as "add", Effect);

struct Printer;

impl Actor for Printer {
    type Context = Context<Self>;
}

impl Handler<Print> for Printer {
    type Result = u32;
    fn handle(&mut self, Print(number): Print, _: &mut Context<Self>) -> u32 {
        number
    }
}

remote_actor!(Printer: Print);

fn start() -> (Scenario, Ring) {
    let simulation = Simulation::new().with::<Journal>().actor("printer", |_, _| Printer);
    let mut t = simulation.start(7).unwrap().strict();
    t.record_events();
    let ring = t.ring(5554);
    (t, ring)
}

fn send_to_each_receiver(t: &mut Scenario, ring: &Ring) -> TestResult {
    t.block_on(ring.get::<Journal>("a").ask(Append(1)))??;
    t.block_on(ring.actor::<Printer>("printer", 5558).send(Print(2)))??;
    t.block_on(ring.topic(NEWS, "all").publish(Headline(3)))??;
    Ok(())
}

fn panic_of<T>(code: impl FnOnce() -> T) -> String {
    *catch_unwind(AssertUnwindSafe(code)).err().unwrap().downcast::<String>().unwrap()
}

#[test]
fn types_and_filters_match_and_decode_refuses_another_type() -> TestResult {
    let (mut t, ring) = start();
    t.register_topic(NEWS);
    assert!(t.events(on::<Headline>()).is_empty());
    send_to_each_receiver(&mut t, &ring)?;
    t.assert_order([
        on::<EntityMessage>().to("journal/a").filter(|it: &Append| it.0 == 1),
        on::<RemoteCall>().named("Print").filter(|it: &Print| it.0 == 2),
        on::<TopicMessage>().to("@topic/news/all").filter(|it: &Headline| it.0 == 3),
    ])?;
    assert!(t.events(any().filter(|it: &Append| it.0 != 1)).is_empty());
    let patterns = [on::<Append>(), on::<Print>(), on::<Headline>(), on::<RemoteReply>()];
    for (index, pattern) in patterns.into_iter().enumerate() {
        let event = t.events(pattern).remove(0);
        let decodes = [
            event.decode::<Append>().is_some(),
            event.decode::<Print>().is_some(),
            event.decode::<Headline>().is_some(),
            event.decode::<u32>().is_some(),
        ];
        assert_eq!(decodes, [0, 1, 2, 3].map(|it: usize| it == index));
    }
    Ok(())
}

#[test]
fn a_type_that_can_never_match_fails_the_test() -> TestResult {
    let (mut t, ring) = start();
    send_to_each_receiver(&mut t, &ring)?;
    for pattern in [on::<Journal>(), on::<u32>(), on::<RemoteCall>().filter(|_: &Append| true)] {
        assert!(panic_of(|| t.events(pattern)).contains("can never match"));
    }
    assert!(panic_of(|| _ = t.link(5554, 5558).only::<Journal>()).contains("can never match"));
    assert!(!t.events(on::<Headline>()).is_empty());
    assert!(panic_of(|| t.events(any().filter(|_: &Headline| true))).contains("register_topic"));
    t.hold(on::<Journal>());
    assert!(t.heal_and_settle().unwrap_err().text.contains("can never match"));
    Ok(())
}

#[test]
fn a_held_outbox_message_survives_a_crash_and_delays_only_its_successors() -> TestResult {
    let (mut t, ring) = start();
    let hold = t.hold(on::<Append>().from("journal/a").nth(1));
    let send = |to: &str, number| Effect::Send(to.to_owned(), number);
    for effect in [send("b", 1), send("b", 2), send("c", 3), Effect::Timer(4)] {
        t.block_on(ring.get::<Journal>("a").ask(effect))??;
    }
    t.advance(ms(1_000))?;
    t.assert_order([on::<Append>().to("journal/c")])?;
    t.assert_order([on::<Append>().to("journal/a")])?;
    t.block_on(ring.get::<Journal>("b").ask(Append(0)))??;
    let first = t.holders("journal/a")?[0];
    t.crash(first);
    t.advance(ms(1_000))?;
    assert!(t.events(on::<Append>().from("journal/a").to("journal/b")).is_empty());
    t.release(hold);
    assert_eq!(t.finish()?.get::<Journal>("b").0, [0, 1, 2]);
    Ok(())
}

#[test]
fn an_ask_overtakes_a_held_timer_tell_ask_or_atomic_call() -> TestResult {
    for kind in ["timer", "tell", "ask", "atomic"] {
        let (mut t, ring) = start();
        let hold = t.hold(any().filter(|it: &Append| it.0 == 1));
        t.spawn(async move {
            let journal = ring.get::<Journal>("a");
            match kind {
                "timer" => journal.ask(Effect::Timer(1)).await.unwrap(),
                "tell" => journal.tell(Append(1)).unwrap(),
                "ask" => journal.ask(Append(1)).await.unwrap(),
                _ => {
                    let other = ring.get::<Journal>("b").call(Append(2));
                    ring.atomically((other, journal.call(Append(1)))).await.unwrap();
                }
            }
        });
        t.advance(ms(1_000))?;
        assert!(t.events(on::<Append>()).is_empty(), "{kind}");
        let journal = t.ring(5556).get::<Journal>("a");
        t.block_on(journal.ask(Append(0)))??;
        t.release(hold);
        t.advance(ms(500))?;
        assert_eq!(t.finish()?.get::<Journal>("a").0, [0, 1], "{kind}");
    }
    Ok(())
}

#[test]
fn a_publication_overtakes_held_ones() -> TestResult {
    let (mut t, ring) = start();
    t.register_topic(NEWS);
    let hold = t.hold(any().filter(|it: &Headline| it.0 > 0));
    t.block_on(ring.get::<Journal>("a").ask(Effect::Publish(1)))??;
    let news = ring.topic(NEWS, "all");
    let publisher = news.clone();
    t.spawn(async move { assert!(publisher.publish(Headline(2)).await.unwrap() > 1) });
    t.advance(ms(1_000))?;
    assert_eq!(t.block_on(news.publish(Headline(0)))??, 1);
    t.release(hold);
    t.advance(ms(1_000))?;
    assert_eq!(t.block_on(news.last_position())??, 3);
    Ok(t.assert_order([on::<Headline>().from("journal/a")])?)
}

#[test]
fn a_hold_of_an_entitys_message_at_a_node_is_refused() -> TestResult {
    let (mut t, ring) = start();
    for node in t.holders("journal/a")? {
        t.hold(on::<Append>().to(node));
    }
    let failure = t.block_on(ring.get::<Journal>("a").ask(Append(1))).unwrap_err();
    assert!(failure.text.contains("names a node"), "{failure}");
    Ok(())
}

#[test]
fn a_publication_takes_effect_once_after_a_crash_at_it() -> TestResult {
    let (mut t, ring) = start();
    let first = t.holders("journal/a")?[0];
    t.crash_after(first, on::<Headline>());
    t.block_on(ring.get::<Journal>("a").ask(Effect::Publish(1)))??;
    t.advance(ms(1_000))?;
    t.assert_order([on::<Headline>(), on::<Crashed>().to(first)])?;
    t.heal_and_settle()?;
    t.settle_entities(ms(30_000))?;
    assert_eq!(t.block_on(ring.topic(NEWS, "all").last_position())??, 1);
    Ok(())
}

#[test]
fn link_faults_select_the_programs_types() -> TestResult {
    let (mut t, ring) = start();
    let replicas = t.holders("journal/a")?;
    let outsider = t.ids().into_iter().find(|node| !replicas.contains(node)).unwrap();
    let journal = t.ring(outsider).get::<Journal>("a");
    t.link(outsider, replicas[0]).only::<Append>().drop_first(1);
    t.link(5554, 5558).only::<Print>().drop_first(1);
    t.block_on(journal.ask(Effect::Publish(1)))??;
    assert_eq!(t.traffic().lost, 0);
    t.block_on(journal.ask(Append(1)))??;
    let printer = ring.actor::<Printer>("printer", 5558).within(ms(100));
    assert!(t.block_on(printer.send(Print(1)))?.is_err());
    assert_eq!(t.traffic().lost, 2);
    Ok(())
}

#[test]
fn diagrams_show_the_programs_actors_and_fold_the_store() -> TestResult {
    let (mut t, ring) = start();
    send_to_each_receiver(&mut t, &ring)?;
    let text = t.assert_order([on::<Effect>()]).unwrap_err().text;
    let lanes = Vec::from_iter(text.lines().nth(1).unwrap().split_whitespace());
    assert_eq!(lanes[1..5], ["client", "journal/a", "5558/printer", "@topic/news/all"], "{text}");
    assert!(text.contains("(store messages: ") && !text.contains("Accept"), "{text}");
    let diagram = t.diagram();
    assert!(["journal/a", "printer", "news"].iter().all(|it| diagram.contains(it)), "{diagram}");
    Ok(())
}

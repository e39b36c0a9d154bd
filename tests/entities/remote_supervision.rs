//! Tests of the restarts of remote actors, and of their status and stories.

use crate::support::LocalNodes;
use actix::prelude::*;
use futures::{executor::block_on, future::join_all};
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Handle, JobCx, Ring, Topic, entity,
    flow::{lanes::participant, stories::SpanIndex},
    harness::{Failure, Simulation, ms},
    remote::RemoteCall,
    remote_actor,
};

const SALES: Topic<u32> = Topic::new("sales");

#[derive(Default, Serialize, Deserialize)]
struct Order(u32);

#[derive(Serialize, Deserialize)]
struct Place;

impl Handle<Place> for Order {
    type Reply = ();
    fn handle(&mut self, _: Place, cx: &mut Cx<Self>) {
        self.0 += 1;
        cx.job("receipt", self.0);
    }
}

entity!(Order as "order": Place);

struct Desk(Ring);

impl Actor for Desk {
    type Context = Context<Self>;
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
enum Do {
    Nothing,
    Panic,
    Forward(String),
}

impl Handler<Do> for Desk {
    type Result = ();
    fn handle(&mut self, message: Do, _: &mut Context<Self>) {
        match message {
            Do::Nothing => {}
            Do::Panic => panic!("on request"),
            Do::Forward(name) => self.0.actor::<Desk>("desk", 5558).do_send(Sell(name)).unwrap(),
        }
    }
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Sell(String);

impl Handler<Sell> for Desk {
    type Result = ResponseFuture<()>;
    fn handle(&mut self, Sell(name): Sell, _: &mut Context<Self>) -> Self::Result {
        let ring = self.0.clone();
        Box::pin(async move {
            ring.get::<Order>(name.as_str()).ask(Place).await.unwrap();
            ring.topic(SALES, &name).publish(1).await.unwrap();
        })
    }
}

remote_actor!(Desk: Do, Sell);

/// Stops at its start, so its messages stay in the inbox.
struct Broken;

impl Actor for Broken {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.stop();
    }
}

impl Handler<Do> for Broken {
    type Result = ();
    fn handle(&mut self, _: Do, _: &mut Context<Self>) {}
}

remote_actor!(Broken: Do);

fn desk(ring: Ring, _: u32) -> Desk {
    Desk(ring)
}

#[test]
fn restarts_back_off_until_a_call_completes() -> Result<(), Failure> {
    let mut t = Simulation::new().actor("desk", desk).allow_panics().start(1)?;
    let desk = t.ring(5554).actor::<Desk>("desk", 5556);
    t.block_on(desk.send(Do::Nothing))?.unwrap();
    for (panics, millis) in [(4, 100 + 200 + 400 + 800), (1, 100)] {
        let began = t.elapsed();
        (0..panics).for_each(|_| desk.do_send(Do::Panic).unwrap());
        t.block_on(desk.send(Do::Nothing))?.unwrap();
        let took = t.elapsed() - began;
        assert!((ms(millis)..ms(millis + 100)).contains(&took), "{took:?}");
    }
    Ok(())
}

#[test]
fn concurrent_calls_each_have_one_story() -> Result<(), Failure> {
    let receipt = |_: u32, cx: JobCx| async move {
        cx.ring.actor::<Desk>("desk", 5560).send(Do::Nothing).await
    };
    let simulation = Simulation::new().with::<Order>().job("receipt", receipt);
    let mut t = simulation.actor("desk", desk).start(1)?;
    let desk = t.ring(5554).actor::<Desk>("desk", 5556);
    let calls = ["a", "b"].map(|name| desk.send(Do::Forward(name.to_owned())));
    assert_eq!(t.block_on(join_all(calls))?, [Ok(()), Ok(())]);
    t.advance(ms(5_000))?;

    let mut index = SpanIndex::default();
    t.spans().into_iter().for_each(|span| index.add(span));
    let stories = index.stories();
    assert_eq!(stories.len(), 2, "{stories:#?}");
    for name in ["a", "b"] {
        let order = format!("order/{name}");
        let topic = format!("@topic/sales/{name}");
        let story = stories.iter().find(|it| it.spans.iter().any(|span| span.to == order)).unwrap();
        for (from, to) in [
            ("client", "5556/desk"),
            ("5556/desk", "5558/desk"),
            ("5558/desk", order.as_str()),
            ("5558/desk", topic.as_str()),
            ("job receipt", "5560/desk"),
        ] {
            let mut spans = story.spans.iter();
            let is_drawn =
                spans.any(|it| participant(&it.from) == from && participant(&it.to) == to);
            assert!(is_drawn, "{from} to {to} in {story:#?}");
        }
    }
    Ok(())
}

#[test]
fn failed_calls_have_one_span_with_their_outcome() -> Result<(), Failure> {
    let mut t = Simulation::new().actor("desk", desk).allow_panics().start(1)?;
    let ring = t.ring(5554);
    t.link(5554, 5560).only::<RemoteCall>().drop_first(1);
    ring.actor::<Desk>("desk", 1).do_send(Do::Nothing).unwrap();
    ring.actor::<Desk>("other", 5556).do_send(Do::Nothing).unwrap();
    ring.actor::<Desk>("desk", 5558).do_send(Do::Panic).unwrap();
    t.block_on(ring.actor::<Desk>("desk", 5560).within(ms(200)).send(Do::Nothing))?.unwrap_err();
    let spans = t.spans();
    let ends = spans.iter().map(|it| format!("{} {}", participant(&it.to), it.outcome.name()));
    let mut ends: Vec<_> = ends.collect();
    ends.sort();
    assert_eq!(
        ends,
        ["1/desk refused", "5556/other refused", "5558/desk unknown", "5560/desk unknown"]
    );
    Ok(())
}

#[test]
fn the_operator_sees_an_actor_that_cannot_start() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let joining = Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.path("data"));
    let ring = joining.actor("broken", |_, _| Broken).actor("desk", desk).join(1).unwrap();
    (0..3).for_each(|_| ring.actor::<Broken>("broken", 1).do_send(Do::Nothing).unwrap());
    block_on(ring.actor::<Desk>("desk", 1).within(ms(600_000)).send(Do::Nothing)).unwrap();

    cluster.until("logs --actor 1/broken", |it| it.contains("broken stopped; restart 2 in"));
    cluster
        .until("status", |it| it.contains("1/desk") && it.contains("1: the remote actor broken"));
    cluster.until("flow --key desk", |it| it.contains("ask Do 1/desk"));
    let json = cluster.until("status --json", |it| it.contains("restarting"));
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let actors = &json[0]["status"]["remote_actors"];
    assert_eq!(actors[0]["inbox"], 3);
    assert_eq!(actors[1]["received"], 1);
    assert_eq!(actors[1]["restarts"], 0);
    assert_eq!(cluster.metric("1", r#"dynamo_remote_actor_inbox_messages{actor="broken"}"#), 3);
    assert!(cluster.metric("1", r#"dynamo_remote_actor_restarts_total{actor="broken"}"#) > 0);
}

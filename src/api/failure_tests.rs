//! Callers and asking entities get the kind of a failure, whatever the names and texts are.

use crate::{
    Answer, Cx, Failed, FailureKind, Handle, Look, entity,
    harness::{HandlerTest, Simulation, ms},
};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Shop;
#[derive(Clone, Serialize, Deserialize)]
enum Act {
    Accept,
    Refuse(String),
    Panic(String),
    Log(String),
    StartJob(String),
}

impl Handle<Act> for Shop {
    type Reply = ();
    #[allow(clippy::panic, reason = "a failed handler is the subject")]
    fn handle(&mut self, act: Act, cx: &mut Cx<Self>) {
        match act {
            Act::Accept => {}
            Act::Refuse(text) => cx.refuse(text),
            Act::Panic(text) => panic!("{text}"),
            Act::Log(line) => cx.log(line),
            Act::StartJob(name) => cx.job(&name, ()),
        }
    }
}

/// The kind and the refusal of each answer.
#[derive(Default, Serialize, Deserialize)]
struct Customer(Vec<String>);
#[derive(Serialize, Deserialize)]
struct Visit(String, Act);
#[derive(Serialize, Deserialize)]
struct Recall;
type Acted = Answer<Shop, Act>;

impl Handle<Visit> for Customer {
    type Reply = ();
    fn handle(&mut self, Visit(shop, act): Visit, cx: &mut Cx<Self>) {
        cx.ask::<Shop, _>(&shop, act);
    }
}

impl Handle<Acted> for Customer {
    type Reply = ();
    fn handle(&mut self, answer: Acted, _: &mut Cx<Self>) {
        self.0.push(format!("{:?} {:?}", answer.failure_kind(), answer.refusal()));
    }
}

impl Look<Recall> for Customer {
    type Reply = Vec<String>;
    fn look(&self, _: Recall, _: &Cx<Self>) -> Vec<String> {
        self.0.clone()
    }
}

entity!(Shop as "shop": Act);
entity!(Customer as "customer": Visit, Acted, Recall);

const NAMES: [&str; 3] =
    ["a", "a: Act panicked at", "a: another message was already handled with the id \""];
const TEXTS: [&str; 6] = [
    "sold out: come back",
    "",
    "Act panicked at src/main.rs:1:1",
    "not applied: no node that was asked knows this entity type",
    "another message was already handled with the id \"1\": give each message its own id",
    "BUSY - not applied",
];

#[test]
fn a_caller_gets_the_kind_and_the_handlers_own_text() {
    let mut t = Simulation::new().with::<Shop>().allow_panics().start(1).unwrap();
    let ring = t.ring("5554");
    for name in NAMES {
        let shop = ring.get::<Shop>(name);
        for text in TEXTS {
            let refused = t.block_on(shop.ask(Act::Refuse(text.into()))).unwrap().unwrap_err();
            assert_eq!((refused.kind(), refused.refusal()), (FailureKind::Refused, Some(text)));
            for act in [Act::Panic(text.into()), Act::StartJob(format!("{text}/"))] {
                let failed = t.block_on(shop.ask(act)).unwrap().unwrap_err();
                assert_eq!((failed.kind(), failed.refusal()), (FailureKind::HandlerFailed, None));
            }
        }
        let keyed = ring.get::<Shop>(name).once("1");
        t.block_on(keyed.ask(Act::Accept)).unwrap().unwrap();
        let reused = t.block_on(keyed.ask(Act::Refuse(String::new()))).unwrap().unwrap_err();
        assert_eq!(reused.kind(), FailureKind::IdempotencyKeyReused, "{reused}");
        let unknown = t.block_on(ring.get::<Customer>(name).look(Recall)).unwrap().unwrap_err();
        assert_eq!(unknown.kind(), FailureKind::UnknownType, "{unknown}");

        let calls = (ring.get::<Shop>("b").call(Act::Accept), shop.call(Act::Refuse("no".into())));
        assert_eq!(t.block_on(ring.atomically(calls)).unwrap().unwrap_err().refusal(), Some("no"));
    }
}

#[test]
fn an_outage_is_not_the_fault_of_the_message() {
    let mut t = Simulation::new().with::<Shop>().with::<Customer>().start(1).unwrap();
    let ring = t.ring("5554");
    for node in ["5556", "5558", "5560", "5562"] {
        t.crash(node);
    }
    for customer in [ring.get::<Customer>("a"), ring.get::<Customer>("a").within(ms(1))] {
        let failed = t.block_on(customer.look(Recall)).unwrap().unwrap_err();
        assert_eq!(failed.kind(), FailureKind::Unavailable, "{failed}");
    }
    assert_eq!(Failed::Unknown.kind(), FailureKind::OutcomeUnknown);
}

#[test]
fn an_answer_keeps_its_kind_when_its_text_is_cut() {
    let simulation = Simulation::new().with::<Shop>().with::<Customer>().allow_panics();
    let mut t = simulation.start(1).unwrap();
    let ring = t.ring("5554");
    // The limit of an answer's text falls into its mark.
    let long = "n".repeat(978);
    let cases = [
        ("a", Act::Accept, "None None".to_owned()),
        (NAMES[1], Act::Refuse(TEXTS[2].into()), format!("Some(Refused) Some({:?})", TEXTS[2])),
        (&long, Act::Panic("no".into()), "Some(HandlerFailed) None".to_owned()),
    ];
    for (number, (shop, act, expected)) in cases.into_iter().enumerate() {
        let customer = ring.get::<Customer>(number.to_string());
        t.block_on(customer.ask(Visit(shop.to_owned(), act))).unwrap().unwrap();
        let answered = async {
            let mut watch = customer.watch();
            loop {
                if let Some(answer) = watch.changed().await.unwrap().0.pop() {
                    return answer;
                }
            }
        };
        assert_eq!(t.block_on(answered).unwrap(), expected);
    }
}

#[test]
fn a_simulation_takes_no_other_text_for_a_panic() {
    let session = |ring: crate::Ring, _| async move {
        let shop = ring.get::<Shop>(NAMES[1]);
        let _ = shop.ask(Act::Refuse(TEXTS[2].into())).await;
        let _ = shop.ask(Act::StartJob(format!("{}/", TEXTS[2]))).await;
        shop.ask(Act::Log(TEXTS[2].into())).await
    };
    Simulation::new().with::<Shop>().sessions(1, session).seeds(1..=1).run().unwrap();
}

#[test]
fn a_unit_test_can_make_a_refusal() {
    let mut customer = HandlerTest::new("a", Customer::default());
    customer.handle(Acted::refused("a: b", Act::Accept, "sold out")).unwrap();
    assert_eq!(customer.state.0, ["Some(Refused) Some(\"sold out\")"]);
}

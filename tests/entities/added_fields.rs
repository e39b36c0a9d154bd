//! No carrier drops a field that an older program lacks, even where serde buffers it.

use crate::{
    runtime,
    support::{LocalNodes, RespConnection},
};
use actix::{Actor, Context, Handler, Message, MessageResult};
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Answer, Cx, Handle, IgnoredFields, Job, JobAnswer, JobCx, JobError, Loaded, Look, Published,
    Ring, SubscriptionError, Table, Topic, entity,
    harness::{Scenario, Simulation, Version, ms, sleep},
    remote::RemoteErrorKind,
    remote_actor,
};
use std::collections::BTreeMap;

const ORDERS: usize = 8;
const NEW_NODE: u32 = 5554;
const OLD_NODE: u32 = 5556;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Via {
    State,
    Row,
    Message,
    Answer,
    JobInput,
    JobResult,
    UntypedJob,
    Topic,
}

const CARRIERS: [Via; 8] = [
    Via::State,
    Via::Row,
    Via::Message,
    Via::Answer,
    Via::JobInput,
    Via::JobResult,
    Via::UntypedJob,
    Via::Topic,
];

/// Sends a parcel with an address through a carrier. Only the new program has it.
#[derive(Serialize, Deserialize)]
struct Ship(Via);
/// Stores the state and the row again.
#[derive(Serialize, Deserialize)]
struct Touch;
/// Asks whether the parcel has arrived with its address.
#[derive(Serialize, Deserialize)]
struct HasAddress;
#[derive(Serialize, Deserialize)]
struct Arrived(bool);

/// Defines the part that both versions share. It needs a type `Parcel`.
macro_rules! program {
    () => {
        pub(super) const PARCELS: Topic<Parcel> = Topic::new("parcels");
        pub(super) const SHELF: Table<u64, Parcel> = Table::new("shelf");
        pub(super) const CHECK: Job<Parcel, bool> = Job::new("check");
        pub(super) const RETURN: Job<(), Parcel> = Job::new("return");

        #[derive(Default, Serialize, Deserialize)]
        pub(super) struct Order {
            parcel: Option<Parcel>,
            has_address: Option<bool>,
        }

        type Announced = Published<Parcel>;
        type Echoed = Answer<Order, Parcel>;
        type Checked = JobAnswer<bool>;
        type Returned = JobAnswer<Parcel>;

        impl Handle<Touch> for Order {
            type Reply = ();
            fn try_handle(&mut self, _: Touch, cx: &mut Cx<Self>) -> Loaded<()> {
                if let Some(parcel) = cx.table(SHELF).get(&0)? {
                    cx.table(SHELF).put(0, parcel);
                }
                Ok(())
            }
        }

        impl Look<HasAddress> for Order {
            type Reply = Option<bool>;
            fn try_look(&self, _: HasAddress, cx: &Cx<Self>) -> Loaded<Option<bool>> {
                let stored = cx.table(SHELF).get(&0)?.or(self.parcel.clone());
                Ok(stored.map(|parcel| parcel.has_address()).or(self.has_address))
            }
        }

        impl Handle<Parcel> for Order {
            type Reply = Parcel;
            fn handle(&mut self, parcel: Parcel, _: &mut Cx<Self>) -> Parcel {
                self.has_address = Some(parcel.has_address());
                parcel
            }
        }

        receive!(Arrived, |arrived| arrived.0);
        receive!(Announced, |announced| announced.message.unwrap().has_address());
        receive!(Echoed, |answer| answer.reply.unwrap().has_address());
        receive!(Checked, |answer| answer.result.unwrap());
        receive!(Returned, |answer| answer.result.unwrap().has_address());

        pub(super) struct Depot;

        impl Actor for Depot {
            type Context = Context<Self>;
        }

        impl Handler<Parcel> for Depot {
            type Result = MessageResult<Parcel>;
            fn handle(&mut self, _: Parcel, _: &mut Context<Self>) -> Self::Result {
                MessageResult(parcel())
            }
        }

        remote_actor!(Depot: Parcel);

        pub(super) fn program() -> Simulation {
            // A node has one slot for each of these slow jobs, so other nodes get some.
            let check = async |parcel: Parcel, _| {
                sleep(ms(500)).await;
                Ok::<_, JobError>(parcel.has_address())
            };
            let report = async |(name, parcel): (String, Parcel), cx: JobCx| {
                sleep(ms(500)).await;
                cx.ring.get::<Order>(name).ask(Arrived(parcel.has_address())).await
            };
            Simulation::new()
                .with::<Order>()
                .worker(CHECK, check)
                .job("report", report)
                .concurrency("check", 1)
                .concurrency("report", 1)
                .actor("depot", |_, _| Depot)
        }
    };
}

/// Defines a handler that notes whether its message has brought an address.
macro_rules! receive {
    ($message:ty, |$name:ident| $has_address:expr) => {
        impl Handle<$message> for Order {
            type Reply = ();
            fn handle(&mut self, $name: $message, _: &mut Cx<Self>) {
                self.has_address = Some($has_address);
            }
        }
    };
}

#[allow(dead_code, reason = "only the new program starts a delivery")]
mod old {
    use super::*;

    #[derive(Clone, Debug, Message, Serialize, Deserialize)]
    #[rtype(result = "Parcel")]
    #[serde(tag = "status")]
    pub(super) enum Parcel {
        Packed { grams: u64 },
    }

    impl Parcel {
        #[allow(clippy::unused_self, reason = "the new program has the same method")]
        fn has_address(&self) -> bool {
            false
        }
    }

    pub(super) fn parcel() -> Parcel {
        Parcel::Packed { grams: 900 }
    }

    program!();
    entity!(Order as "order": Touch, HasAddress, Parcel, Arrived, Announced, Echoed, Checked, Returned);
}

mod new {
    use super::*;

    #[derive(Clone, Debug, Message, Serialize, Deserialize)]
    #[rtype(result = "Parcel")]
    #[serde(tag = "status")]
    pub(super) enum Parcel {
        Packed { grams: u64, address: Option<String> },
    }

    impl Parcel {
        fn has_address(&self) -> bool {
            matches!(self, Parcel::Packed { address: Some(_), .. })
        }
    }

    pub(super) fn parcel() -> Parcel {
        Parcel::Packed { grams: 900, address: Some("Main Street 1".to_owned()) }
    }

    pub(super) fn unaddressed() -> Parcel {
        Parcel::Packed { grams: 900, address: None }
    }

    impl Handle<Ship> for Order {
        type Reply = ();
        fn handle(&mut self, Ship(via): Ship, cx: &mut Cx<Self>) {
            let name = cx.key.clone();
            match via {
                Via::State => self.parcel = Some(parcel()),
                Via::Row => cx.table(SHELF).put(0, parcel()),
                Via::Message => cx.send::<Order, _>(&name, parcel()),
                Via::Answer => cx.ask::<Order, _>(&format!("{name}'s depot"), parcel()),
                Via::JobInput => drop(cx.start_job(CHECK, parcel())),
                Via::JobResult => drop(cx.start_job(RETURN, ())),
                Via::UntypedJob => cx.job("report", (name, parcel())),
                Via::Topic => {
                    cx.subscribe_after(PARCELS, &name, 0);
                    cx.publish(PARCELS, &name, parcel());
                }
            }
        }
    }

    program!();
    entity!(Order as "order": Ship, Touch, HasAddress, Parcel, Arrived, Announced, Echoed, Checked, Returned);
}

/// A cluster in which three of five nodes still have the old program.
fn half_deployed() -> Scenario {
    let new = new::program().worker(new::RETURN, async |(), _| Ok(new::parcel()));
    let mut t = old::program().upgrade_to(new).start(1).unwrap();
    for node in [NEW_NODE, 5558] {
        t.deploy(node, Version::New);
        t.until_serving().unwrap();
    }
    t
}

#[test]
fn a_rolling_deploy_keeps_an_added_field_in_every_stored_carrier() {
    let mut t = half_deployed();
    let orders = CARRIERS.into_iter().flat_map(|via| (0..ORDERS).map(move |at| (via, at)));
    let ring = t.ring(NEW_NODE);
    for (via, at) in orders.clone() {
        let order = ring.get::<new::Order>(format!("{via:?}{at}"));
        t.block_on(order.ask(Ship(via))).unwrap().unwrap();
        t.block_on(order.ask(Touch)).unwrap().unwrap();
    }
    t.advance(ms(1_000)).unwrap();
    t.roll(Version::New).unwrap();

    let ring = t.ring(NEW_NODE);
    let mut losses = BTreeMap::<Via, usize>::new();
    for (via, at) in orders {
        let order = ring.get::<new::Order>(format!("{via:?}{at}"));
        let arrival = async {
            loop {
                if let Ok(Some(has_address)) = order.look(HasAddress).await {
                    return has_address;
                }
                sleep(ms(500)).await;
            }
        };
        if !t.block_on(arrival).unwrap() {
            *losses.entry(via).or_default() += 1;
        }
    }
    assert_eq!(losses, BTreeMap::new());
}

#[test]
fn an_old_node_takes_a_message_that_does_not_use_the_added_field() {
    let mut t = old::program().start(1).unwrap();
    let order = t.ring(OLD_NODE).get::<new::Order>("a");
    t.block_on(order.ask(new::unaddressed())).unwrap().unwrap();
    let why = t.block_on(order.ask(new::parcel())).unwrap().unwrap_err().to_string();
    assert!(why.contains("lacks the field `address`"), "{why}");
}

#[test]
fn a_remote_call_fails_instead_of_dropping_a_field() {
    let mut t = half_deployed();
    let ring = t.ring(NEW_NODE);
    let old_depot = ring.actor::<new::Depot>("depot", OLD_NODE);
    t.block_on(old_depot.send(new::unaddressed())).unwrap().unwrap();
    let error = t.block_on(old_depot.send(new::parcel())).unwrap().unwrap_err();
    assert!(
        matches!(error.kind(), RemoteErrorKind::InvalidMessage(why) if why.contains("`address`"))
    );

    let new_depot = ring.actor::<old::Depot>("depot", NEW_NODE);
    let error = t.block_on(new_depot.send(old::parcel())).unwrap().unwrap_err();
    assert!(matches!(error.kind(), RemoteErrorKind::ReplyFailed(why) if why.contains("`address`")));
}

#[test]
fn a_subscribed_program_reads_a_subset_only_if_it_declares_that() {
    #[derive(Serialize, Deserialize)]
    struct Weight {
        grams: u64,
        #[serde(flatten)]
        rest: IgnoredFields,
    }
    let mut t = Simulation::new().start(1).unwrap();
    let ring = t.ring(NEW_NODE);
    t.block_on(ring.topic(new::PARCELS, "a").publish(new::parcel())).unwrap().unwrap();

    let mut weights = ring.topic(Topic::<Weight>::new("parcels"), "a").subscribe_after(0);
    assert_eq!(t.block_on(weights.next()).unwrap().unwrap().1.grams, 900);
    let mut parcels = ring.topic(old::PARCELS, "a").subscribe_after(0);
    let error = t.block_on(parcels.next()).unwrap().unwrap_err();
    assert!(
        matches!(error, SubscriptionError::Undecodable { why, .. } if why.contains("`address`"))
    );

    // Release 0.7.0 has stored the plain JSON.
    let json = serde_json::to_vec(&new::parcel()).unwrap();
    let key = new::PARCELS.key("a");
    let publish = simpledynamo_data::entity::topics::publish(&key, 10, &json);
    t.ask_key(simpledynamo::types::NodeId(NEW_NODE), key, publish).unwrap();
    assert_eq!(t.block_on(parcels.next()).unwrap().unwrap().0, 2);
}

#[derive(Default, Serialize, Deserialize)]
struct Account(i64);

/// Only clients send it, so it lacks `Serialize`.
#[derive(Deserialize)]
#[serde(tag = "to")]
enum Withdraw {
    Cash {
        cents: i64,
        #[serde(default, alias = "preview")]
        dry_run: bool,
    },
}

impl Handle<Withdraw> for Account {
    type Reply = i64;
    fn handle(&mut self, Withdraw::Cash { cents, dry_run }: Withdraw, _: &mut Cx<Self>) -> i64 {
        if !dry_run {
            self.0 -= cents;
        }
        self.0
    }
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Recipient {
    Pickup { name: String },
    Home { name: String, address: String },
}

#[derive(Serialize, Deserialize)]
struct MailCard {
    #[serde(default)]
    to_home: bool,
}

impl Handle<MailCard> for Account {
    type Reply = ();
    fn handle(&mut self, MailCard { to_home }: MailCard, cx: &mut Cx<Self>) {
        let name = cx.key.clone();
        let address = "Main Street 1".to_owned();
        cx.job(
            "card",
            if to_home { Recipient::Home { name, address } } else { Recipient::Pickup { name } },
        );
    }
}

entity!(Account as "account": Withdraw, MailCard);

#[test]
fn a_misspelled_field_of_a_client_is_refused_by_name() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let joining = Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.dir.path());
    let node = joining.with::<Account>().join(1).unwrap();
    runtime().block_on(node.get::<Account>("ann").ask(MailCard { to_home: false })).unwrap();
    let mut client = RespConnection::to(cluster.client_port("1"));
    let mut call = |message: &str| client.ask(&format!("DYNAMO CALL account/ann {message}"));

    let refusal = call(r#"MailCard {"toHome":true}"#);
    assert!(refusal.contains("lacks the field `toHome`"), "{refusal}");
    let refusal = call(r#"Withdraw {"to":"Cash","cents":500,"dryRun":true}"#);
    assert!(refusal.contains("lacks the field `dryRun`"), "{refusal}");
    assert_eq!(call(r#"Withdraw {"to":"Cash","cents":500,"preview":true,"memo":null}"#), "0");
}

#[test]
fn an_untyped_job_never_gets_another_variant() {
    let mail = async |_: Recipient, _| Ok::<(), String>(());
    let mut t = Simulation::new().with::<Account>().job("card", mail).start(1).unwrap();
    let account = t.ring(NEW_NODE).get::<Account>("ann");
    t.block_on(account.ask(MailCard { to_home: false })).unwrap().unwrap();
    let why = t.block_on(account.ask(MailCard { to_home: true })).unwrap().unwrap_err().to_string();
    assert!(why.contains("`address`") && why.contains("more specific variant"), "{why}");
}

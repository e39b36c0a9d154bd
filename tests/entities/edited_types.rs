//! A cluster whose nodes have different edits of a type, with the same version.

use crate::{
    IDS, runtime,
    support::{LocalNodes, RespConnection},
};
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, Handle, Joining, Look, Ring, entity};

#[derive(Default, Serialize, Deserialize)]
struct Old {
    visits: u64,
}
#[derive(Default, Serialize, Deserialize)]
struct New {
    #[serde(default)]
    coins: u64,
    visits: u64,
}
#[derive(Serialize, Deserialize)]
struct Visit;
#[derive(Serialize, Deserialize)]
struct Pay;

impl Handle<Visit> for Old {
    type Reply = u64;
    fn handle(&mut self, _: Visit, _: &mut Cx<Self>) -> u64 {
        self.visits += 1;
        self.visits
    }
}

impl Handle<Visit> for New {
    type Reply = u64;
    fn handle(&mut self, _: Visit, _: &mut Cx<Self>) -> u64 {
        self.visits += 1;
        self.visits
    }
}

impl Handle<Pay> for New {
    type Reply = u64;
    fn handle(&mut self, _: Pay, _: &mut Cx<Self>) -> u64 {
        self.coins += 10;
        self.coins
    }
}

entity!(Old as "user": Visit);
entity!(New as "user": Visit, Pay);

#[test]
#[ignore = "long tier"]
fn an_added_field_survives_a_rolling_upgrade_and_a_rollback_names_it() {
    let cluster = LocalNodes::configure(&IDS, "");
    let open = || open(&cluster);
    let mut nodes = Vec::from(IDS.map(|id| open().with::<Old>().join(id).unwrap()));
    let runtime = runtime();
    let visit = |ring: &Ring| runtime.block_on(ring.get::<Old>("a").ask(Visit));
    assert_eq!(visit(&nodes[0]), Ok(1));
    let replicas = RespConnection::to(cluster.client_port("5554")).lines("DYNAMO WHERE user/a");
    let last: u32 = replicas[2][1..].parse().unwrap();
    drop(nodes.remove(IDS.iter().position(|id| *id == last).unwrap()));

    let upgraded = open().with::<New>().join(last).unwrap();
    let pay = || runtime.block_on(upgraded.get::<New>("a").ask(Pay));
    assert_eq!([pay(), visit(&upgraded), pay()], [Ok(10), Ok(2), Ok(20)]);
    drop(upgraded);

    let why = visit(&open().with::<Old>().join(last).unwrap()).unwrap_err().to_string();
    assert!(why.contains("the type lacks the stored field `coins`"), "{why}");
}

fn open(cluster: &LocalNodes) -> Joining {
    Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.dir.path())
}

#[test]
fn a_state_that_uses_no_added_field_survives_a_rollback() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let runtime = runtime();
    let visit = |ring: Ring| runtime.block_on(ring.get::<Old>("a").ask(Visit));
    assert_eq!(visit(open(&cluster).with::<New>().join(1).unwrap()), Ok(1));
    assert_eq!(visit(open(&cluster).with::<Old>().join(1).unwrap()), Ok(2));
}

#[test]
fn status_names_the_field_that_a_program_lacks() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let runtime = runtime();
    let canary = open(&cluster).with::<New>().join(1).unwrap();
    assert_eq!(runtime.block_on(canary.get::<New>("a`secret`").ask(Pay)), Ok(10));
    drop(canary);

    let node = open(&cluster).with::<Old>().join(1).unwrap();
    runtime.block_on(node.get::<Old>("a`secret`").ask(Visit)).unwrap_err();
    let line = "1: could not handle user/Visit: its program lacks the field or variant `coins`";
    cluster.until("status", |text| text.contains(line));
}

#[derive(Default, Serialize, Deserialize)]
struct WithoutDefault {
    visits: u64,
    coins: u64,
}

impl Handle<Visit> for WithoutDefault {
    type Reply = ();
    fn handle(&mut self, _: Visit, _: &mut Cx<Self>) {}
}

entity!(WithoutDefault as "user": Visit);

#[test]
fn status_reports_a_state_that_needs_a_default() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let runtime = runtime();
    let old = open(&cluster).with::<Old>().join(1).unwrap();
    assert_eq!(runtime.block_on(old.get::<Old>("a").ask(Visit)), Ok(1));
    drop(old);

    let node = open(&cluster).with::<WithoutDefault>().join(1).unwrap();
    assert!(cluster.run("call user/b Visit 5").unwrap_err().contains("cannot be decoded"));
    let line = "1: could not handle user/Visit: its program lacks a default or a migration";
    assert!(!cluster.run("status").unwrap().contains(line), "a caller's mistake is reported");
    let why = runtime.block_on(node.get::<WithoutDefault>("a").ask(Visit)).unwrap_err().to_string();
    assert!(why.contains("`coins` is not stored, so it needs #[serde(default)]"), "{why}");
    cluster.until("status", |text| text.contains(line));
}

#[derive(Default, Serialize, Deserialize)]
struct Shop;

impl Handle<Visit> for Shop {
    type Reply = ();
    fn handle(&mut self, _: Visit, cx: &mut Cx<Self>) {
        cx.send::<New, _>("a", Pay);
    }
}

entity!(Shop as "shop": Visit);

#[test]
fn status_names_a_stored_message_until_its_program_runs() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let node = open(&cluster).with::<Shop>().with::<Old>().join(1).unwrap();
    runtime().block_on(node.get::<Shop>("a").ask(Visit)).unwrap();
    let warning = "stored messages of type \"user/Pay\" wait, and no running node can handle them";
    cluster.until("status", |text| text.contains(warning));
    let line = "entity shop/a: no running node can handle its stored messages {\"user/Pay\"}";
    crate::support::until(line, || cluster.read("1/log").contains(line));
    drop(node);

    let node = open(&cluster).with::<Shop>().with::<New>().join(1).unwrap();
    crate::support::until("the message arrives", || {
        cluster.client("1").ask("EXISTS user/a") == ":1"
    });
    assert_eq!(runtime().block_on(node.get::<New>("a").ask(Pay)), Ok(20));
    cluster.until("status", |text| !text.contains(warning));
}

/// Declares a version of a cart. Its message `$put` has these fields, and is also its reply.
macro_rules! cart {
    ($cart:ident, $put:ident { $($field:ident: $kind:ty),+ }) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $cart(Vec<$put>);
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        struct $put { $($field: $kind),+ }

        impl Handle<$put> for $cart {
            type Reply = Vec<$put>;
            fn handle(&mut self, put: $put, _: &mut Cx<Self>) -> Vec<$put> {
                self.0.push(put);
                self.0.clone()
            }
        }

        impl Look<Visit> for $cart {
            type Reply = Vec<$put>;
            fn look(&self, _: Visit, _: &Cx<Self>) -> Vec<$put> {
                self.0.clone()
            }
        }

        entity!($cart as "cart": $put as "Put", Visit);
    };
}

cart! { Cart, Put { pieces: u32, cents: u32 } }
cart! { SwappedCart, SwappedPut { cents: u32, pieces: u32 } }
cart! { CouponCart, CouponPut { pieces: u32, cents: u32, coupon: Option<u32> } }

#[test]
fn a_message_is_read_by_name_or_refused_with_the_cause() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let node = open(&cluster).with::<SwappedCart>().join(1).unwrap();
    runtime().block_on(async {
        let put = Put { pieces: 1, cents: 999 };
        assert_eq!(node.get::<Cart>("a").ask(put.clone()).await, Ok(vec![put]));
        let stored = node.get::<SwappedCart>("a").look(Visit).await;
        assert_eq!(stored, Ok(vec![SwappedPut { cents: 999, pieces: 1 }]));

        let newer = node.get::<CouponCart>("b");
        let put = |coupon| CouponPut { pieces: 1, cents: 999, coupon };
        let refusal = newer.ask(put(Some(5))).await;
        assert!(names_coupon(&refusal), "{refusal:?}");
        assert_eq!(newer.ask(put(None)).await, Ok(vec![put(None)]));
    });
}

cart! { OptionalCart, OptionalPut { pieces: u32, cents: Option<u32> } }
cart! { WideCart, WidePut { pieces: u64, cents: u32 } }

#[test]
fn status_names_the_option_or_the_integer_that_a_program_lacks() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let node = open(&cluster).with::<Cart>().join(1).unwrap();
    let runtime = runtime();
    let name = "an Option in `secret`";
    let optional = OptionalPut { pieces: 1, cents: Some(2) };
    runtime.block_on(node.get::<OptionalCart>(name).ask(optional)).unwrap_err();
    cluster.until("status", |text| text.contains("its program lacks an Option in `cents`"));

    let wide = WidePut { pieces: u64::MAX, cents: 2 };
    runtime.block_on(node.get::<WideCart>(name).ask(wide)).unwrap_err();
    cluster.until("status", |text| text.contains("its program lacks a wider integer in `pieces`"));
}

#[test]
fn a_reply_is_read_by_name_or_refused() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let node = open(&cluster).with::<CouponCart>().join(1).unwrap();
    runtime().block_on(async {
        let older = node.get::<Cart>("a");
        let put = || Put { pieces: 1, cents: 999 };
        assert_eq!(older.ask(put()).await, Ok(vec![put()]));
        let with_coupon = CouponPut { pieces: 2, cents: 3, coupon: Some(5) };
        node.get::<CouponCart>("a").ask(with_coupon).await.unwrap();

        let refusal = older.look(Visit).await;
        assert!(names_coupon(&refusal), "{refusal:?}");
        assert_eq!(older.ask(put()).await, Err(Failed::Unknown));
        assert_eq!(node.atomically(vec![older.call(put())]).await, Err(Failed::Unknown));
    });
}

fn names_coupon<T>(result: &Result<T, Failed>) -> bool {
    matches!(result, Err(Failed::NotHandled(why)) if why.contains("field `coupon`"))
}

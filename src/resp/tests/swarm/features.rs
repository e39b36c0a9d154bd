//! The workload: blocking pops, scripts by name, databases, users, pub/sub and keyspace events.
//!
//! During the faults a command may fail, but no reply may be wrong. Afterwards all must succeed.

use super::{
    SwarmClients,
    servers::{is_failure, is_refusal},
};
use simpledynamo_actors::harness::ms;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
    time::Duration,
};
use tokio::{join, time::timeout};

/// Each of these databases has as many keys as its number. They are written only in the setup.
const IDLE_DATABASES: [u64; 2] = [5, 9];
const ACCOUNTS: u64 = 4;
const BALANCE: u64 = 1_000;
/// The limit for a notification. A blocked client's next poll would come later.
const NOTIFICATION_TIME: Duration = ms(300);

pub(super) struct RedisFeatures {
    clients: Rc<SwarmClients>,
    /// The jobs whose push was acknowledged, was refused, and that a pop has returned.
    pushed: RefCell<BTreeSet<String>>,
    refused: RefCell<BTreeSet<String>>,
    popped: RefCell<BTreeSet<String>>,
    /// The number of pops with an unknown outcome. Each may have lost a job.
    unknown_pops: Cell<usize>,
    /// The name of the script that the setup has loaded.
    script: RefCell<String>,
    /// The users whose deletion was acknowledged.
    revoked: RefCell<Vec<String>>,
}

impl RedisFeatures {
    pub(super) fn new(clients: Rc<SwarmClients>) -> RedisFeatures {
        let (pushed, refused, popped, unknown_pops, script, revoked) = Default::default();
        RedisFeatures { clients, pushed, refused, popped, unknown_pops, script, revoked }
    }

    pub(super) async fn set_up(self: Rc<Self>) {
        for database in IDLE_DATABASES {
            for key in 0..database {
                self.clients.insist(database, &format!("SET idle{key} {database}.{key}")).await;
            }
        }
        for account in 0..ACCOUNTS {
            self.clients.insist(0, &format!("SET account{account} {BALANCE}")).await;
        }
        self.script.replace(self.clients.insist(0, "SCRIPT LOAD \"return 7\"").await);
        self.clients.insist(0, "CONFIG SET notify-keyspace-events KA").await;
        self.clients.insist(0, "ACL SETUSER permanent on >secret").await;
    }

    pub(super) async fn work(self: Rc<Self>) {
        let clients = &self.clients;
        join!(
            clients.repeat("push", async |number| self.push(number.to_string()).await),
            clients.repeat("move", async |_| self.forward().await),
            clients.repeat("pop", async |_| self.pop().await),
            clients.repeat("script", async |number| self.load_and_transfer(number).await),
            clients.repeat("sum", async |_| self.check_sum().await),
            clients.repeat("database", async |_| self.check_database().await),
            clients.repeat("revocation", async |number| self.grant_and_revoke(number).await),
            clients.repeat("login", async |_| self.check_logins().await),
            clients.repeat("publish", async |number| self.publish(number).await),
            clients.repeat("subscribe", async |_| self.listen().await),
        );
    }

    pub(super) async fn check(self: Rc<Self>) {
        self.check_jobs().await;
        let by_name = format!("EVALSHA {} 0", self.script.take());
        for mut pipe in self.clients.connect_to_all() {
            assert_eq!(pipe.ask(&by_name).await.as_deref(), Some("7"), "at {}", pipe.node);
        }
        self.check_sum().await.expect("the accounts are readable");
        self.check_database().await.expect("the databases are readable");
        self.check_logins().await.expect("logins are answered");
        self.check_notifications().await.expect("notifications can be sent");
    }

    async fn push(&self, job: String) -> Option<()> {
        let reply = self.clients.connect()?.ask(&format!("RPUSH waiting {job}")).await?;
        if is_refusal(&reply) {
            self.refused.borrow_mut().insert(job);
            return None;
        }
        reply.parse::<u64>().ok()?;
        self.pushed.borrow_mut().insert(job);
        Some(())
    }

    async fn forward(&self) -> Option<()> {
        let job = self.clients.call(0, "BLMOVE waiting active LEFT RIGHT 2").await?;
        (!job.is_empty()).then_some(())
    }

    async fn pop(&self) -> Option<()> {
        let reply = self.clients.connect()?.ask("BLPOP active 2").await;
        if reply.as_ref().is_none_or(|reply| reply.starts_with("-UNKNOWN")) {
            self.unknown_pops.update(|count| count + 1);
        }
        self.note_popped(reply?.strip_prefix("active ")?);
        Some(())
    }

    fn note_popped(&self, job: &str) {
        assert!(self.popped.borrow_mut().insert(job.to_owned()), "job {job} came twice");
    }

    async fn check_jobs(&self) {
        for list in ["waiting", "active"] {
            let left = self.clients.insist(0, &format!("LRANGE {list} 0 -1")).await;
            left.split_whitespace().for_each(|job| self.note_popped(job));
        }
        let lost = &self.pushed.take() - &self.popped.borrow();
        assert!(lost.len() <= self.unknown_pops.get(), "the jobs {lost:?} are lost");
        assert!(self.refused.take().is_disjoint(&self.popped.take()), "a refused push took effect");
    }

    /// Loads a new script at one node, and runs it by name at another.
    async fn load_and_transfer(&self, number: u64) -> Option<()> {
        let text =
            format!("redis.call('DECR', KEYS[1]) redis.call('INCR', KEYS[2]) return {number}");
        let name = self.clients.call(0, &format!("SCRIPT LOAD \"{text}\"")).await?;
        let [from, to] = [0; 2].map(|_| self.clients.below(ACCOUNTS));
        let reply = self
            .clients
            .connect()?
            .ask(&format!("EVALSHA {name} 2 account{from} account{to}"))
            .await?;
        // Without a quorum for the script's bucket, only the first node has the script.
        if is_failure(&reply) || (self.clients.has_failures && reply.starts_with("-NOSCRIPT")) {
            return None;
        }
        assert_eq!(reply, number.to_string());
        Some(())
    }

    async fn check_sum(&self) -> Option<()> {
        let keys: String = (0..ACCOUNTS).map(|account| format!(" account{account}")).collect();
        let balances = self.clients.call(0, &format!("MGET{keys}")).await?;
        let sum: u64 = balances.split(' ').map(|balance| balance.parse::<u64>().unwrap()).sum();
        assert_eq!(sum, ACCOUNTS * BALANCE, "{balances}");
        Some(())
    }

    async fn check_database(&self) -> Option<()> {
        let database = *self.clients.rng.borrow_mut().pick(&IDLE_DATABASES)?;
        let key = self.clients.below(database);
        let value = self.clients.call(database, &format!("GET idle{key}")).await?;
        assert_eq!(value, format!("{database}.{key}"));
        assert_eq!(self.clients.call(database, "DBSIZE").await?, database.to_string(), "DBSIZE");
        let keys = self.clients.call(database, "KEYS *").await?;
        let mut keys = Vec::from_iter(keys.split(' '));
        keys.sort_unstable();
        assert_eq!(keys, Vec::from_iter((0..database).map(|key| format!("idle{key}"))));
        Some(())
    }

    async fn grant_and_revoke(&self, number: u64) -> Option<()> {
        let user = format!("user{number}");
        self.clients.call(0, &format!("ACL SETUSER {user} on >secret")).await?;
        self.clients.call(0, &format!("AUTH {user} secret")).await;
        self.clients.call(0, &format!("ACL DELUSER {user}")).await?;
        self.revoked.borrow_mut().push(user);
        self.check_logins().await
    }

    async fn check_logins(&self) -> Option<()> {
        let (mut pipe, revoked) = (self.clients.connect()?, self.revoked.borrow().last().cloned());
        if let Some(user) = revoked {
            let reply = pipe.ask(&format!("AUTH {user} secret")).await?;
            assert_ne!(reply, "OK", "{} admits the deleted {user}", pipe.node);
        }
        pipe.call("AUTH permanent secret").await.map(drop)
    }

    async fn publish(&self, number: u64) -> Option<()> {
        self.clients.call(0, &format!("PUBLISH news {number}")).await.map(drop)
    }

    /// No message may come twice, and a key that only moves must cause no event.
    async fn listen(&self) -> Option<()> {
        let (mut pipe, mut heard) = (self.clients.connect()?, BTreeSet::new());
        pipe.call("PSUBSCRIBE __keyspace@*__:idle*").await?;
        pipe.call("SUBSCRIBE news").await?;
        let listening = async {
            while let Some(message) = pipe.reply().await {
                assert!(!message.contains("idle"), "{message}");
                assert!(heard.insert(message.clone()), "{message} came twice");
            }
        };
        let _ = timeout(ms(2_000), listening).await;
        (!heard.is_empty()).then_some(())
    }

    /// Each node wakes its blocked client, and each node's event reaches a subscriber at all nodes.
    async fn check_notifications(&self) -> Option<()> {
        let mut subscribers = self.clients.connect_to_all();
        for subscriber in &mut subscribers {
            subscriber.call("SUBSCRIBE __keyspace@0__:flag").await?;
        }
        for mut pipe in self.clients.connect_to_all() {
            let node = pipe.node;
            pipe.call("SET flag 1").await?;
            for subscriber in &mut subscribers {
                let event = timeout(NOTIFICATION_TIME, subscriber.reply()).await.ok().flatten();
                let expected = Some("message __keyspace@0__:flag set");
                assert_eq!(event.as_deref(), expected, "from {node} to {}", subscriber.node);
            }
            // The push comes between two polls, which are a second apart.
            let blocked = timeout(ms(2_400), pipe.ask("BLPOP last 0")).await;
            assert!(blocked.is_err(), "{blocked:?}");
            self.clients.call(0, "RPUSH last job").await?;
            let woken = timeout(NOTIFICATION_TIME, pipe.reply()).await.ok().flatten();
            assert_eq!(woken.as_deref(), Some("last job"), "at {node}");
        }
        Some(())
    }
}

//! The program of the trial `enable-tables`. `--cfg tables` selects its second version, which has
//! the same state and further messages.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Look, entity};
use std::{process::ExitCode, time::Duration};

const TIMER_DELAY: Duration = Duration::from_millis(200);

/// Each field counts handled messages, so a lost or repeated message shows.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    payments: u64,
    credits: u64,
    ticks: u64,
    entries: u64,
    answers: u64,
}

#[derive(Serialize, Deserialize)]
struct Pay {
    to: u64,
}

impl Handle<Pay> for Account {
    type Reply = ();
    fn handle(&mut self, Pay { to }: Pay, cx: &mut Cx<Self>) {
        self.payments += 1;
        cx.send::<Account, _>(&to.to_string(), Credit);
        cx.after(TIMER_DELAY, Tick);
    }
}

#[derive(Serialize, Deserialize)]
struct Credit;

impl Handle<Credit> for Account {
    type Reply = ();
    fn handle(&mut self, _: Credit, _: &mut Cx<Self>) {
        self.credits += 1;
    }
}

#[derive(Serialize, Deserialize)]
struct Tick;

impl Handle<Tick> for Account {
    type Reply = ();
    fn handle(&mut self, _: Tick, _: &mut Cx<Self>) {
        self.ticks += 1;
    }
}

#[derive(Serialize, Deserialize)]
struct Get;

impl Look<Get> for Account {
    type Reply = Account;
    fn look(&self, _: Get, _: &Cx<Self>) -> Account {
        self.clone()
    }
}

#[cfg(not(tables))]
entity!(Account as "account": Pay, Credit, Tick, Get);

#[cfg(tables)]
mod second_version {
    use super::*;
    use simpledynamo::{Answer, Loaded, Published, Table, Topic};

    /// The tags of the handled messages, in their order.
    const ENTRIES: Table<u64, u64> = Table::new("entries");
    const POSTS: Topic<u64> = Topic::new("posts");

    /// Writes a row without reading one.
    #[derive(Serialize, Deserialize)]
    struct Append(u64);

    impl Handle<Append> for Account {
        type Reply = ();
        fn handle(&mut self, Append(tag): Append, cx: &mut Cx<Self>) {
            cx.table(ENTRIES).put(self.entries, tag);
            self.entries += 1;
        }
    }

    /// Has the effect of `Append`, but reads the table first.
    #[derive(Serialize, Deserialize)]
    struct ReadAndAppend(u64);

    impl Handle<ReadAndAppend> for Account {
        type Reply = ();
        fn try_handle(&mut self, message: ReadAndAppend, cx: &mut Cx<Self>) -> Loaded<()> {
            self.entries += 1;
            let entries = cx.table(ENTRIES);
            entries.put(entries.len()?, message.0);
            Ok(())
        }
    }

    /// Uses no table itself, but stores messages that do. They get the six tags from `tag` on.
    #[derive(Serialize, Deserialize)]
    struct Post {
        to: u64,
        tag: u64,
    }

    impl Handle<Post> for Account {
        type Reply = ();
        fn handle(&mut self, Post { to, tag }: Post, cx: &mut Cx<Self>) {
            let to = to.to_string();
            cx.after(TIMER_DELAY, Append(tag));
            cx.after(TIMER_DELAY, ReadAndAppend(tag + 1));
            cx.send::<Account, _>(&to, Append(tag + 2));
            cx.send::<Account, _>(&to, ReadAndAppend(tag + 3));
            cx.ask::<Account, _>(&to, Append(tag + 4));
            let own_topic = cx.key.clone();
            cx.subscribe_after(POSTS, &own_topic, 0);
            cx.publish(POSTS, &own_topic, tag + 5);
        }
    }

    type Posted = Published<u64>;

    impl Handle<Posted> for Account {
        type Reply = ();
        fn handle(&mut self, posted: Posted, cx: &mut Cx<Self>) {
            match posted.message {
                Ok(tag) => self.handle(Append(tag), cx),
                Err(_) => cx.refuse("the topic has a gap"),
            }
        }
    }

    type Appended = Answer<Account, Append>;

    impl Handle<Appended> for Account {
        type Reply = ();
        fn handle(&mut self, answer: Appended, _: &mut Cx<Self>) {
            self.answers += u64::from(answer.reply.is_ok());
        }
    }

    #[derive(Serialize, Deserialize)]
    struct Tags;

    impl Look<Tags> for Account {
        type Reply = Vec<u64>;
        fn try_look(&self, _: Tags, cx: &Cx<Self>) -> Loaded<Vec<u64>> {
            Ok(cx.table(ENTRIES).range(0.., 5_000)?.into_iter().map(|(_, tag)| tag).collect())
        }
    }

    entity!(Account as "account":
        Pay, Credit, Tick, Get, Append, ReadAndAppend, Post, Appended, Posted, Tags);
}

fn main() -> ExitCode {
    simpledynamo::program().with::<Account>().main()
}

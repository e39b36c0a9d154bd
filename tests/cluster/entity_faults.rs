//! Entities under generated faults: answers, timers, jobs, dead letters, ends, idempotency ids and
//! atomic calls.

use serde::{Deserialize, Serialize};
use simpledynamo::{
    Answer, Cx, Failed, Handle, JobCx, Ring, entity,
    harness::{Entities, Failure, Rng, Simulation, ms, sleep},
};
use simpledynamo_actors::harness::swarm::Case;
use std::{cell::Cell, collections::BTreeSet, rc::Rc, time::Duration};

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: i64,
    /// The amount of the payments that have no answer yet.
    pending: i64,
    /// The number of the last payment that was sent, and that was answered.
    sent: u64,
    answered: u64,
    /// The number of ticks that may still come.
    ticks_left: i64,
    alarm: Option<u64>,
    jobs: BTreeSet<String>,
    jobs_started: usize,
}

/// Defines messages of `Account` with their handlers.
macro_rules! handlers {
    ($($message:ident$(($($field:ident: $type:ty),+))?
        = |$state:ident, $cx:ident| $body:expr;)+) => {$(
        #[derive(Serialize, Deserialize)]
        struct $message$(($($type),+))?;

        impl Handle<$message> for Account {
            type Reply = ();
            fn handle(&mut self, $message$(($($field),+))?: $message, $cx: &mut Cx<Self>) {
                let $state = self;
                $body
            }
        }
    )+};
}

handlers! {
    Change(amount: i64) = |account, cx| {
        account.balance += amount;
        if account.balance < -20 {
            cx.refuse("overdrawn");
        }
    };
    Pay(to: String, amount: i64) = |account, cx| {
        account.balance -= amount;
        account.pending += amount;
        account.sent += 1;
        cx.ask::<Account, _>(&to, Receive(amount, account.sent));
    };
    Receive(amount: i64, _number: u64) = |account, cx| {
        account.balance += amount;
        if amount % 3 == 0 {
            cx.refuse("not wanted");
        }
    };
    StartTicks = |account, cx| {
        account.ticks_left = 4;
        cx.repeat_timer("tick", ms(150), Tick);
    };
    Tick = |account, cx| {
        account.ticks_left -= 1;
        assert!(account.ticks_left >= 0, "a cancelled timer has fired");
        if account.ticks_left == 0 {
            cx.cancel_timer("tick");
        }
    };
    SetAlarm(id: u64, after: Duration) = |account, cx| {
        account.alarm = Some(id);
        cx.set_timer("alarm", after, Alarm(id));
    };
    Alarm(id: u64) = |account, _cx| {
        assert_eq!(account.alarm.take(), Some(id), "a replaced timer has fired");
    };
    StartJob = |account, cx| {
        account.jobs_started += 1;
        cx.job("flaky", cx.key.clone());
    };
    JobDone(id: String) = |account, _cx| assert!(account.jobs.insert(id), "a repeated id");
    Poison(to: String) = |_account, cx| {
        cx.send::<Account, _>(&to, Change(-1_000));
        cx.send::<Account, _>(&to, Change(1));
    };
    Close(heir: String) = |_account, cx| {
        cx.send::<Account, _>(&heir, Change(1));
        cx.end();
    };
    CloseLater(after: Duration) = |account, cx| {
        account.sent += 1;
        cx.end_after(after);
    };
}

type Received = Answer<Account, Receive>;

impl Handle<Received> for Account {
    type Reply = ();
    fn handle(&mut self, answer: Received, _: &mut Cx<Self>) {
        let Receive(amount, _) = answer.message;
        self.answered += 1;
        self.pending -= amount;
        if answer.reply.is_err() {
            self.balance += amount;
        }
    }
}

entity!(Account as "account": Change, Pay, Receive, Received, StartTicks, Tick, SetAlarm, Alarm,
    StartJob, JobDone, Poison, Close, CloseLater);

fn name(rng: &mut Rng) -> String {
    format!("{}", rng.below(3))
}

fn sum(entities: &Entities, of: fn(&Account) -> i64) -> i64 {
    entities.all::<Account>().values().map(of).sum()
}

fn all(entities: &Entities, holds: fn(&Account) -> bool) -> bool {
    entities.all::<Account>().values().all(holds)
}

/// Five sessions that each take eight steps, and ignore their errors.
fn steps(step: impl AsyncFn(&Ring, &mut Rng) -> Result<(), Failed> + Copy + 'static) -> Simulation {
    Simulation::new().with::<Account>().seeds(1..=6).window(ms(1_000)).sessions(
        5,
        move |ring, mut rng| async move {
            for _ in 0..8 {
                let _ = step(&ring, &mut rng).await;
                sleep(rng.span(&(ms(0)..ms(100)))).await;
            }
            Ok(())
        },
    )
}

#[test]
#[ignore = "long tier"]
fn atomic_calls_conserve_money_at_every_cut() -> Result<(), Failure> {
    steps(async |ring, rng| {
        let [from, to] = [0; 2].map(|_| ring.get::<Account>(name(rng)));
        let amount = 1 + rng.below(15).cast_signed();
        ring.atomically((to.call(Change(amount)), from.call(Change(-amount)))).await.map(drop)
    })
    .invariant("the sum is zero", |it| sum(it, |account| account.balance) == 0)
    .run()
}

#[test]
#[ignore = "long tier"]
fn each_ask_of_an_entity_gets_one_answer() -> Result<(), Failure> {
    steps(async |ring, rng| {
        ring.get::<Account>(name(rng)).ask(Pay(name(rng), rng.below(9).cast_signed())).await
    })
    .invariant("no answer comes twice", |it| all(it, |account| account.answered <= account.sent))
    .at_end("all are answered", |it| all(it, |it| it.answered == it.sent && it.pending == 0))
    .at_end("the sum is zero", |it| sum(it, |account| account.balance) == 0)
    .run()
}

#[test]
#[ignore = "long tier"]
fn named_timers_are_replaced_repeated_and_cancelled() -> Result<(), Failure> {
    steps(async |ring, rng| {
        let account = ring.get::<Account>(name(rng));
        match rng.below(8) {
            0..3 => account.ask(StartTicks).await,
            3 => account.ask(SetAlarm(rng.any(), Duration::from_secs(1_800))).await,
            _ => account.ask(SetAlarm(rng.any(), rng.span(&(ms(0)..ms(200))))).await,
        }
    })
    .at_end("all have fired", |it| all(it, |it| it.ticks_left == 0 && it.alarm.is_none()))
    .run()
}

fn flaky_jobs() -> Simulation {
    let flaky = async |name: String, cx: JobCx| {
        sleep(ms(50)).await;
        cx.ring.get::<Account>(name).once(&cx.id).ask(JobDone(cx.id.clone())).await?;
        if cx.attempt == 1 { Err(Failed::Unknown) } else { Ok(()) }
    };
    steps(async |ring, rng| ring.get::<Account>(name(rng)).ask(StartJob).await)
        .job("flaky", flaky)
        .at_end("all are done", |it| all(it, |it| it.jobs.len() == it.jobs_started))
}

#[test]
#[ignore = "long tier"]
fn each_job_finishes_and_its_id_takes_effect_once() -> Result<(), Failure> {
    flaky_jobs().run()
}

/// `FROM` and `COUNT` select other seeds.
#[test]
#[ignore = "long tier"]
fn jobs_and_watchers_survive_ring_changes_and_faults() -> Result<(), Failure> {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let cases = (number("FROM", 0)..).map(Case::draw).filter(Case::changes_ring);
    // A clock that jumps by hours ends the hour for which an entity keeps its idempotency keys.
    let is_jump = |fault: &str| fault.contains("jumps by") && fault.contains("00000 ms");
    let cases = cases.filter(|case| !case.schedule().iter().any(|(_, fault)| is_jump(fault)));
    for (case, _) in cases.zip(0..number("COUNT", crate::seeds::by_scale(3, 8))) {
        run_jobs(&case).map_err(|failure| Failure { text: format!("{case}\n{failure}") })?;
    }
    Ok(())
}

fn run_jobs(case: &Case) -> Result<(), Failure> {
    let mut t = flaky_jobs().start_cluster(case.config())?;
    let (ring, seen) = (t.ring(5554), Rc::new(Cell::new(0)));
    let (watched, newest) = (ring.get::<Account>("0"), Rc::clone(&seen));
    t.spawn(async move {
        // A watch ends with its node.
        loop {
            let mut watch = watched.watch();
            while let Ok(Account { jobs, .. }) = watch.changed().await {
                assert!(newest.replace(jobs.len()) <= jobs.len(), "the watcher sees the past");
            }
            sleep(ms(10)).await;
        }
    });
    case.disturb(&mut t, |t| {
        for number in 0..40 {
            let account = ring.get::<Account>((number % 3).to_string());
            t.spawn(async move { drop(account.ask(StartJob).await) });
            t.advance(ms(250))?;
        }
        Ok(())
    })?;
    let done = t.entities()?.get::<Account>("0").jobs.len();
    assert!(t.run_until(ms(5_000), || seen.get() >= done)?, "{case}: the watcher stays behind");
    t.finish().map(drop)
}

#[test]
#[ignore = "long tier"]
fn a_refused_send_becomes_one_dead_letter_and_blocks_nothing()
-> Result<(), Box<dyn std::error::Error>> {
    for seed in 1..=6 {
        let mut t = Simulation::new().with::<Account>().allow_dead_letters().start(seed)?.strict();
        let sender = t.ring("5554").get::<Account>("sender");
        for _ in 0..3 {
            t.block_on(sender.ask(Poison("receiver".to_owned())))??;
        }
        for (index, node) in (0..).zip(t.ids()) {
            t.after(ms(index * 700 + seed * 37), move |t| t.restart(node).keep_disk());
        }
        t.advance(ms(20_000))?;
        assert_eq!(t.dead_letters().len(), 3);
        assert_eq!(t.finish()?.get::<Account>("receiver").balance, 3);
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn entities_end_expire_and_are_deleted() -> Result<(), Failure> {
    steps(async |ring, rng| {
        let account = ring.get::<Account>(name(rng));
        match rng.below(6) {
            0 => account.ask(Close("heir".to_owned())).await,
            1 => account.ask(CloseLater(rng.span(&(ms(1)..ms(300))))).await,
            2 => account.delete().await.map(drop),
            3 => ring.list::<Account>().next().await.map(drop),
            4 => account.tell(Change(2)),
            _ => account.ask(Change(1)).await,
        }
    })
    .run()
}

#[test]
#[ignore = "long tier"]
fn more_than_512_ids_are_each_handled_once() -> Result<(), Failure> {
    const IDS: i64 = 560;
    let session = |ring: Ring, _| async move {
        for id in 0..IDS {
            while ring.get::<Account>("a").once(id.to_string()).ask(Change(1)).await.is_err() {
                sleep(ms(20)).await;
            }
        }
        Ok(())
    };
    Simulation::new()
        .with::<Account>()
        .seeds(2..=3)
        .sessions(2, session)
        .at_end("each id counts once", |it| it.get::<Account>("a").balance == IDS)
        .run()
}

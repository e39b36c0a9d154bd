//! More timers and jobs than the timer index holds, through restarts and a ring change.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Handle, JobCx, entity,
    harness::{Config, Failure, Faults, Scenario, Simulation, ms, sleep},
};
use simpledynamo_protocol::{record::Key, ring::NodeId};
use std::{collections::BTreeSet, sync::Arc};

/// A simulated node stores three fifths of them, and has space for about 450 timers and jobs.
const ALARMS: u64 = 1_200;

#[derive(Default, Serialize, Deserialize)]
struct Alarm {
    rings: u64,
}
#[derive(Serialize, Deserialize)]
struct Set(u64);
#[derive(Serialize, Deserialize)]
struct Wake(u64);

impl Handle<Set> for Alarm {
    type Reply = ();
    fn handle(&mut self, Set(number): Set, cx: &mut Cx<Self>) {
        cx.after(ms(10_000 + number * 5), Wake(number));
    }
}

impl Handle<Wake> for Alarm {
    type Reply = ();
    fn handle(&mut self, Wake(number): Wake, cx: &mut Cx<Self>) {
        self.rings += 1;
        assert_eq!(self.rings, 1);
        cx.job("call", number);
    }
}

entity!(Alarm as "alarm": Set, Wake);

#[test]
#[ignore = "long tier"]
fn every_timer_fires_once_and_every_job_runs() -> Result<(), Failure> {
    let called = Arc::new(Mutex::new(BTreeSet::new()));
    let noted = called.clone();
    let call = move |number: u64, _: JobCx| {
        noted.lock().insert(number);
        async {
            sleep(ms(200)).await;
            Ok::<_, !>(())
        }
    };
    let simulation = Simulation::new().with::<Alarm>().job("call", call).concurrency("call", 2);
    let mut t = simulation.start(1)?;
    let ring = t.ring(5554);
    let set = async |number: u64| ring.get::<Alarm>(number.to_string()).ask(Set(number)).await;
    t.block_on(futures::future::try_join_all((0..ALARMS).map(set)))?.unwrap();
    t.crash(5556);
    t.advance(ms(2_000))?;
    t.restart(5556).keep_disk();
    t.advance(ms(11_000))?;
    t.remove(5558)?;
    t.until_ring_rests()?;
    t.crash(5560);
    t.restart(5560).keep_disk();
    let began = t.elapsed();
    while called.lock().len() < ALARMS as usize {
        assert!(t.elapsed() < began + ms(120_000), "{} jobs have run", called.lock().len());
        t.advance(ms(1_000))?;
    }
    t.finish().map(drop)
}

#[test]
fn the_timers_of_a_stalled_move_starve_no_others() -> Result<(), Failure> {
    let config = Config { nodes: vec![1, 2], replicas: 1, slot_bits: 2, ..Config::new(1) };
    let call = async |_: u64, _: JobCx| Ok::<_, !>(());
    let mut t = Simulation::new().with::<Alarm>().job("call", call).start_cluster(config)?;
    let key = |name: &u64| Key::from(format!("alarm/{name}").as_str());
    let first_map = (*t).ring();
    let is_at = |node, name: &u64| first_map.replicas_of_key(&key(name)) == [NodeId(node)];
    let own = (0..).find(|name| is_at(1, name)).unwrap();
    let other = (0..).find(|name| is_at(2, name)).unwrap();
    let shares_range = |name: &u64| key(name).prefix() >> 59 == key(&other).prefix() >> 59;
    let moving = Vec::from_iter((0..).filter(shares_range).take(600));
    let ring = t.ring(1);
    let set = async |name: &u64, delay| ring.get::<Alarm>(name.to_string()).ask(Set(delay)).await;
    t.block_on(futures::future::try_join_all(moving.iter().map(|name| set(name, 0))))?.unwrap();
    t.block_on(set(&own, 1_000))?.unwrap();

    t.remove(2)?;
    t.until_map(|map| !map.locate(&key(&other)).joint().is_empty())?;
    t.crash(2);
    let due_at = |t: &Scenario, name| t.stored_key(1, &key(name)).unwrap().datum.due_at();
    let before = due_at(&t, &own);
    assert!(before.is_some());
    t.advance(ms(30_000))?;
    let map = (*t).ring();
    assert!(moving.iter().all(|name| map.replicas_of_key(&key(name)) == [NodeId(2)]));
    assert!(due_at(&t, &other).is_some_and(|at| Some(at) < before));
    assert_ne!(due_at(&t, &own), before, "the timer has not fired");
    Ok(())
}

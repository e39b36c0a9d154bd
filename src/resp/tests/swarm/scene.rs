//! Scripted scenes on three simulated nodes, with each strategy.

use super::{
    finish,
    servers::{ClientPipe, SimServers},
};
use futures::FutureExt;
use simpledynamo_actors::{
    common::admission::AdmissionControl,
    harness::{Config, Failure, Sim, ms},
    messages::{AcquireLease, Execute, NodeHandle, Verdict},
    settings::Replication,
};
use simpledynamo_data::{
    operation::TxnStep,
    value::{Key, key_groups::KeyGroups},
};
use simpledynamo_protocol::ring::{NodeId, Position};
use std::time::Duration;
use tokio::{sync::oneshot, time::sleep};

pub(super) const BUSY_NODE: NodeId = NodeId(5554);
pub(super) const IDLE_NODE: NodeId = NodeId(5556);

pub(super) struct Scene {
    pub(super) servers: SimServers,
    pub(super) admission: AdmissionControl,
    /// The idle node.
    idle: NodeHandle,
    /// A connection to the idle node.
    pub(super) admin: ClientPipe,
}

impl Scene {
    pub(super) fn connect(&self) -> ClientPipe {
        self.servers.connect(BUSY_NODE).unwrap()
    }

    /// Runs `during` while the busy node admits nothing, and then lets that node work for a while.
    pub(super) async fn while_shut<T>(&mut self, during: impl AsyncFnOnce(&mut Scene) -> T) -> T {
        let result = self.shut_during(during).await;
        sleep(ms(1_000)).await;
        result
    }

    pub(super) async fn shut_during<T>(&mut self, during: impl AsyncFnOnce(&mut Scene) -> T) -> T {
        let admission = self.admission.clone();
        // Permits expire, so new ones replace them.
        let shut = async move {
            let mut _permits;
            loop {
                let window = [(); 4].map(|()| admission.occupy(usize::MAX));
                _permits = (window, admission.occupy_reserve());
                sleep(ms(50)).await;
            }
        };
        tokio::select! {
            biased;
            never = shut => never,
            result = during(self) => result,
        }
    }

    /// Takes the lease on a key, as a long transaction does, until the result is dropped.
    pub(super) async fn lease(&self, key: &str) -> oneshot::Sender<()> {
        let (granted, grant) = oneshot::channel();
        let (release, released) = oneshot::channel();
        let keys = vec![Position::of(&Key::from(key)).prefix()];
        let request = AcquireLease { keys, is_brief: false, granted, released };
        self.idle.transactions.leases.do_send(request);
        grant.await.unwrap();
        release
    }

    pub(super) async fn step(&self, key: &str, step: TxnStep) {
        let (reply, end) = oneshot::channel();
        let execute = Execute { key: key.into(), command: step.into(), keep: false, reply };
        self.idle.execute.do_send(execute);
        assert!(matches!(end.await.unwrap().verdict, Verdict::Reply(_)));
    }

    /// Allows the user `app` everything, and logs it in at the busy node.
    pub(super) async fn user(&mut self) -> ClientPipe {
        self.admin.call("ACL SETUSER app on >pw ~* +@all").await.unwrap();
        let mut user = self.connect();
        user.call("AUTH app pw").await.unwrap();
        user
    }

    /// Gives each pipeline its prefix, and sets its key `a` to 7.
    pub(super) async fn prepare(&mut self, pipelines: &[&str]) -> Vec<String> {
        let mut prepared = Vec::new();
        for (at, pipeline) in pipelines.iter().enumerate() {
            self.admin.call(&format!("SET {at}a 7")).await.unwrap();
            prepared.push(pipeline.replace('#', &at.to_string()));
        }
        prepared
    }

    /// Returns the pipelines whose key `a` has changed.
    pub(super) async fn applied<'a>(&mut self, pipelines: &'a [String]) -> Vec<&'a String> {
        let mut applied = Vec::new();
        for (at, pipeline) in pipelines.iter().enumerate() {
            let value = self.admin.call(&format!("GET {at}a")).await.unwrap();
            applied.extend((value != "7").then_some(pipeline));
        }
        applied
    }
}

pub(super) fn play(script: impl AsyncFn(Scene) + Copy + 'static) -> Result<(), Failure> {
    play_with(|_| (), script)
}

/// `schedule` gets the cluster just before the script starts.
pub(super) fn play_with(
    schedule: fn(&mut Sim),
    script: impl AsyncFn(Scene) + Copy + 'static,
) -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        let servers = SimServers::default();
        let dir = tempfile::tempdir().unwrap();
        let nodes = vec![5554, 5556, 5558];
        let groups = KeyGroups::new(vec!["g:*:".to_owned()]).unwrap();
        let started = servers.clone();
        let mut t = Config { replication, nodes, groups, ..Config::new(1) }
            .beside(move |node, clock, of| started.start(node, clock, of, dir.path()))
            .start()
            .strict();
        // The nodes must learn each other's versions.
        t.advance(Duration::from_secs(2))?;
        let admission = t.inside(BUSY_NODE, |node| async move { Some(node.admission) })?;
        let admin = servers.connect(IDLE_NODE).unwrap();
        let idle = t.inside(IDLE_NODE, |node| async move { Some(node) })?;
        let scene = Scene { servers, admission, idle, admin };
        schedule(&mut t);
        finish(&mut t, replication.name(), async move { script(scene).await }.boxed_local())?;
    }
    Ok(())
}

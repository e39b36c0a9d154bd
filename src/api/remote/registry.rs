//! Actor registry: the remote actors of a program, and their start at a node.

use super::{
    RemoteActor, SpanOrigin,
    singleton::{Candidacy, Singletons},
    supervisor::Supervisor,
};
use crate::api::{JoinError, Ring, user_code};
use futures::future::{FutureExt, LocalBoxFuture};
use simpledynamo_actors::entity::message_types::declare_call;
use simpledynamo_actors::{
    flow::ActorKey,
    messages::{QueueCapacity, RemoteActorStats, RemoteInbox, RemoteLink},
};
use simpledynamo_data::entity::SpanId;
use simpledynamo_protocol::ring::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::{sync::mpsc, task::spawn_local};

/// The longest name of an actor or a message type.
pub(super) const NAME_BYTES_MAX: usize = 128;

type Run = dyn Fn(Supervisor, Ring, NodeId) -> LocalBoxFuture<'static, ()> + Send + Sync;

#[derive(Clone)]
struct RegisteredActor {
    name: String,
    messages: Vec<&'static str>,
    run: Arc<Run>,
    is_singleton: bool,
}

#[derive(Clone, Default)]
pub(crate) struct ActorRegistry {
    actors: Vec<RegisteredActor>,
    /// Whether panics bypass the panic hook, which would fail a simulation.
    pub(crate) hides_panics: bool,
    pub(crate) observer: Option<super::ActorObserver>,
    has_handled: Arc<AtomicBool>,
}

impl ActorRegistry {
    pub(crate) fn add<A: RemoteActor>(
        &mut self,
        name: &str,
        create: impl Fn(Ring, u32) -> A + Send + Sync + 'static,
    ) {
        let actor = name.to_owned();
        let create = Arc::new(create);
        let run = Arc::new(move |supervisor: Supervisor, ring: Ring, NodeId(me)| {
            A::handlers().iter().for_each(|it| declare_call(&actor, it.name, it.types));
            let create = create.clone();
            Rc::new(supervisor)
                .run(move |fence| create(Ring { fence, ..ring.clone() }, me))
                .boxed_local()
        });
        let messages = A::handlers().iter().map(|handler| handler.name).collect();
        self.actors.push(RegisteredActor {
            name: name.to_owned(),
            messages,
            run,
            is_singleton: false,
        });
    }

    pub(crate) fn add_singleton<A: RemoteActor>(
        &mut self,
        name: &str,
        create: impl Fn(Ring, u32, u64) -> A + Send + Sync + 'static,
    ) {
        self.add(name, move |ring: Ring, node| {
            let token = ring.fence.as_ref().map_or(0, |token| token.number);
            create(ring, node, token)
        });
        if let Some(added) = self.actors.last_mut() {
            added.is_singleton = true;
        }
    }

    pub(crate) fn extend(&mut self, other: ActorRegistry) {
        self.actors.extend(other.actors);
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.actors.iter().map(|actor| actor.name.clone()).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.actors.is_empty()
    }

    /// Whether any actor has handled a message since the last call.
    pub(crate) fn take_handled(&self) -> bool {
        self.has_handled.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn check(&self) -> Result<(), JoinError> {
        check_names("remote actor", self.actors.iter().map(|actor| actor.name.as_str()))?;
        self.actors.iter().try_for_each(|RegisteredActor { name, messages, .. }| {
            check_names(&format!("message of {name}"), messages.iter().copied())
        })
    }

    /// Starts each actor on its own thread, or in a simulation as a task of the node. The threads
    /// end with the node, but are not joined: a blocked actor must not prevent a shutdown.
    pub(crate) fn start(
        self,
        link: &RemoteLink,
        singletons: &Rc<Singletons>,
        ring: &Ring,
        me: NodeId,
        has_threads: bool,
    ) -> Result<(), JoinError> {
        let mut inboxes = BTreeMap::new();
        for RegisteredActor { name, messages, run, is_singleton } in self.actors {
            let (queue, inbox) = mpsc::unbounded_channel();
            let capacity = QueueCapacity::default();
            let stats = Arc::new(RemoteActorStats::default());
            inboxes.insert(
                name.as_str().into(),
                RemoteInbox { messages, capacity, queue, stats: stats.clone() },
            );
            let supervisor = Supervisor {
                name: name.clone(),
                inbox: inbox.into(),
                candidacy: is_singleton.then(|| Candidacy::start(singletons, &name, stats.clone())),
                service: link.requests.clone(),
                has_thread: has_threads,
                observer: self.observer.clone(),
                hides_panics: self.hides_panics,
                has_handled: self.has_handled.clone(),
                has_completed_call: Arc::default(),
                stats,
            };
            let key = ActorKey { node: me, name: &name }.to_string();
            let ring = Ring { origin: Some(SpanOrigin::new(&key, SpanId::NONE)), ..ring.clone() };
            if has_threads {
                let main = move || actix::System::new().block_on(run(supervisor, ring, me));
                user_code::spawn(&format!("actor {name}"), main)?;
            } else {
                spawn_local(run(supervisor, ring, me));
            }
        }
        link.inboxes.get_or_init(|| inboxes);
        Ok(())
    }
}

fn check_names<'a>(kind: &str, names: impl Iterator<Item = &'a str>) -> Result<(), JoinError> {
    let mut seen = BTreeSet::new();
    for name in names {
        let is_forbidden = |char: char| char == '/' || char.is_control();
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(is_forbidden) {
            return Err(JoinError(format!(
                "{name:?} cannot name a {kind}: use 1 to {NAME_BYTES_MAX} bytes, without `/` or \
                 control characters"
            )));
        }
        if !seen.insert(name) {
            return Err(JoinError(format!("more than one {kind} is named {name:?}")));
        }
    }
    Ok(())
}

impl fmt::Debug for ActorRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.actors.iter().map(|actor| &actor.name)).finish()
    }
}

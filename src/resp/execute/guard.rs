//! The start guard of a Redis command. It repeats the checks of dispatch when a wait ends, because
//! Redis checks a command in the step in which it runs it.

use super::{
    acl,
    pops::{self, NamedCommands},
};
use crate::state::{
    Session, Shared, Spec, catalog::NO_LEASE, pause::PauseScope, session::Activity,
};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use simpledynamo_actors::{
    execution::StartGuard, messages::errors::STOPPING, transaction::CANCELLED,
};
use simpledynamo_config::users::{CLUSTER_USER, User, UserRules};
use simpledynamo_protocol::outcome::{Refusal, RefusalCause};
use std::{future::poll_fn, rc::Rc, sync::Arc, task::Poll};
use tokio::time::Instant;

const PERMISSIONS_CHANGED: Refusal = Refusal::new(
    RefusalCause::Busy,
    "BUSY - not applied: the user's permissions changed while the command waited, try again",
);

pub(crate) struct CommandGuard {
    shared: Rc<Shared>,
    activity: Rc<Activity>,
    user: Arc<User>,
    /// The rules that allowed the command. `None` if they allowed everything.
    rules: Option<Arc<UserRules>>,
    spec: &'static Spec,
    args: Box<[Bytes]>,
    may_write: bool,
    /// Whether the command is a transaction that may pop.
    has_pop: bool,
}

fn memory_of(args: &[Bytes]) -> usize {
    size_of_val(args) + args.iter().map(Bytes::len).sum::<usize>()
}

impl Drop for CommandGuard {
    fn drop(&mut self) {
        self.activity.guarded_bytes.update(|bytes| bytes - memory_of(&self.args));
    }
}

impl CommandGuard {
    /// Returns `None` for a command that uses neither keys nor channels, and so never waits for the
    /// cluster before it takes effect. Call it before the command's handler.
    pub(crate) fn new(
        shared: &Rc<Shared>,
        session: &Session,
        spec: &'static Spec,
        args: &[Bytes],
    ) -> Option<Rc<CommandGuard>> {
        let may_wait = !spec.has("loading")
            || spec.has("readonly")
            || matches!(spec.name, "exec" | "publish" | "spublish");
        // The HTTP server's commands have no connection, and `CLIENT PAUSE` does not cover them.
        (may_wait && !session.is_internal()).then(|| {
            session.activity.guarded_bytes.update(|bytes| bytes + memory_of(args));
            Rc::new(CommandGuard {
                shared: Rc::clone(shared),
                activity: Rc::clone(&session.activity),
                user: Arc::clone(&session.user),
                rules: (!session.user.is_unrestricted()).then(|| session.user.rules()),
                spec,
                args: args.into(),
                may_write: may_write(shared, session, spec),
                has_pop: spec.name == "exec" && {
                    let named = NamedCommands::default();
                    session.transaction.each(|args| named.add_call(shared, args));
                    named.may_pop()
                },
            })
        })
    }

    /// Checks the command against the user's current permissions.
    pub(crate) fn check_permissions(&self) -> Result<(), Refusal> {
        if self.user.is_unrestricted() {
            return Ok(());
        }
        let current = self.user.rules();
        let is_same = |old: &Arc<UserRules>| {
            Arc::ptr_eq(old, &current) || old.permissions == current.permissions
        };
        if self.rules.as_ref().is_some_and(is_same) {
            return Ok(());
        }
        acl::check_call(&self.user, self.spec, &self.args)?;
        // The commands inside a script or a transaction have been bound to the old permissions.
        let has_inner_commands = self.spec.name == "exec" || self.spec.group == "scripting";
        if has_inner_commands { Err(PERMISSIONS_CHANGED) } else { Ok(()) }
    }

    fn is_paused(&self) -> bool {
        let pause = self.shared.pause.current();
        pause.is_some_and(|(scope, _)| scope == PauseScope::All || self.may_write)
    }

    /// Whether another node may have revoked the user without this node's knowledge.
    fn is_unconfirmed(&self) -> bool {
        let catalog = &self.shared.catalog;
        let is_unconfirmed = catalog.has_replicated_users()
            && catalog.has_unconfirmed_users()
            && *self.user.name() != CLUSTER_USER;
        if !is_unconfirmed {
            self.activity.unconfirmed_since.set(None);
        }
        is_unconfirmed
    }

    /// Waits briefly for the catalog lease. The commands of a connection share one deadline for it.
    async fn await_lease(&self) -> Result<(), Refusal> {
        let since = self.activity.unconfirmed_since.get().unwrap_or_else(Instant::now);
        self.activity.unconfirmed_since.set(Some(since));
        self.shared.catalog.want_lease();
        if since.elapsed() >= self.shared.node.transactions.deadline && !self.is_patient() {
            return Err(NO_LEASE.into());
        }
        self.shared.catalog.progressed().await;
        Ok(())
    }

    /// Ends once the command can no longer wait. Its connection sets both flags, and then polls.
    async fn ended(&self) -> Refusal {
        poll_fn(|_| match (self.activity.has_left(), self.activity.is_stopping.get()) {
            (true, _) => Poll::Ready(CANCELLED),
            (false, true) => Poll::Ready(STOPPING.into()),
            (false, false) => Poll::Pending,
        })
        .await
    }
}

impl StartGuard for CommandGuard {
    fn is_open(&self) -> bool {
        !self.activity.has_left()
            && !self.is_paused()
            && !self.is_unconfirmed()
            && self.check_permissions().is_ok()
    }

    fn opened(&self) -> LocalBoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            loop {
                if self.activity.has_left() {
                    return Err(CANCELLED);
                } else if self.is_paused() {
                    tokio::select! {
                        biased;
                        why = self.ended() => return Err(why),
                        () = self.shared.pause.changed() => {}
                    }
                } else if self.is_unconfirmed() {
                    self.await_lease().await?;
                } else {
                    return self.check_permissions();
                }
            }
        })
    }

    fn may_follow(&self) -> bool {
        self.has_pop
            || self.activity.is_patient()
            || self.spec.group == "scripting"
            || pops::is_pop(self.spec)
    }

    /// Other writes end as unknown. Their clients would otherwise time out, and apply them again.
    fn is_followed(&self) -> bool {
        let is_popping_script = || {
            let named = NamedCommands::default();
            named.add_call(&self.shared, &self.args);
            named.may_pop()
        };
        self.activity.is_connected()
            && (self.has_pop
                || self.activity.is_patient()
                || pops::is_pop(self.spec)
                || (self.spec.group == "scripting" && is_popping_script()))
    }

    /// A blocking command waits by its own rules. A read must not delay its client's failover.
    fn is_patient(&self) -> bool {
        self.activity.has_patience_left()
            && !self.spec.has("blocking")
            && (self.may_write || !self.activity.is_stopping.get())
    }
}

/// Whether a command may change a key or publish a message.
pub(crate) fn may_write(shared: &Shared, session: &Session, spec: &Spec) -> bool {
    let is_write = |spec: &Spec| {
        spec.has("write")
            || matches!(
                spec.name,
                "eval" | "evalsha" | "fcall" | "pfcount" | "publish" | "spublish"
            )
    };
    let writes = |name: &[u8]| shared.table.find(name).is_some_and(is_write);
    is_write(spec) || (spec.name == "exec" && session.transaction.has(writes))
}

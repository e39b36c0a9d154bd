//! Catalog gate: defers a connection's commands and messages until the node has a lease on the
//! catalog, and has fetched the scripts that a command names.

use super::parser::Request;
use crate::{
    commands::catalog::{
        admission::{self, LeaseAdmission},
        scripts,
    },
    state::{Session, Shared},
};
use futures::future::LocalBoxFuture;
use simpledynamo_config::users::DEFAULT;
use std::rc::Rc;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct CatalogGate {
    /// Since when the buffered commands have been waiting for the lease.
    waiting_since: Option<Instant>,
    script_fetch: Option<LocalBoxFuture<'static, ()>>,
    /// Whether the scripts of the deferred command have been fetched.
    has_fetched: bool,
    /// Whether the node had the lease when this turn began.
    has_lease: bool,
    /// Whether the connection was accepted as `default` while the node had no lease.
    is_provisional: bool,
    /// Whether the connection is being closed, because `default` turned out to have a password.
    is_revoked: bool,
}

impl CatalogGate {
    pub(super) fn new(shared: &Shared, session: &Session) -> CatalogGate {
        let is_provisional = session.authenticated && !shared.catalog.has_lease();
        CatalogGate { is_provisional, ..CatalogGate::default() }
    }

    pub(super) fn is_fetching(&self) -> bool {
        self.script_fetch.is_some()
    }

    /// Begins a turn, after its commands were read.
    pub(super) fn begin_turn(
        &mut self,
        shared: &Shared,
        session: &mut Session,
        has_commands: bool,
    ) {
        if has_commands || self.is_provisional {
            self.has_lease = shared.catalog.has_lease();
        }
        if self.has_lease {
            self.waiting_since = None;
            if std::mem::take(&mut self.is_provisional) {
                self.is_revoked = !authenticate_again(shared, session);
            }
        }
    }

    pub(super) fn admit(
        &mut self,
        shared: &Rc<Shared>,
        session: &Session,
        request: &Request,
    ) -> LeaseAdmission {
        let Request::Command(args) = request else { return LeaseAdmission::Run };
        let admission = if self.has_lease {
            LeaseAdmission::Run
        } else {
            let waited = self.waiting_since.get_or_insert_with(Instant::now).elapsed();
            admission::without_lease(shared, session, args, waited)
        };
        match admission {
            LeaseAdmission::Defer => {}
            LeaseAdmission::Refuse(_) => self.has_fetched = false,
            LeaseAdmission::Run => {
                if !std::mem::take(&mut self.has_fetched) {
                    self.script_fetch = scripts::fetch_missing(shared, session, args);
                }
                if self.is_fetching() {
                    return LeaseAdmission::Defer;
                }
            }
        }
        admission
    }

    /// Notes that all buffered commands have started. Later ones get a deadline of their own.
    pub(super) fn input_drained(&mut self) {
        self.waiting_since = None;
    }

    pub(super) fn cancel_fetch(&mut self) {
        self.script_fetch = None;
    }

    /// Whether a subscriber or a monitor must get no messages, because it may have been revoked.
    pub(super) fn withholds_messages(&self, shared: &Shared, session: &Session) -> bool {
        let is_unchecked = || self.is_provisional && shared.catalog.has_lease();
        is_listening(session)
            && (self.is_revoked || shared.catalog.has_unconfirmed_users() || is_unchecked())
    }

    /// Waits until a deferred command or a withheld message may be able to proceed.
    pub(super) async fn progressed(&mut self, shared: &Shared) {
        let Some(fetch) = &mut self.script_fetch else { return shared.catalog.progressed().await };
        fetch.await;
        (self.script_fetch, self.has_fetched) = (None, true);
    }
}

fn is_listening(session: &Session) -> bool {
    session.inbox.is_subscribed() || session.inbox.is_monitor.get()
}

/// `default` may have had a password when the connection was accepted. Returns `false` if the
/// connection is closed for that reason.
fn authenticate_again(shared: &Shared, session: &mut Session) -> bool {
    session.authenticated &= *session.user.name() != DEFAULT || session.user.rules().is_open();
    shared.update_session(session);
    let may_stay = session.authenticated || !is_listening(session);
    if !may_stay {
        session.inbox.close();
    }
    may_stay
}

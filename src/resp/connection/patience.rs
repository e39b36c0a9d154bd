//! Patient pipelines: they wait through an outage, for libraries whose workers exit at an error.
//!
//! Celery and RQ outlast a time-out or a closed connection, but no error reply. A library answers
//! both by sending its whole pipeline again. A pipeline is therefore patient only while all its
//! commands can be repeated without harm, and name only the keys of the queues. Any other gets the
//! usual errors.

use super::{Client, parser::Request, socket::ClientTransport};
use crate::{
    execute::{
        acl::touched,
        idempotence::{REMOVALS, STORES},
    },
    state::{Session, Spec, session::Replies},
};
use bytes::Bytes;
use simpledynamo_data::common::{args, glob};
use std::time::Duration;
use tokio::time::Instant;

/// The limit on a wait. If the node cannot see its client close, the write may take effect this late.
const PATIENCE: Duration = Duration::from_secs(30);
/// Less input fits into one packet, so its pipeline has ended when all of it is answered.
const PACKET_BYTES: u64 = 1_024;
/// The exception: a library may send a command of this size apart from those before it.
const LARGE_COMMAND_BYTES: usize = 4_096;
/// Any pipeline has ended once its connection has been idle for this long.
const PIPELINE_GAP: Duration = Duration::from_millis(250);

/// The effect of sending the pipeline again.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Repetition {
    #[default]
    Harmless,
    /// Harmless, unless the next command is large and so may continue a harmful pipeline.
    AfterPacket,
    /// Harmless, unless a removal follows. The repeated read would then miss the data.
    AfterRead,
    /// The last command blocks. A repetition would lose its element if another command fails.
    AfterPop,
    Harmful,
}

/// The pipeline that a client would repeat.
#[derive(Default)]
pub(super) struct CurrentPipeline {
    repetition: Repetition,
    /// The bytes received when the connection was last idle.
    received: u64,
    /// Whether the last command with keys had only patient ones.
    follows_patient_key: bool,
}

/// Whether a write has an option with which its repetition has another effect, or denies the first.
fn is_conditional(spec: &Spec, args: &[Bytes]) -> bool {
    let has = |from, options: &[&str]| {
        args.iter().skip(from).take(5).any(|arg| options.iter().any(|it| args::is(arg, it)))
    };
    match spec.name {
        "set" => has(3, &["NX", "XX", "GET", "IFEQ", "IFNE", "IFDEQ", "IFDNE"]),
        "zadd" => has(2, &["INCR"]),
        _ => false,
    }
}

impl Repetition {
    fn after(self, session: &Session, spec: &Spec, args: &[Bytes]) -> Repetition {
        let before = match self {
            Repetition::AfterPacket
                if args.iter().map(Bytes::len).sum::<usize>() < LARGE_COMMAND_BYTES =>
            {
                Repetition::Harmless
            }
            Repetition::Harmless | Repetition::AfterRead => self,
            _ => return Repetition::Harmful,
        };
        // A library takes a lost reply to a watched transaction for a conflict, and starts it anew.
        let is_watched =
            || spec.name == "exec" && !session.transaction.watched.borrow().is_unused();
        let keeps_state = (matches!(spec.group, "connection" | "transactions") && !is_watched())
            || (STORES.contains(&spec.name) && !is_conditional(spec, args))
            || (REMOVALS.contains(&spec.name) && before == Repetition::Harmless);
        if spec.has("readonly") {
            Repetition::AfterRead
        } else if keeps_state {
            before
        } else if spec.has("blocking") && !session.in_transaction() {
            Repetition::AfterPop
        } else {
            Repetition::Harmful
        }
    }
}

impl<S: ClientTransport> Client<S> {
    fn has_patient_library(&self) -> bool {
        let name = &self.session.lib_name;
        let is_named = |it: &String| {
            name.get(..it.len()).is_some_and(|start| start.eq_ignore_ascii_case(it.as_bytes()))
        };
        !name.is_empty() && self.shared.settings.patient_libraries.iter().any(is_named)
    }

    /// Adds a parsed request to the current pipeline.
    #[inline]
    pub(super) fn update_patience(&mut self, request: &Request) {
        if !self.has_patient_library() {
            return self.session.activity.patient_until.set(None);
        }
        let call = match request {
            Request::Command(args) => args
                .first()
                .and_then(|name| self.shared.table.look_up(name, args).ok())
                .zip(Some(args)),
            Request::TooLarge { .. } => None,
        };
        // A client without replies repeats nothing.
        let call = call.filter(|_| self.session.replies == Replies::On);
        let has_patient_keys = call.and_then(|(spec, args)| self.has_patient_keys(spec, args));
        // A command such as `MULTI` or `SELECT` only accompanies those with keys.
        let may_wait = |spec: &Spec| {
            has_patient_keys.unwrap_or(matches!(spec.group, "connection" | "transactions"))
        };
        let pipeline = &mut self.current_pipeline;
        pipeline.repetition = match call {
            Some((spec, args)) if may_wait(spec) => {
                pipeline.repetition.after(&self.session, spec, args)
            }
            _ => Repetition::Harmful,
        };
        pipeline.follows_patient_key = has_patient_keys.unwrap_or(pipeline.follows_patient_key);
        let is_patient = pipeline.repetition != Repetition::Harmful && pipeline.follows_patient_key;
        self.session.activity.patient_until.set(is_patient.then(|| self.now + PATIENCE));
    }

    /// `None` for a command without keys.
    fn has_patient_keys(&self, spec: &'static Spec, args: &[Bytes]) -> Option<bool> {
        let patterns = &self.shared.settings.patient_keys;
        if patterns.iter().any(|pattern| pattern == "*") {
            return Some(true);
        }
        let keys = touched(spec, args).keys;
        let is_patient =
            |key: &Bytes| patterns.iter().any(|it| glob::matches(it.as_bytes(), key, false));
        (!keys.is_empty()).then(|| keys.iter().all(|(key, _)| is_patient(key)))
    }

    /// Returns the time, if all input of a patient library has been answered.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        let is_idle = self.has_patient_library()
            && self.needs_input
            && self.input.is_empty()
            && self.parser.partial_bytes() == 0
            && self.commands.pipeline.is_empty()
            && !self.session.in_transaction();
        is_idle.then(Instant::now)
    }

    /// Handles input that has ended an idle time, and may begin a new pipeline.
    pub(super) fn end_idle_time(&mut self, since: Instant) {
        let received = self.positions.received;
        let pipeline = &mut self.current_pipeline;
        let bytes = received - std::mem::replace(&mut pipeline.received, received);
        if since.elapsed() >= PIPELINE_GAP {
            pipeline.repetition = Repetition::Harmless;
        } else if bytes < PACKET_BYTES && pipeline.repetition != Repetition::Harmless {
            pipeline.repetition = Repetition::AfterPacket;
        }
    }
}

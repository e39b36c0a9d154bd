//! Dispatch: turns a replay's unsent steps and its stops into outgoing messages.
//!
//! A step stays *unsent* while the outbox is full, while too many steps are open, or, if it is
//! shielded, while a step that was stopped before it may still run. The row has no input, so only a
//! replay can send it.

use super::{
    messages::{self, Await, Join, Leave, StepId},
    replay::{Mismatch, Replay},
    step_record::{ReleaseKind, StepKind, StepRecord},
};
use crate::{
    broken::{Rule, is_broken},
    entity::{Unwritable, encode_job_value},
};
use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{
    DeliveryKind, OutgoingMessage, Room, TAG_SEPARATOR, jobs, look_name,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
};
use xxhash_rust::xxh3::xxh3_64;

/// The most children that await an answer, and the most other steps. An open job takes space in the
/// record, and each open job or child needs a message if the run is cancelled.
const OPEN_STEPS_MAX: usize = 1_000;
/// The keys of either kind take at most the record's size divided by this, and as much of it
/// stays free for their stops and answers.
const RESERVE_DIVISOR: usize = 4;
/// The entries of the record that stay free for stops, answers and waiters.
const RESERVED_ENTRIES: usize = 4 * OPEN_STEPS_MAX;
/// The space that stays free beside a message that needs the whole record.
const LEAST_RESERVED_BYTES: usize = 4 << 10;
/// A replay keeps the inputs of its first unsent steps up to this size.
const LAUNCH_BYTES_MAX: usize = 4 << 20;

/// The input of an unsent step.
pub(super) struct Launch {
    /// The name of the message to an entity.
    pub(super) message: &'static str,
    /// JSON for a child.
    pub(super) body: Bytes,
    pub(super) is_shielded: bool,
}

#[derive(Default)]
pub(super) struct Launches {
    by_step: BTreeMap<usize, Launch>,
    bytes: usize,
}

impl Launches {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_room_for(&self, index: usize) -> bool {
        self.bytes < LAUNCH_BYTES_MAX
            || self.by_step.last_key_value().is_none_or(|(last, _)| index < *last)
    }

    pub(super) fn insert(&mut self, index: usize, launch: Launch) {
        if self.bytes >= LAUNCH_BYTES_MAX
            && let Some((_, last)) = self.by_step.pop_last()
        {
            self.bytes -= last.body.len();
        }
        self.bytes += launch.body.len();
        self.by_step.insert(index, launch);
    }

    pub(super) fn remove(&mut self, index: usize) {
        if let Some(launch) = self.by_step.remove(&index) {
            self.bytes -= launch.body.len();
        }
    }
}

#[derive(Default)]
pub(super) struct Dispatched {
    pub(super) messages: Vec<OutgoingMessage>,
    pub(super) sent_steps: usize,
    /// Whether a step waits for room. No message tells the run when its outbox has drained.
    pub(super) is_full: bool,
}

/// The steps that await an answer.
#[derive(Default)]
struct OpenSteps {
    count: usize,
    bytes: usize,
}

impl OpenSteps {
    fn add(&mut self, step: &StepRecord, run: &str) {
        self.count += 1;
        self.bytes += step.target.len() + run.len() + 2 * Room::ENTRY_BYTES;
    }

    fn is_full(&self, room: &Room) -> bool {
        self.count >= OPEN_STEPS_MAX || self.bytes >= room.bytes_max / RESERVE_DIVISOR
    }
}

/// Deducts a message from `room`, and returns the bytes that it takes.
fn deduct(room: &mut Room, message: &OutgoingMessage) -> usize {
    let OutgoingMessage { to, message, body, answer, .. } = message;
    let entries = if jobs::is_job(to) { 2 } else { 1 };
    let bytes =
        entries * (to.len() + answer.len() + Room::ENTRY_BYTES) + message.len() + body.len();
    room.bytes = room.bytes.saturating_sub(bytes);
    room.entries = room.entries.saturating_sub(entries);
    bytes
}

/// Builds a message of the runtime to a run or a waiter.
pub(super) fn outgoing<M: Serialize + DeserializeOwned>(
    to: &str,
    name: &str,
    message: &M,
) -> Result<OutgoingMessage, Mismatch> {
    let body = encode_job_value(message).map_err(|Unwritable(why)| why)?.into();
    let to = to.to_owned().into();
    let message = name.to_owned().into();
    Ok(OutgoingMessage { to, message, body, ..OutgoingMessage::default() })
}

impl Replay {
    /// The steps that the function has started, and that are not sent.
    pub(super) fn unsent(&self) -> impl Iterator<Item = usize> {
        let steps = self.journal.steps.iter().enumerate();
        let unsent = steps.filter(|(at, step)| step.is_unsent && !self.unclaimed.contains(*at));
        unsent.map(|(index, _)| index)
    }

    /// Whether this replay could send all unsent steps.
    pub(super) fn has_all_launches(&self) -> bool {
        self.unsent().count() == self.launches.by_step.len()
    }

    fn waiter(&self, index: usize) -> Await {
        let step = Some(StepId { generation: self.journal.header.generation.id, index });
        Await { entity: self.run.clone(), message: messages::RUN_ENDED.to_owned(), step }
    }

    /// Cancels the stopped jobs, and leaves the stopped children.
    pub(super) fn stop_messages(&mut self) -> Result<Vec<OutgoingMessage>, Mismatch> {
        let stopped = take(&mut self.stopped);
        let steps = stopped.into_iter().filter_map(|index| Some((index, self.step(index)?)));
        let is_owner = self.journal.header.generation.is_legacy();
        let message = |(index, step): (usize, &StepRecord)| match step.kind {
            StepKind::Job => Ok(jobs::cancellation(&step.target)),
            _ => outgoing(
                &step.target,
                messages::LEAVE,
                &Leave { waiter: self.waiter(index), is_owner },
            ),
        };
        steps.map(message).collect()
    }

    /// Sends the stops, and as many unsent steps as fit. Those to one receiver keep their order.
    pub(super) fn dispatch(&mut self, mut room: Room) -> Result<Dispatched, Mismatch> {
        let mut dispatched =
            Dispatched { messages: self.stop_messages()?, ..Dispatched::default() };
        let unsent = Vec::from_iter(self.unsent());
        if unsent.is_empty() {
            return Ok(dispatched);
        }
        for message in &dispatched.messages {
            deduct(&mut room, message);
        }
        // Children that wait for the effect of a job must not keep that job from being sent.
        let mut children = OpenSteps::default();
        let mut others = OpenSteps::default();
        let steps = &self.journal.steps;
        for step in steps.iter().filter(|step| step.is_in_flight()) {
            let open = if step.kind == StepKind::Workflow { &mut children } else { &mut others };
            open.add(step, &self.run);
        }
        let mut first_stop = steps.iter().filter_map(|step| Some(step.pending_stop()?.after)).min();
        let mut blocked = BTreeSet::new();
        for index in unsent {
            let Some(step) = self.journal.steps.get(index) else { continue };
            let Some(launch) = self.launches.by_step.get(&index) else {
                // The answer that unblocks an earlier step causes the next replay.
                dispatched.is_full = blocked.is_empty();
                break;
            };
            let is_detached = step.is_released_as(ReleaseKind::Detached);
            let is_answered =
                step.kind != StepKind::Send && !(step.kind == StepKind::Workflow && is_detached);
            // A collision only delays a step.
            let receiver = xxh3_64(step.target.as_bytes());
            let follows_stop = first_stop.is_some_and(|after| after <= step.after);
            // A dropped ask is still sent.
            first_stop = first_stop.into_iter().chain(step.stop.map(|stop| stop.after)).min();
            // The record shrinks when a job ends.
            let may_shrink = others.count > 0;
            let open = if step.kind == StepKind::Workflow { &mut children } else { &mut others };
            if blocked.contains(&receiver)
                || (launch.is_shielded && follows_stop && !is_broken(Rule::CompensationWaits))
                || (is_answered && open.is_full(&room))
            {
                blocked.insert(receiver);
                continue;
            }
            let message = self.message_of(index, step, launch, is_answered)?;
            let is_alone = room.outbox == 0 && dispatched.messages.is_empty();
            let free = room.bytes;
            let bytes = deduct(&mut room, &message);
            let fits = match is_alone {
                _ if is_broken(Rule::UnsentStepsWait) => true,
                true => room.bytes >= LEAST_RESERVED_BYTES,
                false => {
                    room.bytes >= room.bytes_max / RESERVE_DIVISOR
                        && room.entries >= RESERVED_ENTRIES
                }
            };
            if !fits && is_alone && !may_shrink {
                let what = format!("the message of the step {:?} has {bytes} bytes", step.name);
                let free = free.saturating_sub(LEAST_RESERVED_BYTES);
                return Err(format!("{what}, and the run has room for {free}").into());
            }
            if !fits {
                dispatched.is_full = !is_alone;
                break;
            }
            if is_answered {
                open.add(step, &self.run);
            }
            dispatched.messages.push(message);
            dispatched.sent_steps += 1;
            self.mark_sent(index, launch.is_shielded, is_answered);
        }
        Ok(dispatched)
    }

    fn mark_sent(&mut self, index: usize, is_shielded: bool, is_answered: bool) {
        let clock = self.journal.header.clock;
        self.launches.remove(index);
        self.journal.change(index, |step| {
            step.is_unsent = false;
            if is_shielded {
                step.began = clock;
            }
        });
        self.fix_deadline(index);
        if !is_answered {
            self.complete(index, Ok(Bytes::new()));
        }
    }

    fn message_of(
        &self,
        index: usize,
        step: &StepRecord,
        launch: &Launch,
        is_answered: bool,
    ) -> Result<OutgoingMessage, Mismatch> {
        let body = launch.body.clone();
        let message = match step.kind {
            StepKind::Job => return Ok(jobs::start(&step.target, Some(messages::JOB_ENDED), body)),
            StepKind::Workflow => {
                let join = Join {
                    input: String::from_utf8_lossy(&body).into_owned(),
                    waiter: is_answered.then(|| self.waiter(index)),
                    is_retry: step.has_run_before,
                };
                return outgoing(&step.target, messages::JOIN, &join);
            }
            StepKind::Look => look_name(launch.message),
            _ => launch.message.into(),
        };
        let to = step.target.clone().into();
        let sent = OutgoingMessage { to, message, body, ..OutgoingMessage::default() };
        if !is_answered {
            return Ok(sent);
        }
        let tag = StepId { generation: self.journal.header.generation.id, index }.tag();
        let answer = format!("{}{}{tag}", messages::REPLIED, char::from(TAG_SEPARATOR));
        Ok(OutgoingMessage { kind: DeliveryKind::Ask, answer: answer.into(), ..sent })
    }
}

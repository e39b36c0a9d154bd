//! Negative controls for chain replication. They alter the messages and effects around a node's
//! chain state machine, which itself is unchanged.

use super::{
    Rule, is_broken,
    quorum::{hide_values, times_out},
};
use simpledynamo_protocol::{
    chain::{Chain, Rows},
    effect::{Effect, Effects, Write},
    message::{
        Message, Records,
        chain::{Announce, Confirmed, Fitness, Forward, Present},
    },
    record::{Key, Record, stamp_of},
    ring::{
        NodeId, RangeId,
        chain_config::{Config, LOSS_FORCED},
    },
    time::{Now, Time},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// For the control `RegisterDecides`: a member counts as dead if it leaves a health check
/// (`Survey`) unanswered this long. The check's own timeout is longer.
const SUSPECT_AFTER: Duration = Duration::from_millis(60);

#[derive(Default)]
pub(crate) struct ChainTamper {
    /// The row before each write that was forwarded and is not yet acknowledged.
    before: BTreeMap<Key, Option<Record>>,
    surveys: BTreeMap<RangeId, OpenSurvey>,
    /// Whether the disk is nearly full.
    pub(crate) short: bool,
}

struct OpenSurvey {
    config: Config,
    since: Time,
    heard: BTreeSet<NodeId>,
}

impl ChainTamper {
    /// Alters a message as the active negative control requires, and delivers it to `chain`.
    pub(crate) fn message(
        &mut self,
        chain: &mut Chain,
        now: Now,
        from: NodeId,
        mut message: Message,
        rows: Rows<'_>,
        out: &mut Effects,
    ) {
        match &mut message {
            Message::Forward(forward)
                if is_broken(Rule::OldEpochRefused)
                    && accept_old_epoch(chain, forward, rows, out) =>
            {
                return;
            }
            Message::Collect(collect)
                if is_broken(Rule::CopyKeepsTombstones)
                    && stamp_of(rows(&collect.key).as_ref()) == Some(collect.stamp) =>
            {
                return out.push(Effect::Persist(Write::Remove(collect.key.clone())));
            }
            Message::Acked(acked) => {
                for (key, _) in &acked.entries {
                    self.before.remove(key);
                }
            }
            Message::Present(present) => {
                if let Some(survey) = self.surveys.get_mut(&present.range) {
                    survey.heard.insert(from);
                }
            }
            Message::Listed(listed) if is_broken(Rule::SparedCounts) => {
                hide_values(listed, self.short);
            }
            Message::Listed(listed) if is_broken(Rule::JoinerCopies) && from != chain.me() => {
                listed.rows.clear();
                listed.next = None;
            }
            _ => {}
        }
        self.act(chain, now, rows, out, |chain, rows, out| {
            chain.message(now, from, message, rows, out);
        });
    }

    /// Runs one step of the chain state machine, and alters its effects as the active control
    /// requires.
    pub(crate) fn act(
        &mut self,
        chain: &mut Chain,
        now: Now,
        rows: Rows<'_>,
        out: &mut Effects,
        act: impl FnOnce(&mut Chain, Rows<'_>, &mut Effects),
    ) {
        let mut effects = Effects::new();
        act(chain, &mut *rows, &mut effects);
        if is_broken(Rule::HeadKeeps) {
            effects = self.roll_back_forwarded(chain.me(), effects, &mut *rows);
        }
        let mut forged = Vec::new();
        for mut effect in effects {
            match &mut effect {
                Effect::Send { to, message: Message::Confirm(confirm) }
                    if is_broken(Rule::TailConfirms) =>
                {
                    let (range, epoch, rpc) = (confirm.range, confirm.config.epoch, confirm.rpc);
                    forged.push((*to, Confirmed { range, epoch, rpc }.into()));
                    continue;
                }
                Effect::Send { to, message } if times_out(message) => {
                    if let Message::Fetch(probe) = message {
                        forged.push((*to, Records { rpc: probe.rpc, records: Vec::new() }.into()));
                    }
                }
                Effect::Send { to, message: Message::Survey(request) } => {
                    let (range, epoch, rpc) = (request.range, request.config.epoch, request.rpc);
                    let is_forced =
                        chain.member_state(range).is_some_and(|it| it.in_sync_since == LOSS_FORCED);
                    if is_forced && *to != chain.me() && is_broken(Rule::ForcedEpochSkips) {
                        forged.push((
                            *to,
                            Present { range, epoch, rpc, fitness: Fitness::Lost }.into(),
                        ));
                    }
                    let (config, heard) = (request.config.clone(), BTreeSet::from([chain.me()]));
                    let survey = OpenSurvey { config, since: now.mono, heard };
                    self.surveys.insert(request.range, survey);
                }
                effect if is_broken(Rule::ExactlyOnce) => forget_results(effect),
                _ => {}
            }
            out.push(effect);
        }
        for (from, answer) in forged {
            chain.message(now, from, answer, &mut *rows, out);
        }
    }

    /// For the control `RegisterDecides`: removes members that have not answered a health check
    /// (`Survey`), without consensus.
    pub(crate) fn tick(&mut self, chain: &mut Chain, now: Now, rows: Rows<'_>, out: &mut Effects) {
        if !is_broken(Rule::RegisterDecides) {
            return;
        }
        let due = |survey: &OpenSurvey| survey.since + SUSPECT_AFTER <= now.mono;
        let (over, rest): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.surveys).into_iter().partition(|(_, survey)| due(survey));
        self.surveys = rest;
        for (range, OpenSurvey { config, heard, .. }) in over {
            let in_sync = chain.member_state(range).is_some_and(|it| it.is_in_sync(chain.me()));
            let silent = config.members.iter().any(|member| !heard.contains(&member.node));
            if in_sync && silent {
                let (me, config) = (chain.me(), config.keeping(|node| heard.contains(&node)));
                chain.message(now, me, Announce { range, config }.into(), &mut *rows, out);
            }
        }
    }

    /// `HeadKeeps`: the head of a new configuration rolls back its unacknowledged writes.
    fn roll_back_forwarded(&mut self, me: NodeId, effects: Effects, rows: Rows<'_>) -> Effects {
        let mut forgotten = BTreeSet::new();
        let mut tampered = Effects::new();
        for effect in effects {
            match &effect {
                Effect::Persist(Write::Put(key, _)) => {
                    self.before.entry(key.clone()).or_insert_with(|| rows(key));
                }
                Effect::Persist(Write::MemberState(_, state))
                    if state.config.head() == Some(me) =>
                {
                    for (key, before) in std::mem::take(&mut self.before) {
                        forgotten.insert(key.clone());
                        tampered.push(Effect::Persist(match before {
                            Some(record) => Write::Put(key, record),
                            None => Write::Remove(key),
                        }));
                    }
                }
                Effect::Send { message: Message::Forward(forward), .. }
                    if forgotten.contains(&forward.key) =>
                {
                    continue;
                }
                _ => {}
            }
            tampered.push(effect);
        }
        tampered
    }
}

fn forget_results(effect: &mut Effect) {
    match effect {
        Effect::Persist(Write::Put(_, record)) => record.dedup = Default::default(),
        Effect::Send { message: Message::Forward(forward), .. } => {
            if let Some(record) = &mut forward.record {
                record.dedup = Default::default();
            }
        }
        _ => {}
    }
}

/// `OldEpochRefused`: stores, forwards and answers a write of an older epoch. Returns whether
/// `forward` was such a write.
fn accept_old_epoch(chain: &Chain, forward: &Forward, rows: Rows<'_>, out: &mut Effects) -> bool {
    let Some(state) = chain.member_state(forward.range) else { return false };
    let me = chain.me();
    if forward.config.epoch >= state.config.epoch || state.config.since(me).is_none() {
        return false;
    }
    if let Some(record) = &forward.record
        && stamp_of(rows(&forward.key).as_ref()) < Some(record.stamp)
    {
        out.push(Effect::Persist(Write::Put(forward.key.clone(), record.clone())));
    }
    match state.config.after(me) {
        Some(to) => {
            let forward = Forward { config: state.config.clone(), ..forward.clone() };
            out.push(Effect::Send { to, message: forward.into() });
        }
        None => {
            out.extend(forward.answers.iter().map(|answer| Effect::Send {
                to: answer.op.router,
                message: answer.clone().into(),
            }))
        }
    }
    true
}

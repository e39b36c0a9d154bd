//! Negative controls for the rules that guard against an operator's mistakes.

use super::{Rule, is_broken};
use simpledynamo_protocol::{
    node::founding::{FoundingClaim, FoundingVerdict},
    ring::loss::{LossAcceptance, OtherReplicas},
};

pub(crate) fn claim_check(
    verdict: FoundingVerdict,
    theirs: FoundingClaim,
) -> (FoundingVerdict, FoundingClaim) {
    let is_ignored = verdict == FoundingVerdict::Refuse && is_broken(Rule::FoundingCompared);
    let loss_notice = theirs.loss_notice.filter(|_| !is_broken(Rule::OutvotedStoreKept));
    let relayed = theirs.relayed.map(|it| it.filter(|_| !is_broken(Rule::LossNoticeRelayed)));
    (
        if is_ignored { FoundingVerdict::Accept } else { verdict },
        FoundingClaim { loss_notice, relayed, ..theirs },
    )
}

pub(crate) fn loss_guard(
    others: OtherReplicas,
    mut plan: LossAcceptance,
) -> (OtherReplicas, LossAcceptance) {
    for (_, is_forced) in &mut plan.chains {
        *is_forced |= is_broken(Rule::RestartNeedsAllMembers);
    }
    (if is_broken(Rule::LossGuarded) { OtherReplicas::SafeToAccept } else { others }, plan)
}

//! Changes of a policy that need approvers (protocol.md H5).
//!
//! A service that asks two people before a loss would be no safer if one person could widen its loss bound.
//! So approvers allow such a policy first, and an operator applies it then. An allowance is for one exact
//! policy, and ends with the next change of the service.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::approvals::ballot;
use super::describe::{check_reason, not_found};
use super::journal::Draft;
use super::role::question::{Say, Terms, admitted};
use super::role::row::Approval;
use super::tables::Tables;
use super::version::APPROVALS_LEVEL;
use super::{State, service};
use crate::authz::Principal;
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_APPROVERS, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::Loss;
use crate::spec::{Approvals, Policy, ServiceSpec};
use crate::time::WallMs;

/// A yes to a change is not kept for a later emergency: it counts for a day.
const LASTS_MS: u64 = 86_400_000;

/// A weaker policy that approvers have seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Allowance {
    /// The policy.
    #[n(0)]
    pub policy: Policy,
    /// The people who allowed it, and when.
    #[n(1)]
    pub people: BTreeMap<String, WallMs>,
    /// The approval request, from feature level 18 on. `people` is empty then.
    #[serde(skip)]
    #[n(2)]
    pub approval: Option<Box<Approval>>,
}

impl Allowance {
    pub(super) fn of(policy: Policy, approval: Approval) -> Self {
        Self { policy, people: BTreeMap::new(), approval: Some(Box::new(approval)) }
    }

    /// The approvers whose yes counts now.
    fn approvers(&self, rules: &Approvals, now: WallMs) -> Vec<&String> {
        let Some(asked) = &self.approval else {
            return self
                .people
                .iter()
                .filter(|(_, at)| is_recent(**at, now))
                .map(|(name, _)| name)
                .collect();
        };
        let terms = asked
            .terms
            .iter()
            .filter(|_| !asked.is_denied() && asked.why_stale(rules, now).is_none());
        terms.flat_map(|terms| &terms.votes).map(|vote| &vote.by.name).collect()
    }
}

/// A request without votes. It names the new values, because an approver may not have the file.
pub(super) fn request(
    name: &ServiceName,
    (in_force, new): (&Policy, &Policy),
    id: Revision,
    now: WallMs,
) -> Approval {
    let change = |key| {
        reason!(policy_key_changes, key, from = in_force.value_of(key), to = new.value_of(key))
    };
    let changes: Vec<_> = in_force.weakened_by(new).into_iter().map(change).collect();
    let expires_at = Some(WallMs(now.0.saturating_add(LASTS_MS)));
    Approval {
        id,
        candidate: InstanceName::parse(name.as_str()).expect("all names have the same rules"),
        loss: Loss { ms: None, bytes: None },
        without_out: false,
        question: reason!(ask_policy, changes),
        answer: None,
        terms: Some(Box::new(Terms { expires_at, ..Terms::new(&in_force.approvals, now) })),
    }
}

/// A new request. A service has one at most, so it replaces one whose yeses still count, and says so.
fn replace(draft: &mut Draft<'_>, name: &ServiceName, policies: (&Policy, &Policy)) -> Approval {
    let mut asked = request(name, policies, draft.revision, draft.at);
    let counts = |row: &&Arc<Allowance>| !row.approvers(&policies.0.approvals, draft.at).is_empty();
    let old =
        draft.rows().allowances().get(name).filter(counts).and_then(|row| row.approval.as_ref());
    if let Some(id) = old.map(|old| old.id) {
        let why = reason!(other_policy_requested, by = draft.by);
        draft.note("approval.withdrawn", name.as_str(), &why, reason!(approval_withdrawn, id));
        asked.terms.get_or_insert_default().replaces = Some((id, why));
    }
    asked
}

/// Counts a vote. The operator who applies the policy is not known yet, and `two_person` may discount that
/// yes. So a request that is granted takes further ones.
fn count(
    draft: &Draft<'_>,
    asked: &mut Approval,
    rules: &Approvals,
    say: Say,
    reason: &Reason,
) -> Result<Reason, Rejection> {
    let expires_at = asked.terms.as_ref().and_then(|terms| terms.expires_at);
    asked.answer.take_if(|answer| answer.granted);
    let say = if say == Say::YesUnproven { Say::Yes } else { say };
    let outcome = ballot::add(draft, asked, (rules, ("", "policy")), say, reason)?;
    let terms = asked.terms.get_or_insert_default();
    terms.expires_at = expires_at;
    // The first yes is the request itself.
    if say == Say::Withdraw && terms.votes.is_empty() {
        (terms.withdrawn, terms.expires_at) = (reason!(yes_withdrawn), Some(draft.at));
    }
    Ok(outcome)
}

/// A vote on the request of a service.
pub(super) fn vote(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    id: Revision,
    say: Say,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    let service = service::open(draft, name)?;
    let rules = &service.spec.policy.approvals;
    let row = draft
        .rows()
        .allowances()
        .get(name)
        .and_then(|row| Some((row.policy.clone(), row.approval.clone()?)));
    let (policy, mut asked) = row.ok_or_else(|| not_found("approval", name))?;
    ballot::may_vote(&asked, id, rules, draft.at)?;
    let outcome = count(draft, &mut asked, rules, say, reason)?;
    draft.note(
        "approval.answered",
        name.as_str(),
        reason,
        reason!(about, subject = asked.id, why = outcome),
    );
    draft.set_allowance(name, Some(Allowance::of(policy, *asked)));
    Ok(Reply::Done { revision: draft.revision })
}

impl State {
    /// Whether enough approvers have allowed what `spec` weakens, if `by` applies it at `now`.
    ///
    /// # Errors
    /// The rejection that its entry would get.
    pub fn allows_policy(
        &self,
        by: &Principal,
        now: WallMs,
        spec: &ServiceSpec,
    ) -> Result<(), Rejection> {
        check(&self.tables, by, now, spec)
    }
}

pub(super) fn allow(
    draft: &mut Draft<'_>,
    spec: ServiceSpec,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", reason, MAX_TEXT_BYTES)?;
    let old = service::open(draft, &spec.name)?;
    service::first_problem(spec.validate(&draft.rows().cluster().timing), "")?;
    admitted(&old.spec.policy.approvals, draft.by)?;
    let ServiceSpec { name, policy, .. } = spec;
    let weaker = old.spec.policy.weakened_by(&policy);
    if weaker.is_empty() || !old.spec.policy.approvals.is_guarded() {
        return Err(Rejection::Invalid {
            field: "policy".to_owned(),
            problem: reason!(policy_needs_no_approver),
            fix: reason!(fix_apply_service),
        });
    }
    let known = draft.rows().allowances().get(&name).cloned().filter(|row| row.policy == policy);
    let (rules, by) = (&old.spec.policy.approvals, &draft.by.name);
    let row = if draft.level() >= APPROVALS_LEVEL {
        // A request that holds only this person's yes begins anew, and counts for a whole day again.
        let joined =
            known.filter(|row| row.approvers(rules, draft.at).iter().any(|name| *name != by));
        let mut asked = match joined.and_then(|row| row.approval.as_deref().cloned()) {
            Some(asked) => asked,
            None => replace(draft, &name, (&old.spec.policy, &policy)),
        };
        count(draft, &mut asked, rules, Say::Yes, reason)?;
        Allowance::of(policy, asked)
    } else {
        let mut people = known.map(|row| row.people.clone()).unwrap_or_default();
        people.retain(|_, at| is_recent(*at, draft.at));
        people.insert(by.clone(), draft.at);
        if people.len() > MAX_APPROVERS {
            return Err(Rejection::Quota {
                what: reason!(limit_approvers),
                limit: MAX_APPROVERS as u64,
            });
        }
        Allowance { policy, people, approval: None }
    };
    draft.set_allowance(&name, Some(row));
    draft.note("policy.allowed", name.as_str(), reason, reason!(policy_change, keys = weaker));
    Ok(Reply::Done { revision: draft.revision })
}

pub(super) fn is_recent(at: WallMs, now: WallMs) -> bool {
    now.0.saturating_sub(at.0) < LASTS_MS
}

pub(super) fn check(
    rows: &Tables,
    by: &Principal,
    now: WallMs,
    spec: &ServiceSpec,
) -> Result<(), Rejection> {
    let Some(old) = rows.services().get(&spec.name) else { return Ok(()) };
    let rules = &old.spec.policy.approvals;
    if !rules.is_guarded() || leaves_out(Mutant::PolicyGuarded) {
        return Ok(());
    }
    let Some(field) = old.spec.policy.weakened_by(&spec.policy).first().copied() else {
        return Ok(());
    };
    let row = rows.allowances().get(&spec.name).filter(|row| row.policy == spec.policy);
    let people = row.map(|row| row.approvers(rules, now)).unwrap_or_default();
    let counts = |name: &&String| !(rules.two_person && **name == by.name);
    let (have, need) = (people.into_iter().filter(counts).count(), rules.needed);
    if have >= need as usize {
        return Ok(());
    }
    let others = if rules.two_person { reason!(other_than, name = by.name) } else { Reason::NONE };
    Err(Rejection::Invalid {
        field: format!("policy.{field}"),
        problem: reason!(policy_lacks_approvers, others, have, need),
        fix: reason!(fix_allow_policy),
    })
}

/// A service that is deleted could be declared again with any policy.
pub(super) fn may_delete(spec: &ServiceSpec) -> Result<(), Rejection> {
    if !spec.policy.approvals.is_guarded() {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "policy.approvals".to_owned(),
        problem: reason!(service_guarded, service = spec.name),
        fix: reason!(fix_remove_guard),
    })
}

pub(super) fn forget(draft: &mut Draft<'_>, name: &ServiceName) {
    if draft.rows().allowances().contains_key(name) {
        draft.set_allowance(name, None);
    }
}

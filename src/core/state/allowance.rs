//! Changes of a policy that need approvers (protocol.md H5).
//!
//! A service that asks two people before a loss would be no safer if one person could widen its loss bound.
//! So approvers allow such a policy first, and an operator applies it then. An allowance is for one exact
//! policy, and ends with the next change of the service.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::describe::check_reason;
use super::journal::Draft;
use super::role::question::admitted;
use super::tables::Tables;
use super::{State, service};
use crate::authz::Principal;
use crate::id::ServiceName;
use crate::limits::{MAX_APPROVERS, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::spec::{Policy, ServiceSpec};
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
    let known = draft.rows().allowances().get(&name).filter(|row| row.policy == policy);
    let mut people = known.map(|row| row.people.clone()).unwrap_or_default();
    people.retain(|_, at| is_recent(*at, draft.at));
    people.insert(draft.by.name.clone(), draft.at);
    if people.len() > MAX_APPROVERS {
        return Err(Rejection::Quota {
            what: reason!(limit_approvers),
            limit: MAX_APPROVERS as u64,
        });
    }
    draft.set_allowance(&name, Some(Allowance { policy, people }));
    draft.note("policy.allowed", name.as_str(), reason, reason!(policy_change, keys = weaker));
    Ok(Reply::Done { revision: draft.revision })
}

fn is_recent(at: WallMs, now: WallMs) -> bool {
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
    let people = row.into_iter().flat_map(|row| &row.people);
    let counts = |(name, at): &(&String, &WallMs)| {
        is_recent(**at, now) && !(rules.two_person && **name == by.name)
    };
    let (have, need) = (people.filter(counts).count(), rules.needed);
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

//! The part of a policy that says who may approve data loss (distinct approvers rule, H1), and the
//! detection of policy changes that would bypass those approvers (guarded declaration change rule,
//! H5).

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::policy_key::{DeclarationValue, PolicyKey, PolicyKeyGuard};
use super::policy_keys::POLICY_KEYS;
use super::validate::ValidationErrors;
use super::{LossBound, Policy, ServiceSpec};
use crate::limits::{MAX_APPROVERS, MAX_NAME_BYTES};
use crate::reason;
use crate::reason::{ReasonField as _, Value};

/// The minimum lifetime of an approval request. A shorter one would be replaced before a person
/// could read it.
const MIN_EXPIRY_MS: u64 = 10_000;

/// The rules for approving a service's requests. A person is identified by the name in their TLS
/// certificate regardless of role, so `operator/ann` and `approver/ann` are the same person.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalPolicy {
    /// Number of different approvers required.
    #[n(0)]
    pub needed: u32,
    /// The names of the allowed approvers. If empty, anyone with the permission may approve.
    #[n(1)]
    pub approvers: Vec<String>,
    /// True if the operator who started an operation cannot approve it.
    #[n(2)]
    pub two_person: bool,
    /// How long a request waits for votes, and how long an approval stays usable, in milliseconds.
    /// 0 means no limit.
    #[n(3)]
    pub expire_ms: u64,
    /// Only `approve --unproven-fence` waives the proof that the old primary has stopped; `None` means false.
    #[n(4)]
    #[serde(skip)]
    pub explicit_fence_waiver: Option<bool>,
}

impl Default for ApprovalPolicy {
    fn default() -> Self {
        Self {
            needed: 1,
            approvers: Vec::new(),
            two_person: false,
            expire_ms: 0,
            explicit_fence_waiver: None,
        }
    }
}

impl ApprovalPolicy {
    /// True if `person` may vote on requests.
    pub fn allows_vote_from(&self, person: &str) -> bool {
        self.approvers.is_empty() || self.approvers.iter().any(|name| name == person)
    }

    /// True if the policy is stricter than a single vote from any approver.
    pub fn is_stricter_than_single_vote(&self) -> bool {
        self.two_person || self.needed > 1 || !self.approvers.is_empty()
    }

    /// Whether the policy sets `explicit_fence_waiver`.
    pub fn needs_explicit_fence_waiver(&self) -> bool {
        self.explicit_fence_waiver == Some(true)
    }

    pub(super) fn admits_more_than(&self, was: &Self) -> bool {
        self.approvers.is_empty() && !was.approvers.is_empty()
            || self.approvers.iter().any(|name| !was.allows_vote_from(name))
    }

    pub(super) fn lifetime_ms(&self) -> u64 {
        if self.expire_ms == 0 { u64::MAX } else { self.expire_ms }
    }
}

impl Policy {
    /// Returns the value of a key that [`Self::keys_weakened_by`] has returned, for display.
    pub fn value_of(&self, key: &str) -> Value {
        let LossBound { max_ms, max_bytes, on_violation } = self.loss_bound;
        match key {
            "loss_bound" if max_bytes == LossBound::UNLIMITED_BYTES => {
                reason!(loss_bound_in_ms, max_ms, on_violation).value()
            }
            "loss_bound" => reason!(loss_bound_in_both, max_ms, max_bytes, on_violation).value(),
            "approvals.approvers" => reason!(targets, targets = self.approvals.approvers).value(),
            _ => {
                match self.key_names_and_values().into_iter().find(|it| it.0 == key).map(|it| it.1)
                {
                    Some(DeclarationValue::Number(number)) => number.value(),
                    Some(DeclarationValue::Flag(flag)) => flag.value(),
                    Some(DeclarationValue::Text(text)) => text.value(),
                    Some(DeclarationValue::List(items)) => reason!(list, items).value(),
                    None => reason!(unknown).value(),
                }
            }
        }
    }

    /// Returns the keys in which `new` allows more data loss than this policy, or requires less
    /// approval.
    pub fn keys_weakened_by(&self, new: &Self) -> Vec<&'static str> {
        let weaker = |key: &PolicyKey| match key.guard {
            PolicyKeyGuard::IfWeaker(place, is_weaker) if is_weaker(self, new) => {
                Some((place, key.name))
            }
            _ => None,
        };
        let keys: BTreeSet<_> = POLICY_KEYS.iter().filter_map(weaker).collect();
        keys.into_iter().map(|(_, name)| name).collect()
    }
}

impl ServiceSpec {
    pub(super) fn check_approvals(&self, problems: &mut ValidationErrors) {
        let ApprovalPolicy { needed, approvers, expire_ms, .. } = &self.policy.approvals;
        let field = "policy.approvals.approvers";
        if approvers.len() > MAX_APPROVERS {
            let fix = reason!(fix_name_at_most, most = MAX_APPROVERS);
            return problems.add(field, reason!(too_many_entries), fix);
        }
        for (at, name) in approvers.iter().enumerate() {
            problems.check_text(field, name, MAX_NAME_BYTES);
            if name.is_empty() || name.contains('/') {
                let fix = reason!(fix_approver_name);
                problems.add(field, reason!(no_person, name), fix);
            } else if approvers[..at].contains(name) {
                problems.add(field, reason!(named_twice, name), reason!(fix_remove_one));
            }
        }
        let most = if approvers.is_empty() { MAX_APPROVERS } else { approvers.len() };
        if !(1..=most).contains(&(*needed as usize)) {
            let problem = reason!(needed_out_of_range, needed);
            problems.add("policy.approvals.needed", problem, reason!(fix_one_to, most));
        }
        let limit_ms = self.policy.placement.hold_limit_ms;
        let least_ms = MIN_EXPIRY_MS.max(limit_ms.saturating_mul(2));
        if (1..least_ms).contains(expire_ms) {
            let problem = reason!(expires_too_soon);
            problems.add(
                "policy.approvals.expire_ms",
                problem,
                reason!(fix_zero_or_at_least, least = least_ms),
            );
        }
    }
}

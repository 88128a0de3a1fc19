//! Which people may allow a loss (protocol.md H1), and which changes of a policy would get around them (H5).

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::LossBound;
use super::validate::Problems;
use super::{LoweredSync, Policy, ServiceSpec, TooFewSync};
use crate::limits::{MAX_APPROVERS, MAX_NAME_BYTES};
use crate::reason;
use crate::reason::{Field as _, Value};

/// A shorter time would ask again faster than a person can read the question.
const LEAST_EXPIRY_MS: u64 = 10_000;

/// The rules for answers. A person is the name in a certificate, whatever its role: `operator/ann` and
/// `approver/ann` are one person.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Approvals {
    /// How many different people must say yes.
    #[n(0)]
    pub needed: u32,
    /// The people that may answer; empty: all with the right to.
    #[n(1)]
    pub approvers: Vec<String>,
    /// The yes of the person who began the operation does not count.
    #[n(2)]
    pub two_person: bool,
    /// How long a question waits for its answers, and an approval for its use, in milliseconds; 0: no end.
    #[n(3)]
    pub expire_ms: u64,
}

impl Default for Approvals {
    fn default() -> Self {
        Self { needed: 1, approvers: Vec::new(), two_person: false, expire_ms: 0 }
    }
}

impl Approvals {
    /// Whether this person may answer.
    pub fn admits(&self, person: &str) -> bool {
        self.approvers.is_empty() || self.approvers.iter().any(|name| name == person)
    }

    /// Whether it takes more than any one approver.
    pub fn is_guarded(&self) -> bool {
        self.two_person || self.needed > 1 || !self.approvers.is_empty()
    }
}

impl Policy {
    /// The value of a key that [`Self::weakened_by`] names.
    pub fn value_of(&self, key: &str) -> Value {
        let LossBound { max_ms, max_bytes, on_violation } = self.loss_bound;
        match key {
            "loss_bound" if max_bytes == LossBound::ANY_BYTES => {
                reason!(loss_bound_in_ms, max_ms, on_violation).value()
            }
            "loss_bound" => reason!(loss_bound_in_both, max_ms, max_bytes, on_violation).value(),
            "approvals.two_person" => self.approvals.two_person.value(),
            "approvals.needed" => self.approvals.needed.value(),
            "approvals.approvers" => reason!(targets, targets = self.approvals.approvers).value(),
            "approvals.expire_ms" => self.approvals.expire_ms.value(),
            "mode" => self.mode.value(),
            "sync_standbys" => self.sync_standbys.value(),
            "min_sync_standbys" => self.min_sync_standbys.value(),
            "on_too_few_sync" => self.on_too_few_sync.value(),
            "on_lowered_sync" => self.on_lowered_sync.value(),
            "max_failover_scope" => self.max_failover_scope.value(),
            "sync_scope" => self.placement.sync_scope.value(),
            "hold_limit_ms" => self.placement.hold_limit_ms.value(),
            _ => reason!(unknown).value(),
        }
    }

    /// The fields in which `new` can lose more than this policy, or asks fewer people.
    pub fn weakened_by(&self, new: &Self) -> Vec<&'static str> {
        let (was, now) = (&self.approvals, &new.approvals);
        let more_people = now.approvers.is_empty() && !was.approvers.is_empty()
            || now.approvers.iter().any(|name| !was.admits(name));
        let lasts = |ms: u64| if ms == 0 { u64::MAX } else { ms };
        let degrades = |policy: &Self| policy.on_too_few_sync == TooFewSync::Degrade;
        let is_strict = |policy: &Self| policy.on_lowered_sync == LoweredSync::Strict;
        let fields = [
            ("loss_bound", new.safer(self).loss_bound != new.loss_bound),
            ("approvals.two_person", was.two_person && !now.two_person),
            ("approvals.needed", now.needed < was.needed),
            ("approvals.approvers", more_people),
            ("approvals.expire_ms", lasts(now.expire_ms) > lasts(was.expire_ms)),
            ("mode", new.safer(self).mode != new.mode),
            ("sync_standbys", new.sync_standbys < self.sync_standbys),
            ("min_sync_standbys", new.min_sync_standbys < self.min_sync_standbys),
            ("on_too_few_sync", degrades(new) && !degrades(self)),
            ("on_lowered_sync", is_strict(self) && !is_strict(new)),
            ("max_failover_scope", new.max_failover_scope > self.max_failover_scope),
            ("sync_scope", new.placement.sync_scope != self.placement.sync_scope),
            ("hold_limit_ms", new.placement.hold_limit_ms != self.placement.hold_limit_ms),
        ];
        fields.into_iter().filter(|(_, weaker)| *weaker).map(|(field, _)| field).collect()
    }
}

impl ServiceSpec {
    pub(super) fn check_approvals(&self, problems: &mut Problems) {
        let Approvals { needed, approvers, expire_ms, .. } = &self.policy.approvals;
        let field = "policy.approvals.approvers";
        if approvers.len() > MAX_APPROVERS {
            let fix = reason!(fix_name_at_most, most = MAX_APPROVERS);
            return problems.add(field, reason!(too_many_entries), fix);
        }
        for (at, name) in approvers.iter().enumerate() {
            problems.text(field, name, MAX_NAME_BYTES);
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
        let least_ms = LEAST_EXPIRY_MS.max(limit_ms.saturating_mul(2));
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

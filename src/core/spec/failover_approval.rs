//! The policy setting that makes automatic failovers wait for approval even when they are proven
//! safe (automatic failover approval rule, H9).

use minicbor::{Decode, Encode};

use super::{FailoverScope, Policy, ServiceSpec};
use crate::id::{InstanceName, Locality};

/// Which automatic failovers require approval. Each variant includes the cases of the variants
/// before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum FailoverApproval {
    #[default]
    #[n(0)]
    Never,
    /// A failover to another region.
    #[n(1)]
    LeavesRegion,
    /// A failover to another zone.
    #[n(2)]
    LeavesZone,
    #[n(3)]
    Always,
}

impl Policy {
    /// Returns the value of `ask_before_failover`, or its default.
    pub fn failover_approval(&self) -> FailoverApproval {
        self.ask_before_failover.unwrap_or_default()
    }
}

impl FailoverScope {
    /// True if a failover between these localities stays within this scope.
    pub fn includes(self, from: &Locality, to: &Locality) -> bool {
        match self {
            Self::Any => true,
            Self::Region => from.region == to.region,
            Self::Zone => from.region == to.region && from.zone == to.zone,
        }
    }
}

impl ServiceSpec {
    /// True if `ask_before_failover` requires approval for an automatic failover between these
    /// instances.
    pub fn policy_requires_approval(&self, from: &InstanceName, to: &InstanceName) -> bool {
        match self.policy.failover_approval() {
            FailoverApproval::Never => false,
            FailoverApproval::LeavesRegion => !self.is_within(FailoverScope::Region, from, to),
            FailoverApproval::LeavesZone => !self.is_within(FailoverScope::Zone, from, to),
            FailoverApproval::Always => from != to,
        }
    }

    /// True if a failover between these instances needs approval, either because of
    /// `ask_before_failover` or because it exceeds `max_failover_scope`.
    pub fn failover_needs_approval(&self, from: &InstanceName, to: &InstanceName) -> bool {
        self.policy_requires_approval(from, to)
            || !self.is_within(self.policy.max_failover_scope, from, to)
    }

    fn is_within(&self, scope: FailoverScope, one: &InstanceName, other: &InstanceName) -> bool {
        let zone = |name| self.instance(name).map(|it| &it.locality.zone);
        match scope {
            FailoverScope::Zone => self.is_same_region(one, other) && zone(one) == zone(other),
            FailoverScope::Region => self.is_same_region(one, other),
            FailoverScope::Any => true,
        }
    }
}

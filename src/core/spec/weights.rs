//! The read traffic weights that operators assign to standbys, for example to test a canary or to
//! shift reads gradually.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ServiceSpec;
use super::validate::ValidationErrors;
use crate::id::InstanceName;
use crate::reason;

/// The declared read weights by instance. An instance that is not listed has the full weight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[cbor(transparent)]
pub struct ReadWeights(#[n(0)] pub BTreeMap<InstanceName, u32>);

impl ReadWeights {
    /// The maximum weight, which is also the default.
    pub const FULL: u32 = 100;

    /// Returns the declared weight of an instance. With 0, the instance gets no new read
    /// connections.
    pub fn weight_of(&self, instance: &InstanceName) -> u32 {
        self.0.get(instance).copied().unwrap_or(Self::FULL)
    }

    /// Scales a declared weight to `percent` to account for lag. It rounds up, so lag alone never
    /// makes a weight 0.
    pub fn scale_for_lag(declared: u32, percent: u32) -> u32 {
        declared.saturating_mul(percent).div_ceil(Self::FULL)
    }
}

impl ServiceSpec {
    pub(super) fn check_weights(&self, problems: &mut ValidationErrors) {
        for (name, weight) in &self.policy.read_weights.0 {
            let field = format!("policy.read_weights.{name}");
            if self.instance(name).is_none() {
                problems.add(
                    field,
                    reason!(weight_of_unknown_instance),
                    reason!(fix_remove_weight),
                );
            } else if *weight > ReadWeights::FULL {
                problems.add(field, reason!(weight_too_high, weight), reason!(fix_zero_to_100));
            }
        }
    }
}

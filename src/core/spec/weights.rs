//! The shares of the reads that operators give to standbys: for a canary, or to move reads step by step.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ServiceSpec;
use super::validate::ValidationErrors;
use crate::id::InstanceName;
use crate::reason;

/// The weights of the instances that do not have the full one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[cbor(transparent)]
pub struct ReadWeights(#[n(0)] pub BTreeMap<InstanceName, u32>);

impl ReadWeights {
    /// The weight of an instance that is not named, and the highest one.
    pub const FULL: u32 = 100;

    /// The declared weight of an instance; 0: it gets no new readers.
    pub fn weight_of(&self, instance: &InstanceName) -> u32 {
        self.0.get(instance).copied().unwrap_or(Self::FULL)
    }

    /// A declared weight, lowered to `percent` for lag. Lag alone never makes it 0.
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

//! The feature level that a policy needs.

use super::{Approvals, AwaitRouters, Detection, LoweredSync, Placement, Policy};
use crate::state::version::{
    DETECTION_LEVEL, DRAIN_LEVEL, DRILLS_LEVEL, FIRST_FEATURE_LEVEL, PLACEMENT_LEVEL,
    REGIONS_LEVEL, STRICT_LEVEL, VERIFY_LEVEL,
};

impl Policy {
    /// The feature level at which a cluster does all that this policy says.
    pub fn level_to_obey(&self) -> u32 {
        if self.placement.hold_limit_ms > 0 {
            self.level().max(REGIONS_LEVEL)
        } else {
            self.level()
        }
    }

    /// The feature level that every member must have before this policy may be in the log.
    pub fn level(&self) -> u32 {
        if self.verify.is_some() {
            VERIFY_LEVEL
        } else if self.detection != Detection::default() || self.check.is_some() {
            DETECTION_LEVEL
        } else if !self.tags.is_empty() {
            DRILLS_LEVEL
        } else if self.approvals != Approvals::default() || !self.read_weights.0.is_empty() {
            REGIONS_LEVEL
        } else if self.placement != Placement::default() {
            PLACEMENT_LEVEL
        } else if self.await_routers != AwaitRouters::NONE {
            DRAIN_LEVEL
        } else if self.on_lowered_sync == LoweredSync::Strict {
            STRICT_LEVEL
        } else {
            FIRST_FEATURE_LEVEL
        }
    }
}

//! When the cluster verifies a service by itself.

use minicbor::{Decode, Encode};

use super::ServiceSpec;
use super::validate::ValidationErrors;
use crate::reason;
use crate::reason::Reason;
use crate::verify::VerifyEffort;

/// The shortest and the longest interval of a schedule: a minute and a year.
const INTERVAL_RANGE_MS: (u64, u64) = (60_000, 366 * 86_400_000);

/// The table `policy.verify`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VerifyPolicy {
    /// The time from the beginning of one verification to that of the next, in milliseconds; 0: no schedule.
    #[n(0)]
    pub every_ms: u64,
    /// A verification follows each failover.
    #[n(1)]
    pub after_failover: bool,
    /// How these verifications read.
    #[n(2)]
    pub effort: VerifyEffort,
}

impl VerifyPolicy {
    /// The rate of a policy that names none. No operator watches such a run, so it leaves the disk to
    /// clients.
    pub const DEFAULT_MIB_S: u32 = 50;
}

impl ServiceSpec {
    pub(super) fn check_verify(&self, problems: &mut ValidationErrors) {
        let ((least, most), value) =
            (INTERVAL_RANGE_MS, self.policy.verify.map_or(0, |it| it.every_ms));
        if value != 0 && !(least..=most).contains(&value) {
            let fix = reason!(fix_range, least, most, more = Reason::NONE);
            problems.add("policy.verify.every_ms", reason!(value_out_of_range, value), fix);
        }
    }
}

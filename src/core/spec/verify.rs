//! The policy for automatic verifications, which compare the data of a service's instances on a
//! schedule or after a failover.

use minicbor::{Decode, Encode};

use super::ServiceSpec;
use super::validate::ValidationErrors;
use crate::reason;
use crate::reason::Reason;
use crate::verify::VerifyEffort;

/// The shortest and the longest interval of a schedule: a minute and a year.
const INTERVAL_RANGE_MS: (u64, u64) = (60_000, 366 * 86_400_000);

/// The `policy.verify` table, which schedules automatic data verifications.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VerifyPolicy {
    /// The time between the starts of two verifications, in milliseconds. 0 disables the schedule.
    #[n(0)]
    pub every_ms: u64,
    /// A verification follows each failover.
    #[n(1)]
    pub after_failover: bool,
    /// How thoroughly and how fast these verifications read.
    #[n(2)]
    pub effort: VerifyEffort,
}

impl VerifyPolicy {
    /// The default read rate in MiB/s. No operator watches an automatic run, so it must leave disk
    /// bandwidth for clients.
    pub const DEFAULT_READ_MIB_PER_SECOND: u32 = 50;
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

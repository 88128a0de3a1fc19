//! The legacy positional encoding of the report that a primary sends with a lease renewal. A report
//! without a failsafe time limit is encoded exactly as in the original format.

use serde::{Deserialize, Serialize};

use crate::id::Revision;
use crate::role::{
    FencerGuarantee, LeaseHolderInstant, MachineBoot, PrimaryRenewalReport, WalFlushWatermark,
};

#[derive(Serialize, Deserialize)]
#[serde(rename = "HolderReport")]
pub(crate) struct StoredReport {
    armed: StoredArmed,
    boot: MachineBoot,
    sent: LeaseHolderInstant,
    watermark: Option<WalFlushWatermark>,
    pause: Option<Revision>,
    policy: Revision,
    set: Option<Revision>,
}

#[derive(Serialize, Deserialize)]
enum StoredArmed {
    Armed,
    Weak,
    Limited { hold_limit_ms: u64 },
}

impl From<PrimaryRenewalReport> for StoredReport {
    fn from(report: PrimaryRenewalReport) -> Self {
        let PrimaryRenewalReport {
            armed,
            boot,
            sent,
            watermark,
            pause,
            policy,
            set,
            hold_limit_ms,
            ..
        } = report;
        let armed = match (armed, hold_limit_ms) {
            (FencerGuarantee::Weak, _) => StoredArmed::Weak,
            (FencerGuarantee::Armed, 0) => StoredArmed::Armed,
            (FencerGuarantee::Armed, _) => StoredArmed::Limited { hold_limit_ms },
        };
        Self { armed, boot, sent, watermark, pause, policy, set }
    }
}

impl From<StoredReport> for PrimaryRenewalReport {
    fn from(stored: StoredReport) -> Self {
        let StoredReport { armed, boot, sent, watermark, pause, policy, set } = stored;
        let (armed, hold_limit_ms) = match armed {
            StoredArmed::Armed => (FencerGuarantee::Armed, 0),
            StoredArmed::Weak => (FencerGuarantee::Weak, 0),
            StoredArmed::Limited { hold_limit_ms } => (FencerGuarantee::Armed, hold_limit_ms),
        };
        Self { armed, boot, sent, watermark, pause, policy, set, hold_limit_ms, promises: None }
    }
}

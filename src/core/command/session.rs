//! Commands that open, renew and end client sessions, which hold the leases. Renewals are committed
//! in batches, with one Raft log entry per tick.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{ElectionName, Epoch, Nonce, RenewalNumber, Revision, SessionId};
use crate::role::{PrimaryRenewalReport, WitnessGuarantees};
use crate::state::version::{
    DISASTER_RECOVERY_LEVEL, FIRST_FEATURE_LEVEL, REGIONS_LEVEL, RENEWAL_REPORTS_LEVEL,
};

/// A command that opens, renews or ends sessions, and with them the leases that they hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SessionCommand {
    /// Opens a session; its id is this entry's revision.
    #[n(0)]
    Open {
        #[n(0)]
        ttl_ms: u64,
        #[n(1)]
        renew_interval_ms: u64,
        #[n(2)]
        fence_budget_ms: u64,
        #[n(3)]
        nonce: Nonce,
        #[n(4)]
        label: String,
    },
    /// Extends all sessions that were renewed during one commit tick. A primary's renewal comes
    /// with a report, which refers to the renewal by its index in `renewals`.
    #[n(1)]
    Renew {
        #[n(0)]
        renewals: Vec<Renewal>,
        #[n(1)]
        reports: IndexedRenewalReports,
    },
    /// The client ends its session, and its leases immediately pass to the next candidates.
    #[n(2)]
    Close {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        nonce: Nonce,
    },
    /// The Raft leader expires these sessions. Each item includes the last renewal that the leader
    /// saw, so a renewal that commits first wins (logged lease expiry rule, C4).
    #[n(3)]
    Expire {
        #[n(0)]
        lapsed: Vec<ExpiredSession>,
    },
    /// The Raft leader ends the sessions that did not confirm these grants in time (grant
    /// confirmation rule, C8). A session survives if it has confirmed another grant that is still
    /// valid.
    #[n(4)]
    ExpireGrants {
        #[n(0)]
        unused: Vec<UnconfirmedLeaseGrant>,
    },
}

impl SessionCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Renew { reports, .. } if reports.is_empty() => FIRST_FEATURE_LEVEL,
            Self::Renew { reports, .. } if reports.iter().any(|(_, it)| it.promises.is_some()) => {
                DISASTER_RECOVERY_LEVEL
            }
            Self::Renew { reports, .. } if reports.iter().any(|(_, it)| it.hold_limit_ms > 0) => {
                REGIONS_LEVEL
            }
            Self::Renew { .. } => RENEWAL_REPORTS_LEVEL,
            Self::Open { .. }
            | Self::Close { .. }
            | Self::Expire { .. }
            | Self::ExpireGrants { .. } => FIRST_FEATURE_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Open { .. } => "session.open",
            Self::Renew { .. } => "session.renew",
            Self::Close { .. } => "session.close",
            Self::Expire { .. } => "session.expire",
            Self::ExpireGrants { .. } => "grant.expire",
        }
    }
}

/// A request to extend one session and its leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Renewal {
    #[n(0)]
    pub session: SessionId,
    /// Identifies the run of the client process. A renewal from any other run is refused.
    #[n(1)]
    pub nonce: Nonce,
    /// The renewal's sequence number, which increases by at least one with each new renewal.
    #[n(2)]
    pub number: RenewalNumber,
    /// The newest number whose acknowledgement the client has seen.
    #[n(3)]
    pub acked: RenewalNumber,
    /// The revision of the highest grant that the client knows it holds. A lease is confirmed when
    /// a renewal, or a value published under its epoch, refers to its grant or a later one (grant
    /// confirmation rule, C8).
    #[n(4)]
    pub known_grant: Revision,
}

/// A renewal on its way to the Raft log, together with the primary's report if the session holds a
/// primary's lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalWithReport {
    pub renewal: Renewal,
    /// Present only for a primary's lease. It is boxed because a batch contains thousands of
    /// renewals without a report.
    pub report: Option<Box<PrimaryRenewalReport>>,
}

/// The reports of a renewal batch, each with the index of its renewal, in ascending order.
pub type IndexedRenewalReports = Vec<(u32, PrimaryRenewalReport)>;

/// The promises in the reports of a renewal batch, each with the index of its renewal. They are
/// sent separately, because the positional encoding of a report omits them.
pub type IndexedRenewalPromises = Vec<(u32, WitnessGuarantees)>;

impl RenewalWithReport {
    /// Extracts the promises from the reports of a batch.
    pub fn extract_promises(batch: &[Self]) -> IndexedRenewalPromises {
        let of = |(full, place): (&Self, u32)| {
            Some((place, full.report.as_ref()?.promises.as_deref()?.clone()))
        };
        batch.iter().zip(0u32..).filter_map(of).collect()
    }

    /// Puts separately transmitted promises back into the reports of a batch.
    pub fn add_promises(batch: &mut [Self], promises: IndexedRenewalPromises) {
        for (place, promises) in promises {
            if let Some(report) = batch.get_mut(place as usize).and_then(|it| it.report.as_mut()) {
                report.promises = promises.into_boxed_option();
            }
        }
    }

    /// Splits a batch into the two lists in which it is transmitted.
    pub fn split_batch(batch: &[Self]) -> (Vec<Renewal>, IndexedRenewalReports) {
        let report = |(full, place): (&Self, u32)| Some((place, full.report.as_deref()?.clone()));
        let reports = batch.iter().zip(0u32..).filter_map(report).collect();
        (batch.iter().map(|full| full.renewal).collect(), reports)
    }

    /// Rebuilds a batch from its two lists. A report whose index has no renewal is dropped.
    pub fn join_batch(renewals: Vec<Renewal>, reports: IndexedRenewalReports) -> Vec<Self> {
        let mut batch: Vec<Self> = renewals.into_iter().map(Self::from).collect();
        for (place, report) in reports {
            if let Some(full) = batch.get_mut(place as usize) {
                full.report = Some(Box::new(report));
            }
        }
        batch
    }
}

impl From<Renewal> for RenewalWithReport {
    fn from(renewal: Renewal) -> Self {
        Self { renewal, report: None }
    }
}

/// A session that the Raft leader considers expired, with the last renewal that the leader saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ExpiredSession {
    #[n(0)]
    pub session: SessionId,
    /// The last renewal that the leader saw. If a newer renewal commits first, the session does not
    /// expire.
    #[n(1)]
    pub seen: RenewalNumber,
}

/// An election lease that, as far as the Raft leader knows, was granted but never confirmed by its
/// holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct UnconfirmedLeaseGrant {
    #[n(0)]
    pub election: ElectionName,
    /// The epoch of the grant. The grant expires only if this epoch is still current and
    /// unconfirmed.
    #[n(1)]
    pub epoch: Epoch,
}

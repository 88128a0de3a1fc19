//! Commands about sessions, and the batches in which renewals travel.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{ElectionName, Epoch, Nonce, RenewalNumber, Revision, SessionId};
use crate::role::{HolderReport, WitnessPromises};
use crate::state::version::{
    DISASTER_RECOVERY_LEVEL, FIRST_FEATURE_LEVEL, REGIONS_LEVEL, RENEWAL_REPORTS_LEVEL,
};

/// Sessions, and through them the leases that they hold.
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
    /// Extends sessions; one entry per tick for all that renewed (C4). A renewal of the lease of a role has
    /// a report, which names the place of that renewal.
    #[n(1)]
    Renew {
        #[n(0)]
        renewals: Vec<Renewal>,
        #[n(1)]
        reports: IndexedReports,
    },
    /// The client ends its session; its leases go to the next at once.
    #[n(2)]
    Close {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        nonce: Nonce,
    },
    /// The leader saw these sessions lapse; each names the renewal it saw (C4).
    #[n(3)]
    Expire {
        #[n(0)]
        lapsed: Vec<ExpiredSession>,
    },
    /// The leader saw these grants unused for the grant timeout (C8); ends their sessions, unless
    /// they confirmed another grant that is in force.
    #[n(4)]
    ExpireGrants {
        #[n(0)]
        unused: Vec<UnusedGrant>,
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

/// One session's renewal (C4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Renewal {
    /// Which session.
    #[n(0)]
    pub session: SessionId,
    /// Which start of the client; another one is refused.
    #[n(1)]
    pub nonce: Nonce,
    /// Rises by at least one each time it is sent anew.
    #[n(2)]
    pub number: RenewalNumber,
    /// The newest number whose acknowledgement the client has seen.
    #[n(3)]
    pub acked: RenewalNumber,
    /// The highest grant (revision of its epoch) the client knows it holds; a lease is confirmed
    /// when a renewal, or a proclamation under its epoch, names its grant or a later one (C8).
    #[n(4)]
    pub known_grant: Revision,
}

/// A renewal on its way to the log, with what it says of the role that its session holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalWithReport {
    /// As every session sends it.
    pub renewal: Renewal,
    /// Of the holder of a role. Boxed: a batch holds thousands that have none.
    pub report: Option<Box<HolderReport>>,
}

/// Reports beside renewals, each with the place of its renewal; places rise.
pub type IndexedReports = Vec<(u32, HolderReport)>;

/// The promises of such reports, which their positional form lacks.
pub type IndexedPromises = Vec<(u32, WitnessPromises)>;

impl RenewalWithReport {
    /// The promises of a batch.
    pub fn promises(batch: &[Self]) -> IndexedPromises {
        let of = |(full, place): (&Self, u32)| {
            Some((place, full.report.as_ref()?.promises.as_deref()?.clone()))
        };
        batch.iter().zip(0u32..).filter_map(of).collect()
    }

    /// Puts them back.
    pub fn add_promises(batch: &mut [Self], promises: IndexedPromises) {
        for (place, promises) in promises {
            if let Some(report) = batch.get_mut(place as usize).and_then(|it| it.report.as_mut()) {
                report.promises = promises.into_boxed_option();
            }
        }
    }

    /// The two lists that a batch travels as.
    pub fn split(batch: &[Self]) -> (Vec<Renewal>, IndexedReports) {
        let report = |(full, place): (&Self, u32)| Some((place, full.report.as_deref()?.clone()));
        let reports = batch.iter().zip(0u32..).filter_map(report).collect();
        (batch.iter().map(|full| full.renewal).collect(), reports)
    }

    /// The batch of two lists; a report of a place that is not there is dropped.
    pub fn join(renewals: Vec<Renewal>, reports: IndexedReports) -> Vec<Self> {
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

/// A session the leader believes lapsed, and the renewal it saw last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ExpiredSession {
    /// Which session.
    #[n(0)]
    pub session: SessionId,
    /// Compare-and-set: a renewal committed first wins.
    #[n(1)]
    pub seen: RenewalNumber,
}

/// A grant the leader believes was never acted on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct UnusedGrant {
    /// Which election.
    #[n(0)]
    pub election: ElectionName,
    /// Its epoch; compare-and-set together with "not confirmed".
    #[n(1)]
    pub epoch: Epoch,
}

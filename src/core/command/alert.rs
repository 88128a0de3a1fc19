//! Commands for alerts and their notification outbox. Only coordinators propose them, and each
//! command may be delivered twice.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::alert::{AlertMessage, AlertSeverity, Symptom};
use crate::id::Revision;
use crate::state::version::{ALERTS_LEVEL, OPEN_PROBLEMS_LEVEL};

/// A change to an alert, or to a receiver's position in the notification outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum AlertCommand {
    /// Opens an alert, unless one of the symptoms has already been announced.
    #[n(0)]
    Open {
        #[n(0)]
        symptoms: Vec<Symptom>,
        #[n(1)]
        severity: AlertSeverity,
        #[n(2)]
        message: AlertMessage,
    },
    /// Makes an alert critical.
    #[n(1)]
    Escalate {
        #[n(0)]
        id: Revision,
        #[n(1)]
        message: AlertMessage,
    },
    /// Removes symptoms from an alert. If none remain, the alert resolves with this message.
    #[n(2)]
    Clear {
        #[n(0)]
        id: Revision,
        #[n(1)]
        symptoms: Vec<Symptom>,
        #[n(2)]
        message: AlertMessage,
    },
    /// The receiver gets the notifications from now on.
    #[n(3)]
    Subscribe {
        #[n(0)]
        receiver: String,
    },
    /// Removes a receiver that is no longer configured on any coordinator.
    #[n(4)]
    Unsubscribe {
        #[n(0)]
        receiver: String,
    },
    /// Records that the notifications up to number `through` were delivered, except for
    /// `refused_count` that the receiver refused.
    #[n(5)]
    Acknowledge {
        #[n(0)]
        receiver: String,
        #[n(1)]
        through: u64,
        #[n(2)]
        refused_count: u64,
    },
    /// Gives an alert a new text, and perhaps another severity.
    #[n(6)]
    Update {
        #[n(0)]
        id: Revision,
        #[n(1)]
        severity: AlertSeverity,
        #[n(2)]
        message: AlertMessage,
    },
}

impl AlertCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Open { symptoms, .. } | Self::Clear { symptoms, .. } => symptoms
                .iter()
                .map(|it| it.kind.required_feature_level())
                .max()
                .unwrap_or(ALERTS_LEVEL),
            Self::Update { .. } => OPEN_PROBLEMS_LEVEL,
            Self::Escalate { .. }
            | Self::Subscribe { .. }
            | Self::Unsubscribe { .. }
            | Self::Acknowledge { .. } => ALERTS_LEVEL,
        }
    }
}

//! The vocabulary of alerts and notifications (docs/notifications.md).
//!
//! A symptom is one trouble of one service or node. Symptoms that begin together make one alert. An alert
//! causes a notification when it opens, changes and resolves. The words of `as_str` are an interface.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Revision;
use crate::state::version::{ALERTS_LEVEL, PROBLEMS_LEVEL};
use crate::time::WallMs;

/// The symptoms of one alert. With the longest names they still fit one log entry.
pub const MAX_SYMPTOMS: usize = 2_000;
/// The lines of a message. A pager shows no more.
pub const MAX_LINES: usize = 12;
/// The services that a message names.
pub const MAX_LISTED_SERVICES: usize = 100;
/// The length of a title or a line.
pub const MAX_LINE_BYTES: usize = 600;

/// The kinds of trouble. An alert with several kinds has the first of them.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum AlertKind {
    /// A service takes no writes.
    #[n(0)]
    Outage,
    /// A failover has promoted an instance.
    #[n(1)]
    Failover,
    /// A service has had several outages within an hour.
    #[n(2)]
    RepeatedFailure,
    /// Regent cannot tell whether a service takes writes.
    #[n(3)]
    WritesUnknown,
    /// An approval request is open.
    #[n(4)]
    Approval,
    /// The newest drill has failed.
    #[n(5)]
    DrillFailed,
    /// A region lags by more than the RPO.
    #[n(6)]
    Lag,
    /// The WAL archive has a gap, or takes no WAL.
    #[n(7)]
    Archive,
    /// A certificate expires soon.
    #[n(8)]
    Certificate,
    /// A node reaches no majority. The log cannot hold this kind, so the node sends it directly.
    #[n(9)]
    NoQuorum,
    /// `regent notify test`, also sent directly.
    #[n(10)]
    Test,
    /// Commits wait for no standby, although the policy asks for one.
    #[n(11)]
    Unprotected,
    /// The primary refuses the application's new sessions or their writes.
    #[n(12)]
    ClientsRefused,
    /// The service has no backup, or only an old one.
    #[n(13)]
    Backup,
    /// The loss of one more node would stop all failovers.
    #[n(14)]
    NoSpareNode,
    /// Any other problem that has lasted for minutes.
    #[n(15)]
    Degraded,
}

worded!(AlertKind {
    Outage = "outage",
    Failover = "failover",
    RepeatedFailure = "repeated_failure",
    WritesUnknown = "writes_unknown",
    Approval = "approval",
    DrillFailed = "drill_failed",
    Lag = "lag",
    Archive = "archive",
    Certificate = "certificate",
    NoQuorum = "no_quorum",
    Test = "test",
    Unprotected = "unprotected",
    ClientsRefused = "clients_refused",
    Backup = "backup",
    NoSpareNode = "no_spare_node",
    Degraded = "degraded",
});

impl AlertKind {
    /// The feature level from which the log can hold it.
    pub fn level(self) -> u32 {
        if self > Self::Test { PROBLEMS_LEVEL } else { ALERTS_LEVEL }
    }
}

/// How urgent an alert is, the least first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
#[serde(rename_all = "lowercase")]
pub enum AlertSeverity {
    /// No action is needed.
    #[n(0)]
    Info,
    /// An operator should look today.
    #[n(1)]
    Warning,
    /// An operator must look now.
    #[n(2)]
    Critical,
}

// PagerDuty has the same words.
worded!(AlertSeverity { Info = "info", Warning = "warning", Critical = "critical" });

/// The identity of a symptom.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode)]
pub struct Symptom {
    /// Its kind.
    #[n(0)]
    pub kind: AlertKind,
    /// A service or a pair, or `node N`.
    #[n(1)]
    pub subject: String,
    /// The operation of a failover or of an approval request.
    #[n(2)]
    pub operation: Option<Revision>,
    /// The instance of a certificate, the region that lags, or the code of a problem; else empty.
    #[n(3)]
    pub part: String,
}

/// The text of a notification. The log keeps sentences here, so that each retry sends the same text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AlertMessage {
    /// One line that stands alone.
    #[n(0)]
    pub title: String,
    /// Details and next steps.
    #[n(1)]
    pub lines: Vec<String>,
    /// The first [`MAX_NAMED`] services of the alert.
    #[n(2)]
    pub services: Vec<String>,
}

/// What has happened to an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum AlertTransition {
    /// It has begun.
    #[n(0)]
    Opened,
    /// It has become critical.
    #[n(1)]
    Escalated,
    /// Its last symptom is gone.
    #[n(2)]
    Resolved,
    /// Its cause, its next step or its severity has changed.
    #[n(3)]
    Updated,
}

worded!(AlertTransition {
    Opened = "opened",
    Escalated = "escalated",
    Resolved = "resolved",
    Updated = "updated",
});

/// One transition of one alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Notification {
    /// The alert's id. It has the time in it, because revisions repeat after a restore.
    #[n(0)]
    pub alert: String,
    /// The alert's kind.
    #[n(1)]
    pub kind: AlertKind,
    /// What has happened.
    #[n(2)]
    pub transition: AlertTransition,
    /// The alert's severity.
    #[n(3)]
    pub severity: AlertSeverity,
    /// The severity before an escalation, or the one that this update ends.
    #[n(4)]
    pub escalated_from: Option<AlertSeverity>,
    /// When the alert opened.
    #[n(5)]
    pub opened_at: WallMs,
    /// When this transition happened.
    #[n(6)]
    pub at: WallMs,
    /// The text.
    #[n(7)]
    pub message: AlertMessage,
    /// The number of the alert's updates so far.
    #[n(8)]
    #[serde(skip)]
    pub update_count: Option<u32>,
}

impl Notification {
    /// The first notification of an alert. `tag` tells apart the alerts of one millisecond.
    pub fn opened(
        tag: impl std::fmt::Display,
        (kind, severity): (AlertKind, AlertSeverity),
        at: WallMs,
        message: AlertMessage,
    ) -> Self {
        let (alert, transition) = (format!("{}-{tag}", at.0), AlertTransition::Opened);
        let (escalated_from, update_count) = (None, None);
        Self {
            alert,
            kind,
            transition,
            severity,
            escalated_from,
            opened_at: at,
            at,
            message,
            update_count,
        }
    }

    /// The next notification of the same alert. It names the same services, because receivers route by them.
    #[must_use]
    pub fn follow_up(
        &self,
        transition: AlertTransition,
        at: WallMs,
        message: AlertMessage,
    ) -> Self {
        let message = AlertMessage { services: self.message.services.clone(), ..message };
        let mut next = Self { transition, at, message, ..self.clone() };
        // An update has ended the former severity at each receiver.
        next.escalated_from.take_if(|_| self.transition == AlertTransition::Updated);
        if transition == AlertTransition::Escalated {
            (next.escalated_from, next.severity) = (Some(self.severity), AlertSeverity::Critical);
        }
        next
    }

    /// The next notification of the same alert, with a new text and perhaps a new severity.
    #[must_use]
    pub fn updated(&self, severity: AlertSeverity, at: WallMs, message: AlertMessage) -> Self {
        let next = self.follow_up(AlertTransition::Updated, at, message);
        Self {
            severity,
            escalated_from: Some(self.severity)
                .filter(|it| *it != severity)
                .or(next.escalated_from),
            update_count: Some(self.update_count.unwrap_or(0).saturating_add(1)),
            ..next
        }
    }

    /// The same for each attempt, and on each node.
    pub fn id(&self) -> String {
        let count = self.update_count.filter(|_| self.transition != AlertTransition::Resolved);
        let count = count.map(|count| format!("-{count}")).unwrap_or_default();
        format!("{}-{}{count}", self.alert, self.transition.as_str())
    }
}

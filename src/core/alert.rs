//! Data types for alerts and notifications (docs/notifications.md).
//!
//! A symptom is one problem of one service or coordinator, and symptoms that begin together form
//! one alert. An alert causes a notification when it opens, changes and resolves. The strings
//! returned by `as_str` are a stable interface.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Revision;
use crate::state::version::{ALERTS_LEVEL, OPEN_PROBLEMS_LEVEL};
use crate::time::WallMs;

/// Maximum number of symptoms in one alert. Even with the longest names, they fit into one Raft log
/// entry.
pub const MAX_SYMPTOMS: usize = 2_000;
/// Maximum number of lines in a notification, because a pager shows no more.
pub const MAX_NOTIFICATION_LINES: usize = 12;
/// Maximum number of services that a notification lists.
pub const MAX_LISTED_SERVICES: usize = 100;
/// Maximum length of a notification's title or of one of its lines.
pub const MAX_LINE_BYTES: usize = 600;

/// The kind of problem that an alert reports. An alert with symptoms of several kinds takes the
/// kind that is declared first here.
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
    /// The WAL archive has a gap, or archiving fails.
    #[n(7)]
    Archive,
    /// A TLS certificate expires soon.
    #[n(8)]
    Certificate,
    /// A coordinator cannot reach a majority. The Raft log is then unavailable, so the coordinator
    /// sends this alert directly.
    #[n(9)]
    NoQuorum,
    /// A test from `regent notify test`. It is sent directly, without the Raft log.
    #[n(10)]
    Test,
    /// Commits do not wait for any standby, although the policy requires it.
    #[n(11)]
    Unprotected,
    /// The primary refuses the application's new sessions or their writes.
    #[n(12)]
    ClientsRefused,
    /// The service has no backup, or only an old one.
    #[n(13)]
    Backup,
    /// The loss of one more coordinator would stop all failovers.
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
    /// Returns the lowest feature level at which the Raft log can store this kind of alert.
    pub fn required_feature_level(self) -> u32 {
        if self > Self::Test { OPEN_PROBLEMS_LEVEL } else { ALERTS_LEVEL }
    }
}

/// How urgent an alert is, in ascending order.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
#[serde(rename_all = "lowercase")]
pub enum AlertSeverity {
    /// No action is needed.
    #[n(0)]
    Info,
    /// An operator should investigate today.
    #[n(1)]
    Warning,
    /// An operator must investigate immediately.
    #[n(2)]
    Critical,
}

// PagerDuty uses the same severity names.
worded!(AlertSeverity { Info = "info", Warning = "warning", Critical = "critical" });

/// Identifies one problem of one service, active-active pair or coordinator within an alert.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode)]
pub struct Symptom {
    #[n(0)]
    pub kind: AlertKind,
    /// The name of the affected service or active-active pair, or `node N` for a coordinator.
    #[n(1)]
    pub subject: String,
    /// The id of the operation, if the symptom is a failover or an approval request.
    #[n(2)]
    pub operation: Option<Revision>,
    /// Distinguishes symptoms of the same kind and subject: the instance whose TLS certificate
    /// expires, the lagging region, or a problem code. Otherwise empty.
    #[n(3)]
    pub part: String,
}

/// The text of a notification. The Raft log stores the finished sentences, so that each retry sends
/// the same text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AlertMessage {
    /// A one-line summary that makes sense without the other lines.
    #[n(0)]
    pub title: String,
    /// Details and next steps.
    #[n(1)]
    pub lines: Vec<String>,
    /// The first [`MAX_LISTED_SERVICES`] services of the alert.
    #[n(2)]
    pub services: Vec<String>,
}

/// What has happened to an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum AlertTransition {
    #[n(0)]
    Opened,
    /// The alert has become critical.
    #[n(1)]
    Escalated,
    /// The alert's last symptom is gone.
    #[n(2)]
    Resolved,
    /// The alert's cause, next step or severity has changed.
    #[n(3)]
    Updated,
}

worded!(AlertTransition {
    Opened = "opened",
    Escalated = "escalated",
    Resolved = "resolved",
    Updated = "updated",
});

/// The message that receivers get when an alert opens, changes or resolves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Notification {
    /// The alert's id. It includes the time, because revisions repeat after the coordinators are
    /// restored from a backup.
    #[n(0)]
    pub alert: String,
    #[n(1)]
    pub kind: AlertKind,
    #[n(2)]
    pub transition: AlertTransition,
    #[n(3)]
    pub severity: AlertSeverity,
    /// The alert's previous severity, if an escalation or this update has changed it.
    #[n(4)]
    pub escalated_from: Option<AlertSeverity>,
    /// When the alert opened.
    #[n(5)]
    pub opened_at: WallMs,
    /// When this transition happened.
    #[n(6)]
    pub at: WallMs,
    #[n(7)]
    pub message: AlertMessage,
    /// The number of the alert's updates so far.
    #[n(8)]
    #[serde(skip)]
    pub update_count: Option<u32>,
}

impl Notification {
    /// Creates the first notification of an alert. `tag` distinguishes alerts that open in the same
    /// millisecond.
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

    /// Returns the next notification of the same alert. It lists the same services, because
    /// receivers route notifications by service.
    #[must_use]
    pub fn follow_up(
        &self,
        transition: AlertTransition,
        at: WallMs,
        message: AlertMessage,
    ) -> Self {
        let message = AlertMessage { services: self.message.services.clone(), ..message };
        let mut next = Self { transition, at, message, ..self.clone() };
        // The preceding update has already ended the former severity at each receiver.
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

    /// Returns an id for deduplication, which is the same for each delivery attempt and on each
    /// coordinator.
    pub fn id(&self) -> String {
        let count = self.update_count.filter(|_| self.transition != AlertTransition::Resolved);
        let count = count.map(|count| format!("-{count}")).unwrap_or_default();
        format!("{}-{}{count}", self.alert, self.transition.as_str())
    }
}

//! The `[notify]` table of a coordinator's configuration, which lists the receivers of
//! notifications (see docs/notifications.md).

use std::collections::BTreeSet;
use std::path::PathBuf;

use regent_core::alert::{AlertKind, AlertSeverity, Notification};
use regent_core::id::ServiceName;
use regent_rpc::post::parse_url;
use serde::{Deserialize, Serialize};

/// Maximum number of receivers, because each can occupy a thread and a connection.
const MAX_RECEIVERS: usize = 16;

/// The table `[notify]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NotifyConfig {
    /// An approval request without an answer becomes critical after this time.
    pub escalate_after_ms: u64,
    /// The address of a console. Each message links to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console_url: Option<String>,
    /// The receivers. The list must be the same on every coordinator.
    pub receivers: Vec<NotificationReceiver>,
}

impl Default for NotifyConfig {
    fn default() -> Self {
        Self { escalate_after_ms: 300_000, console_url: None, receivers: Vec::new() }
    }
}

/// One destination of notifications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NotificationReceiver {
    /// Unique name that identifies the receiver in the notification outbox.
    pub name: String,
    /// Message format that the receiver expects.
    pub kind: ReceiverKind,
    /// The receiver's URL. PagerDuty has a default, and Slack's URL is a secret that belongs in
    /// `secret_file`.
    pub url: Option<String>,
    /// File with the signing key, routing key, Slack URL or credentials. It is read again for each
    /// delivery attempt.
    pub secret_file: Option<PathBuf>,
    /// CA certificates that verify the receiver, instead of the system's trust store.
    pub ca_file: Option<PathBuf>,
    /// Lowest severity that the receiver gets. See [`NotificationReceiver::accepts_severity`] for
    /// the default.
    pub min_severity: Option<AlertSeverity>,
}

/// Message formats of notification receivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReceiverKind {
    /// A CloudEvent with a signature.
    Webhook,
    /// PagerDuty Events API v2.
    PagerDuty,
    /// A Slack incoming webhook.
    Slack,
    /// Alertmanager API v2.
    Alertmanager,
}

impl NotificationReceiver {
    /// True if the receiver gets alerts of this severity. PagerDuty's default minimum is a warning,
    /// so that a drill pages nobody.
    pub fn accepts_severity(&self, severity: AlertSeverity) -> bool {
        let default = (self.kind == ReceiverKind::PagerDuty).then_some(AlertSeverity::Warning);
        Some(severity) >= self.min_severity.or(default)
    }

    /// True if the receiver gets this kind of alert at this severity. By default, PagerDuty gets a
    /// `Degraded` alert only if it is critical.
    pub fn accepts_alert(&self, kind: AlertKind, severity: AlertSeverity) -> bool {
        let is_lesser = kind == AlertKind::Degraded && severity < AlertSeverity::Critical;
        self.accepts_severity(severity)
            && !(is_lesser && self.kind == ReceiverKind::PagerDuty && self.min_severity.is_none())
    }

    /// True if the receiver gets this notification. The severity before an escalation counts too,
    /// so that the receiver also learns when that alert ends.
    pub fn accepts_notification(&self, it: &Notification) -> bool {
        [it.severity]
            .into_iter()
            .chain(it.escalated_from)
            .any(|severity| self.accepts_alert(it.kind, severity))
    }
}

impl NotifyConfig {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn check(&self, bad: &mut impl FnMut(&str, String, &str)) {
        use ReceiverKind::{Alertmanager, PagerDuty, Slack, Webhook};
        if self.escalate_after_ms < 1_000 {
            let problem = format!("it is {}", self.escalate_after_ms);
            bad("notify.escalate_after_ms", problem, "use at least 1000; the unit is milliseconds");
        }
        if self
            .console_url
            .as_deref()
            .is_some_and(|it| parse_url(it).is_none() || it.contains(['#', '?', '|', '>']))
        {
            let fix = "use the HTTP or HTTPS address given to `regent console --public-url`, \
                       without its token";
            bad("notify.console_url", "it is not a plain HTTP or HTTPS address".to_owned(), fix);
        }
        if self.receivers.len() > MAX_RECEIVERS {
            bad(
                "notify.receivers",
                format!("{} receivers are configured", self.receivers.len()),
                "use at most 16",
            );
        }
        let mut names = BTreeSet::new();
        for (at, it) in self.receivers.iter().enumerate() {
            let mut bad = |key: &str, problem: &str, fix: &str| {
                bad(&format!("notify.receivers[{at}].{key}"), problem.to_owned(), fix);
            };
            if ServiceName::parse(&it.name).is_err() || !names.insert(&it.name) {
                bad(
                    "name",
                    "it is not valid, or used twice",
                    "use a unique name such as dba-pager",
                );
            }
            match (it.kind, it.url.as_deref()) {
                (Slack, Some(_)) => bad(
                    "url",
                    "a Slack webhook URL is a secret",
                    "put it in the file that secret_file specifies",
                ),
                (Webhook | Alertmanager, None) => {
                    bad("url", "it is missing", "use https://host/path")
                }
                (_, Some(url)) if parse_url(url).is_none() => {
                    bad("url", "it is not an HTTP or HTTPS URL", "use https://host/path");
                }
                _ => {}
            }
            if it.secret_file.as_ref().is_some_and(|file| !file.is_absolute()) {
                bad(
                    "secret_file",
                    "it is not an absolute path",
                    "put the secret in a file, and specify that file's absolute path",
                );
            }
            let fix = match it.kind {
                Webhook => {
                    Some("specify a file that contains the output of `openssl rand -base64 32`")
                }
                PagerDuty => Some("specify a file that contains the integration key"),
                Slack => Some("specify a file that contains the URL of the incoming webhook"),
                Alertmanager => None,
            };
            if let Some(fix) = fix.filter(|_| it.secret_file.is_none()) {
                bad("secret_file", "it is missing", fix);
            }
        }
    }
}

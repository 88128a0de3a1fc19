//! The receivers of notifications in a node's file (docs/notifications.md).

use std::collections::BTreeSet;
use std::path::PathBuf;

use regent_core::alert::{AlertKind, AlertSeverity, Notification};
use regent_core::id::ServiceName;
use regent_rpc::post::parse_url;
use serde::{Deserialize, Serialize};

/// Each receiver can hold a thread and a connection.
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
    /// The same list on each node.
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
    /// The outbox knows the receiver by this name.
    pub name: String,
    /// The format of its messages.
    pub kind: ReceiverKind,
    /// Its address. Slack's is a secret, and PagerDuty has a default.
    pub url: Option<String>,
    /// The signing key, the routing key, Slack's URL, or the credentials. Each attempt reads it again.
    pub secret_file: Option<PathBuf>,
    /// The authorities of its certificate, in place of the system's.
    pub ca_file: Option<PathBuf>,
    /// See [`Receiver::wants`].
    pub min_severity: Option<AlertSeverity>,
}

/// The formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReceiverKind {
    /// A CloudEvent with a signature.
    Webhook,
    /// Events API v2.
    PagerDuty,
    /// An incoming webhook.
    Slack,
    /// API v2.
    Alertmanager,
}

impl NotificationReceiver {
    /// Whether the receiver gets alerts of this severity. By default a drill pages nobody.
    pub fn accepts_severity(&self, severity: AlertSeverity) -> bool {
        let default = (self.kind == ReceiverKind::PagerDuty).then_some(AlertSeverity::Warning);
        Some(severity) >= self.min_severity.or(default)
    }

    /// Whether it gets this alert at this severity. By default a lesser problem pages no one either.
    pub fn accepts_alert(&self, kind: AlertKind, severity: AlertSeverity) -> bool {
        let is_lesser = kind == AlertKind::Degraded && severity < AlertSeverity::Critical;
        self.accepts_severity(severity)
            && !(is_lesser && self.kind == ReceiverKind::PagerDuty && self.min_severity.is_none())
    }

    /// Whether it gets this notification. It hears of the end of each severity that it has got.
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

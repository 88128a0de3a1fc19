//! Formats a notification as HTTP requests for a webhook, PagerDuty, Slack or Alertmanager.
//! docs/notifications.md lists the specifications.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use regent_core::alert::{AlertKind, AlertMessage, AlertSeverity, AlertTransition, Notification};
use regent_core::time::WallMs;
use regent_rpc::post::{HttpPost, parse_url};
use ring::hmac;
use serde_json::{Value, json};

use crate::config::{NotificationReceiver, ReceiverKind};

const PAGERDUTY_URL: &str = "https://events.pagerduty.com/v2/enqueue";
const ALERTS_PATH: &str = "/api/v2/alerts";
/// Standard Webhooks asks for a key of at least this length.
const MIN_KEY_BYTES: usize = 24;
/// PagerDuty's limit for a summary.
const MAX_SUMMARY_CHARS: usize = 1_024;
/// Slack's limit for the text of a section.
const MAX_SECTION_CHARS: usize = 3_000;
/// Time for which a resolved alert stays active in Alertmanager, which reports no alert that ends
/// within its `group_wait` (30 s by default).
const LINGER_MS: u64 = 60_000;

/// Context for formatting one delivery attempt.
#[derive(Clone, Debug, Default)]
pub(super) struct DeliveryContext {
    pub cluster: String,
    pub console_url: Option<String>,
    /// The alert's text before this notification.
    pub previous_message: Option<AlertMessage>,
    /// The time of this attempt.
    pub now: WallMs,
}

/// A notification together with everything needed to format it for one receiver.
pub(super) struct NotificationEnvelope<'a> {
    pub receiver: &'a NotificationReceiver,
    /// Contents of the receiver's `secret_file`, or empty if it has none.
    pub secret: &'a str,
    pub notification: &'a Notification,
    pub setting: &'a DeliveryContext,
}

/// Replaces control and text-direction characters with spaces. Reasons and server messages are
/// untrusted, and such characters could disguise the text.
pub(super) fn sanitize_text(text: &str) -> String {
    text.replace(
        |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'),
        " ",
    )
}

fn rfc3339(at: WallMs) -> String {
    let time = i64::try_from(at.0).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.unwrap_or_default().to_string()
}

fn truncate_chars(text: &str, most: usize) -> String {
    text.chars().take(most).collect()
}

impl NotificationEnvelope<'_> {
    /// Builds the HTTP requests to send, in order. An error means that the secret is invalid.
    pub fn build_requests(&self) -> Result<Vec<HttpPost>, String> {
        let url = self.receiver.url.as_deref();
        let post = |url: &str, content_type: &str, body: Value| {
            let url = parse_url(url).ok_or("secret_file does not contain an HTTP or HTTPS URL")?;
            let headers = vec![("content-type", content_type.to_owned())];
            Ok::<_, String>(HttpPost { url, headers, body: body.to_string() })
        };
        match self.receiver.kind {
            ReceiverKind::Webhook => {
                let content_type = "application/cloudevents+json; charset=utf-8";
                Ok(vec![self.signed(post(
                    url.unwrap_or_default(),
                    content_type,
                    self.cloud_event(),
                )?)?])
            }
            ReceiverKind::PagerDuty if self.secret.contains(['/', ' ', '"']) => {
                Err("secret_file must contain only the integration key".to_owned())
            }
            ReceiverKind::PagerDuty => (self.pagerduty().into_iter())
                .map(|event| post(url.unwrap_or(PAGERDUTY_URL), "application/json", event))
                .collect(),
            ReceiverKind::Slack => Ok(vec![post(self.secret, "application/json", self.slack())?]),
            ReceiverKind::Alertmanager => {
                let base =
                    url.unwrap_or_default().trim_end_matches('/').trim_end_matches(ALERTS_PATH);
                let mut post =
                    post(&format!("{base}{ALERTS_PATH}"), "application/json", self.alertmanager())?;
                let credentials = match self.secret {
                    "" => None,
                    pair if pair.contains(':') => {
                        Some(format!("Basic {}", BASE64_STANDARD.encode(pair)))
                    }
                    token => Some(format!("Bearer {token}")),
                };
                post.headers.extend(credentials.map(|it| ("authorization", it)));
                Ok(vec![post])
            }
        }
    }

    fn title(&self) -> String {
        sanitize_text(&self.notification.message.title)
    }

    fn lines(&self) -> Vec<String> {
        self.notification.message.lines.iter().map(|it| sanitize_text(it)).collect()
    }

    fn only_service(&self) -> Option<&str> {
        let [one] = &self.notification.message.services[..] else { return None };
        Some(one)
    }

    /// Returns a link to the most relevant console page, or `None` if no console is configured.
    fn link(&self) -> Option<String> {
        let screen = match (self.notification.kind, self.only_service()) {
            (AlertKind::Approval, _) => "approvals".to_owned(),
            (AlertKind::NoQuorum | AlertKind::NoSpareNode, _) => "coordinators".to_owned(),
            (_, Some(service)) => format!("fleet/{service}"),
            (_, None) => "problems".to_owned(),
        };
        Some(format!("{}/#/{screen}", self.setting.console_url.as_ref()?.trim_end_matches('/')))
    }

    /// Returns the severities that are active and those that end with this notification. Each
    /// severity is a separate alert at the receiver, because PagerDuty does not page twice for one
    /// key and Alertmanager's labels cannot change.
    fn severities(&self) -> (Vec<AlertSeverity>, Vec<AlertSeverity>) {
        let it = self.notification;
        let takes = |severity: &AlertSeverity| {
            it.kind == AlertKind::Test || self.receiver.accepts_alert(it.kind, *severity)
        };
        let all = Vec::from_iter([it.severity].into_iter().chain(it.escalated_from).filter(takes));
        match it.transition {
            AlertTransition::Opened | AlertTransition::Escalated => (all, Vec::new()),
            AlertTransition::Updated => {
                all.into_iter().partition(|severity| *severity == it.severity)
            }
            AlertTransition::Resolved => (Vec::new(), all),
        }
    }

    fn data(&self) -> Value {
        let it = self.notification;
        json!({
            "cluster": self.setting.cluster,
            "alert": it.alert,
            "kind": it.kind.as_str(),
            "transition": it.transition.as_str(),
            "severity": it.severity.as_str(),
            "opened_at": rfc3339(it.opened_at),
            "title": self.title(),
            "lines": self.lines(),
            "services": it.message.services,
            "link": self.link(),
        })
    }

    fn cloud_event(&self) -> Value {
        let it = self.notification;
        let encoded = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        let mut event = json!({
            "specversion": "1.0",
            "id": it.id(),
            "source": format!("/regent/{}", String::from_iter(self.setting.cluster.bytes().map(encoded))),
            "type": format!("regent.{}.{}", it.kind.as_str(), it.transition.as_str()),
            "time": rfc3339(it.at),
            "datacontenttype": "application/json",
            "data": self.data(),
        });
        if let Some(service) = self.only_service() {
            event["subject"] = service.into();
        }
        event
    }

    /// Adds the Standard Webhooks signature headers. Each line of the secret is a key, so that keys
    /// can be rotated without interruption.
    fn signed(&self, mut post: HttpPost) -> Result<HttpPost, String> {
        let (id, seconds) = (self.notification.id(), self.setting.now.0 / 1_000);
        let content = format!("{id}.{seconds}.{}", post.body);
        let sign = |key: &str| {
            let key = BASE64_STANDARD.decode(key.trim_start_matches("whsec_")).ok();
            let key =
                hmac::Key::new(hmac::HMAC_SHA256, &key.filter(|it| it.len() >= MIN_KEY_BYTES)?);
            Some(format!("v1,{}", BASE64_STANDARD.encode(hmac::sign(&key, content.as_bytes()))))
        };
        let signatures: Option<Vec<_>> = self.secret.split_whitespace().map(sign).collect();
        let signatures = signatures.ok_or(
            "every line of secret_file must be one base64-encoded key of at least 24 bytes; use \
             `openssl rand -base64 32`",
        )?;
        post.headers.extend([
            ("webhook-id", id),
            ("webhook-timestamp", seconds.to_string()),
            ("webhook-signature", signatures.join(" ")),
        ]);
        Ok(post)
    }

    fn pagerduty(&self) -> Vec<Value> {
        let it = self.notification;
        let event = |action: &str, severity: AlertSeverity| {
            let key = format!("regent-{}-{}", it.alert, severity.as_str());
            json!({ "routing_key": self.secret, "event_action": action, "dedup_key": key })
        };
        let (open, ended) = self.severities();
        let ends = ended.into_iter().map(|severity| event("resolve", severity));
        if open.is_empty() {
            return ends.collect();
        }
        let (mut trigger, cluster) =
            (event("trigger", it.severity), sanitize_text(&self.setting.cluster));
        if let Some(link) = self.link() {
            trigger["links"] = json!([{ "href": link, "text": "Regent's console" }]);
        }
        trigger["client"] = "Regent".into();
        trigger["payload"] = json!({
            "summary": truncate_chars(&format!("[{cluster}] {}", self.title()), MAX_SUMMARY_CHARS),
            "source": cluster,
            "severity": it.severity.as_str(),
            "timestamp": rfc3339(it.at),
            "component": self.only_service().unwrap_or(&cluster),
            "class": it.kind.as_str(),
            "custom_details": self.data(),
        });
        [trigger].into_iter().chain(ends).collect()
    }

    fn slack(&self) -> Value {
        let it = self.notification;
        let escaped =
            |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        let text = |text: &str| {
            let text = truncate_chars(&escaped(text), MAX_SECTION_CHARS);
            json!({ "type": "plain_text", "text": text, "emoji": false })
        };
        let word = match it.transition {
            AlertTransition::Opened => it.severity.as_str(),
            other => other.as_str(),
        };
        let title = format!(
            "{} [{}] {}",
            word.to_uppercase(),
            sanitize_text(&self.setting.cluster),
            self.title()
        );
        let sections =
            [title.clone(), self.lines().join("\n")].into_iter().filter(|it| !it.is_empty());
        let mut blocks =
            Vec::from_iter(sections.map(|it| json!({ "type": "section", "text": text(&it) })));
        let footer = format!("{}, alert {}", rfc3339(it.at), it.alert);
        let link = self
            .link()
            .map(|it| json!({ "type": "mrkdwn", "text": format!("<{}|Console>", escaped(&it)) }));
        let elements = Vec::from_iter([text(&footer)].into_iter().chain(link));
        blocks.push(json!({ "type": "context", "elements": elements }));
        json!({ "text": escaped(&title), "mrkdwn": false, "blocks": blocks })
    }

    fn alertmanager(&self) -> Value {
        let it = self.notification;
        let (open, ended) = self.severities();
        let all =
            open.into_iter().map(|it| (it, false)).chain(ended.into_iter().map(|it| (it, true)));
        let alerts = all.map(|(severity, has_ended)| {
            let mut alert = json!({
                "labels": {
                    "alertname": format!("regent_{}", it.kind.as_str()),
                    "cluster": sanitize_text(&self.setting.cluster),
                    "severity": severity.as_str(),
                    "regent_alert": it.alert,
                },
                "annotations": { "summary": self.title(), "description": self.lines().join("\n") },
                "startsAt": rfc3339(it.opened_at.min(self.setting.now)),
            });
            if let Some(service) = self.only_service() {
                alert["labels"]["service"] = service.into();
            }
            if let Some(link) = self.link() {
                alert["generatorURL"] = link.into();
            }
            // Keep the earlier text, because Alertmanager shows the newest annotations even in the
            // first page for an alert that has already resolved.
            if let Some(before) = self.setting.previous_message.as_ref().filter(|_| has_ended) {
                let description =
                    Vec::from_iter(before.lines.iter().map(|it| sanitize_text(it))).join("\n");
                alert["annotations"] = json!({
                    "summary": sanitize_text(&before.title),
                    "description": description,
                    "resolution": self.title(),
                });
            }
            if has_ended {
                alert["endsAt"] = rfc3339(WallMs(self.setting.now.0 + LINGER_MS)).into();
            }
            alert
        });
        alerts.collect()
    }
}

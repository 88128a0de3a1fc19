//! Makes one attempt to deliver a notification to a receiver.
//!
//! Each attempt runs on its own thread, so a hung receiver, DNS resolver or file system delays
//! neither the coordinator's work nor its shutdown.

use std::time::Duration;

use regent_core::alert::{AlertKind, AlertMessage, AlertSeverity, Notification};
use regent_core::time::WallMs;
use regent_rpc::post;

use super::formats::{DeliveryContext, NotificationEnvelope, sanitize_text};
use crate::config::{NotificationReceiver, ReceiverKind};

/// Timeout for one HTTP request.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum length of a receiver's response body in an error message.
const MAX_SHOWN_CHARS: usize = 200;
/// Parts of the URL or credentials that are shorter than this are not redacted from error messages.
const MIN_TOKEN_BYTES: usize = 4;

/// A failed delivery attempt.
#[derive(Debug, Default)]
pub(super) struct DeliveryFailure {
    /// Error message, with secrets redacted.
    pub why: String,
    /// True if the receiver rejected the request itself, as opposed to being unavailable.
    pub is_refusal: bool,
    /// Delay that the receiver requested with `Retry-After`.
    pub retry_after: Option<Duration>,
}

impl From<String> for DeliveryFailure {
    fn from(why: String) -> Self {
        Self { why, ..Self::default() }
    }
}

impl NotificationReceiver {
    /// Checks the receiver's secret and CA files without sending anything.
    ///
    /// # Errors
    /// Returns a message that contains no secrets.
    pub fn check_files(&self) -> Result<(), String> {
        let (secret, now) = (&self.secret()?, WallMs(0));
        let notification = &Notification::opened(
            0,
            (AlertKind::Test, AlertSeverity::Info),
            now,
            AlertMessage::default(),
        );
        let posts = NotificationEnvelope {
            receiver: self,
            secret,
            notification,
            setting: &DeliveryContext::default(),
        }
        .build_requests()?;
        if self.ca_file.is_some() || posts.iter().any(|it| it.url.scheme_str() == Some("https")) {
            post::load_ca_certificates(self.ca_file.as_deref())?;
        }
        Ok(())
    }

    fn secret(&self) -> Result<String, String> {
        let Some(file) = &self.secret_file else { return Ok(String::new()) };
        let (text, file) = (regent_rpc::text::read(file), file.display());
        match text.map_err(|error| format!("cannot read {file}: {error}"))?.trim() {
            "" => Err(format!("{file} is empty")),
            secret if secret.contains('\n') && self.kind != ReceiverKind::Webhook => {
                Err(format!("{file} has more than one line"))
            }
            secret => Ok(secret.to_owned()),
        }
    }

    pub(super) async fn send(
        &self,
        it: &Notification,
        setting: DeliveryContext,
    ) -> Result<(), DeliveryFailure> {
        let (receiver, it) = (self.clone(), it.clone());
        let (result_tx, result_rx) = tokio::sync::oneshot::channel();
        std::thread::Builder::new()
            .name("notify".to_owned())
            .spawn(move || result_tx.send(receiver.send_blocking(&it, &setting)))
            .map_err(|error| format!("cannot start a thread: {error}"))?;
        result_rx.await.map_err(|_| "internal error: the HTTP client has panicked".to_owned())?
    }

    fn send_blocking(
        &self,
        notification: &Notification,
        setting: &DeliveryContext,
    ) -> Result<(), DeliveryFailure> {
        let secret = &self.secret()?;
        for post in (NotificationEnvelope { receiver: self, secret, notification, setting })
            .build_requests()?
        {
            let answer = post.send(self.ca_file.as_deref(), TIMEOUT)?;
            if (200..300).contains(&answer.status) {
                continue;
            }
            // Redact secrets, because some servers quote the request in their error page.
            let url = post.url.to_string();
            let credentials = post.headers.iter().filter(|(name, _)| *name == "authorization");
            let body = (url.split(['/', '?', '&', '=', ':', '@']).skip(1))
                .chain(credentials.flat_map(|(_, value)| value.split(' ')))
                .chain([secret.as_str()])
                .filter(|it| it.len() >= MIN_TOKEN_BYTES)
                .fold(answer.body, |body, token| body.replace(token, "***"));
            let body: String = sanitize_text(body.trim()).chars().take(MAX_SHOWN_CHARS).collect();
            return Err(DeliveryFailure {
                why: match answer.status {
                    status @ 300..400 => {
                        format!("HTTP {status}: a redirect; the URL is wrong or has moved")
                    }
                    status => format!("HTTP {status} {body}").trim_end().to_owned(),
                },
                is_refusal: matches!(answer.status, 400 | 403 | 409 | 413 | 422),
                retry_after: answer.retry_after,
            });
        }
        Ok(())
    }
}

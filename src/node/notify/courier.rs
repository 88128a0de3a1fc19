//! Delivers notifications to one receiver, in order and at least once, with backoff after failures.
//! Each receiver has its own task.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use regent_core::alert::{AlertKind, AlertMessage, AlertSeverity, AlertTransition, Notification};
use regent_core::command::{AlertCommand, StateCommand};
use regent_core::time::WallMs;
use tokio::time::{Instant, sleep};

use super::POLL_INTERVAL;
use super::formats::DeliveryContext;
use super::send::DeliveryFailure;
use crate::config::{NotificationReceiver, ReceiverKind};
use crate::context::NodeContext;

/// Maximum delay between retries, so a receiver that has recovered gets its messages within this
/// time.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The longest `Retry-After` that is obeyed.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);
/// After the receiver has rejected the oldest notification this many times, later ones are tried
/// too.
const REFUSALS_BEFORE_SKIP: u32 = 5;
/// Maximum number of notifications tried in one round while the oldest is being rejected.
const MAX_TRIED_PER_ROUND: usize = 8;
/// Interval at which alerts are resent to Alertmanager, which forgets alerts that are not repeated,
/// and all alerts when it restarts.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);
/// Alertmanager asks its clients to repeat a resolved alert for this long.
const RESEND_RESOLVED_FOR_MS: u64 = 300_000;
/// Time without a majority after which the `no_quorum` alert opens. Elections and rolling restarts
/// take less.
const NO_QUORUM_ALERT_DELAY: Duration = Duration::from_secs(15);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct NotificationCourier {
    node: Arc<NodeContext>,
    receiver: NotificationReceiver,
    /// Number of consecutive attempts that the receiver has rejected.
    refusal_count: u32,
    repeated_at: Option<Instant>,
    /// Resolutions recently sent to Alertmanager, kept so that they can be repeated unchanged.
    recent_resolutions: Vec<(Notification, DeliveryContext)>,
    /// Time since which this coordinator has been unable to reach a majority.
    isolated_since: Option<Instant>,
    /// This coordinator's open `no_quorum` alert, and whether it has been delivered.
    no_quorum: Option<(Notification, bool)>,
}

impl NotificationCourier {
    pub fn new(node: Arc<NodeContext>, receiver: NotificationReceiver) -> Self {
        let (refusal_count, repeated_at, recent_resolutions, isolated_since, no_quorum) =
            Default::default();
        let mut this = Self {
            node,
            receiver,
            refusal_count,
            repeated_at,
            recent_resolutions,
            isolated_since,
            no_quorum,
        };
        let opened_at = std::fs::read_to_string(this.no_quorum_marker_path())
            .ok()
            .and_then(|it| it.trim().parse().ok());
        this.no_quorum = opened_at.map(|ms| (this.no_quorum_notification(WallMs(ms)), true));
        this
    }

    /// Returns the file that stores when the open `no_quorum` alert began, so that the coordinator
    /// can resolve it after a restart.
    fn no_quorum_marker_path(&self) -> PathBuf {
        self.node.config.data_dir.join(format!("no-quorum.{}", self.receiver.name))
    }

    fn no_quorum_notification(&self, at: WallMs) -> Notification {
        let node = self.node.node;
        let message = AlertMessage {
            title: format!("coordinator {node} cannot reach a majority of the coordinators"),
            lines: vec![
                "Unless the other coordinators form a majority, no failover can happen and no \
                 other alerts are sent."
                    .into(),
                "Next: regent status".into(),
            ],
            services: Vec::new(),
        };
        Notification::opened(
            format!("node{node}"),
            (AlertKind::NoQuorum, AlertSeverity::Critical),
            at,
            message,
        )
    }

    pub async fn run(mut self) {
        let (receiver, mut pause) = (self.receiver.name.clone(), POLL_INTERVAL);
        loop {
            sleep(pause).await;
            let (direct, stored) = (self.report_quorum().await, self.drain().await);
            let outcome = match stored.and(direct) {
                Ok(()) => self.resend_to_alertmanager().await,
                failed => failed,
            };
            let mut problems = self.node.delivery_problems.lock();
            let Err(DeliveryFailure { why, retry_after, .. }) = outcome else {
                problems.remove(&receiver);
                pause = POLL_INTERVAL;
                continue;
            };
            if problems.get(&receiver) != Some(&why) {
                tracing::error!(receiver, why, "cannot deliver a notification; trying again");
            }
            problems.insert(receiver.clone(), why);
            pause = (pause * 2)
                .min(MAX_BACKOFF)
                .max(retry_after.unwrap_or_default().min(MAX_RETRY_AFTER));
        }
    }

    async fn send(&mut self, it: &Notification) -> Result<(), DeliveryFailure> {
        let mut setting = self.node.delivery_context(it);
        if it.kind == AlertKind::NoQuorum {
            setting.previous_message = Some(self.no_quorum_notification(it.opened_at).message);
        }
        self.receiver.send(it, setting.clone()).await?;
        if it.transition == AlertTransition::Resolved
            && self.receiver.kind == ReceiverKind::Alertmanager
        {
            self.recent_resolutions.push((it.clone(), setting));
        }
        Ok(())
    }

    /// True if a quorum confirms that this coordinator leads. Without the check, a deposed leader
    /// could reopen an alert that its successor has resolved.
    async fn is_confirmed_leader(&self) -> bool {
        self.node.leadership.is_leader()
            && self.has_majority().await
            && self.node.leadership.is_leader()
    }

    async fn has_majority(&self) -> bool {
        self.node.reads.wait_linearizable(Instant::now() + CONFIRM_TIMEOUT).await.is_ok()
    }

    fn has_pending(&self) -> bool {
        self.node.state.read().notification_outbox().pending(&self.receiver.name).next().is_some()
    }

    async fn drain(&mut self) -> Result<(), DeliveryFailure> {
        while self.has_pending() && self.is_confirmed_leader().await {
            let sent = self.deliver_next().await;
            let is_refusal = sent.as_ref().is_err_and(|it| it.is_refusal);
            self.refusal_count = if is_refusal { self.refusal_count.saturating_add(1) } else { 0 };
            let ((through, refused_count), receiver) = (sent?, self.receiver.name.clone());
            let command =
                StateCommand::Alert(AlertCommand::Acknowledge { receiver, through, refused_count });
            if self.node.propose_as_cluster(&command).await.and_then(|it| it.revision()).is_none() {
                return Err(
                    "a notification was sent, but its delivery is not yet recorded in the Raft \
                     log, so it may be sent again"
                        .to_owned()
                        .into(),
                );
            }
        }
        Ok(())
    }

    /// Delivers the next notification. Returns the receiver's new outbox position, and the number
    /// of rejected notifications that were skipped.
    ///
    /// A wrong key is rejected with the same status as a bad message, so a notification is dropped
    /// only once the receiver accepts a later one.
    async fn deliver_next(&mut self) -> Result<(u64, u64), DeliveryFailure> {
        let receiver = &self.receiver.name.clone();
        let most = if self.refusal_count < REFUSALS_BEFORE_SKIP { 1 } else { MAX_TRIED_PER_ROUND };
        let (end, next) = {
            let state = self.node.state.read();
            let pending = || state.notification_outbox().pending(receiver);
            let deliverable =
                pending().filter(|(_, it)| self.receiver.accepts_notification(it)).take(most);
            let end = pending().last().map_or(0, |(number, _)| number);
            (end, Vec::from_iter(deliverable.map(|(number, it)| (number, it.clone()))))
        };
        let mut refusals = Vec::new();
        for (number, notification) in &next {
            match self.send(notification).await {
                Err(failure) if failure.is_refusal => refusals.push((notification.id(), failure)),
                Err(failure) => return Err(failure),
                Ok(()) => {
                    for (id, DeliveryFailure { why, .. }) in &refusals {
                        tracing::error!(
                            receiver,
                            id,
                            why,
                            "the receiver rejected a notification; dropping that notification"
                        );
                    }
                    tracing::info!(receiver, id = notification.id(), "delivered a notification");
                    return Ok((*number, refusals.len() as u64));
                }
            }
        }
        refusals.into_iter().next().map_or(Ok((end, 0)), |(_, failure)| Err(failure))
    }

    /// Resends open and recently resolved alerts to Alertmanager. Without a leader every
    /// coordinator does so, or Alertmanager would consider the open alerts resolved.
    async fn resend_to_alertmanager(&mut self) -> Result<(), DeliveryFailure> {
        let is_due = self.repeated_at.is_none_or(|at| at.elapsed() >= RESEND_INTERVAL);
        if self.receiver.kind != ReceiverKind::Alertmanager || !is_due {
            return Ok(());
        }
        let now = self.node.clock.wall();
        self.recent_resolutions
            .retain(|(_, first)| now.0.saturating_sub(first.now.0) < RESEND_RESOLVED_FOR_MS);
        for (notification, setting) in &self.recent_resolutions {
            self.receiver.send(notification, setting.clone()).await?;
        }
        let is_in_charge = self.node.leadership.is_leader() || self.no_quorum.is_some();
        if is_in_charge {
            let open =
                Vec::from_iter(self.node.state.read().alerts().values().map(|it| it.last.clone()));
            for mut it in open.into_iter().chain(self.no_quorum.clone().map(|(it, _)| it)) {
                // Do not resend the severity that an update has ended, because that would extend it
                // in Alertmanager.
                it.escalated_from.take_if(|_| it.transition == AlertTransition::Updated);
                if self.receiver.accepts_notification(&it) {
                    self.send(&it).await?;
                }
            }
        }
        if is_in_charge || !self.recent_resolutions.is_empty() {
            self.repeated_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Opens or resolves the `no_quorum` alert. It is sent directly, because the outbox needs a
    /// majority.
    async fn report_quorum(&mut self) -> Result<(), DeliveryFailure> {
        let (node, now) = (self.node.node, self.node.clock.wall());
        self.isolated_since =
            self.node.has_lost_majority().then(|| self.isolated_since.unwrap_or_else(Instant::now));
        if self.no_quorum.is_none()
            && self.isolated_since.is_some_and(|it| it.elapsed() >= NO_QUORUM_ALERT_DELAY)
        {
            self.no_quorum = Some((self.no_quorum_notification(now), false));
            // A full or stalled disk must not delay the alert.
            let (marker, text) = (self.no_quorum_marker_path(), format!("{}\n", now.0));
            let write = regent_tasks::spawn_blocking(move || std::fs::write(marker, text));
            let _ = tokio::time::timeout(CONFIRM_TIMEOUT, write).await;
        }
        match self.no_quorum.clone() {
            Some((opened, false)) => {
                self.send(&opened).await?;
                self.no_quorum = Some((opened, true));
            }
            // Confirm the majority before resolving, because a coordinator that has just started
            // does not yet know whether it is isolated.
            Some((opened, true)) if self.isolated_since.is_none() && self.has_majority().await => {
                let title =
                    format!("coordinator {node} can reach a majority of the coordinators again");
                self.send(&opened.follow_up(
                    AlertTransition::Resolved,
                    now,
                    AlertMessage { title, ..AlertMessage::default() },
                ))
                .await?;
                self.no_quorum = None;
                let _ = tokio::fs::remove_file(self.no_quorum_marker_path()).await;
            }
            _ => {}
        }
        Ok(())
    }
}

//! Alert notifications (see docs/notifications.md). The Raft leader writes alerts to a replicated
//! outbox, and one `courier` task per receiver delivers them. No failover decision waits for these
//! tasks.

mod courier;
mod formats;
mod send;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use regent_core::alert::{AlertKind, AlertMessage, AlertSeverity, AlertTransition, Notification};
use regent_core::authz::Principal;
use regent_core::decide::alerts::{AlertDecider, AlertInfoByCoordinator, CoordinatorAlertInfo};
use regent_core::id::NodeId;
use regent_rpc::pb::v1::ListReceiversRequest;
use tokio::time::{sleep, timeout};

use self::courier::NotificationCourier;
use crate::config::NotificationReceiver;
use crate::context::NodeContext;

/// Interval between scans of the services for alerts, and between polls of the outbox.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the leader queries the members for their receivers and expiring certificates.
const MEMBER_QUERY_INTERVAL: Duration = Duration::from_secs(10);
const MEMBER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

impl NodeContext {
    /// Starts the alerting task, and one delivery task per receiver.
    pub(crate) fn start_notifying(self: &Arc<Self>) {
        self.background_tasks.spawn("alerts", self.clone().lead_alerts_forever());
        for receiver in &self.config.notify.receivers {
            self.background_tasks
                .spawn("courier", NotificationCourier::new(self.clone(), receiver.clone()).run());
        }
    }

    async fn lead_alerts_forever(self: Arc<Self>) {
        loop {
            self.leadership.wait_for_term_change(None).await;
            let status = self.leadership.status();
            let at_first = |id: NodeId| (id, (id == self.node).then(|| self.local_notify_info()));
            let members = Mutex::new(status.members.iter().map(|(id, ..)| at_first(*id)).collect());
            tokio::select! {
                () = self.decide_alerts(status.term, &members) => {}
                () = self.poll_members(&members) => {}
                () = self.leadership.wait_for_term_change(Some(status.term)) => {}
            }
        }
    }

    async fn decide_alerts(&self, term: u64, members: &Mutex<AlertInfoByCoordinator>) {
        let mut alerts = AlertDecider::new(self.config.notify.escalate_after_ms);
        loop {
            alerts.voters = self.placed_voters();
            let decision = self.with_view(term, |view| {
                alerts.decide(view, &self.summaries.lock(), &members.lock())
            });
            for (command, line) in decision.commands.iter().zip(&decision.report) {
                if self.propose_as_cluster(command).await.is_none() {
                    break;
                }
                tracing::info!("{}", formats::sanitize_text(&line.text));
            }
            self.pause_between_scans(POLL_INTERVAL).await;
        }
    }

    async fn poll_members(&self, members: &Mutex<AlertInfoByCoordinator>) {
        loop {
            let status = self.leadership.status();
            let asked = status
                .members
                .iter()
                .map(|(id, member, _)| self.fetch_member_info(*id, &member.address));
            let answers = join_all(asked).await;
            *members.lock() = status.members.iter().map(|(id, ..)| *id).zip(answers).collect();
            sleep(MEMBER_QUERY_INTERVAL).await;
        }
    }

    async fn fetch_member_info(&self, id: NodeId, address: &str) -> Option<CoordinatorAlertInfo> {
        if id == self.node {
            return Some(self.local_notify_info());
        }
        let mut client = self.peers.notify(id, address).ok()?;
        let ask = client
            .list_receivers(self.peers.request(ListReceiversRequest {}, MEMBER_QUERY_TIMEOUT));
        let answer = timeout(MEMBER_QUERY_TIMEOUT, ask).await.ok()?.ok()?.into_inner();
        Some(CoordinatorAlertInfo {
            receivers: answer.receivers,
            expiring_certificates: answer.expiring,
        })
    }

    pub(crate) fn local_notify_info(&self) -> CoordinatorAlertInfo {
        let receivers = self.config.notify.receivers.iter().map(|it| it.name.clone()).collect();
        CoordinatorAlertInfo { receivers, expiring_certificates: self.tls.expiry_warnings() }
    }

    /// Collects the context that is needed to format a notification now.
    fn delivery_context(&self, it: &Notification) -> formats::DeliveryContext {
        let state = self.state.read();
        let own = state.notifications().values().filter(|one| one.alert == it.alert);
        let previous_message =
            own.take_while(|one| one.id() != it.id()).last().map(|one| one.message.clone());
        let (cluster, console_url) =
            (self.config.cluster.clone(), self.config.notify.console_url.clone());
        formats::DeliveryContext { cluster, console_url, previous_message, now: self.clock.wall() }
    }

    /// Sends a test alert and its resolution, whatever the receiver's `min_severity`.
    pub(crate) async fn test_receiver(
        &self,
        receiver: &NotificationReceiver,
        by: &Principal,
    ) -> Result<(), String> {
        let (node, now) = (self.node, self.clock.wall());
        let title = format!(
            "test notification from coordinator {node}, requested by {by}. No action is needed"
        );
        let message = AlertMessage { title, ..AlertMessage::default() };
        let class = (AlertKind::Test, AlertSeverity::Info);
        let opened = Notification::opened(format!("node{node}"), class, now, message.clone());
        let resolved = opened.follow_up(AlertTransition::Resolved, now, message);
        for notification in [opened, resolved] {
            receiver
                .send(&notification, self.delivery_context(&notification))
                .await
                .map_err(|it| it.why)?;
        }
        Ok(())
    }
}

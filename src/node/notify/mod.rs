//! Notifications (docs/notifications.md). The leader puts alerts into the log, and a `courier` for each
//! receiver empties the outbox. No decision waits for a task of this module.

mod courier;
mod formats;
mod send;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use regent_core::alert::{AlertKind, AlertSeverity, Message, Notification, Transition};
use regent_core::authz::Principal;
use regent_core::decide::alerts::{Alerts, Members, NodeFacts};
use regent_core::id::NodeId;
use regent_rpc::pb::v1::ListReceiversRequest;
use tokio::time::{sleep, timeout};

use self::courier::Courier;
use crate::config::Receiver;
use crate::context::NodeContext;

/// Between two looks at the services, or at the outbox.
const LOOK: Duration = Duration::from_millis(500);
/// Between two questions to the members about their files.
const ASK_EACH: Duration = Duration::from_secs(10);
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

impl NodeContext {
    /// Starts the tasks.
    pub(crate) fn start_notifying(self: &Arc<Self>) {
        self.duties.spawn("alerts", self.clone().lead_alerts_forever());
        for receiver in &self.config.notify.receivers {
            self.duties.spawn("courier", Courier::new(self.clone(), receiver.clone()).run());
        }
    }

    async fn lead_alerts_forever(self: Arc<Self>) {
        loop {
            self.leadership.other_than_term(None).await;
            let status = self.leadership.status();
            let at_first = |id: NodeId| (id, (id == self.node).then(|| self.own_facts()));
            let members = Mutex::new(status.members.iter().map(|(id, ..)| at_first(*id)).collect());
            tokio::select! {
                () = self.decide_alerts(status.term, &members) => {}
                () = self.ask_members(&members) => {}
                () = self.leadership.other_than_term(Some(status.term)) => {}
            }
        }
    }

    async fn decide_alerts(&self, term: u64, members: &Mutex<Members>) {
        let mut alerts = Alerts::new(self.config.notify.escalate_after_ms);
        loop {
            alerts.voters = self.placed_voters();
            let decision = self.with_view(term, |view| {
                alerts.decide(view, &self.summaries.lock(), &members.lock())
            });
            for (command, line) in decision.commands.iter().zip(&decision.report) {
                if self.propose_as_cluster(command).await.is_none() {
                    break;
                }
                tracing::info!("{}", formats::plain(&line.text));
            }
            self.pause_between_scans(LOOK).await;
        }
    }

    async fn ask_members(&self, members: &Mutex<Members>) {
        loop {
            let status = self.leadership.status();
            let asked = status
                .members
                .iter()
                .map(|(id, member, _)| self.facts_of_member(*id, &member.address));
            let answers = join_all(asked).await;
            *members.lock() = status.members.iter().map(|(id, ..)| *id).zip(answers).collect();
            sleep(ASK_EACH).await;
        }
    }

    async fn facts_of_member(&self, id: NodeId, address: &str) -> Option<NodeFacts> {
        if id == self.node {
            return Some(self.own_facts());
        }
        let mut client = self.peers.notify(id, address).ok()?;
        let ask = client.list_receivers(self.peers.request(ListReceiversRequest {}, ANSWER_WITHIN));
        let answer = timeout(ANSWER_WITHIN, ask).await.ok()?.ok()?.into_inner();
        Some(NodeFacts { receivers: answer.receivers, expiring: answer.expiring })
    }

    pub(crate) fn own_facts(&self) -> NodeFacts {
        let receivers = self.config.notify.receivers.iter().map(|it| it.name.clone()).collect();
        NodeFacts { receivers, expiring: self.tls.expiry_warnings() }
    }

    /// The surroundings of an attempt that begins now.
    fn setting_of(&self, it: &Notification) -> formats::Setting {
        let state = self.state.read();
        let own = state.notifications().values().filter(|one| one.alert == it.alert);
        let before =
            own.take_while(|one| one.id() != it.id()).last().map(|one| one.message.clone());
        let (cluster, console_url) =
            (self.config.cluster.clone(), self.config.notify.console_url.clone());
        formats::Setting { cluster, console_url, before, now: self.clock.wall() }
    }

    /// Sends a test alert and its resolution, whatever the receiver's `min_severity`.
    pub(crate) async fn test_receiver(
        &self,
        receiver: &Receiver,
        by: &Principal,
    ) -> Result<(), String> {
        let (node, now) = (self.node, self.clock.wall());
        let title = format!(
            "test notification from coordinator {node}, requested by {by}. No action is needed"
        );
        let message = Message { title, ..Message::default() };
        let class = (AlertKind::Test, AlertSeverity::Info);
        let opened = Notification::opened(format!("node{node}"), class, now, message.clone());
        let resolved = opened.then(Transition::Resolved, now, message);
        for notification in [opened, resolved] {
            receiver
                .send(&notification, self.setting_of(&notification))
                .await
                .map_err(|it| it.why)?;
        }
        Ok(())
    }
}

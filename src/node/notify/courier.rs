//! The delivery to one receiver: in order, at least once, with backoff. Each receiver has its own task.

use std::sync::Arc;
use std::time::Duration;

use regent_core::alert::{AlertKind, AlertSeverity, Message, Notification, Transition};
use regent_core::command::{AlertCommand, Command};
use tokio::time::{Instant, sleep};

use super::LOOK;
use super::send::Failure;
use crate::config::{Receiver, ReceiverKind};
use crate::context::NodeContext;

/// A receiver that is back gets its messages within this time.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The longest `Retry-After` that is obeyed.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);
/// After this many refusals of the oldest notification, the courier tries later ones.
const REFUSALS_BEFORE_SKIP: u32 = 5;
/// How many notifications it then tries.
const MAX_TRIED: usize = 8;
/// Alertmanager forgets an alert that is not repeated, and keeps none over its restart.
const REPEAT_EACH: Duration = Duration::from_secs(30);
/// Elections and rolling restarts take less.
const ALONE_FOR: Duration = Duration::from_secs(15);
const CONFIRM_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Courier {
    node: Arc<NodeContext>,
    receiver: Receiver,
    /// The attempts in a row that the receiver has refused.
    refusal_count: u32,
    repeated_at: Option<Instant>,
    /// Since when this node reaches no majority.
    alone_since: Option<Instant>,
    /// This node's alert about that, and whether the receiver has it.
    no_quorum: Option<(Notification, bool)>,
}

impl Courier {
    pub fn new(node: Arc<NodeContext>, receiver: Receiver) -> Self {
        Self {
            node,
            receiver,
            refusal_count: 0,
            repeated_at: None,
            alone_since: None,
            no_quorum: None,
        }
    }

    pub async fn run(mut self) {
        let (receiver, mut pause) = (self.receiver.name.clone(), LOOK);
        loop {
            sleep(pause).await;
            let (direct, stored) = (self.report_quorum().await, self.drain().await);
            let outcome = match stored.and(direct) {
                Ok(()) => self.repeat().await,
                failed => failed,
            };
            let mut problems = self.node.delivery_problems.lock();
            let Err(Failure { why, retry_after, .. }) = outcome else {
                problems.remove(&receiver);
                pause = LOOK;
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

    async fn send(&self, notification: &Notification) -> Result<(), Failure> {
        self.receiver.send(&self.node.config.cluster, notification, self.node.clock.wall()).await
    }

    /// A deposed leader could open an alert again that its successor has resolved.
    async fn is_confirmed_leader(&self) -> bool {
        self.node.leadership.is_here()
            && self.node.reads.linearizable(Instant::now() + CONFIRM_WITHIN).await.is_ok()
            && self.node.leadership.is_here()
    }

    fn has_pending(&self) -> bool {
        self.node.state.read().outbox().pending(&self.receiver.name).next().is_some()
    }

    async fn drain(&mut self) -> Result<(), Failure> {
        while self.has_pending() && self.is_confirmed_leader().await {
            let sent = self.deliver_next().await;
            let is_refusal = sent.as_ref().is_err_and(|it| it.is_refusal);
            self.refusal_count = if is_refusal { self.refusal_count.saturating_add(1) } else { 0 };
            let ((through, refused_count), receiver) = (sent?, self.receiver.name.clone());
            let command =
                Command::Alert(AlertCommand::Acknowledge { receiver, through, refused_count });
            if self.node.propose_as_cluster(&command).await.and_then(|it| it.revision()).is_none() {
                return Err("the cluster has not recorded the last delivery".to_owned().into());
            }
        }
        Ok(())
    }

    /// Returns the receiver's new position, and how many notifications it has refused on the way there.
    ///
    /// A wrong key is refused with the same status as a wrong message. So a notification is dropped only
    /// when the receiver takes a later one.
    async fn deliver_next(&self) -> Result<(u64, u64), Failure> {
        let receiver = &self.receiver.name;
        let most = if self.refusal_count < REFUSALS_BEFORE_SKIP { 1 } else { MAX_TRIED };
        let (end, next) = {
            let state = self.node.state.read();
            let pending = || state.outbox().pending(receiver);
            let wanted = pending().filter(|(_, it)| self.receiver.wants(it.severity)).take(most);
            let end = pending().last().map_or(0, |(number, _)| number);
            (end, Vec::from_iter(wanted.map(|(number, it)| (number, it.clone()))))
        };
        let mut refusals = Vec::new();
        for (number, notification) in &next {
            match self.send(notification).await {
                Err(failure) if failure.is_refusal => refusals.push((notification.id(), failure)),
                Err(failure) => return Err(failure),
                Ok(()) => {
                    for (id, Failure { why, .. }) in &refusals {
                        tracing::error!(
                            receiver,
                            id,
                            why,
                            "the receiver refuses one notification; dropping it"
                        );
                    }
                    tracing::info!(receiver, id = notification.id(), "delivered a notification");
                    return Ok((*number, refusals.len() as u64));
                }
            }
        }
        refusals.into_iter().next().map_or(Ok((end, 0)), |(_, failure)| Err(failure))
    }

    /// Without a leader each node repeats, or Alertmanager would call the alerts resolved.
    async fn repeat(&mut self) -> Result<(), Failure> {
        let is_due = self.repeated_at.is_none_or(|at| at.elapsed() >= REPEAT_EACH);
        let is_in_charge = self.node.leadership.is_here() || self.no_quorum.is_some();
        if self.receiver.kind != ReceiverKind::Alertmanager || !is_due || !is_in_charge {
            return Ok(());
        }
        let open = Vec::from_iter(self.node.state.read().alerts().values().cloned());
        let all = open.iter().map(|it| &it.last).chain(self.no_quorum.iter().map(|(it, _)| it));
        for notification in Vec::from_iter(all) {
            if self.receiver.wants(notification.severity) {
                self.send(notification).await?;
            }
        }
        self.repeated_at = Some(Instant::now());
        Ok(())
    }

    /// The outbox needs a majority, so this alert goes around it.
    async fn report_quorum(&mut self) -> Result<(), Failure> {
        let (node, now) = (self.node.node, self.node.clock.wall());
        self.alone_since =
            self.node.is_alone().then(|| self.alone_since.unwrap_or_else(Instant::now));
        if self.no_quorum.is_none() && self.alone_since.is_some_and(|it| it.elapsed() >= ALONE_FOR)
        {
            let message = Message {
                title: format!("node {node} reaches no majority of the coordinators"),
                lines: vec![
                    "Unless the others have a majority, failovers and other alerts stop.".into(),
                    "Next: regent status".into(),
                ],
                services: Vec::new(),
            };
            let class = (AlertKind::NoQuorum, AlertSeverity::Critical);
            self.no_quorum =
                Some((Notification::opened(format!("node{node}"), class, now, message), false));
        }
        match self.no_quorum.clone() {
            Some((opened, false)) => {
                self.send(&opened).await?;
                self.no_quorum = Some((opened, true));
            }
            Some((opened, true)) if self.alone_since.is_none() => {
                let title = format!("node {node} reaches a majority of the coordinators again");
                self.send(&opened.then(
                    Transition::Resolved,
                    now,
                    Message { title, ..Message::default() },
                ))
                .await?;
                self.no_quorum = None;
            }
            _ => {}
        }
        Ok(())
    }
}

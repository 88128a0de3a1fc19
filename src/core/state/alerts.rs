//! Stores open alerts and the outbox of their notifications (docs/adr/0037). No failover decision
//! depends on these rows.
//!
//! The log entry that changes an alert also appends the notification to the outbox, so a change of
//! the Raft leader loses no notification. The outbox keeps the newest notifications, and each
//! receiver has its own position in the outbox.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::describe::truncate_text;
use super::journal::Transaction;
use super::role::require_coordinator;
use super::tables::Tables;
use crate::alert::{
    AlertKind, AlertMessage, AlertSeverity, AlertTransition, MAX_LINE_BYTES, MAX_LISTED_SERVICES,
    MAX_NOTIFICATION_LINES, Notification, Symptom,
};
use crate::command::AlertCommand;
use crate::id::Revision;
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::time::WallMs;

/// Maximum number of notifications in the outbox. This covers weeks of ordinary incidents in less
/// than a megabyte.
pub const MAX_NOTIFICATIONS: u64 = 1_024;
/// Maximum number of open alerts. At this limit, a new symptom gets no alert until another alert
/// resolves.
pub const MAX_ALERTS: usize = 4_096;

/// An alert that has been raised and has not yet resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Alert {
    /// The most recent notification for this alert.
    #[n(0)]
    pub last: Notification,
    /// The symptoms that are still present. The set is never empty, and no two alerts share an
    /// active symptom.
    #[n(1)]
    pub active: BTreeSet<Symptom>,
    /// The symptoms that have disappeared. A symptom that returns opens a new alert.
    #[n(2)]
    pub cleared: Vec<Symptom>,
}

/// A notification receiver's position in the outbox. The receiver's address and secret are not
/// replicated: they exist only in the coordinators' local files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ReceiverSubscription {
    /// Revision of the log entry that added the receiver. Failovers and drills before this revision
    /// are not announced.
    #[n(0)]
    pub since: Revision,
    /// Sequence number of the last notification that needs no further delivery attempt.
    #[n(1)]
    pub through: u64,
    /// Number of notifications that the receiver refused, or that were evicted from a full outbox
    /// before delivery.
    #[n(2)]
    pub dropped_count: u64,
}

/// Delivery statistics that show how far one notification receiver is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiverBacklog {
    /// Number of notifications that await delivery.
    pub pending: u64,
    /// Time of the oldest undelivered notification, or `None` if all are delivered.
    pub oldest_at: Option<WallMs>,
    /// Number of notifications that the receiver refused, or that were evicted before delivery.
    pub dropped: u64,
}

/// A read-only view of the alert notifications and of each receiver's delivery position.
#[derive(Clone, Copy)]
pub struct NotificationOutbox<'a>(&'a Tables);

impl ReplicatedState {
    /// Returns a view of the alert notifications and their delivery status.
    pub fn notification_outbox(&self) -> NotificationOutbox<'_> {
        NotificationOutbox(&self.tables)
    }
}

impl<'a> NotificationOutbox<'a> {
    /// Returns the notifications that await delivery to `receiver`, with their sequence numbers,
    /// oldest first.
    pub fn pending(
        self,
        receiver: &str,
    ) -> impl Iterator<Item = (u64, &'a Notification)> + use<'a> {
        let through = self
            .0
            .subscriptions()
            .get(receiver)
            .map_or(self.last_sequence_number(), |it| it.through);
        self.0.notifications().range(through + 1..).map(|(number, it)| (*number, it.as_ref()))
    }

    /// Returns each receiver's name and delivery backlog.
    pub fn backlogs(self) -> impl Iterator<Item = (&'a str, ReceiverBacklog)> {
        self.0.subscriptions().iter().map(move |(name, row)| {
            let oldest_at = self.pending(name).next().map(|(_, it)| it.at);
            let pending = self.last_sequence_number().saturating_sub(row.through);
            (name.as_str(), ReceiverBacklog { pending, oldest_at, dropped: row.dropped_count })
        })
    }

    /// Returns true if `symptom` is a failover that an alert has already reported, even if that
    /// alert has since resolved.
    pub fn has_reported_failover(self, symptom: &Symptom) -> bool {
        let newest = self.0.announced_failovers().get(&symptom.subject).map(|it| **it);
        symptom.kind == AlertKind::Failover && symptom.operation <= newest
    }

    fn last_sequence_number(self) -> u64 {
        self.0.notifications().keys().next_back().copied().unwrap_or(0)
    }
}

pub(super) fn run(tx: &mut Transaction<'_>, command: AlertCommand) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    // Each handler returns `None`, without writing anything, if the command is a duplicate or is
    // outdated.
    let done = match command {
        AlertCommand::Open { symptoms, severity, message } => open(tx, symptoms, severity, message),
        AlertCommand::Escalate { id, message } => escalate(tx, id, message),
        AlertCommand::Clear { id, symptoms, message } => clear(tx, id, symptoms, message),
        AlertCommand::Update { id, severity, message } => update(tx, id, severity, message),
        AlertCommand::Subscribe { receiver } => subscribe(tx, receiver),
        AlertCommand::Unsubscribe { receiver } => unsubscribe(tx, receiver),
        AlertCommand::Acknowledge { receiver, through, refused_count } => {
            advance_receiver(tx, receiver, through, refused_count)
        }
    };
    let revision = tx.revision;
    Ok(done.map_or(Reply::Unchanged { revision }, |()| Reply::Done { revision }))
}

fn open(
    tx: &mut Transaction<'_>,
    symptoms: Vec<Symptom>,
    severity: AlertSeverity,
    message: AlertMessage,
) -> Option<()> {
    let (rows, id, active) = (tx.tables(), tx.revision, BTreeSet::from_iter(symptoms));
    let kind = active.first()?.kind;
    if rows.alerts().len() >= MAX_ALERTS
        || rows.alerts().values().any(|it| !it.active.is_disjoint(&active))
        || active.iter().any(|it| NotificationOutbox(rows).has_reported_failover(it))
    {
        return None;
    }
    let known = rows.announced_failovers().keys();
    let deleted: Vec<_> =
        known.filter(|it| !rows.services().contains_key(it.as_str())).cloned().collect();
    for service in deleted {
        tx.set_announced_failover(&service, None);
    }
    for failover in active.iter().filter(|it| it.kind == AlertKind::Failover) {
        tx.set_announced_failover(&failover.subject, failover.operation);
    }
    let last =
        Notification::opened(id, (kind, severity), tx.proposed_at, truncate_message(message));
    append_notification(tx, last.clone());
    tx.set_alert(&id, Some(Alert { last, active, cleared: Vec::new() }));
    Some(())
}

fn escalate(tx: &mut Transaction<'_>, id: Revision, message: AlertMessage) -> Option<()> {
    let row = tx.tables().alerts().get(&id);
    let mut row = Alert::clone(row.filter(|it| it.last.severity < AlertSeverity::Critical)?);
    row.last =
        row.last.follow_up(AlertTransition::Escalated, tx.proposed_at, truncate_message(message));
    append_notification(tx, row.last.clone());
    tx.set_alert(&id, Some(row));
    Some(())
}

fn update(
    tx: &mut Transaction<'_>,
    id: Revision,
    severity: AlertSeverity,
    message: AlertMessage,
) -> Option<()> {
    let mut row = Alert::clone(tx.tables().alerts().get(&id)?);
    let next = row.last.updated(severity, tx.proposed_at, truncate_message(message));
    if (next.severity, &next.message) == (row.last.severity, &row.last.message) {
        return None;
    }
    row.last = next;
    append_notification(tx, row.last.clone());
    tx.set_alert(&id, Some(row));
    Some(())
}

fn clear(
    tx: &mut Transaction<'_>,
    id: Revision,
    symptoms: Vec<Symptom>,
    message: AlertMessage,
) -> Option<()> {
    let mut row = Alert::clone(tx.tables().alerts().get(&id)?);
    row.cleared.extend(symptoms.into_iter().filter(|it| row.active.remove(it)));
    if row.active.is_empty() {
        let resolved = row.last.follow_up(
            AlertTransition::Resolved,
            tx.proposed_at,
            truncate_message(message),
        );
        append_notification(tx, resolved);
    }
    tx.set_alert(&id, Some(row).filter(|it| !it.active.is_empty()));
    Some(())
}

fn subscribe(tx: &mut Transaction<'_>, receiver: String) -> Option<()> {
    if tx.tables().subscriptions().contains_key(&receiver) {
        return None;
    }
    let (since, through) = (tx.revision, NotificationOutbox(tx.tables()).last_sequence_number());
    tx.audit("receiver.add", &receiver, "", reason!(receiver_added));
    tx.set_subscription(&receiver, Some(ReceiverSubscription { since, through, dropped_count: 0 }));
    Some(())
}

fn unsubscribe(tx: &mut Transaction<'_>, receiver: String) -> Option<()> {
    tx.tables().subscriptions().get(&receiver)?;
    let count = NotificationOutbox(tx.tables()).pending(&receiver).count();
    tx.audit("receiver.remove", &receiver, "", reason!(receiver_removed, count));
    tx.set_subscription(&receiver, None);
    // The Raft leader does not evaluate alerts when there is no receiver, so these alerts would
    // never resolve.
    if tx.tables().subscriptions().is_empty() {
        for id in Vec::from_iter(tx.tables().alerts().keys().copied()) {
            tx.set_alert(&id, None);
        }
    }
    Some(())
}

fn advance_receiver(
    tx: &mut Transaction<'_>,
    receiver: String,
    through: u64,
    dropped: u64,
) -> Option<()> {
    let through = through.min(NotificationOutbox(tx.tables()).last_sequence_number());
    let row = tx.tables().subscriptions().get(&receiver).filter(|it| it.through < through)?;
    let (since, dropped_count) = (row.since, row.dropped_count.saturating_add(dropped));
    if dropped > 0 {
        tx.audit(
            "notification.drop",
            &receiver,
            "",
            reason!(notifications_dropped, count = dropped),
        );
    }
    tx.set_subscription(&receiver, Some(ReceiverSubscription { since, through, dropped_count }));
    Some(())
}

/// Appends a notification to the outbox. A full outbox drops its oldest notification, because the
/// newest ones describe the current state.
fn append_notification(tx: &mut Transaction<'_>, notification: Notification) {
    let number = NotificationOutbox(tx.tables()).last_sequence_number() + 1;
    tx.set_notification(&number, Some(notification));
    if number > MAX_NOTIFICATIONS {
        let oldest = number - MAX_NOTIFICATIONS;
        tx.set_notification(&oldest, None);
        for receiver in Vec::from_iter(tx.tables().subscriptions().keys().cloned()) {
            advance_receiver(tx, receiver, oldest, 1);
        }
    }
}

fn truncate_message(mut message: AlertMessage) -> AlertMessage {
    message.lines.truncate(MAX_NOTIFICATION_LINES);
    message.services.truncate(MAX_LISTED_SERVICES);
    for text in message.lines.iter_mut().chain([&mut message.title]) {
        text.truncate(truncate_text(text, MAX_LINE_BYTES).len());
    }
    message
}

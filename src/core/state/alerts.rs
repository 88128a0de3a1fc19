//! Open alerts, and the outbox of their notifications (docs/adr/0037). No decision reads these rows.
//!
//! The entry that changes an alert also appends its notification, so a new leader loses none. The outbox has
//! the newest notifications, and each receiver has a position in it.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::State;
use super::describe::clip;
use super::journal::Draft;
use super::role::by_cluster;
use super::tables::Tables;
use crate::alert::{
    AlertKind, AlertSeverity, MAX_LINE_BYTES, MAX_LINES, MAX_NAMED, Message, Notification, Symptom,
    Transition,
};
use crate::command::AlertCommand;
use crate::id::Revision;
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::time::WallMs;

/// The length of the outbox: weeks of ordinary trouble, in less than a megabyte.
pub const MAX_NOTIFICATIONS: u64 = 1_024;
/// Further symptoms wait until an alert resolves.
pub const MAX_ALERTS: usize = 4_096;

/// An open alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Alert {
    /// Its newest notification.
    #[n(0)]
    pub last: Notification,
    /// The symptoms that last. There is at least one, and no other alert has it.
    #[n(1)]
    pub active: BTreeSet<Symptom>,
    /// The symptoms that are gone. If one returns, it opens another alert.
    #[n(2)]
    pub cleared: Vec<Symptom>,
}

/// A receiver's position in the outbox. Its address and its secret are only in the nodes' files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Subscription {
    /// The entry that added it. Earlier failovers and drills are no news.
    #[n(0)]
    pub since: Revision,
    /// The number of the last notification that needs no further attempt.
    #[n(1)]
    pub through: u64,
    /// The notifications that the receiver has refused, or that left a full outbox before it took them.
    #[n(2)]
    pub dropped_count: u64,
}

/// How far a receiver is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backlog {
    /// The notifications that wait.
    pub pending: u64,
    /// The time of the oldest of them.
    pub oldest_at: Option<WallMs>,
    /// See [`Subscription::dropped_count`].
    pub dropped: u64,
}

/// Reads the outbox.
#[derive(Clone, Copy)]
pub struct Outbox<'a>(&'a Tables);

impl State {
    /// The notifications that receivers have not taken yet.
    pub fn outbox(&self) -> Outbox<'_> {
        Outbox(&self.tables)
    }
}

impl<'a> Outbox<'a> {
    /// The notifications that wait for a receiver, with their numbers, oldest first.
    pub fn pending(
        self,
        receiver: &str,
    ) -> impl Iterator<Item = (u64, &'a Notification)> + use<'a> {
        let through = self.0.subscriptions().get(receiver).map_or(self.end(), |it| it.through);
        self.0.notifications().range(through + 1..).map(|(number, it)| (*number, it.as_ref()))
    }

    /// The backlog of each receiver.
    pub fn backlogs(self) -> impl Iterator<Item = (&'a str, Backlog)> {
        self.0.subscriptions().iter().map(move |(name, row)| {
            let oldest_at = self.pending(name).next().map(|(_, it)| it.at);
            let pending = self.end().saturating_sub(row.through);
            (name.as_str(), Backlog { pending, oldest_at, dropped: row.dropped_count })
        })
    }

    /// Whether this is a failover that an alert has named, open or resolved.
    pub fn has_announced(self, symptom: &Symptom) -> bool {
        let newest = self.0.announced_failovers().get(&symptom.subject).map(|it| **it);
        symptom.kind == AlertKind::Failover && symptom.operation <= newest
    }

    fn end(self) -> u64 {
        self.0.notifications().keys().next_back().copied().unwrap_or(0)
    }
}

pub(super) fn run(draft: &mut Draft<'_>, command: AlertCommand) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    // Each handler returns `None` for a command that came twice or too late, before it writes.
    let done = match command {
        AlertCommand::Open { symptoms, severity, message } => {
            open(draft, symptoms, severity, message)
        }
        AlertCommand::Escalate { id, message } => escalate(draft, id, message),
        AlertCommand::Clear { id, symptoms, message } => clear(draft, id, symptoms, message),
        AlertCommand::Update { id, severity, message } => update(draft, id, severity, message),
        AlertCommand::Subscribe { receiver } => subscribe(draft, receiver),
        AlertCommand::Unsubscribe { receiver } => unsubscribe(draft, receiver),
        AlertCommand::Acknowledge { receiver, through, refused_count } => {
            advance(draft, receiver, through, refused_count)
        }
    };
    let revision = draft.revision;
    Ok(done.map_or(Reply::Unchanged { revision }, |()| Reply::Done { revision }))
}

fn open(
    draft: &mut Draft<'_>,
    symptoms: Vec<Symptom>,
    severity: AlertSeverity,
    message: Message,
) -> Option<()> {
    let (rows, id, active) = (draft.rows(), draft.revision, BTreeSet::from_iter(symptoms));
    let kind = active.first()?.kind;
    if rows.alerts().len() >= MAX_ALERTS
        || rows.alerts().values().any(|it| !it.active.is_disjoint(&active))
        || active.iter().any(|it| Outbox(rows).has_announced(it))
    {
        return None;
    }
    let known = rows.announced_failovers().keys();
    let deleted: Vec<_> =
        known.filter(|it| !rows.services().contains_key(it.as_str())).cloned().collect();
    for service in deleted {
        draft.set_announced_failover(&service, None);
    }
    for failover in active.iter().filter(|it| it.kind == AlertKind::Failover) {
        draft.set_announced_failover(&failover.subject, failover.operation);
    }
    let last = Notification::opened(id, (kind, severity), draft.at, bounded(message));
    append(draft, last.clone());
    draft.set_alert(&id, Some(Alert { last, active, cleared: Vec::new() }));
    Some(())
}

fn escalate(draft: &mut Draft<'_>, id: Revision, message: Message) -> Option<()> {
    let row = draft.rows().alerts().get(&id);
    let mut row = Alert::clone(row.filter(|it| it.last.severity < AlertSeverity::Critical)?);
    row.last = row.last.then(Transition::Escalated, draft.at, bounded(message));
    append(draft, row.last.clone());
    draft.set_alert(&id, Some(row));
    Some(())
}

fn update(
    draft: &mut Draft<'_>,
    id: Revision,
    severity: AlertSeverity,
    message: Message,
) -> Option<()> {
    let mut row = Alert::clone(draft.rows().alerts().get(&id)?);
    let next = row.last.updated(severity, draft.at, bounded(message));
    if (next.severity, &next.message) == (row.last.severity, &row.last.message) {
        return None;
    }
    row.last = next;
    append(draft, row.last.clone());
    draft.set_alert(&id, Some(row));
    Some(())
}

fn clear(
    draft: &mut Draft<'_>,
    id: Revision,
    symptoms: Vec<Symptom>,
    message: Message,
) -> Option<()> {
    let mut row = Alert::clone(draft.rows().alerts().get(&id)?);
    row.cleared.extend(symptoms.into_iter().filter(|it| row.active.remove(it)));
    if row.active.is_empty() {
        let resolved = row.last.then(Transition::Resolved, draft.at, bounded(message));
        append(draft, resolved);
    }
    draft.set_alert(&id, Some(row).filter(|it| !it.active.is_empty()));
    Some(())
}

fn subscribe(draft: &mut Draft<'_>, receiver: String) -> Option<()> {
    if draft.rows().subscriptions().contains_key(&receiver) {
        return None;
    }
    let (since, through) = (draft.revision, Outbox(draft.rows()).end());
    draft.note("receiver.add", &receiver, "", reason!(receiver_added));
    draft.set_subscription(&receiver, Some(Subscription { since, through, dropped_count: 0 }));
    Some(())
}

fn unsubscribe(draft: &mut Draft<'_>, receiver: String) -> Option<()> {
    draft.rows().subscriptions().get(&receiver)?;
    let count = Outbox(draft.rows()).pending(&receiver).count();
    draft.note("receiver.remove", &receiver, "", reason!(receiver_removed, count));
    draft.set_subscription(&receiver, None);
    // Without a receiver the leader does not look, so these alerts would never resolve.
    if draft.rows().subscriptions().is_empty() {
        for id in Vec::from_iter(draft.rows().alerts().keys().copied()) {
            draft.set_alert(&id, None);
        }
    }
    Some(())
}

fn advance(draft: &mut Draft<'_>, receiver: String, through: u64, dropped: u64) -> Option<()> {
    let through = through.min(Outbox(draft.rows()).end());
    let row = draft.rows().subscriptions().get(&receiver).filter(|it| it.through < through)?;
    let (since, dropped_count) = (row.since, row.dropped_count.saturating_add(dropped));
    if dropped > 0 {
        draft.note(
            "notification.drop",
            &receiver,
            "",
            reason!(notifications_dropped, count = dropped),
        );
    }
    draft.set_subscription(&receiver, Some(Subscription { since, through, dropped_count }));
    Some(())
}

/// A full outbox drops its oldest notification, because the newest ones tell the present state.
fn append(draft: &mut Draft<'_>, notification: Notification) {
    let number = Outbox(draft.rows()).end() + 1;
    draft.set_notification(&number, Some(notification));
    if number > MAX_NOTIFICATIONS {
        let oldest = number - MAX_NOTIFICATIONS;
        draft.set_notification(&oldest, None);
        for receiver in Vec::from_iter(draft.rows().subscriptions().keys().cloned()) {
            advance(draft, receiver, oldest, 1);
        }
    }
}

fn bounded(mut message: Message) -> Message {
    message.lines.truncate(MAX_LINES);
    message.services.truncate(MAX_NAMED);
    for text in message.lines.iter_mut().chain([&mut message.title]) {
        text.truncate(clip(text, MAX_LINE_BYTES).len());
    }
    message
}

//! The leader opens, updates and resolves alerts (docs/notifications.md).
//!
//! `symptoms` reads the list of problems and the operations, and `wording` writes the messages. This file
//! only times and groups. A new leader begins its timers again, and finds all else in the log.

mod symptoms;
mod wording;

use std::collections::{BTreeMap, BTreeSet};

use self::symptoms::Survey;
use super::Decision;
use super::health::Tenure;
use super::roles::View;
use super::summary::Summaries;
use super::voters::Voter;
use crate::alert::{AlertKind, AlertSeverity, MAX_LINE_BYTES, MAX_SYMPTOMS, Message, Symptom};
use crate::command::{AlertCommand, Command};
use crate::id::{NodeId, Revision};
use crate::state::alerts::{Alert, MAX_ALERTS};
use crate::state::describe::clip;
use crate::state::version::{ALERTS_LEVEL, PROBLEMS_LEVEL};
use crate::time::Reading;

/// While new symptoms keep coming, the oldest waits for at most this many times its delay.
const GATHER_FACTOR: u64 = 3;
/// The least time between a notification and an update of only its text. It doubles with each update, up to
/// the second time, so that a cause which keeps changing floods no channel.
const UPDATE_AFTER_MS: (u64, u64) = (3_000, 1_800_000);

/// What one node says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// The receivers in its file.
    pub receivers: Vec<String>,
    /// A sentence for each of its certificates that expires soon.
    pub expiring: Vec<String>,
}

/// The members of the cluster. `None`: the member does not answer.
pub type Members = BTreeMap<NodeId, Option<NodeFacts>>;

/// The leader's memory between looks.
#[derive(Clone, Debug)]
pub struct Alerts {
    escalate_after_ms: u64,
    tenure: Tenure,
    /// Since when each symptom without an alert is present.
    appeared: BTreeMap<Symptom, Reading>,
    /// Since when each symptom of an alert is known to be absent.
    vanished: BTreeMap<Symptom, Reading>,
    /// Since when each alert says something else than the facts do.
    outdated: BTreeMap<Revision, Reading>,
    /// The coordinators, as the leader sees them.
    pub voters: Vec<Voter>,
}

/// A symptom must be present this long to open an alert, and absent this long to leave it.
const fn delay_ms(kind: AlertKind) -> u64 {
    match kind {
        AlertKind::Degraded => 300_000,
        // A rolling restart of the nodes is shorter, and so is the first backup of a small database.
        AlertKind::NoSpareNode | AlertKind::Backup => 60_000,
        AlertKind::WritesUnknown | AlertKind::Archive | AlertKind::Unprotected => 30_000,
        AlertKind::Lag | AlertKind::Certificate | AlertKind::ClientsRefused => 10_000,
        // An ordinary role change is shorter, and by then the leader knows whether a whole zone is silent.
        _ => 3_000,
    }
}

/// The loss of a zone makes some services fail over, and leaves others down. That is one alert.
const fn group_of(kind: AlertKind) -> AlertKind {
    match kind {
        AlertKind::Failover => AlertKind::Outage,
        other => other,
    }
}

/// A problem that had to last for minutes is over after this time all the same.
fn end_delay_ms(kind: AlertKind) -> u64 {
    delay_ms(kind).min(30_000)
}

/// The words of a message, without the figures that change at each look and their units.
fn gist(message: &Message) -> impl Iterator<Item = &str> {
    let is_figure =
        |word: &str| word.trim_start_matches('(').starts_with(|c: char| c.is_ascii_digit());
    let texts = [&message.title].into_iter().chain(&message.lines);
    // The log cuts a long line.
    let words = texts.flat_map(|it| clip(it, MAX_LINE_BYTES).split(' '));
    let mut follows_figure = false;
    words.filter(move |word| {
        !(std::mem::replace(&mut follows_figure, is_figure(word)) || is_figure(word))
    })
}

fn keep_timing<'a>(
    timers: &mut BTreeMap<Symptom, Reading>,
    symptoms: impl Iterator<Item = &'a Symptom>,
    now: Reading,
) {
    *timers = symptoms.map(|it| (it.clone(), timers.get(it).copied().unwrap_or(now))).collect();
}

impl Alerts {
    /// An approval request without an answer escalates after `escalate_after_ms`.
    pub fn new(escalate_after_ms: u64) -> Self {
        let (tenure, appeared, vanished, outdated, voters) = Default::default();
        Self { escalate_after_ms, tenure, appeared, vanished, outdated, voters }
    }

    /// What to propose now.
    pub fn decide(
        &mut self,
        view: &View<'_>,
        summaries: &Summaries,
        members: &Members,
    ) -> Decision {
        let (mut decision, has_heard_all) = (Decision::default(), self.tenure.has_heard_all(view));
        if view.state.level() < ALERTS_LEVEL {
            return decision;
        }
        follow_receivers(view, members, &mut decision);
        let since = view.state.subscriptions().values().map(|it| it.since).min();
        let Some(since) = since.filter(|_| has_heard_all) else { return decision };
        let active: BTreeSet<_> = view.state.alerts().values().flat_map(|it| &it.active).collect();
        let mut survey = Survey::take(view, summaries, members, since, &active);
        survey.spare_node(&self.voters);
        survey.present.retain(|it, _| it.kind.level() <= view.state.level());
        self.outdated.retain(|id, _| view.state.alerts().contains_key(id));
        let new = survey.present.keys().filter(|it| !active.contains(it));
        keep_timing(&mut self.appeared, new, view.now);
        let absent = active.iter().copied().filter(|it| survey.is_absent(it));
        keep_timing(&mut self.vanished, absent, view.now);
        for (id, alert) in view.state.alerts() {
            self.follow(&survey, *id, alert, &mut decision);
        }
        if view.state.alerts().len() < MAX_ALERTS {
            self.open(&survey, &mut decision);
        }
        decision
    }

    fn open(&self, survey: &Survey<'_>, decision: &mut Decision) {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (symptom, since) in &self.appeared {
            let age_ms = survey.view.now.since(*since).as_ms();
            groups.entry(group_of(symptom.kind)).or_default().push((symptom, age_ms));
        }
        for (kind, group) in groups {
            let delay = delay_ms(kind);
            let is_complete = group.iter().all(|(_, age)| *age >= delay);
            if !is_complete && group.iter().all(|(_, age)| *age < GATHER_FACTOR * delay) {
                continue;
            }
            let lasting = group.into_iter().filter(|(_, age)| *age >= delay);
            let symptoms: Vec<_> = lasting.map(|(it, _)| it.clone()).take(MAX_SYMPTOMS).collect();
            let (severity, message) = (survey.severity(&symptoms), survey.describe(&symptoms));
            let text = format!("{}; opening an alert", message.title);
            decision
                .propose(Command::Alert(AlertCommand::Open { symptoms, severity, message }), text);
        }
    }

    fn follow(
        &mut self,
        survey: &Survey<'_>,
        id: Revision,
        alert: &Alert,
        decision: &mut Decision,
    ) {
        let View { now, wall, .. } = *survey.view;
        let is_gone = |it: &&Symptom| {
            self.vanished
                .get(*it)
                .is_some_and(|since| now.since(*since).as_ms() >= end_delay_ms(it.kind))
        };
        let symptoms: Vec<_> = alert.active.iter().filter(is_gone).cloned().collect();
        if !symptoms.is_empty() {
            let message = survey.describe_end(alert);
            let text = match alert.active.len() - symptoms.len() {
                0 => format!("{}; resolving alert {id}", message.title),
                left => format!(
                    "some symptoms of alert {id} are gone; keeping it open for {left} others"
                ),
            };
            return decision
                .propose(Command::Alert(AlertCommand::Clear { id, symptoms, message }), text);
        }
        let present = alert.active.iter().filter(|it| survey.present.contains_key(*it));
        let present: Vec<_> = present.cloned().collect();
        // A symptom that is about to end, or has no evidence, must not change the text.
        let is_partial = present.len() < alert.active.len();
        if is_partial && (present.is_empty() || alert.last.severity >= survey.severity(&present)) {
            self.outdated.remove(&id);
            return;
        }
        let (last, mut message) = (&alert.last, survey.describe(&present));
        let open_ms = wall.0.saturating_sub(last.opened_at.0);
        let is_ignored = matches!(last.kind, AlertKind::Approval | AlertKind::NoSpareNode)
            && open_ms >= self.escalate_after_ms;
        let severity = if is_ignored { AlertSeverity::Critical } else { survey.severity(&present) };
        if is_ignored && last.kind == AlertKind::Approval {
            message.title = format!("unanswered for {}: {}", wording::span(open_ms), message.title);
        }
        if severity == AlertSeverity::Critical && last.severity < severity {
            let text = format!("{}; escalating alert {id}", message.title);
            return decision.propose(Command::Alert(AlertCommand::Escalate { id, message }), text);
        }
        let is_same = severity == last.severity && gist(&message).eq(gist(&last.message));
        if is_same || survey.view.state.level() < PROBLEMS_LEVEL {
            self.outdated.remove(&id);
            return;
        }
        let outdated_ms = now.since(*self.outdated.entry(id).or_insert(now)).as_ms();
        let (least_ms, most_ms) = UPDATE_AFTER_MS;
        let pause_ms = (least_ms << last.update_count.unwrap_or(0).min(16)).min(most_ms);
        let is_due = severity != last.severity || wall.0.saturating_sub(last.at.0) >= pause_ms;
        if is_due && outdated_ms >= least_ms {
            let text = format!("{}; updating alert {id}", message.title);
            decision.propose(Command::Alert(AlertCommand::Update { id, severity, message }), text);
        }
    }
}

/// Files change one node at a time, so a receiver keeps its backlog while any node may still name it.
fn follow_receivers(view: &View<'_>, members: &Members, decision: &mut Decision) {
    let named: BTreeSet<_> = members.values().flatten().flat_map(|it| &it.receivers).collect();
    let stored = view.state.subscriptions();
    for receiver in named.iter().filter(|it| !stored.contains_key(**it)) {
        let command = AlertCommand::Subscribe { receiver: (*receiver).clone() };
        let text = format!(
            "a coordinator's configuration file lists the new receiver {receiver}; queueing \
             alerts for it"
        );
        decision.propose(Command::Alert(command), text);
    }
    let all_answer = !members.is_empty() && members.values().all(Option::is_some);
    for receiver in stored.keys().filter(|it| all_answer && !named.contains(it)) {
        let command = AlertCommand::Unsubscribe { receiver: receiver.clone() };
        let text = format!(
            "no coordinator's configuration file lists the receiver {receiver}; removing its \
             alert queue"
        );
        decision.propose(Command::Alert(command), text);
    }
}

#[cfg(test)]
impl Alerts {
    /// The symptoms that have not lasted for their delay yet.
    pub(crate) fn coming(&self) -> impl Iterator<Item = &Symptom> {
        self.appeared.keys()
    }
}

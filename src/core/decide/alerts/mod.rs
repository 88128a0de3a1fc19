//! Opens, updates and resolves alerts on the Raft leader (docs/notifications.md).
//!
//! `symptoms` derives symptoms from the services' problems and operations, and `wording` writes the
//! messages. This file handles only timing and grouping. A new leader restarts the timers, and
//! finds everything else in the replicated state.

mod symptoms;
mod wording;

use std::collections::{BTreeMap, BTreeSet};

use self::symptoms::SymptomScan;
use super::LeaderDecision;
use super::health::LeaderTenure;
use super::roles::LeaderView;
use super::summary::HealthSummarizer;
use super::voters::Voter;
use crate::alert::{AlertKind, AlertMessage, AlertSeverity, MAX_LINE_BYTES, MAX_SYMPTOMS, Symptom};
use crate::command::{AlertCommand, StateCommand};
use crate::id::{NodeId, Revision};
use crate::state::alerts::{Alert, MAX_ALERTS};
use crate::state::describe::truncate_text;
use crate::state::version::{ALERTS_LEVEL, OPEN_PROBLEMS_LEVEL};
use crate::time::ClockReading;

/// While new symptoms keep appearing, the oldest waits at most this multiple of its delay to be
/// grouped with them into one alert.
const GROUPING_DELAY_FACTOR: u64 = 3;
/// Initial and maximum interval between a notification and an update that changes only its text.
/// The interval doubles with each update, so that a cause that keeps changing cannot flood a
/// channel.
const UPDATE_BACKOFF_MS: (u64, u64) = (3_000, 1_800_000);

/// The information that one coordinator reports about itself for alerting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoordinatorAlertInfo {
    /// Names of the alert receivers in the coordinator's configuration file.
    pub receivers: Vec<String>,
    /// One sentence for each of the coordinator's TLS certificates that expires soon.
    pub expiring_certificates: Vec<String>,
}

/// The alerting information of each coordinator, or `None` for one that is unreachable.
pub type AlertInfoByCoordinator = BTreeMap<NodeId, Option<CoordinatorAlertInfo>>;

/// Decides when alerts open, change and resolve. Keeps its timers in the Raft leader's memory.
#[derive(Clone, Debug)]
pub struct AlertDecider {
    escalate_after_ms: u64,
    tenure: LeaderTenure,
    /// When each symptom that has no alert yet first appeared.
    appeared: BTreeMap<Symptom, ClockReading>,
    /// When each symptom of an open alert was first known to be absent.
    vanished: BTreeMap<Symptom, ClockReading>,
    /// When the text of each open alert stopped matching the current situation.
    outdated: BTreeMap<Revision, ClockReading>,
    /// The coordinators, as the leader sees them.
    pub voters: Vec<Voter>,
}

/// Returns how long a symptom of this kind must be present before it opens an alert.
const fn open_delay_ms(kind: AlertKind) -> u64 {
    match kind {
        AlertKind::Degraded => 300_000,
        // Longer than a rolling restart of the coordinators, or the first backup of a small
        // database.
        AlertKind::NoSpareNode | AlertKind::Backup => 60_000,
        AlertKind::WritesUnknown | AlertKind::Archive | AlertKind::Unprotected => 30_000,
        AlertKind::Lag | AlertKind::Certificate | AlertKind::ClientsRefused => 10_000,
        // Longer than an ordinary failover or switchover. By then the leader also knows whether a
        // whole zone is unreachable.
        _ => 3_000,
    }
}

/// Returns the kind under which symptoms are grouped into one alert. Failovers are grouped with
/// outages, because losing a zone causes both.
const fn group_of(kind: AlertKind) -> AlertKind {
    match kind {
        AlertKind::Failover => AlertKind::Outage,
        other => other,
    }
}

/// Returns how long a symptom must be absent before it is cleared: the same as its opening delay,
/// but at most 30 s.
fn clear_delay_ms(kind: AlertKind) -> u64 {
    open_delay_ms(kind).min(30_000)
}

/// Returns the words of a message without numbers and their units, which change at every check.
fn words_without_numbers(message: &AlertMessage) -> impl Iterator<Item = &str> {
    let is_figure =
        |word: &str| word.trim_start_matches('(').starts_with(|c: char| c.is_ascii_digit());
    let texts = [&message.title].into_iter().chain(&message.lines);
    // The state machine truncates long lines, so compare only the part that it stores.
    let words = texts.flat_map(|it| truncate_text(it, MAX_LINE_BYTES).split(' '));
    let mut follows_figure = false;
    words.filter(move |word| {
        !(std::mem::replace(&mut follows_figure, is_figure(word)) || is_figure(word))
    })
}

fn update_timers<'a>(
    timers: &mut BTreeMap<Symptom, ClockReading>,
    symptoms: impl Iterator<Item = &'a Symptom>,
    now: ClockReading,
) {
    *timers = symptoms.map(|it| (it.clone(), timers.get(it).copied().unwrap_or(now))).collect();
}

impl AlertDecider {
    /// Creates a decider that escalates an unanswered approval request after `escalate_after_ms`.
    pub fn new(escalate_after_ms: u64) -> Self {
        let (tenure, appeared, vanished, outdated, voters) = Default::default();
        Self { escalate_after_ms, tenure, appeared, vanished, outdated, voters }
    }

    /// Returns the commands that open, update, escalate or resolve alerts, and that add or remove
    /// receivers.
    pub fn decide(
        &mut self,
        view: &LeaderView<'_>,
        summaries: &HealthSummarizer,
        members: &AlertInfoByCoordinator,
    ) -> LeaderDecision {
        let (mut decision, has_heard_all) =
            (LeaderDecision::default(), self.tenure.is_warmed_up(view));
        if view.state.feature_level() < ALERTS_LEVEL {
            return decision;
        }
        sync_receivers(view, members, &mut decision);
        let since = view.state.subscriptions().values().map(|it| it.since).min();
        let Some(since) = since.filter(|_| has_heard_all) else { return decision };
        let active: BTreeSet<_> = view.state.alerts().values().flat_map(|it| &it.active).collect();
        let mut scan = SymptomScan::collect(view, summaries, members, since, &active);
        scan.check_coordinator_redundancy(&self.voters);
        scan.present.retain(|it, _| it.kind.required_feature_level() <= view.state.feature_level());
        self.outdated.retain(|id, _| view.state.alerts().contains_key(id));
        let new = scan.present.keys().filter(|it| !active.contains(it));
        update_timers(&mut self.appeared, new, view.now);
        let absent = active.iter().copied().filter(|it| scan.is_absent(it));
        update_timers(&mut self.vanished, absent, view.now);
        for (id, alert) in view.state.alerts() {
            self.update_alert(&scan, *id, alert, &mut decision);
        }
        if view.state.alerts().len() < MAX_ALERTS {
            self.open_alerts(&scan, &mut decision);
        }
        decision
    }

    fn open_alerts(&self, scan: &SymptomScan<'_>, decision: &mut LeaderDecision) {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (symptom, since) in &self.appeared {
            let age_ms = scan.view.now.since(*since).as_ms();
            groups.entry(group_of(symptom.kind)).or_default().push((symptom, age_ms));
        }
        for (kind, group) in groups {
            let delay = open_delay_ms(kind);
            let is_complete = group.iter().all(|(_, age)| *age >= delay);
            if !is_complete && group.iter().all(|(_, age)| *age < GROUPING_DELAY_FACTOR * delay) {
                continue;
            }
            let lasting = group.into_iter().filter(|(_, age)| *age >= delay);
            let symptoms: Vec<_> = lasting.map(|(it, _)| it.clone()).take(MAX_SYMPTOMS).collect();
            let (severity, message) = (scan.severity(&symptoms), scan.describe(&symptoms));
            let text = format!("{}; opening an alert", message.title);
            decision.propose(
                StateCommand::Alert(AlertCommand::Open { symptoms, severity, message }),
                text,
            );
        }
    }

    fn update_alert(
        &mut self,
        scan: &SymptomScan<'_>,
        id: Revision,
        alert: &Alert,
        decision: &mut LeaderDecision,
    ) {
        let LeaderView { now, wall, .. } = *scan.view;
        let is_gone = |it: &&Symptom| {
            self.vanished
                .get(*it)
                .is_some_and(|since| now.since(*since).as_ms() >= clear_delay_ms(it.kind))
        };
        let symptoms: Vec<_> = alert.active.iter().filter(is_gone).cloned().collect();
        if !symptoms.is_empty() {
            let message = scan.describe_resolved(alert);
            let text = match alert.active.len() - symptoms.len() {
                0 => format!("{}; resolving alert {id}", message.title),
                left => format!(
                    "some symptoms of alert {id} are gone; keeping it open for {left} others"
                ),
            };
            return decision
                .propose(StateCommand::Alert(AlertCommand::Clear { id, symptoms, message }), text);
        }
        let present = alert.active.iter().filter(|it| scan.present.contains_key(*it));
        let present: Vec<_> = present.cloned().collect();
        // A symptom that is about to be cleared, or whose state is unknown, must not change the
        // alert's text.
        let is_partial = present.len() < alert.active.len();
        if is_partial && (present.is_empty() || alert.last.severity >= scan.severity(&present)) {
            self.outdated.remove(&id);
            return;
        }
        let (last, mut message) = (&alert.last, scan.describe(&present));
        let open_ms = wall.0.saturating_sub(last.opened_at.0);
        let is_ignored = matches!(last.kind, AlertKind::Approval | AlertKind::NoSpareNode)
            && open_ms >= self.escalate_after_ms;
        let severity = if is_ignored { AlertSeverity::Critical } else { scan.severity(&present) };
        if is_ignored && last.kind == AlertKind::Approval {
            message.title =
                format!("unanswered for {}: {}", wording::format_duration(open_ms), message.title);
        }
        if severity == AlertSeverity::Critical && last.severity < severity {
            let text = format!("{}; escalating alert {id}", message.title);
            return decision
                .propose(StateCommand::Alert(AlertCommand::Escalate { id, message }), text);
        }
        let is_same = severity == last.severity
            && words_without_numbers(&message).eq(words_without_numbers(&last.message));
        if is_same || scan.view.state.feature_level() < OPEN_PROBLEMS_LEVEL {
            self.outdated.remove(&id);
            return;
        }
        let outdated_ms = now.since(*self.outdated.entry(id).or_insert(now)).as_ms();
        let (least_ms, most_ms) = UPDATE_BACKOFF_MS;
        let pause_ms = (least_ms << last.update_count.unwrap_or(0).min(16)).min(most_ms);
        let is_due = severity != last.severity || wall.0.saturating_sub(last.at.0) >= pause_ms;
        if is_due && outdated_ms >= least_ms {
            let text = format!("{}; updating alert {id}", message.title);
            decision
                .propose(StateCommand::Alert(AlertCommand::Update { id, severity, message }), text);
        }
    }
}

/// Subscribes and unsubscribes alert receivers to match the coordinators' configuration files. The
/// files change one at a time, so a receiver keeps its queue while any coordinator may still list
/// it.
fn sync_receivers(
    view: &LeaderView<'_>,
    members: &AlertInfoByCoordinator,
    decision: &mut LeaderDecision,
) {
    let named: BTreeSet<_> = members.values().flatten().flat_map(|it| &it.receivers).collect();
    let stored = view.state.subscriptions();
    for receiver in named.iter().filter(|it| !stored.contains_key(**it)) {
        let command = AlertCommand::Subscribe { receiver: (*receiver).clone() };
        let text = format!(
            "a coordinator's configuration file lists the new receiver {receiver}; queueing \
             alerts for it"
        );
        decision.propose(StateCommand::Alert(command), text);
    }
    let all_answer = !members.is_empty() && members.values().all(Option::is_some);
    for receiver in stored.keys().filter(|it| all_answer && !named.contains(it)) {
        let command = AlertCommand::Unsubscribe { receiver: receiver.clone() };
        let text = format!(
            "no coordinator's configuration file lists the receiver {receiver}; removing its \
             alert queue"
        );
        decision.propose(StateCommand::Alert(command), text);
    }
}

#[cfg(test)]
impl AlertDecider {
    /// The symptoms that have not lasted for their delay yet.
    pub(crate) fn coming(&self) -> impl Iterator<Item = &Symptom> {
        self.appeared.keys()
    }
}

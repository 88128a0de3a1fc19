//! Writes the titles and bodies of alerts. Each title must make sense alone, because a pager may
//! show nothing else.

use std::collections::{BTreeMap, BTreeSet};

use super::symptoms::{SymptomScan, approval_symptom};
use crate::alert::{AlertKind, AlertMessage, MAX_LISTED_SERVICES, MAX_NOTIFICATION_LINES, Symptom};
use crate::decide::summary::{InstanceState, ServiceSummary, WriteAvailability};
use crate::id::{InstanceName, Locality};
use crate::spec::EngineKind;
use crate::state::alerts::Alert;
use crate::state::role::row::RoleOperation;

/// Formats a duration, rounding up because some durations are upper bounds on data loss.
pub(super) fn format_duration(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{ms} ms"),
        10_000..600_000 => format!("{} s", ms.div_ceil(1_000)),
        _ => format!("{} min", ms.div_ceil(60_000)),
    }
}

pub(super) fn describe_failover(
    summary: &ServiceSummary,
    (from, to): (&InstanceName, &InstanceName),
    row: &RoleOperation,
    (is_drill, is_unproven): (bool, bool),
) -> String {
    let cause = match (is_drill, row.is_automatic()) {
        (true, _) => " in a drill".to_owned(),
        (false, true) => String::new(),
        (false, false) => format!(" at the request of {} ({})", row.by, row.reason),
    };
    let writes = match summary.writes {
        WriteAvailability::Ok => "takes writes",
        WriteAvailability::Follows => "follows an outside primary",
        WriteAvailability::Down => "takes no writes",
        WriteAvailability::Unknown => "may take no writes",
    };
    let (unit, units) = match summary.engine {
        EngineKind::Postgres => ("commit", "Commits"),
        EngineKind::Driver | EngineKind::Exec => ("write", "Writes"),
    };
    let loss = match row.loss.ms {
        Some(0) => format!("No acknowledged {unit} is lost"),
        Some(ms) => format!("Up to {} of {unit}s may be lost", format_duration(ms)),
        None => format!("{units} may be lost, with no known bound"),
    };
    let risk = match is_unproven {
        true => format!(". Nothing proves that {from} has stopped: check its host"),
        false => String::new(),
    };
    let outcome = match from == to {
        true => format!("kept {to} as its primary after a failover attempt"),
        false => format!("failed over from {from} to {to}"),
    };
    format!("{} {outcome}{cause}, and {writes}. {loss}{risk}", summary.service)
}

/// Formats a number of symptoms of one kind, such as "3 failovers".
fn format_count(kind: AlertKind, count: usize) -> String {
    let (noun, rest) = match kind {
        AlertKind::Outage => ("service", " without writes"),
        AlertKind::Failover => ("failover", ""),
        AlertKind::RepeatedFailure => ("service", " with repeated outages"),
        AlertKind::WritesUnknown => ("service", " that may take no writes"),
        AlertKind::Approval => ("approval request", ""),
        AlertKind::DrillFailed => ("failed drill", ""),
        AlertKind::Lag => ("replication lag", " above the RPO"),
        AlertKind::Archive => ("incomplete WAL archive", ""),
        AlertKind::Certificate => ("expiring certificate", ""),
        AlertKind::Unprotected => ("service", " with unprotected commits"),
        AlertKind::ClientsRefused => ("service", " with refused clients"),
        AlertKind::Backup => ("problem", " with backups"),
        AlertKind::Degraded => ("lasting problem", ""),
        AlertKind::NoQuorum | AlertKind::Test | AlertKind::NoSpareNode => {
            ("coordinator problem", "")
        }
    };
    format!("{count} {noun}{}{rest}", if count == 1 { "" } else { "s" })
}

fn limited_lines<T>(all: &[T], line: impl Fn(&T) -> String) -> Vec<String> {
    let mut lines: Vec<_> = all.iter().take(MAX_NOTIFICATION_LINES - 1).map(line).collect();
    if all.len() > lines.len() {
        lines.push(format!("And {} more: regent status", all.len() - lines.len()));
    }
    lines
}

impl SymptomScan<'_> {
    /// Returns the alert message for `symptoms`, which are currently present, in the given order.
    pub fn describe(&self, symptoms: &[Symptom]) -> AlertMessage {
        let state = self.view.state;
        let subjects: BTreeSet<_> = symptoms.iter().map(|it| it.subject.as_str()).collect();
        let is_service =
            |it: &&str| state.services().contains_key(*it) || state.pairs().contains_key(*it);
        let services = subjects
            .iter()
            .copied()
            .filter(is_service)
            .take(MAX_LISTED_SERVICES)
            .map(Into::into)
            .collect();
        let signs: Vec<_> = symptoms.iter().filter_map(|it| self.present.get(it)).collect();
        let mut lines = limited_lines(&signs, |it| {
            format!("{}. Next: {}", it.description.trim_end_matches('.'), it.next_step)
        });
        if let (1, Some(first)) = (subjects.len(), signs.first()) {
            lines[0] = format!("Next: {}", first.next_step);
            return AlertMessage { title: first.description.clone(), lines, services };
        }
        let kinds = symptoms.chunk_by(|one, next| one.kind == next.kind);
        let mut counts =
            Vec::from_iter(kinds.map(|it| format_count(it[0].kind, it.len()))).join(", ");
        if symptoms
            .iter()
            .any(|it| it.kind == AlertKind::Outage && self.awaiting_approval.contains(&it.subject))
        {
            counts.push_str("; failovers NEED APPROVAL");
        }
        let title = match self.unreachable_area(symptoms) {
            Some(area) => format!("{area} does not answer: {counts}"),
            None => counts,
        };
        AlertMessage { title, lines, services }
    }

    /// The message for an alert whose symptoms are gone.
    pub fn describe_resolved(&self, alert: &Alert) -> AlertMessage {
        let all: Vec<_> = alert.cleared.iter().chain(&alert.active).collect();
        let was = &alert.last.message.title;
        let open = format_duration(self.view.wall.0.saturating_sub(alert.last.opened_at.0));
        let (title, lines) = match all[..] {
            [one] => (
                self.describe_cleared_symptom(one),
                vec![format!("The alert was open for {open}: {was}")],
            ),
            _ => (
                format!("over after {open}: {was}"),
                limited_lines(&all, |it| self.describe_cleared_symptom(it)),
            ),
        };
        AlertMessage { title, lines, services: Vec::new() }
    }

    fn describe_cleared_symptom(&self, symptom: &Symptom) -> String {
        let (name, part) = (&symptom.subject, &symptom.part);
        let summary = self.summaries.get(name);
        match symptom.kind {
            AlertKind::Approval => {
                let request =
                    self.view.state.approval_requests().find(|it| approval_symptom(it) == *symptom);
                match request.as_ref().and_then(|it| it.approval.answer.as_ref()) {
                    Some(it) if it.granted => {
                        format!("{name}: {} approved the request: {}", it.by, it.reason)
                    }
                    Some(it) => format!("{name}: {} denied the request: {}", it.by, it.reason),
                    None => format!("{name}: the approval request is closed"),
                }
            }
            AlertKind::Certificate if part.is_empty() => {
                format!("{name}: no certificate expires soon")
            }
            AlertKind::NoSpareNode => {
                "the cluster can tolerate the loss of a coordinator again".to_owned()
            }
            _ if summary.is_none() => format!("{name} is no longer declared"),
            AlertKind::Certificate => format!("{name}: no certificate of {part} expires soon"),
            AlertKind::Unprotected
            | AlertKind::ClientsRefused
            | AlertKind::Backup
            | AlertKind::Degraded => {
                format!("{name}: the problem {part} is over")
            }
            AlertKind::RepeatedFailure => {
                format!("{name} has had fewer than 3 outages in the last hour")
            }
            AlertKind::DrillFailed => format!(
                "{name}: the latest drill on record did not fail, so \
                the alert is closed"
            ),
            AlertKind::Lag => format!("{name}: region {part} no longer exceeds the RPO"),
            AlertKind::Archive => format!("{name}: no instance reports a fault of the WAL archive"),
            AlertKind::Failover => {
                let (old, id) =
                    (self.describe_old_primary(symptom), symptom.operation.unwrap_or_default());
                let old = old.unwrap_or_else(|| "the failover is over".to_owned());
                format!("{name}: {old}. See `regent report {id}`")
            }
            _ => match summary
                .filter(|it| it.writes == WriteAvailability::Ok)
                .and_then(|it| it.primary.as_ref())
            {
                Some(primary) => format!("{name} takes writes again, on {primary}"),
                None => format!("{name} took writes again, but has a new problem"),
            },
        }
    }

    fn describe_old_primary(&self, failover: &Symptom) -> Option<String> {
        let summary = self.summaries.get(&failover.subject)?;
        let key = (summary.service.clone(), failover.operation?);
        let row = self.view.state.operations().get(&key)?;
        let old = row.from.as_ref().filter(|_| row.from != row.to)?;
        let state = match summary.instances.iter().find(|it| it.name == *old) {
            None => "has been removed",
            Some(_) if summary.primary.as_ref() == Some(old) => "is the primary again",
            Some(_) => "has rejoined as a standby",
        };
        Some(format!("the old primary {old} {state}"))
    }

    /// Returns the largest region, zone or host in which no agent reports, and in which every
    /// affected service has an instance.
    fn unreachable_area(&self, symptoms: &[Symptom]) -> Option<String> {
        use AlertKind::{Approval, Failover, Lag, Outage};
        symptoms.first().filter(|it| matches!(it.kind, Outage | Failover | Approval | Lag))?;
        let levels: [fn(&Locality) -> Option<String>; 3] = [
            |it| (!it.region.is_empty()).then(|| format!("region {}", it.region)),
            |it| (!it.zone.is_empty()).then(|| format!("zone {}", it.zone)),
            |it| (!it.host.is_empty()).then(|| format!("host {}", it.host)),
        ];
        levels.into_iter().find_map(|area_of| {
            let mut areas = BTreeMap::<_, (bool, BTreeSet<_>)>::new();
            for (service, summary) in &self.summaries {
                for one in &summary.instances {
                    let (reports, services) = areas.entry(area_of(&one.locality)).or_default();
                    *reports |= one.state != InstanceState::Silent;
                    services.insert(service);
                }
            }
            areas.into_iter().find_map(|(area, (reports, services))| {
                area.filter(|_| {
                    !reports && symptoms.iter().all(|it| services.contains(&it.subject))
                })
            })
        })
    }
}

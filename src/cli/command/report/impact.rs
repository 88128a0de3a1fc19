//! Computes the cost of an operation (write downtime and lost commits), and compares it with the
//! RTO and RPO targets. A value that was not measured is `None`, never 0.

use regent_cli_base::page::{KeyFigure, StatusColor, format_duration, pluralize};
use regent_core::role::CompletenessProof;
use regent_rpc::convert::string_enums::{Cause, OperationKind, Phase, WriteAvailability};
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::sources::ReportSources;
use crate::render::role::is_role_change;

/// A recorded write outage, together with the RTO and RPO targets of its service.
#[derive(Clone, Copy)]
pub struct Outage<'a> {
    pub service: &'a str,
    pub row: &'a v1::recovery::Outage,
    pub time: v1::TimeSpan,
    targets: v1::RecoveryTargets,
}

impl Outage<'_> {
    pub fn length_ms(&self) -> u64 {
        self.time.until_ms.saturating_sub(self.time.from_ms)
    }

    /// Returns the time taken to detect the failure. `None` if an operator caused the outage, or if
    /// its real start is unknown.
    pub fn detect_ms(&self) -> Option<u64> {
        let is_asked = matches!(self.row.cause(), Cause::Switchover | Cause::Operator);
        (!is_asked && self.row.detect_ms > 0).then_some(self.row.detect_ms)
    }

    /// True if the outage began earlier than recorded. A newly elected Raft leader has never seen a
    /// healthy report from the primary, so it records the outage only from the detection.
    fn is_start_unknown(&self) -> bool {
        self.row.detect_ms == 0
            && !matches!(self.row.cause(), Cause::Switchover | Cause::Operator | Cause::Drill)
    }

    /// Returns whether the outage met the RTO target, or `None` if there is no target or the answer
    /// is unknown. As in `regent slo report`, time in a maintenance window is excluded.
    fn is_rto_met(&self) -> Option<bool> {
        let is_met = self.length_ms().saturating_sub(self.row.planned_ms) <= self.targets.rto_ms?;
        // If the start is unknown, the length is only a lower bound, which can prove a miss but not
        // a success.
        (!is_met || !self.is_start_unknown()).then_some(is_met)
    }

    pub fn as_json(&self) -> Value {
        json!({
            "service": self.service,
            "from_ms": self.time.from_ms,
            "until_ms": self.time.until_ms,
            "planned_ms": self.row.planned_ms,
            "cause": self.row.cause,
            "operation": (self.row.operation > 0).then_some(self.row.operation),
            "missed": self.row.missed,
        })
    }
}

/// The downtime and data loss of one operation.
pub struct OperationImpact<'a> {
    sources: &'a ReportSources,
    /// The outages that overlap the outage ended by this operation or, if it ended none, the
    /// operation itself.
    pub outages: Vec<Outage<'a>>,
    /// The outage that the operation ended, or else the longest one.
    pub main_outage: Option<Outage<'a>>,
    pub downtime_ms: Option<u64>,
    /// True if the Raft log has made an instance the new primary, so that the safety proofs and the
    /// loss bound are final.
    pub is_granted: bool,
    loss_bound: v1::Loss,
    targets: v1::RecoveryTargets,
}

fn targets_of(recovery: &v1::Recovery) -> v1::RecoveryTargets {
    recovery.targets.and_then(|tier| tier.recovery).unwrap_or_default()
}

impl<'a> OperationImpact<'a> {
    pub fn of(sources: &'a ReportSources) -> Self {
        let row = &sources.operation;
        let mut outages = Vec::new();
        for recovery in &sources.recoveries {
            let (service, targets) = (recovery.service.as_str(), targets_of(recovery));
            let all = recovery.outages.iter();
            outages.extend(all.map(|row| Outage {
                service,
                row,
                time: row.time.unwrap_or_default(),
                targets,
            }));
        }
        let own = outages.iter().copied().find(|it| it.row.operation == row.id);
        // An outage that begins while the standbys rejoin the new primary is a separate incident.
        let end = row
            .history
            .iter()
            .find(|stage| stage.phase() == Phase::Repair)
            .or(sources.final_phase());
        let (from_ms, until_ms) = match own {
            Some(own) => (own.time.from_ms, own.time.until_ms),
            None => (sources.began_at_ms(), end.map_or(u64::MAX, |stage| stage.at_ms)),
        };
        outages
            .retain(|it| from_ms > 0 && it.time.until_ms >= from_ms && it.time.from_ms <= until_ms);
        let main_outage = own.or(outages.iter().copied().max_by_key(Outage::length_ms));
        let targets = match &sources.recoveries[..] {
            [only] => targets_of(only),
            _ => main_outage.map(|it| it.targets).unwrap_or_default(),
        };
        let is_granted = is_role_change(row) && !row.complete.is_empty();
        let loss_bound = row.loss.filter(|_| is_granted).unwrap_or_default();
        let downtime_ms = main_outage.map(|it| it.length_ms()).or(row.outage_ms);
        Self { sources, outages, main_outage, downtime_ms, is_granted, loss_bound, targets }
    }

    fn is_rto_met(&self) -> Option<bool> {
        self.main_outage?.is_rto_met()
    }

    /// Returns whether the loss bound meets the RPO target, or `None` without a target or a new
    /// primary. The measured loss cannot be compared, because it is a number of transactions and
    /// the target is a time.
    fn is_rpo_met(&self) -> Option<bool> {
        let target = self.targets.rpo_ms.filter(|_| self.is_granted)?;
        Some(self.loss_bound.ms.is_some_and(|ms| ms <= target))
    }

    pub fn has_missed_target(&self) -> bool {
        [self.is_rto_met(), self.is_rpo_met()].contains(&Some(false))
            || self.outages.iter().any(|it| !it.row.missed.is_empty())
    }

    /// Returns the number of transactions that rewinds discarded, and whether that number is exact.
    /// The counts of different instances overlap, so the largest is used. It is exact only if the
    /// old primary reported a complete count, because it may have had more WAL than any standby.
    fn discarded_transactions(&self) -> Option<(u64, bool)> {
        let row = &self.sources.operation;
        let all = row.measured_losses.iter();
        let mut all = all.filter_map(|it| Some((&it.instance, it.discarded.as_ref()?)));
        let most = all.clone().map(|(_, it)| it.count).max()?;
        let is_exact = all.any(|(instance, it)| *instance == row.from && !it.partial);
        (is_exact || most > 0).then_some((most, is_exact))
    }

    fn discarded_text(&self) -> Option<String> {
        let (most, is_exact) = self.discarded_transactions()?;
        Some(format!(
            "{}{}",
            if is_exact { "" } else { "at least " },
            pluralize(most, "transaction")
        ))
    }

    /// True if the new primary has all the WAL of the old one, so that no rewind will discard
    /// anything.
    fn has_all_wal(&self) -> bool {
        let proofs = [
            CompletenessProof::HoldsResign,
            CompletenessProof::LastHolder,
            CompletenessProof::NoData,
        ];
        proofs.iter().any(|proof| proof.as_str() == self.sources.operation.complete)
    }

    /// Explains why no downtime figure is available, both as a short label and as a sentence.
    fn missing_downtime_reason(&self) -> (&'static str, &'static str) {
        let ReportSources { operation, recoveries, health, .. } = self.sources;
        if recoveries.is_empty() {
            ("unknown", "The time without writes is unknown.")
        } else if !operation.over
            || health.as_ref().is_some_and(|it| it.writes() != Some(WriteAvailability::Ok))
        {
            (
                "not yet measured",
                "The time without writes is not yet measured: Regent records an outage when it is over.",
            )
        } else if self.is_granted {
            ("not recorded", "Regent has no record of the time without writes.")
        } else {
            ("none recorded", "Regent has no record of an outage during this operation.")
        }
    }

    pub fn key_figures(&self) -> Vec<KeyFigure> {
        let row = &self.sources.operation;
        let time = |ms: Option<u64>| {
            ms.map_or(self.missing_downtime_reason().0.to_owned(), format_duration)
        };
        let judged = |name, value: String, label, target, is_met| {
            let figure = KeyFigure::new(name, value, "the target is unknown");
            let is_known = self.sources.recoveries.len() == 1 || self.main_outage.is_some();
            if is_known { figure.with_target(label, target, is_met) } else { figure }
        };
        let mut all = Vec::new();
        let detect_ms = self.main_outage.and_then(|it| it.detect_ms());
        if row.kind() == OperationKind::Failover
            && (detect_ms.is_some() || self.main_outage.is_none())
        {
            let note = "measured from the primary's last healthy report";
            all.push(KeyFigure::new("Time to detect", time(detect_ms), note));
        } else if self.main_outage.is_some_and(|it| it.is_start_unknown()) {
            all.push(KeyFigure::new(
                "Time to detect",
                "unknown".to_owned(),
                "the leading coordinator changed",
            ));
        }
        let name =
            if is_role_change(row) { "Time without writes" } else { "Longest time without writes" };
        all.push(judged(
            name,
            time(self.downtime_ms),
            "RTO",
            self.targets.rto_ms,
            self.is_rto_met(),
        ));
        if !self.is_granted {
            return all;
        }
        let bound = self.loss_bound.ms.map_or("no bound".to_owned(), format_duration);
        all.push(judged("Loss bound", bound, "RPO", self.targets.rpo_ms, self.is_rpo_met()));
        let is_lossless = self.loss_bound.ms == Some(0);
        let is_zero = self.discarded_transactions() == Some((0, true));
        let (value, note) = match self.discarded_text() {
            Some(text) if is_lossless && !is_zero => {
                (text, "none was confirmed by the synchronous standbys")
            }
            Some(text) => (text, "counted by the rewind"),
            None if self.has_all_wal() => ("no rewind".to_owned(), "the primary has the whole WAL"),
            None => ("not yet measured".to_owned(), "counted if the old primary is rewound"),
        };
        let tone = if is_lossless || is_zero { StatusColor::Plain } else { StatusColor::Warn };
        all.push(KeyFigure { tone, ..KeyFigure::new("Measured loss", value, note) });
        all
    }

    /// Returns the sentences of the report's summary that describe the write downtime.
    pub fn downtime_sentences(&self) -> Vec<String> {
        let Some(down) = self.downtime_ms.map(format_duration) else {
            return vec![self.missing_downtime_reason().1.to_owned()];
        };
        let target = match self.is_rto_met().zip(self.targets.rto_ms.map(format_duration)) {
            Some((true, target)) => format!(", which meets the RTO target of {target}"),
            Some((false, target)) => format!(", which misses the RTO target of {target}"),
            None => String::new(),
        };
        let mut all = vec![match self.main_outage {
            Some(it) if it.row.operation != self.sources.operation.id => {
                format!(
                    "In the longest outage at that time, {} took no writes for {down}{target}.",
                    it.service
                )
            }
            _ => format!("The service took no writes for {down}{target}."),
        }];
        if self.main_outage.is_some_and(|it| it.is_start_unknown()) {
            let why = "A newly elected leading coordinator measured this only from its detection \
                of the failure, not from the failure itself, so the outage was longer.";
            all.push(why.to_owned());
        }
        if let Some(planned_ms @ 1..) = self.main_outage.map(|it| it.row.planned_ms) {
            all.push(format!("Of that, {} was planned maintenance.", format_duration(planned_ms)));
        }
        if self.outages.len() > 1 && self.sources.recoveries.len() == 1 {
            let sum = format_duration(self.outages.iter().map(Outage::length_ms).sum());
            all.push(format!("The {} outages listed below add up to {sum}.", self.outages.len()));
        }
        all
    }

    /// Returns the sentences of the report's summary that describe the data loss of a promotion.
    pub fn data_loss_sentences(&self) -> Vec<String> {
        let bound = match self.loss_bound.ms {
            Some(0) => return vec!["No acknowledged write was lost.".to_owned()],
            Some(ms) => {
                format!("Up to {} of acknowledged writes were at risk", format_duration(ms))
            }
            None => "The possible loss of acknowledged writes had no known limit".to_owned(),
        };
        let missed = self.targets.rpo_ms.filter(|_| self.is_rpo_met() == Some(false));
        let missed =
            missed.map(|ms| format!(", which misses the RPO target of {}", format_duration(ms)));
        let measured = self.discarded_text().unwrap_or("not yet measured".to_owned());
        vec![
            format!("{bound}{}.", missed.unwrap_or_default()),
            format!("The actual loss is {measured}."),
        ]
    }

    pub fn as_json(&self) -> Value {
        let (discarded_count, is_exact) = self.discarded_transactions().unzip();
        json!({
            "time_to_detect_ms": self.main_outage.and_then(|it| it.detect_ms()),
            "time_without_writes_ms": self.downtime_ms,
            "loss_bound_ms": self.loss_bound.ms,
            "loss_estimate_bytes": self.loss_bound.bytes,
            "discarded_transactions": discarded_count,
            "discarded_exact": is_exact,
            "rto_target_ms": self.targets.rto_ms,
            "rto_met": self.is_rto_met(),
            "rpo_target_ms": self.targets.rpo_ms,
            "rpo_met": self.is_rpo_met(),
        })
    }
}

//! Converts health summaries and measured data losses to protobuf.

use regent_core::decide::forecast::NextFailover;
use regent_core::decide::summary::{
    DataLossExposure, HealthProblem, InstanceSummary, ServiceSummary, StandbyReceiveLag,
};
use regent_core::id::{Revision, ServiceName};
use regent_core::state::ReplicatedState;
use regent_core::state::recovery::MeasuredDataLoss;
use regent_core::time::WallMs;

use super::common::locality_to_proto;
use super::logical_slots::slot_check_to_proto;
use super::observe::{discarded_to_proto, restorable_ranges_to_proto};
use super::reason::reason_to_proto;
use super::string_enums::ExposureKind;
use crate::pb::v1;
use crate::pb::v1::service_health as wire;

/// Converts a service's health summary that was computed at `now`.
pub fn summary_to_proto(summary: &ServiceSummary, now: WallMs) -> v1::ServiceHealth {
    let instance = |it: &InstanceSummary| wire::Instance {
        name: it.name.to_string(),
        locality: Some(locality_to_proto(&it.locality)),
        sync: it.is_sync,
        state: it.state.as_str().to_owned(),
        replicates: it.state.is_working_standby(),
        report_age_ms: it.report_age_ms,
        lag: it.lag.map(lag_to_proto),
        replay_bytes: it.replay_bytes,
        logical_slots: it.logical_slots.as_ref().map(slot_check_to_proto),
        stop: it.stop_check.as_str().to_owned(),
        stop_why: reason_to_proto(&it.stop_check.reason()),
        old_primary: it.is_old_primary,
        relay: it.relay.as_ref().map(ToString::to_string).unwrap_or_default(),
        agent_version: it.versions.as_ref().map(|it| it.agent.clone()),
        fencer_version: it.versions.as_ref().map(|it| it.fencer.clone()),
        bundle: it.ca_bundle_hash.map(|hash| format!("{hash:016x}")).unwrap_or_default(),
    };
    let problem = |it: &HealthProblem| wire::Problem {
        severity: it.severity.as_str().to_owned(),
        what: reason_to_proto(&it.what),
        next: reason_to_proto(&it.next),
        code: it.code.as_str().to_owned(),
        instance: it.instance.as_ref().map(ToString::to_string).unwrap_or_default(),
        operation: it.operation.map(|id| id.0),
        since_ms: it.since.map(|at| at.0),
        planned: it.is_planned,
        minor: it.is_minor,
        runbook: it.code.runbook_section().to_owned(),
    };
    let region = |(name, lag): (&String, &Option<StandbyReceiveLag>)| wire::Region {
        name: name.clone(),
        lag: lag.map(lag_to_proto),
    };
    v1::ServiceHealth {
        service: summary.service.to_string(),
        engine: summary.engine.word().to_owned(),
        at_ms: now.0,
        writes: summary.writes.as_str().to_owned(),
        since_ms: summary.since.0,
        since_exact: summary.is_since_exact,
        severity: summary.severity().as_str().to_owned(),
        primary: summary.primary.as_ref().map(ToString::to_string).unwrap_or_default(),
        instances: summary.instances.iter().map(instance).collect(),
        regions: summary.regions.iter().map(region).collect(),
        primary_loss: Some(exposure_to_proto(summary.primary_loss)),
        region_loss: Some(exposure_to_proto(summary.region_loss)),
        restorable: summary.restorable.as_ref().map(restorable_ranges_to_proto),
        problems: summary.problems.iter().map(problem).collect(),
        next_failover: None,
    }
}

/// The forecast for the loss of the primary's host.
pub fn failover_forecast_to_proto(
    NextFailover { forecast, description, check_age_ms }: &NextFailover,
) -> wire::NextFailover {
    wire::NextFailover {
        what: reason_to_proto(description),
        outcome: forecast.role_outcome.as_str().to_owned(),
        candidates: forecast.possible_primaries().map(ToString::to_string).collect(),
        loss_ms: forecast.loss.ms,
        takes_writes: forecast.accepts_writes_unattended() && forecast.doubt.is_none(),
        replay_ms: forecast.replay.as_ref().map_or(0, |(_, ms)| *ms),
        checked_ms: *check_age_ms,
        logical_slots: forecast.logical_slots.as_ref().map(slot_check_to_proto),
    }
}

fn lag_to_proto(lag: StandbyReceiveLag) -> wire::Lag {
    wire::Lag { ms: lag.ms, bytes: lag.bytes, lower_bound: lag.is_lower_bound }
}

fn exposure_to_proto(exposure: DataLossExposure) -> wire::Exposure {
    let (kind, lag) = match exposure {
        DataLossExposure::Nothing => (ExposureKind::Nothing, None),
        DataLossExposure::About(lag) => (ExposureKind::About, Some(lag_to_proto(lag))),
        DataLossExposure::Unknown => (ExposureKind::Unknown, None),
        DataLossExposure::NoStandby => (ExposureKind::NoStandby, None),
    };
    wire::Exposure { kind: kind.into(), lag }
}

/// Returns the data losses that were measured when instances were rewound after `operation`.
pub fn data_losses_to_proto(
    state: &ReplicatedState,
    service: &ServiceName,
    operation: Revision,
) -> Vec<v1::MeasuredLoss> {
    let out = |it: &MeasuredDataLoss| v1::MeasuredLoss {
        instance: it.instance.to_string(),
        discarded: Some(discarded_to_proto(&it.discarded)),
    };
    let all = state.measured_losses(service).iter();
    all.filter(|it| it.operation == Some(operation)).map(out).collect()
}

//! Checks whether a service is healthy enough for a voluntary change, such as a planned switchover
//! or a drill. The checks combine the replicated state with the agents' latest reports, and most
//! return the reason when they fail.

use std::collections::BTreeSet;

use super::facts::is_report_fresh;
use super::view::LeaderView;
use crate::id::{InstanceName, Revision, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
use crate::role::observe::{InstanceStatusReport, LoginProbeResult, ServerRunState};
use crate::role::{Lsn, Position, WalFlushWatermark};
use crate::spec::{ReplicationMode, ServiceSpec};
use crate::state::role::announcement;
use crate::state::role::grant_checks::check_promotable;
use crate::state::role::row::ServiceRole;
use crate::time::{ClockReading, Micros};

/// Time within which a new Raft leader receives a report from every live agent. Before that, it
/// could mistake a healthy instance for an unresponsive one.
const LEADER_WARMUP: Micros = Micros::from_ms(2_000);
/// Instance conditions that never block a role change.
const HARMLESS_CONDITIONS: [ConditionKind; 22] = [
    ConditionKind::SlotLeftBehind,
    ConditionKind::CatalogDiffers,
    ConditionKind::PeerUnreachable,
    ConditionKind::BackupDamaged,
    ConditionKind::ArchiveUnreadable,
    ConditionKind::ArchiveForeign,
    ConditionKind::DatabaseReadOnly,
    ConditionKind::DataDiffers,
    ConditionKind::DiscardedData,
    ConditionKind::ArchiveGap,
    ConditionKind::WraparoundNear,
    ConditionKind::CertificateNotLoaded,
    ConditionKind::HostDiffers,
    ConditionKind::SettingOverridden,
    ConditionKind::LoginsSlow,
    ConditionKind::ForeignStream,
    ConditionKind::SlotFillsDisk,
    ConditionKind::SettingIgnored,
    ConditionKind::ArchiveFails,
    ConditionKind::ReplayDelayed,
    ConditionKind::CertificateExpires,
    ConditionKind::RestartPending,
];

/// The term in which this coordinator is the Raft leader, and when that leadership was first
/// noticed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaderTenure(Option<(u64, ClockReading)>);

impl LeaderTenure {
    /// True if this coordinator has been the Raft leader long enough to treat a missing report as
    /// an unresponsive agent.
    pub fn is_warmed_up(&mut self, view: &LeaderView<'_>) -> bool {
        if self.0.map(|(term, _)| term) != view.term {
            self.0 = view.term.map(|term| (term, view.now));
        }
        self.0.is_some_and(|(_, since)| view.now.since(since) >= LEADER_WARMUP)
    }
}

/// A point-in-time view of a service that has a primary, with methods that check its health.
#[derive(Clone, Copy)]
pub(super) struct ServiceHealth<'v> {
    pub view: &'v LeaderView<'v>,
    pub spec: &'v ServiceSpec,
    pub role: &'v ServiceRole,
    pub primary: &'v InstanceName,
}

impl<'v> ServiceHealth<'v> {
    pub fn of(view: &'v LeaderView<'v>, name: &ServiceName) -> Result<Self, Reason> {
        let service = view.state.services().get(name).ok_or(reason!(service_undeclared))?;
        if service.quarantine.is_some() {
            return Err(reason!(service_in_quarantine));
        }
        let role = view.state.roles().get(name).ok_or(reason!(no_agent_started))?;
        let primary = role.holder.as_ref().ok_or("the service has no primary")?;
        Ok(Self { view, spec: &service.spec, role, primary })
    }

    /// Returns the instance's latest report, or `None` if there is no fresh report.
    pub fn fresh_report(&self, name: &InstanceName) -> Option<&'v InstanceStatusReport> {
        let fact = self.view.facts.latest_report(&self.spec.name, name)?;
        is_report_fresh(fact, self.view.now).then_some(&fact.observation)
    }

    /// Returns the primary's watermarks (timestamped WAL positions) in the current epoch, oldest
    /// first.
    pub fn watermarks(&self) -> &'v [WalFlushWatermark] {
        let last =
            self.view.state.holders().get(&self.spec.name).and_then(|row| row.renewal.as_ref());
        last.filter(|last| last.epoch == self.role.epoch).map_or(&[], |last| &last.marks)
    }

    /// Returns how far position `at` is behind the primary in milliseconds, as the age of the
    /// oldest watermark that it lacks. The result is accurate to one lease renewal interval.
    pub fn position_lag_ms(&self, at: Position) -> u64 {
        let lacks = self.watermarks().iter().find(|mark| !at.is_at_or_beyond(&mark.at));
        lacks
            .zip(self.watermarks().last())
            .map_or(0, |(lacks, newest)| newest.sampled.since(lacks.sampled).as_ms())
    }

    /// Returns the highest replay lag among the standbys with a fresh report, in milliseconds.
    pub fn max_replay_lag_ms(&self) -> u64 {
        let seen = self.spec.instances.iter().filter_map(|one| self.fresh_report(&one.name));
        seen.filter_map(|seen| self.replay_lag_ms(seen)).max().unwrap_or(0)
    }

    /// Returns a standby's replay lag in milliseconds, or `None` if the instance is not a standby,
    /// has no known position, or is delayed on purpose.
    pub fn replay_lag_ms(&self, seen: &InstanceStatusReport) -> Option<u64> {
        let at = seen
            .position
            .filter(|_| seen.run_state == ServerRunState::Standby && !seen.is_delayed_standby())?;
        let end = Lsn(at.end.0.saturating_sub(seen.replay_lag_bytes));
        Some(self.position_lag_ms(Position { end, ..at }))
    }

    /// Checks that the instance is reporting, has no harmful condition, and accepts writes as
    /// primary or streams as a standby.
    pub fn check_instance_healthy(&self, name: &InstanceName) -> Result<(), Reason> {
        let seen = self.fresh_report(name).ok_or_else(|| reason!(not_heard, name))?;
        if let Some(found) =
            seen.conditions.iter().find(|it| !HARMLESS_CONDITIONS.contains(&it.kind))
        {
            return Err(reason!(instance_impaired, name, detail = found.detail));
        }
        match (name == self.primary, seen.run_state) {
            (true, ServerRunState::Primary) if self.role.routes_open => Ok(()),
            (false, ServerRunState::Standby)
                if self.view.facts.receives_wal_from(&self.spec.name, seen, self.primary)
                    || seen.is_delayed_standby() =>
            {
                Ok(())
            }
            (true, _) => Err(reason!(takes_no_writes, name)),
            (false, _) => Err(reason!(does_not_stream, name)),
        }
    }

    /// Returns the id of the role change in progress, whether or not fencing has begun.
    pub fn role_change_in_progress(&self) -> Option<Revision> {
        let fenced = self.role.fence.as_ref().map(|fence| fence.operation);
        fenced.or_else(|| {
            announcement::announced_operation_id(self.view.state, &self.spec.name, self.role)
        })
    }

    /// Checks that the primary is running with open routes, and that no role change is in progress.
    pub fn check_primary_stable(&self) -> Result<(), Reason> {
        if let Some(id) = self.role_change_in_progress() {
            return Err(reason!(operation_open, id));
        }
        match self.fresh_report(self.primary) {
            Some(seen) if seen.run_state == ServerRunState::Primary && self.role.routes_open => {
                Ok(())
            }
            _ => self.check_instance_healthy(self.primary),
        }
    }

    /// True if the primary is running, but cannot admit clients because too few synchronous
    /// standbys stream from it. This can happen after a promotion or a restart of the server or its
    /// agent, until the first commit returns; see the promotion client lockout (D8) and in-place
    /// restart (E4) rules.
    pub fn is_awaiting_sync_standbys(&self) -> bool {
        let (Some(seen), Some(set)) = (self.fresh_report(self.primary), &self.role.set) else {
            return false;
        };
        let stream_count = set.members.iter().filter(|name| seen.is_streaming_to(name)).count();
        seen.run_state == ServerRunState::Primary
            && seen.serving_epoch != self.role.epoch
            && stream_count < set.k as usize
    }

    /// Checks that the primary could step down in a switchover now. It does not need to be
    /// accepting clients yet.
    pub fn check_primary_can_step_down(&self) -> Result<(), Reason> {
        match self.role_change_in_progress().is_none() && self.is_awaiting_sync_standbys() {
            true => Ok(()),
            false => self.check_primary_stable(),
        }
    }

    /// True if the primary is serving and has no fault of its own. Commits that wait for standbys
    /// do not count as a fault.
    pub fn is_primary_healthy(&self) -> bool {
        let is_excused = |kind| {
            HARMLESS_CONDITIONS.contains(&kind)
                || matches!(kind, ConditionKind::CommitsWait | ConditionKind::RpoBlocks)
        };
        self.role.lease.is_some()
            && self.fresh_report(self.primary).is_some_and(|seen| {
                seen.run_state == ServerRunState::Primary
                    && seen.serving_epoch == self.role.epoch
                    && !matches!(seen.probe, LoginProbeResult::Failed { .. })
                    && seen.conditions.iter().all(|it| is_excused(it.kind))
            })
    }

    /// Checks that all instances are healthy, and that every eligible standby is in the set of
    /// synchronous standbys.
    pub fn check_fully_healthy(&self) -> Result<(), Reason> {
        self.check_primary_stable()?;
        let names = self.spec.instances.iter().map(|one| &one.name);
        names
            .filter(|name| !self.is_stopped_by_drill(name))
            .try_for_each(|name| self.check_instance_healthy(name))?;
        let peers = self.sync_candidates(self.primary, |name| !self.is_stopped_by_drill(name));
        match &self.role.set {
            Some(set)
                if !peers.is_empty()
                    && (set.members != peers || !self.role.only_current_sync_set_matters()) =>
            {
                Err(reason!(set_changes))
            }
            _ => Ok(()),
        }
    }

    /// True if a drill keeps this instance stopped.
    pub fn is_stopped_by_drill(&self, name: &InstanceName) -> bool {
        let extras = self.view.state.extras().get(&self.spec.name);
        extras.is_some_and(|it| it.is_stopped_by_drill(self.spec, self.role, name))
    }

    /// Returns the instances that could be synchronous standbys of `primary`, among those for which
    /// `is_there` is true.
    pub fn sync_candidates(
        &self,
        primary: &InstanceName,
        is_there: impl Fn(&InstanceName) -> bool,
    ) -> BTreeSet<InstanceName> {
        let barred = self
            .view
            .state
            .maintenance()
            .get(&self.spec.name)
            .map(|row| row.settings.never_sync_instances())
            .unwrap_or_default();
        let all = self.spec.sync_candidates(primary).map(|one| &one.name);
        all.filter(|name| !barred.contains(name) && is_there(name)).cloned().collect()
    }

    /// True if `primary` would have as many synchronous standbys as the policy requires.
    pub fn has_enough_standbys(
        &self,
        primary: &InstanceName,
        is_there: impl Fn(&InstanceName) -> bool,
    ) -> bool {
        self.spec.policy.mode == ReplicationMode::Lease
            || self.spec.has_enough_sync_standbys(
                &self.spec.policy,
                primary,
                &self.sync_candidates(primary, is_there),
            )
    }

    /// Checks that a switchover to `to` can begin now, ignoring freeze windows.
    pub fn check_switchover_possible(&self, to: &InstanceName) -> Result<(), Reason> {
        self.check_primary_can_step_down()?;
        self.check_instance_healthy(to)?;
        check_promotable(self.spec, self.role, to)?;
        if self.role.paused.is_some() {
            return Err(reason!(service_paused));
        }
        if self
            .spec
            .instance(to)
            .is_some_and(|one| self.view.state.is_in_evacuated_area(&one.locality))
        {
            return Err(reason!(in_evacuated_area, to));
        }
        if !self.has_enough_standbys(to, |name| {
            name == self.primary || self.check_instance_healthy(name).is_ok()
        }) {
            return Err(reason!(would_lack_standbys, to));
        }
        Ok(())
    }

    /// Checks that no freeze window currently applies to the service.
    pub fn check_not_frozen(&self) -> Result<(), Reason> {
        self.view
            .state
            .active_freeze(&self.spec.name, self.view.wall)
            .map_or(Ok(()), |freeze| Err(reason!(freeze_holds, freeze)))
    }
}

//! The instruction that a node sends to an agent: the agent's row, and the facts that it needs to obey it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::calm::{BEAT, GRACE, PRIMARY_REST, RENEWAL_WAITS, STANDBY_REST};
use super::messages::{InstructedSettings, Instruction};
use crate::cutover::CutoverOrder;
use crate::decide::roles::expected;
use crate::effect::Change;
use crate::id::{Epoch, Incarnation, InstanceName, Revision, ServiceName, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::site::SiteOrder;
use crate::spec::{CoordinatorLoss, Mode, ServiceSpec};
use crate::state::State;
use crate::state::annex::Annex;
use crate::state::cutover::row::Cutover;
use crate::state::drills::Drill;
use crate::state::role::plan::is_prepared;
use crate::state::role::relays::Chains;
use crate::state::role::row::{Operation, ServiceRole};
use crate::state::service::Service;
use crate::state::upkeep::Upkeep;
use crate::state::verification::Verifications;
use crate::state::version::{
    ANNEX_LEVEL, EVIDENCE_LEVEL, PERMITS_LEVEL, RARE_LEVEL, RELAYS_LEVEL, REST_LEVEL,
};
use crate::time::{Micros, WallMs};
use crate::timing::{Timing, TtlAsk};
use crate::verify::VerifyOrder;

/// The rows of one service.
#[derive(Clone, Debug, Default)]
pub struct Rows {
    /// Which life of the cluster, and the revision that last changed one of the rows.
    pub at: (Incarnation, Revision),
    /// Its declaration; `None`: there is no such service.
    pub service: Option<Arc<Service>>,
    /// Its role; `None`: no agent of it was ever started.
    pub role: Option<Arc<ServiceRole>>,
    /// The level of the cluster.
    pub feature_level: u32,
    /// The timing of the cluster.
    pub timing: Option<Timing>,
    /// Its newest operation.
    pub operation: Option<(Revision, Arc<Operation>)>,
    /// Its settings, and the work on its instances.
    pub upkeep: Option<Arc<Upkeep>>,
    /// The drill whose step has begun or ended last.
    pub drill: Option<Arc<Drill>>,
    /// Its order as a site of a pair.
    pub site: Option<SiteOrder>,
    /// Its newest cutover.
    pub cutover: Option<Arc<Cutover>>,
    /// The levels of its agents, and the goals of its operations.
    pub annex: Option<Arc<Annex>>,
    /// Its newest verification, and that of its pair.
    pub verifications: Verifications,
}

impl Rows {
    /// The rows of `service` in `state`.
    pub fn of(state: &State, service: &ServiceName) -> Self {
        let role = state.roles().get(service).cloned();
        let newest = role.as_ref().and_then(|role| role.operation);
        let operation = newest.and_then(|id| {
            let row = state.operations().get(&(service.clone(), id))?;
            Some((id, row.clone()))
        });
        Self {
            at: (state.incarnation(), state.revision()),
            service: state.services().get(service).cloned(),
            role,
            feature_level: state.cluster().feature_level,
            timing: Some(state.cluster().timing),
            operation,
            site: state.site_order(service),
            cutover: state.cutovers().get(service).cloned(),
            annex: state.annexes().get(service).cloned(),
            verifications: state.verifications_of(service),
            upkeep: state.upkeep().get(service).cloned(),
            drill: state
                .drills()
                .values()
                .find(|row| row.is_active() && row.plan.service == *service)
                .cloned(),
        }
    }

    pub fn take(&mut self, at: (Incarnation, Revision), change: &Change) {
        self.at = at;
        match change {
            Change::Service(_, row) => self.service.clone_from(row),
            Change::Role(_, row) => self.role.clone_from(row),
            Change::Upkeep(_, row) => self.upkeep.clone_from(row),
            Change::Cutover(_, row) => self.cutover.clone_from(row),
            Change::Annex(_, row) => self.annex.clone_from(row),
            Change::Verifications(_, rows) => self.verifications.clone_from(rows),
            Change::Drill(_, row) => self.drill = Some(row.clone()),
            Change::Operation(_, id, row) => {
                let newest = self.operation.as_ref().map(|(newest, _)| *newest);
                match row {
                    Some(row) if newest <= Some(*id) => self.operation = Some((*id, row.clone())),
                    None if newest == Some(*id) => self.operation = None,
                    Some(_) | None => {}
                }
            }
            Change::Pair(..)
            | Change::Partition(..)
            | Change::Election(..)
            | Change::Cluster
            | Change::Incarnation => {}
        }
    }
}

/// The instruction for `instance`, whose agent speaks over `session`; `None`: the log knows of no
/// start of it, or it is declared no more.
pub fn instruction(
    rows: &Rows,
    instance: &InstanceName,
    session: SessionId,
) -> Option<Instruction> {
    let (service, role) = (rows.service.as_ref()?, rows.role.as_ref()?);
    let declared = service.spec.instances.iter().any(|one| one.name == *instance);
    let row = role.instances.get(instance).filter(|_| declared)?;
    // Another session's mark would be named in vain, and one that is over must not be named.
    let lease = role.lease.as_ref().filter(|lease| lease.session == session);
    let holds = role.holder.as_ref() == Some(instance);
    let newest = rows.operation.as_ref().filter(|(_, row)| is_prepared(row, role));
    let upkeep = rows.upkeep.as_deref();
    let work = upkeep.and_then(|row| row.work_for(instance, role));
    let mut settings = upkeep.map(|row| &row.settings).map(|settings| InstructedSettings {
        parameters: settings.parameters_of(instance),
        access: settings.access.clone(),
        ident: settings.ident.clone().unwrap_or_default(),
        clone_sources: settings.clone_sources().filter(|one| *one != instance).cloned().collect(),
    });
    let cutover = rows.cutover.as_deref();
    if let Some(settings) =
        settings.as_mut().filter(|_| cutover.is_some_and(|it| it.holds_back(instance)))
    {
        // PostgreSQL's highest value: the standby must not pass the moment while it is copied.
        settings.parameters.insert("recovery_min_apply_delay".to_owned(), i32::MAX.to_string());
    }
    let annex = (rows.feature_level >= ANNEX_LEVEL).then(|| rows.annex.clone().unwrap_or_default());
    let names = annex.as_ref().map(|annex| annex.stream_names(rows.at.0, &service.spec, role));
    let is_permitted =
        |id| upkeep.and_then(|row| row.permit.as_ref()).is_some_and(|it| it.id == id);
    let rest = rest(rows, &service.spec, role, holds);
    Some(Instruction {
        cutover: cutover.map(|row| CutoverOrder {
            history: annex.as_ref().and_then(|it| it.history_of(row.id)),
            backup: annex.as_ref().and_then(|it| it.backup_of(row.id)).map(str::to_owned),
            prepares_standbys: rows.feature_level >= RELAYS_LEVEL
                && annex
                    .as_ref()
                    .is_some_and(|it| role.instances.keys().all(|one| it.knows(one, RELAYS_LEVEL))),
            had_primary: (rows.feature_level >= EVIDENCE_LEVEL)
                .then(|| row.epoch != Epoch::NONE && row.epoch.incarnation == rows.at.0.counter),
            ..row.order_for(instance)
        }),
        stream_names: names.unwrap_or_default(),
        repeat_start: annex.as_ref().is_some_and(|annex| !annex.is_current(instance)),
        is_rpo_lifted: annex.as_ref().is_some_and(|annex| annex.rpo_lifted.is_some()),
        is_kept_down: annex.as_ref().is_some_and(|it| it.keeps_down(&service.spec, role, instance)),
        outside: annex.as_ref().and_then(|it| Some(it.outside.as_ref()?.order())),
        lineage: annex.as_ref().and_then(|it| it.lineage.clone()).unwrap_or_default(),
        relays: relays(rows, &service.spec, role),
        has_differences: rows.verifications.iter().any(|(_, row)| !row.known.is_empty()),
        backups_suspect_until: backups_suspect_until(rows),
        at: rows.at,
        directive: row.directive.clone(),
        epoch: role.epoch,
        holder: role.holder.clone(),
        set: role.set.clone(),
        covered: role.is_covered(),
        mark: lease.filter(|_| holds).map_or(Revision(0), |lease| lease.lease_revision),
        paused: role.pause_to_obey(rows.feature_level),
        fence: role.fence.as_ref().map(|fence| fence.fence),
        prepare: newest.filter(|_| holds).map(|(id, _)| *id),
        expected: expected(&service.spec, role) == Some(instance),
        promoted: role.promoted.is_some(),
        routes_open: role.routes_open,
        timeline: role.timeline,
        spec: service.spec.clone(),
        policy: service.changed,
        settings,
        work: work.map(|work| (work.id, work.kind)),
        has_permit: work.is_some_and(|work| work.needs_permit()),
        site: rows.site.clone(),
        verify: verify_order(rows, &service.spec.name, role).filter(|_| holds),
        differs: difference(rows, &service.spec.name, instance, holds),
        rest_ms: rest.map_or(0, Micros::as_ms),
        renews_rarely: rest == Some(STANDBY_REST) && rows.feature_level >= RARE_LEVEL,
        compares_rarely: rest == Some(PRIMARY_REST)
            && (!role.lapse_may_count(&service.spec) || leaves_out(Mutant::ClockComparedOften)),
        fault: rows
            .drill
            .as_ref()
            .filter(|_| role.fence.is_none())
            .and_then(|row| row.fault_for(instance, role.epoch))
            .filter(|(step, _)| rows.feature_level < PERMITS_LEVEL || is_permitted(*step)),
    })
}

/// D20. The candidate of a switchover returns to the primary, whose shutdown waits only for its own streams.
fn relays(
    rows: &Rows,
    spec: &ServiceSpec,
    role: &ServiceRole,
) -> BTreeMap<InstanceName, InstanceName> {
    let chains = Chains::of(spec, role, rows.annex.as_deref(), rows.upkeep.as_deref());
    let mut streams = chains.map(Chains::streams).unwrap_or_default();
    let announced = rows.operation.as_ref().filter(|(_, row)| row.phase.is_before_fence());
    if let Some(candidate) =
        announced.and_then(|(_, row)| row.kind.wanted().filter(|_| row.kind.is_planned()))
    {
        streams.remove(candidate);
    }
    streams
}

/// Q1: the time between two reports of a resting agent; `None`: it must not rest.
fn rest(rows: &Rows, spec: &ServiceSpec, role: &ServiceRole, is_primary: bool) -> Option<Micros> {
    /// The agents' default. A certificate covers the difference to a larger one.
    const FENCE_BUDGET_MS: u64 = 250;
    let former = rows.annex.iter().flat_map(|row| row.former_names.iter().flatten());
    let is_busy = role.fence.is_some()
        || role.engine(spec, rows.feature_level) != crate::spec::Engine::Postgres
        || former.into_iter().any(|(name, _)| role.holder.as_ref() != Some(name))
        || role.promoted.is_none()
        || rows.operation.as_ref().is_some_and(|(_, row)| row.phase.is_before_fence())
        || rows
            .upkeep
            .as_ref()
            .is_some_and(|row| row.open_work().is_some() || row.permit.is_some())
        || rows.cutover.as_ref().is_some_and(|row| row.stops_writes());
    if is_busy || rows.feature_level < REST_LEVEL {
        return None;
    }
    let policy = &spec.policy;
    // C6 must hold for the longer interval too.
    let ask = TtlAsk {
        ttl_ms: policy.ttl_ms,
        renew_interval_ms: PRIMARY_REST.saturating_add(GRACE).as_ms(),
        fence_budget_ms: FENCE_BUDGET_MS + RENEWAL_WAITS.as_ms(),
    };
    let fits = rows.timing.is_some_and(|timing| timing.allows(&ask));
    // The answer to a call does not come from another region in time.
    let is_near = rows.timing.is_some_and(|timing| timing.round_ms <= Timing::LAN.round_ms)
        && spec.instances.windows(2).all(|two| two[0].locality.region == two[1].locality.region);
    // Without certificates, the watermarks in the renewals bound the loss, and the lease is the only right.
    let certifies = policy.mode == Mode::Quorum
        && policy.on_coordinator_loss == CoordinatorLoss::Hold
        && role.set.as_ref().is_some_and(|set| !set.is_degraded());
    // The lease must outlast each pause of the host that the policy wants to sit out.
    let has_room = 2 * policy.detection.silent_host_ms <= policy.ttl_ms;
    Some(match (fits && is_near && rows.site.is_none(), is_primary) {
        // K8: the wait after a witness's last flush begins with the report of its position.
        (true, false) if !policy.holds_by_witnesses() => STANDBY_REST,
        (true, true) if certifies && has_room => PRIMARY_REST,
        _ => BEAT,
    })
}

/// The order ends with the beginning of a role change, so that no reader of a verification delays one.
fn verify_order(rows: &Rows, service: &ServiceName, role: &ServiceRole) -> Option<VerifyOrder> {
    let (subject, row) = rows.verifications.iter().find(|(_, row)| {
        row.end.is_none() && (&row.site, row.epoch) == (service, role.epoch) && role.fence.is_none()
    })?;
    let own = rows.upkeep.iter().flat_map(|row| row.settings.instances.values());
    let own_parameters = own.flat_map(|one| one.parameters.keys().cloned()).collect();
    let other_site = row.other_site.as_ref().map(ToString::to_string).unwrap_or_default();
    Some(VerifyOrder {
        id: row.id,
        subject: subject.clone(),
        effort: row.effort,
        own_parameters,
        other_site,
    })
}

fn backups_suspect_until(rows: &Rows) -> Option<WallMs> {
    rows.verifications.iter().filter_map(|(_, row)| row.backups_suspect_until()).max()
}

/// The sentence of the condition `data_differs`. The primaries of both sites show the differences of a pair.
fn difference(
    rows: &Rows,
    service: &ServiceName,
    instance: &InstanceName,
    is_primary: bool,
) -> Option<String> {
    rows.verifications.iter().find_map(|(subject, row)| {
        let is_mine =
            |at: &str| if subject == service { at == instance.as_str() } else { is_primary };
        let first = row.known.iter().find(|it| is_mine(&it.at))?;
        let (object, repair) = (&first.object, row.repair(subject, first));
        Some(reason!(data_differs, object, repair, subject).to_string())
    })
}

/// Whether two instructions say the same, whatever revision they were read from.
pub fn same(one: &Instruction, other: &Instruction) -> bool {
    let at = one.at;
    *one == Instruction { at, ..other.clone() }
}

//! The log's rules for other engines than PostgreSQL (protocol.md N): a program without data, and a database
//! behind a driver, whose data may vanish with each restart.

use super::grant_checks::FailoverEvidence;
use super::row::{Fence, ServiceRole};
use super::{
    load_role, require_epoch, require_no_fence, require_primary_or_coordinator, rule_violation,
};
use crate::command::{MaintenanceCommand, StateCommand};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::MaintenanceKind;
use crate::role::lineage::{DataExtent, HistoryBranch, HistoryName};
use crate::spec::{EngineKind, ServiceSettings, ServiceSpec};
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::ENGINES_LEVEL;

impl ServiceRole {
    /// The engine that the agents run. Earlier releases let PostgreSQL run under `engine = "exec"`, so only
    /// agents that present no database system make a service one without data.
    pub fn engine(&self, spec: &ServiceSpec, level: u32) -> EngineKind {
        let has_none =
            || self.instances.values().all(|row| row.data.is_some_and(|it| it.system == 0));
        match spec.engine {
            EngineKind::Exec if level < ENGINES_LEVEL || !has_none() => EngineKind::Postgres,
            declared => declared,
        }
    }
}

impl FailoverEvidence<'_> {
    pub(crate) fn engine(&self) -> EngineKind {
        self.role.engine(self.spec, self.level)
    }

    /// Why no loss bound excuses the candidate: it is empty (N8), or a switchover would lose writes (N12).
    pub(crate) fn forced_approval_reason(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
    ) -> Option<Reason> {
        let own = fence.receipts.get(candidate).filter(|_| self.engine() == EngineKind::Driver)?;
        if own.position.map(DataExtent::from_position) == Some(DataExtent::Empty)
            && !leaves_out(Mutant::EmptyAsks)
        {
            return Some(reason!(empty_would_wipe, candidate));
        }
        let loses = fence.kind.is_planned()
            && !self.has_final_wal(fence, own)
            && !leaves_out(Mutant::SwitchoverHoldsEnd);
        loses.then(|| reason!(switchover_would_lose, candidate))
    }
}

/// N3: records the position for which `candidate` gets this entry's grant.
pub(super) fn record_grant_position(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    candidate: &InstanceName,
) {
    if tx.tables().services().get(name).is_none_or(|row| row.spec.engine != EngineKind::Driver) {
        return;
    }
    let receipt = role.fence.as_ref().and_then(|fence| fence.receipts.get(candidate));
    let base = match receipt.or_else(|| role.untrusted_receipt(candidate)) {
        Some(receipt) => receipt.position,
        None => role.instances.get(candidate).and_then(|row| row.data?.position),
    };
    let branch = HistoryBranch { epoch: tx.epoch(), base: base.unwrap_or_default(), name: None };
    extras::update(tx, name, |row| row.lineage.get_or_insert_default().record_branch(branch));
}

/// N6: an epoch has one history, and a history one epoch.
pub(super) fn record_history(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    epoch: Epoch,
    history: HistoryName,
) -> Result<Reply, Rejection> {
    let (_, role) = load_role(tx, name)?;
    require_primary_or_coordinator(tx, name, &role)?;
    require_epoch(&role, epoch)?;
    require_no_fence(&role)?;
    let known = tx.tables().extras().get(name).and_then(|row| row.lineage.clone());
    let mut lineage = known.unwrap_or_default();
    match (lineage.find_by_epoch(epoch).copied(), lineage.find_by_name(history)) {
        (_, Some(same)) if same.epoch == epoch => Ok(Reply::Unchanged { revision: role.changed }),
        (Some(branch @ HistoryBranch { name: None, .. }), None) => {
            lineage.record_branch(HistoryBranch { name: Some(history), ..branch });
            extras::update(tx, name, |row| row.lineage = Some(lineage));
            let outcome = reason!(history_begun, epoch, base = branch.base.end.0);
            tx.audit("role.history", name.as_str(), "", outcome);
            Ok(Reply::Done { revision: tx.revision })
        }
        _ => Err(rule_violation(RoleRule::TooLate, reason!(history_not_new, epoch))),
    }
}

fn effective_engine(rows: &Tables, spec: &ServiceSpec) -> EngineKind {
    let (level, role) = (rows.cluster().feature_level, rows.roles().get(&spec.name));
    let declared = if level < ENGINES_LEVEL { EngineKind::Postgres } else { spec.engine };
    role.map_or(declared, |role| role.engine(spec, level))
}

fn unsupported_by_engine(engine: EngineKind, field: &str, fix: Reason) -> Rejection {
    let problem = reason!(engine_lacks, engine = engine.to_string());
    Rejection::Invalid { field: field.to_owned(), problem, fix }
}

/// Refuses a declaration that the service's engine cannot keep, and another engine for running agents.
pub(in crate::state) fn check_declaration(
    rows: &Tables,
    spec: &ServiceSpec,
    settings: &ServiceSettings,
) -> Result<(), Rejection> {
    let (engine, policy) = (effective_engine(rows, spec), &spec.policy);
    let old = rows.services().get(&spec.name).filter(|_| rows.roles().contains_key(&spec.name));
    if old.is_some_and(|old| effective_engine(rows, &old.spec) != engine) {
        let (what, name) = ("engine of service".to_owned(), spec.name.to_string());
        return Err(Rejection::InUse { what, name, by: reason!(engine_has_agents) });
    }
    let keys = [
        ("postgresql", *settings != ServiceSettings::default()),
        ("policy.follow", policy.follow.is_some()),
        ("policy.verify", policy.verify.is_some()),
        ("policy.check", policy.check.is_some()),
        ("policy.on_rpo", policy.placement.hard_rpo_ms().is_some()),
    ];
    let used = keys.into_iter().find(|(_, is_used)| *is_used && engine != EngineKind::Postgres);
    used.map_or(Ok(()), |(key, _)| Err(unsupported_by_engine(engine, key, reason!(fix_remove_key))))
}

/// Refuses a command that the service's engine cannot carry out.
pub(in crate::state) fn check_command(
    rows: &Tables,
    command: &StateCommand,
) -> Result<(), Rejection> {
    let (name, what, kind) = match command {
        StateCommand::Cutover(name, _) => (name, "restore or upgrade", None),
        StateCommand::Verify(name, _) => (name, "verify", None),
        StateCommand::Work(
            name,
            MaintenanceCommand::Begin { kind, .. } | MaintenanceCommand::Force { kind, .. },
        ) => (name, kind.name(), Some(*kind)),
        _ => return Ok(()),
    };
    let Some(spec) = rows.services().get(name).map(|row| &row.spec) else { return Ok(()) };
    let holder = rows.roles().get(name).and_then(|role| role.holder.as_ref());
    let has_heir = holder.is_some_and(|holder| spec.successors(holder).next().is_some());
    match (effective_engine(rows, spec), kind) {
        (EngineKind::Driver, Some(MaintenanceKind::Restart { in_place }))
            if in_place || !has_heir =>
        {
            Err(unsupported_by_engine(
                EngineKind::Driver,
                "restart in place",
                reason!(fix_restart_with_standby),
            ))
        }
        (EngineKind::Postgres, _) | (_, Some(MaintenanceKind::Restart { .. })) => Ok(()),
        (engine, _) => Err(unsupported_by_engine(engine, what, reason!(fix_own_tools))),
    }
}

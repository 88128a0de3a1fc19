//! State machine rules for services that do not run PostgreSQL.
//!
//! There are two other engines. `EngineKind::Exec` runs a program that has no data.
//! `EngineKind::Driver` runs a database through a driver, and that database may lose its data at
//! every restart, so its replication position and history are tracked more strictly. This module
//! also rejects settings and commands that an engine does not support. The rules are in section N
//! of `docs/internals/protocol.md`.

use super::grant_checks::FailoverEvidence;
use super::row::{Fence, ServiceRole};
use super::{
    load_role, require_epoch, require_no_fence, require_primary_or_coordinator, rule_violation,
};
use crate::command::{MaintenanceCommand, StateCommand};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::MaintenanceKind;
use crate::role::lineage::{DataExtent, HistoryBranch, ReplicationHistoryHash};
use crate::spec::{EngineKind, ServiceSettings, ServiceSpec};
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::ENGINES_LEVEL;

impl ServiceRole {
    /// Returns the engine that the agents really run, which can differ from the declared engine.
    /// Earlier releases allowed PostgreSQL under `engine = "exec"`, so a service counts as a
    /// program without data only if none of its agents reports a database system identifier.
    pub fn engine(&self, spec: &ServiceSpec, level: u32) -> EngineKind {
        let has_none =
            || self.instances.values().all(|row| row.data.is_some_and(|data| data.system == 0));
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

    /// Returns the reason why promoting `candidate` needs an approval whatever the loss bound
    /// allows, or `None` if there is no such reason.
    ///
    /// This applies only to driver-managed databases. An empty candidate would wipe the other
    /// servers, see the empty candidate rule (N8). A switchover must not lose writes, see the
    /// lossless switchover rule (N12).
    pub(crate) fn forced_approval_reason(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
    ) -> Option<Reason> {
        let own = fence.receipts.get(candidate).filter(|_| self.engine() == EngineKind::Driver)?;
        if own.position.map(DataExtent::from_position) == Some(DataExtent::Empty)
            && !is_rule_disabled(Mutant::EmptyAsks)
        {
            return Some(reason!(empty_would_wipe, candidate));
        }
        let loses = fence.kind.is_switchover()
            && !self.has_final_wal(fence, own)
            && !is_rule_disabled(Mutant::SwitchoverHoldsEnd);
        loses.then(|| reason!(switchover_would_lose, candidate))
    }
}

/// Records the replication position that a driver-managed `candidate` has when it is chosen as
/// primary. Under the promotion position check (N3), it is promoted only if it still has that
/// position. Otherwise it could restart empty, be promoted, and wipe the other servers.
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
    let base = match receipt.or_else(|| role.untrusted_fence_ack(candidate)) {
        Some(receipt) => receipt.position,
        None => role.instances.get(candidate).and_then(|row| row.data?.position),
    };
    let branch = HistoryBranch {
        epoch: tx.epoch_for_new_grant(),
        base: base.unwrap_or_default(),
        name: None,
    };
    extras::update(tx, name, |row| row.lineage.get_or_insert_default().record_branch(branch));
}

/// Records the name of the replication history that a driver-managed primary began at its
/// promotion. Under the new replication history rule (N6), epochs and histories map one to one.
/// Otherwise two diverged servers could report the same history and offset for different data.
pub(super) fn record_history(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    epoch: Epoch,
    history: ReplicationHistoryHash,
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
        _ => Err(rule_violation(RoleChangeRule::TooLate, reason!(history_not_new, epoch))),
    }
}

fn effective_engine(rows: &Tables, spec: &ServiceSpec) -> EngineKind {
    let (level, role) = (rows.cluster_row().feature_level, rows.roles().get(&spec.name));
    let declared = if level < ENGINES_LEVEL { EngineKind::Postgres } else { spec.engine };
    role.map_or(declared, |role| role.engine(spec, level))
}

fn unsupported_by_engine(engine: EngineKind, field: &str, fix: Reason) -> Rejection {
    let problem = reason!(engine_lacks, engine = engine.to_string());
    Rejection::Invalid { field: field.to_owned(), problem, fix }
}

/// Rejects a service declaration that uses a PostgreSQL-only setting with another engine, or that
/// changes the engine of a service whose agents have already started.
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

/// Rejects a command that the service's engine does not support, such as a restore of a database
/// other than PostgreSQL.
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
    let has_heir = holder.is_some_and(|holder| spec.promotion_candidates(holder).next().is_some());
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
